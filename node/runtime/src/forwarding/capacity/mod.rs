//! Measures how full a balancer's limited resources are, and warns before they run out.

pub mod measure;

use std::sync::Mutex;
use std::time::Duration;

use komainu_proto::diagnostics::Warning;
use komainu_system::lock;

const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(1);
/// The usage at which a warning begins, in percent.
const WARNING_PERCENT: u64 = 80;
/// The same for the synchronisation lag, which does harm long before its queue is full.
const SYNC_LAG_WARNING_PERCENT: u64 = 25;
/// A warning lasts for this many measurements after the last one above its threshold, so that a usage
/// that varies around the threshold causes only one alert.
const MEASUREMENTS_TO_CLEAR: u32 = 10;

/// A limited resource. If there are several of a kind, it stands for the fullest one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resource {
    /// The established connections in the flow table.
    Flows,
    /// The ports of one SNAT address for one backend.
    SnatPorts {
        /// The backend's address and port.
        backend: String,
        /// The SNAT address.
        address: String,
    },
    /// The persistence table of the layer 4 modes.
    PersistenceEntries,
    /// The persistence table of the named service in the proxy.
    ProxyPersistenceEntries(String),
    /// The proxy's connections.
    ProxyConnections,
    /// The old proxy processes that keep their connections after reloads.
    OldProxyProcesses,
    /// The proxy's source ports for the backend with this address and port.
    ProxyPorts(String),
    /// The queue of connection updates for the named balancer.
    FlowSyncQueue(String),
}

impl Resource {
    /// Returns the value of the label `resource` in the metrics.
    pub fn label(&self) -> &'static str {
        match self {
            Resource::Flows => "flows",
            Resource::SnatPorts { .. } => "snat_ports",
            Resource::PersistenceEntries => "persistence_entries",
            Resource::ProxyPersistenceEntries(_) => "proxy_persistence_entries",
            Resource::ProxyConnections => "proxy_connections",
            Resource::OldProxyProcesses => "old_proxy_processes",
            Resource::ProxyPorts(_) => "proxy_ports",
            Resource::FlowSyncQueue(_) => "flow_sync_queue",
        }
    }
}

/// One measurement of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The measured resource.
    pub resource: Resource,
    /// The amount in use.
    pub used: u64,
    /// The amount at which clients are affected.
    pub limit: u64,
}

impl Usage {
    fn is_high(&self) -> bool {
        let is_lag = matches!(self.resource, Resource::FlowSyncQueue(_));
        self.used * 100 >= self.limit * if is_lag { SYNC_LAG_WARNING_PERCENT } else { WARNING_PERCENT }
    }

    fn warning(&self) -> Warning {
        let Usage { resource, used, limit } = self.clone();
        match resource {
            Resource::Flows => Warning::FlowTableFilling { used, limit },
            Resource::SnatPorts { backend, address } => {
                Warning::SnatPortsLow { backend, address, used, limit }
            }
            Resource::PersistenceEntries => Warning::PersistenceTableFilling { used, limit },
            Resource::ProxyPersistenceEntries(service) => {
                Warning::ProxyPersistenceTableFilling { service, used, limit }
            }
            Resource::ProxyConnections => Warning::ProxyConnectionsHigh { used, limit },
            Resource::OldProxyProcesses => Warning::OldProxyProcessesHigh { used, limit },
            Resource::ProxyPorts(backend) => Warning::ProxyPortsLow { backend, used, limit },
            Resource::FlowSyncQueue(node) => Warning::FlowSyncLagging { node, used, limit },
        }
    }
}

/// The latest measurements of a balancer. Reading them never waits for the data path or the proxy.
#[derive(Debug, Default)]
pub struct CapacityMonitor(Mutex<Measurements>);

#[derive(Debug, Default)]
struct Measurements {
    latest: Vec<Usage>,
    /// The last high measurement of each resource that has a warning, and the number of
    /// measurements since then.
    high: Vec<(Usage, u32)>,
}

impl CapacityMonitor {
    /// Returns the latest measurement of each resource that is in use.
    pub fn usage(&self) -> Vec<Usage> {
        lock(&self.0).latest.clone()
    }

    /// Returns a warning for each resource that is running out.
    pub fn warnings(&self) -> Vec<Warning> {
        lock(&self.0).high.iter().map(|(usage, _)| usage.warning()).collect()
    }

    fn record(&self, latest: Vec<Usage>) {
        let mut known = lock(&self.0);
        known.high.iter_mut().for_each(|(_, age)| *age += 1);
        for usage in latest.iter().filter(|usage| usage.is_high()) {
            match known.high.iter_mut().find(|(high, _)| high.resource.label() == usage.resource.label()) {
                Some(high) => *high = (usage.clone(), 0),
                None => {
                    tracing::warn!("{}", usage.warning());
                    known.high.push((usage.clone(), 0));
                }
            }
        }
        known.high.retain(|(_, age)| *age < MEASUREMENTS_TO_CLEAR);
        known.latest = latest;
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;

    #[test]
    fn usage_around_the_threshold_causes_one_lasting_warning() {
        let monitor = CapacityMonitor::default();
        let record = |used: u64| {
            monitor.record(vec![Usage { resource: Resource::Flows, used, limit: 1000 }]);
            monitor.warnings()
        };
        assert_eq!(record(799), []);
        assert_eq!(record(900), [Warning::FlowTableFilling { used: 900, limit: 1000 }]);
        record(0);
        record(800);
        for _ in 1..MEASUREMENTS_TO_CLEAR {
            assert_eq!(record(799), [Warning::FlowTableFilling { used: 800, limit: 1000 }]);
        }
        assert_eq!(record(799), []);
    }

    #[test]
    fn warning_about_each_resource_clears_when_its_usage_falls() {
        let monitor = CapacityMonitor::default();
        let name = || "web".to_owned();
        let resources = [
            Resource::Flows,
            Resource::SnatPorts { backend: name(), address: "192.0.2.101".to_owned() },
            Resource::PersistenceEntries,
            Resource::ProxyPersistenceEntries(name()),
            Resource::ProxyConnections,
            Resource::OldProxyProcesses,
            Resource::ProxyPorts(name()),
            Resource::FlowSyncQueue("lb2".to_owned()),
        ];
        let [high, low] = [90, 10].map(|used| {
            for _ in 0..MEASUREMENTS_TO_CLEAR {
                monitor.record(resources.clone().map(|resource| Usage { resource, used, limit: 100 }).into());
            }
            monitor.warnings()
        });
        assert_raised_and_cleared("flow_table_filling", &high, &low);
        assert_raised_and_cleared("snat_ports_low", &high, &low);
        assert_raised_and_cleared("persistence_table_filling", &high, &low);
        assert_raised_and_cleared("proxy_persistence_table_filling", &high, &low);
        assert_raised_and_cleared("proxy_connections_high", &high, &low);
        assert_raised_and_cleared("old_proxy_processes_high", &high, &low);
        assert_raised_and_cleared("proxy_ports_low", &high, &low);
        assert_raised_and_cleared("flow_sync_lagging", &high, &low);
    }
}
