//! Keeps the network informed when the cluster takes an address from another machine, or gives one up.
//!
//! Clients keep the owner's MAC address for a minute or more. If the cluster gives up an address for which another
//! machine answers, the balancers therefore announce that machine. This is what hands a VIP back. The last balancer that stops does the same.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::ClusterHandle;
use komainu_packet::announce::MIN_ANNOUNCE_INTERVAL;
use komainu_packet::lane::{LinkInfo, SharedPacketDataPath};
use komainu_packet::netlink::is_ipv6_link_local;
use komainu_packet::segment::{AddressClaims, ArpNdpProber};
use komainu_packet::wire::ethernet::Mac;
use komainu_proto::domain::{GroupId, NodeId};
use komainu_state::State;
use komainu_state::api::DataPath;
use komainu_system::host::local_addresses;
use tokio::time::{Instant, sleep};

use crate::forwarding::installer::DataPathAdapter;
use crate::host_network::neighbours::{format_mac, open_prober_with_source};

/// The probes of each round wait this long. The first one is short, because the clients are waiting too.
const PROBE_TIMEOUTS_MS: [u64; 3] = [20, 400, 400];
/// The probes of a stopping balancer wait this long. It sends two rounds, in case a frame is lost.
const FINAL_PROBE_TIMEOUTS_MS: [u64; 2] = [100, 300];
const MAX_WAIT_FOR_TABLES: Duration = Duration::from_secs(2);
const TABLE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A VIP that the data paths serve.
#[derive(Clone, Copy, Debug)]
struct ServedAddress {
    group: GroupId,
    owner: Option<NodeId>,
    is_inside_vip: bool,
}

fn served_addresses(state: &State) -> BTreeMap<IpAddr, ServedAddress> {
    let mut served = BTreeMap::new();
    for group in &state.groups {
        for (vips, is_inside_vip) in [(&group.config.vips, false), (&group.config.inside_vips, true)] {
            let vips = vips.iter().filter(|vip| !state.withheld_addresses().contains(vip));
            served.extend(
                vips.map(|vip| (*vip, ServedAddress { group: group.id, owner: group.owner, is_inside_vip })),
            );
        }
    }
    served
}

