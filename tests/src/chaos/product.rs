//! The interface to a product under test, which keeps a VIP available with two balancers.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use komainu_lab::Lab;
use komainu_lab::cluster::{Cluster, ClusterConfigBuilder};

use crate::faults::Nodes;

/// A forwarding mode and the address at which clients reach a service in that mode.
#[derive(Clone, Debug)]
pub struct ServiceModeAndAddress {
    /// The forwarding mode: `nat`, `dsr` or `nat-transparent`.
    pub forwarding_mode: String,
    /// Address of the TCP and UDP echo service.
    pub address: SocketAddr,
}

/// A pair of balancers, optionally with a witness, in its own lab.
pub trait ProductUnderTest {
    /// Returns the lab.
    fn lab(&self) -> &Lab;

    /// Returns the nodes, on which the faults act.
    fn nodes(&mut self) -> &mut dyn Nodes;

    /// Returns the addresses for which only one node may answer at a time. The first is the VIP
    /// that clients use.
    fn exclusive_addresses(&self) -> Vec<IpAddr>;

    /// Returns the services that clients connect to. The UDP stream and the new TCP connections use
    /// the first service.
    fn service_targets(&self) -> Vec<ServiceModeAndAddress>;

    /// Starts any stopped nodes, waits until the cluster is healthy, and returns the owner's name.
    ///
    /// # Errors
    /// Fails if the cluster does not become healthy in time.
    fn wait_until_healthy(&mut self) -> Result<String>;

    /// Waits, with a timeout, until earlier backend changes and flow synchronisation have finished.
    fn wait_until_stable(&mut self, owner: &str);

    /// Returns how long a fault must last before the load balancer under test reacts to it.
    fn fault_reaction_time(&self) -> Duration;

    /// Returns whether an outage is expected to last until the fault is repaired.
    fn outage_lasts_until_repair(&self) -> bool {
        false
    }

    /// Reverts lasting changes made by cases, such as configuration changes. Call it only when the
    /// cluster is healthy.
    ///
    /// # Errors
    /// Fails if the changes cannot be reverted.
    fn revert_changes(&mut self) -> Result<()> {
        Ok(())
    }

    /// Returns the name of the data path in use, or `None` if the product has only one.
    fn data_path_name(&self) -> Option<String> {
        None
    }

    /// Returns the Komainu cluster, or `None` for another product.
    fn cluster(&mut self) -> Option<&mut Cluster>;

    /// Returns Komainu's cluster configuration, with an additional service `extra` on `port` if
    /// given.
    fn cluster_config(&self, port: Option<u16>) -> Option<ClusterConfigBuilder>;

    /// Returns spare backends that can be added to the configuration, as `SERVICE/NAME` and
    /// address.
    fn spare_backends(&self) -> Vec<(String, SocketAddr)> {
        Vec::new()
    }

    /// Returns the last lines of every node's log.
    fn log_tails(&self) -> String;
}
