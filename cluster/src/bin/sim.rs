//! The simulator binary that `make sim` runs. See `komainu_cluster::sim::cli`.

use std::process::ExitCode;

fn main() -> ExitCode {
    ExitCode::from(komainu_cluster::sim::cli::main(std::env::args().skip(1)))
}
