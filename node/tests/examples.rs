//! Checks that the example files in `deploy/` match the code.

use clap::Parser;
use komainu_config::{NodeConfig, document};

const EXAMPLE_NODE_TOML: &str = include_str!("../../deploy/examples/node.toml");
const NETWORKS_EXAMPLE: &str = include_str!("../../deploy/examples/networks.toml");
const WITNESS_EXAMPLE: &str = include_str!("../../deploy/examples/witness.toml");
const EXAMPLE_SERVICES_TOML: &str = include_str!("../../deploy/examples/services.toml");
const PUBLIC_SITE_EXAMPLE: &str = include_str!("../../deploy/examples/public-site.toml");
const SYSTEMD_UNIT: &str = include_str!("../../deploy/komainu.service");

#[test]
fn example_node_files_are_valid() {
    let balancer = NodeConfig::parse("node.toml", EXAMPLE_NODE_TOML).unwrap();
    let witness = NodeConfig::parse("witness.toml", WITNESS_EXAMPLE).unwrap();
    assert_eq!(
        NodeConfig::parse("networks.toml", NETWORKS_EXAMPLE).unwrap().inside_interfaces,
        ["eth1", "eth2"]
    );
    // The example file for a balancer sets the failover timing explicitly, and the values must
    // equal the defaults.
    assert_eq!(balancer.failover_timing, witness.failover_timing);
    // The example files for the balancer and the witness must list each other as peers.
    let listen = |config: &NodeConfig| config.cluster.as_ref().unwrap().listen;
    assert!(balancer.peers().iter().any(|peer| peer.id == witness.id && peer.address == listen(&witness)));
    assert!(witness.peers().iter().any(|peer| peer.id == balancer.id && peer.address == listen(&balancer)));
}

#[test]
fn example_configuration_is_valid() {
    use komainu_state::{ValidationContext, validate};
    for text in [EXAMPLE_SERVICES_TOML, PUBLIC_SITE_EXAMPLE, include_str!("../../deploy/examples/dmz.toml")] {
        let document = document::parse("services.toml", text).unwrap().document;
        validate(&document, &ValidationContext::default()).unwrap();
    }
}

#[test]
fn systemd_unit_runs_valid_commands() {
    for line in SYSTEMD_UNIT.lines().filter_map(|line| line.strip_prefix("ExecStart")) {
        let (_, line) = line.split_once('=').unwrap();
        assert!(komainu_node::cli::args::Cli::try_parse_from(line.split_whitespace()).is_ok(), "{line}");
        assert!(line.ends_with(komainu_config::node::DEFAULT_NODE_FILE_PATH), "{line}");
    }
    assert!(SYSTEMD_UNIT.contains("Type=notify"));
}