/// Follows the cluster's VIPs until the cluster layer stops.
pub async fn follow_addresses(cluster: ClusterHandle, data_path: Arc<DataPathAdapter>) {
    let mut views = cluster.cluster_view_watch();
    let me = views.borrow().node.id;
    let mut before = views.borrow().state.clone();
    let mut contested: Vec<IpAddr> = Vec::new();
    loop {
        let state = views.borrow_and_update().state.clone();
        if state.contested_addresses() != contested {
            contested = state.contested_addresses();
            data_path.data_path().set_contested_addresses(contested.clone());
        }
        // A node that rejoins passes through an empty state and earlier revisions, which release nothing.
        if state.revision >= before.revision {
            if state.revision > before.revision || state.withheld_addresses() != before.withheld_addresses() {
                announce_changes(&cluster, &data_path, (&before, &state), me).await;
            }
            before = state;
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

async fn announce_changes(
    cluster: &ClusterHandle,
    data_path: &Arc<DataPathAdapter>,
    (before, state): (&State, &State),
    me: NodeId,
) {
    let (old, new) = (served_addresses(before), served_addresses(state));
    let begun = before.withheld_addresses().iter().filter_map(|address| new.get(address));
    let begun: Vec<GroupId> = begun.filter(|vip| vip.owner == Some(me)).map(|vip| vip.group).collect();
    let is_released = |address: &IpAddr| !new.contains_key(address) && !is_ipv6_link_local(*address);
    let released: BTreeMap<_, _> = old.into_iter().filter(|(address, _)| is_released(address)).collect();
    if begun.is_empty() && released.is_empty() {
        return;
    }
    wait_for_tables(data_path, state.index).await;
    begun.into_iter().for_each(|group| data_path.announce_vips(group));
    tokio::spawn(hand_back(cluster.clone(), data_path.clone(), released, state.revision));
}

async fn wait_for_tables(data_path: &DataPathAdapter, index: u64) {
    let deadline = Instant::now() + MAX_WAIT_FOR_TABLES;
    while data_path.installed_tables_log_index() < index && Instant::now() < deadline {
        sleep(TABLE_POLL_INTERVAL).await;
    }
}

/// Announces the machines that answer for the `released` addresses. Only the former owner sends the first round,
/// because another balancer might still get its reply. The others stand in for it if it fails.
async fn hand_back(
    cluster: ClusterHandle,
    data_path: Arc<DataPathAdapter>,
    released: BTreeMap<IpAddr, ServedAddress>,
    revision: u64,
) {
    for (round, timeout_ms) in PROBE_TIMEOUTS_MS.into_iter().enumerate() {
        let view = cluster.current_cluster_view();
        if view.state.revision < revision {
            return;
        }
        let served = served_addresses(&view.state);
        let mut addresses = released.clone();
        addresses.retain(|address, vip| {
            !served.contains_key(address) && (round > 0 || vip.owner == Some(view.node.id))
        });
        let links = data_path.data_path().links().into_iter();
        for link in links.filter(|link| link.up && !addresses.is_empty()) {
            let (cluster, addresses) = (cluster.clone(), addresses.clone());
            let timeout: Duration = Duration::from_millis(timeout_ms);
            tokio::task::spawn_blocking(move || {
                if let Err(error) = announce_holders(&cluster, &link, &addresses, timeout) {
                    tracing::debug!(interface = link.name, %error, "failed to announce the holders of former VIPs");
                }
            });
        }
        sleep(MIN_ANNOUNCE_INTERVAL).await;
    }
}

fn announce_holders(
    cluster: &ClusterHandle,
    link: &LinkInfo,
    addresses: &BTreeMap<IpAddr, ServedAddress>,
    timeout: Duration,
) -> io::Result<()> {
    let Some(own_mac) = link.mac else { return Ok(()) };
    let probed: Vec<IpAddr> = addresses.keys().copied().collect();
    let prober = open_prober_with_source(link, &probed)?;
    let mut holders = prober.resolve_mac_addresses(own_mac, probed, timeout)?;
    let own = local_addresses().into_iter().filter(|(name, _)| *name == link.name);
    holders.extend(own.map(|(_, address)| (address, own_mac)));
    // The cluster may have taken an address again during the probe.
    let served: BTreeMap<IpAddr, ServedAddress> = served_addresses(&cluster.current_cluster_view().state);
    holders.retain(|address, _| !served.contains_key(address));
    send_announcements(&prober, own_mac, addresses, &holders)
}

fn send_announcements(
    prober: &ArpNdpProber,
    own_mac: Mac,
    addresses: &BTreeMap<IpAddr, ServedAddress>,
    holders: &BTreeMap<IpAddr, Mac>,
) -> io::Result<()> {
    for (address, vip) in addresses {
        let Some(&holder) = holders.get(address) else { continue };
        prober.announce_other_host(own_mac, *address, holder, vip.is_inside_vip)?;
        tracing::info!(%address, holder = format_mac(holder), "announced the machine that now holds a former VIP");
    }
    Ok(())
}

/// The VIPs that another machine may serve once this balancer has stopped.
pub(crate) struct SharedAddresses {
    addresses: BTreeMap<IpAddr, ServedAddress>,
    links: Vec<LinkInfo>,
}

impl SharedAddresses {
    /// Lists the VIPs that have a former holder, or that another machine has claimed recently.
    pub(crate) fn find(state: &State, lane: &SharedPacketDataPath) -> SharedAddresses {
        let mut shared = state.contested_addresses();
        shared.extend(lane.address_conflicts().iter().map(|claim| claim.address));
        let mut addresses = served_addresses(state);
        addresses.retain(|address, _| shared.contains(address) && !is_ipv6_link_local(*address));
        let links = lane.links().into_iter().filter(|link| link.up && !addresses.is_empty()).collect();
        SharedAddresses { addresses, links }
    }

    /// Announces each VIP's holder, if only one machine still answers. The data path must have stopped. The network
    /// thereby tells which balancer is the last, even if all of them stop at once.
    pub(crate) fn announce_remaining_holders(&self) {
        for timeout in FINAL_PROBE_TIMEOUTS_MS.map(Duration::from_millis) {
            let results: Vec<_> = std::thread::scope(|scope| {
                let probe = |link| scope.spawn(move || self.probe_link(link, timeout));
                let threads: Vec<_> = self.links.iter().map(probe).collect();
                threads.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect()
            });
            // Linux answers on all its networks, but another balancer only on that of the VIP.
            let mut addresses = self.addresses.clone();
            addresses
                .retain(|address, _| results.iter().all(|(.., claims)| !claims.disputed.contains(address)));
            for (prober, own_mac, claims) in &results {
                if let Err(error) = send_announcements(prober, *own_mac, &addresses, &claims.mac_by_address) {
                    tracing::debug!(%error, "failed to announce the holders of the VIPs");
                }
            }
        }
    }

    fn probe_link(&self, link: &LinkInfo, timeout: Duration) -> Option<(ArpNdpProber, Mac, AddressClaims)> {
        let own_mac = link.mac?;
        let probed: Vec<IpAddr> = self.addresses.keys().copied().collect();
        let prober = open_prober_with_source(link, &probed).ok()?;
        let mut claims = prober.find_all_claims(own_mac, &probed, timeout).ok()?;
        for (_, address) in local_addresses().into_iter().filter(|(name, _)| *name == link.name) {
            let other = claims.mac_by_address.insert(address, own_mac);
            claims.disputed.extend(other.map(|_| address));
        }
        Some((prober, own_mac, claims))
    }
}
