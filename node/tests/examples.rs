//! Checks that the example files in `deploy/` and the pages in `docs/` match the code.

use std::collections::BTreeSet;

use clap::CommandFactory;
use komainu_config::{NodeConfig, document};
use komainu_proto::domain::{DEFAULT_TCP_IDLE_MS, DEFAULT_UDP_IDLE_MS};

const EXAMPLE_NODE_TOML: &str = include_str!("../../deploy/examples/node.toml");
const NETWORKS_EXAMPLE: &str = include_str!("../../deploy/examples/networks.toml");
const WITNESS_EXAMPLE: &str = include_str!("../../deploy/examples/witness.toml");
const EXAMPLE_SERVICES_TOML: &str = include_str!("../../deploy/examples/services.toml");
const SYSTEMD_UNIT: &str = include_str!("../../deploy/komainu.service");
const CONFIGURATION_DOCS: &str = include_str!("../../docs/configuration.md");
const CLI_DOCS: &str = include_str!("../../docs/cli.md");

fn collect_toml_keys(table: &toml::Table, into: &mut BTreeSet<String>) {
    for (key, value) in table {
        into.insert(key.clone());
        let tables: Vec<&toml::Table> = match value {
            toml::Value::Table(table) => vec![table],
            toml::Value::Array(array) => array.iter().filter_map(toml::Value::as_table).collect(),
            _ => Vec::new(),
        };
        for table in tables {
            collect_toml_keys(table, into);
        }
    }
}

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
    use komainu_cluster::state::{ValidationContext, validate};
    let document = document::parse("services.toml", EXAMPLE_SERVICES_TOML).unwrap().document;
    validate(&document, &ValidationContext::default()).unwrap();
}

#[test]
fn every_key_of_the_examples_is_documented() {
    let mut all = BTreeSet::new();
    for text in [EXAMPLE_NODE_TOML, NETWORKS_EXAMPLE, WITNESS_EXAMPLE, EXAMPLE_SERVICES_TOML] {
        collect_toml_keys(&text.parse().unwrap(), &mut all);
    }
    for key in all {
        let documented = [format!("`{key}`"), format!("[{key}]"), format!(".{key}]")];
        assert!(
            documented.iter().any(|form| CONFIGURATION_DOCS.contains(form)),
            "docs/configuration.md lacks {key}"
        );
    }
}

/// A node file and a cluster configuration. Both have an unknown key in every table, so the
/// resulting errors list the valid keys.
const NODE_WITH_UNKNOWN_KEYS: &str = "zzzzzz = 1\n[service]\nzzzzzz = 1\n[inside]\nzzzzzz = 1\n[cluster]\nzzzzzz = 1\n[[cluster.peer]]\nzzzzzz = 1\n\
     [timing]\nzzzzzz = 1\n[admin]\nlisten = \"192.0.2.1:7801\"\nzzzzzz = 1\n[metrics]\nzzzzzz = 1\n[owner_hook]\nzzzzzz = 1\n[log]\nzzzzzz = 1\n";
const CLUSTER_CONFIG_WITH_UNKNOWN_KEYS: &str = "zzzzzz = 1\n[[group]]\nzzzzzz = 1\n[[service]]\nzzzzzz = 1\n[service.health]\nzzzzzz = 1\n\
     [[service.backend]]\nzzzzzz = 1\n";

#[test]
fn every_accepted_configuration_key_is_documented() {
    let node = NodeConfig::parse("node.toml", NODE_WITH_UNKNOWN_KEYS).unwrap_err().mistakes;
    let document = document::parse("services.toml", CLUSTER_CONFIG_WITH_UNKNOWN_KEYS).unwrap_err().mistakes;
    let lists: Vec<&str> = node
        .iter()
        .chain(&document)
        .filter_map(|m| m.suggested_fix.strip_prefix("valid keys are: "))
        .collect();
    assert_eq!(lists.len(), 15, "{lists:?}");
    for key in lists.iter().flat_map(|list| list.split(", ")) {
        let documented = [format!("`{key}`"), format!("[{key}]"), format!(".{key}]")];
        assert!(
            documented.iter().any(|form| CONFIGURATION_DOCS.contains(form)),
            "docs/configuration.md lacks {key}"
        );
    }
    for (key, default) in [("tcp_idle_ms", DEFAULT_TCP_IDLE_MS), ("udp_idle_ms", DEFAULT_UDP_IDLE_MS)] {
        let row = format!("| `{key}` | {default} |");
        assert!(CONFIGURATION_DOCS.contains(&row), "docs/configuration.md lacks {row}");
    }
}

#[test]
fn every_command_is_documented() {
    let mut command = komainu_node::cli::args::Cli::command();
    command.build();
    for verb in command.get_subcommands().filter(|c| c.get_name() != "help") {
        let inner: Vec<String> = verb
            .get_subcommands()
            .filter(|c| c.get_name() != "help")
            .map(|c| format!("`komainu {} {}", verb.get_name(), c.get_name()))
            .collect();
        let forms = if inner.is_empty() { vec![format!("`komainu {}", verb.get_name())] } else { inner };
        for form in forms {
            assert!(CLI_DOCS.contains(&form), "docs/cli.md lacks {form}`");
        }
    }
}

#[test]
fn systemd_unit_runs_documented_commands() {
    for line in SYSTEMD_UNIT.lines().filter_map(|line| line.strip_prefix("ExecStart")) {
        let (_, line) = line.split_once('=').unwrap();
        let verb = line.split_whitespace().nth(1).unwrap();
        assert!(CLI_DOCS.contains(&format!("`komainu {verb} -c")), "{line}");
        assert!(line.ends_with(komainu_config::node::DEFAULT_NODE_FILE_PATH), "{line}");
    }
    assert!(SYSTEMD_UNIT.contains("Type=notify"));
}
