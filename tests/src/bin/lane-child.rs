//! Runs a data path and its lease renewal thread in a separate process, so that tests can pause or
//! kill them. `lane-child PORT LANE` serves `komainu_tests::data_path::dsr_plan(PORT)` on `eth0` in the
//! current network namespace. The process runs until it is killed.

use std::process::ExitCode;

use komainu_packet::lane::user_space::AfPacketConfig;
use komainu_packet::lane::{self, DataPathKind};
use komainu_tests::data_path::{GROUP_ID, LeaseRenewer, dsr_plan};

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    let port = args.next().and_then(|port| port.parse().ok());
    let kind = args.next().and_then(|word| {
        [DataPathKind::AfPacket, DataPathKind::Tc, DataPathKind::Xdp].into_iter().find(|k| k.as_str() == word)
    });
    let (Some(port), Some(kind)) = (port, kind) else {
        eprintln!("usage: lane-child PORT af_packet|tc|xdp");
        return ExitCode::from(2);
    };
    let lane = match lane::start_data_path_of_kind(kind, AfPacketConfig::new("eth0", None)) {
        Ok(lane) => lane,
        Err(error) => {
            eprintln!("failed to start the data path: {error}");
            return ExitCode::FAILURE;
        }
    };
    if let Err(error) = lane.install_plan(dsr_plan(port)) {
        eprintln!("failed to install the forwarding plan: {error}");
        return ExitCode::FAILURE;
    }
    let _renewer = LeaseRenewer::start(lane.clone());
    lane.announce_vips(GROUP_ID);
    loop {
        std::thread::park();
    }
}
