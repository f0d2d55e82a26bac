//! The entry point of the `komainu` binary.

use komainu_node::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> std::process::ExitCode {
    komainu_view::build::set_build_id(env!("KOMAINU_BUILD"));
    komainu_node::cli::dispatch::main()
}
