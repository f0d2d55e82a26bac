//! Warns when more hosts may claim a client's address on a port where that address grants access.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::domain::{Http, Service};
use komainu_proto::network::Network;
use komainu_proto::network_entry::NetworkEntry;
use komainu_state::State;

use super::admission::{Admission, Comparison};

type KeyReader = fn(&Http) -> &[NetworkEntry];

const KEYS: [(&str, KeyReader); 2] = [
    ("forwarded_from", |http| &http.forwarded_from),
    ("proxy_protocol_from", |http| &http.proxy_protocol_from),
];

/// The entries of one key for each VIP and port. The entries of one service apply to all services there.
struct TrustedProxies<'a>(BTreeMap<SocketAddr, BTreeSet<&'a NetworkEntry>>);

impl<'a> TrustedProxies<'a> {
    fn new(services: impl Iterator<Item = &'a Service>, read: KeyReader) -> TrustedProxies<'a> {
        let mut entries: BTreeMap<SocketAddr, BTreeSet<&NetworkEntry>> = BTreeMap::new();
        for service in services {
            let Some(http) = &service.http else { continue };
            for at in State::listen_addresses(service) {
                entries.entry(at).or_default().extend(read(http));
            }
        }
        TrustedProxies(entries)
    }

    fn of(&self, listeners: &[SocketAddr]) -> Vec<NetworkEntry> {
        let entries: BTreeSet<&NetworkEntry> =
            listeners.iter().filter_map(|at| self.0.get(at)).flatten().copied().collect();
        entries.into_iter().cloned().collect()
    }
}

/// `edits` has each new service with its former settings. Services on the same listeners share one warning.
pub(super) fn warnings(
    old_services: &[&Service],
    edits: &[(Option<&Service>, &Service)],
    comparison: &mut Comparison<'_>,
) -> Vec<FieldWarning> {
    let depends_on_address =
        |service: &Service| service.mode.is_proxied() && Admission::of(service).depends_on_address();
    let mut found: Vec<FieldWarning> = Vec::new();
    for (key, read) in KEYS {
        let before = TrustedProxies::new(old_services.iter().copied(), read);
        let after = TrustedProxies::new(edits.iter().map(|(_, new)| *new), read);
        let mut compared: BTreeSet<(Option<Vec<SocketAddr>>, Vec<SocketAddr>)> = BTreeSet::new();
        for (old, new) in edits.iter().filter(|(_, new)| depends_on_address(new)) {
            let old_listeners: Option<Vec<SocketAddr>> =
                old.filter(|old| depends_on_address(old)).map(listeners);
            if !compared.insert((old_listeners.clone(), listeners(new))) {
                continue;
            }
            let trusted: Vec<NetworkEntry> = after.of(&listeners(new));
            let added: Option<Network> = match old_listeners {
                Some(old_listeners) => comparison.added_network(&before.of(&old_listeners), &trusted),
                None => comparison.vast_network(&trusted),
            };
            let Some(example) = added else { continue };
            let key = format!("{}.{key}", new.mode.proxy_table());
            let path = format!("service \"{}\".{key}", new.name);
            let data = ChangeWarning::TrustedProxiesWidened {
                service: new.name.clone(),
                key,
                example: example.to_string(),
            };
            found.push(FieldWarning::new(path, "", data));
        }
    }
    found
}

fn listeners(service: &Service) -> Vec<SocketAddr> {
    service.addresses().iter().map(|vip| SocketAddr::new(*vip, service.port)).collect()
}
