//! Finds the edits of a service that send its sticky clients or its untracked flows to other backends.

use std::collections::BTreeSet;
use std::net::IpAddr;

use komainu_proto::affinity::StickyBy;
use komainu_proto::domain::{AdminState, Backend, HashBy, Protocol, Scheduler, Service, UdpFlows};
use komainu_proto::keys::{Stickiness, StickySetting};
use komainu_state::ServiceState;

/// An active service and its new configuration.
pub(super) struct Edit<'a> {
    pub(super) old: &'a ServiceState,
    pub(super) new: &'a Service,
    pub(super) old_hash: HashBy,
    pub(super) new_hash: HashBy,
}

impl Edit<'_> {
    /// Returns the key whose change sends open flows to other backends.
    pub(super) fn key_that_moves_flows(&self) -> Option<&'static str> {
        let old = &self.old.config;
        let changes_hash_input = old.has_source_ip_scheduler() != self.new.has_source_ip_scheduler();
        // A transition covers a switch between IDs and addresses, but not between address families.
        let changes_family = self.old_hash != HashBy::Id && !self.hashes_same_addresses();
        let stops_tracking = old.protocol == Protocol::Udp
            && old.udp_flows == UdpFlows::Table
            && self.new.udp_flows != UdpFlows::Table;
        first_key([
            ("scheduler", old.has_untracked_flows() && changes_hash_input),
            ("hash_by", old.has_untracked_flows() && changes_family),
            ("udp_flows", stops_tracking),
        ])
    }

    /// Returns the key whose change sends sticky clients to other backends.
    pub(super) fn key_that_moves_sticky_clients(&self) -> Option<&'static str> {
        let old = &self.old.config;
        if !old.remembers_clients() {
            return self.key_that_moves_hashed_clients();
        }
        let mut settings = old.sticky_settings().into_iter().zip(self.new.sticky_settings());
        let cause = settings.find(|(was, is)| self.moves_remembered_clients(was, is));
        cause.map(|(setting, _)| setting.key).or_else(|| {
            first_key([
                ("backend", self.takes_backend_from_its_clients()),
                ("vip", remembers_addresses(old) && !old.mode.is_proxied() && self.removes_vip()),
            ])
        })
    }

    fn moves_remembered_clients(&self, was: &StickySetting, is: &StickySetting) -> bool {
        let is_by_address = remembers_addresses(&self.old.config);
        match was.effect {
            // Only `active_backup` overrides the backend that a client already has.
            Stickiness::Placement => {
                was != is && self.new.scheduler == Scheduler::ActiveBackup && !self.old.is_active_backup()
            }
            Stickiness::ByContent => was != is && was.value.is_some(),
            Stickiness::ByAddress => is_by_address && !remembers_addresses(self.new),
            Stickiness::AddressPrefix => was != is && is_by_address,
        }
    }

    fn key_that_moves_hashed_clients(&self) -> Option<&'static str> {
        let in_service = || {
            self.old.configured_backends().filter(|b| b.admin == AdminState::Enabled && !b.is_discovered())
        };
        if !hashes_client_address(&self.old.config) || self.old.backends_in_service().next().is_none() {
            return None;
        }
        let uses_ids = self.old_hash == HashBy::Id;
        let keeps_hash = uses_ids == (self.new_hash == HashBy::Id) && self.hashes_same_addresses();
        let keeps_scheduler = self.old.config.scheduler == self.new.scheduler;
        let old_shares = shares(in_service().map(|backend| &backend.config));
        let new_shares = shares(self.new.backends.iter().filter(|backend| self.will_be_enabled(backend)));
        first_key([
            ("scheduler", !hashes_client_address(self.new) || !keeps_hash && !keeps_scheduler),
            ("hash_by", !keeps_hash),
            ("backend", old_shares != new_shares || uses_ids && self.takes_backend_from_its_clients()),
        ])
    }

    /// Returns whether the service loses a VIP. In the layer 4 modes, its persistence entries go with it.
    fn removes_vip(&self) -> bool {
        self.old.config.addresses().iter().any(|vip| !self.new.addresses().contains(vip))
    }

    fn hashes_same_addresses(&self) -> bool {
        self.old.config.addresses().iter().map(IpAddr::is_ipv4).all(|is_ipv4| {
            self.old.configured_backends().map(|backend| &backend.config).all(|backend| {
                backend.hashed_address(Some(self.old_hash), is_ipv4)
                    == backend.hashed_address(Some(self.new_hash), is_ipv4)
            })
        })
    }

    fn will_be_enabled(&self, backend: &Backend) -> bool {
        let active = self.old.configured_backends().find(|old| has_same_endpoint(&old.config, backend));
        backend.admin.or(active.map(|old| old.admin)).is_none_or(|admin| admin == AdminState::Enabled)
    }

    /// Returns whether a backend in use is removed, becomes a backup, or gets another name in the proxy.
    fn takes_backend_from_its_clients(&self) -> bool {
        let mut in_use =
            self.old.configured_backends().filter(|b| self.old.weight(b) > 0 && !b.is_discovered());
        in_use.any(|old| match self.new.backends.iter().find(|new| has_same_endpoint(&old.config, new)) {
            Some(new) => {
                new.backup && !old.config.backup
                    || self.new.mode.is_proxied() && new.internal_name() != old.config.internal_name()
            }
            None => self.new.backend_dns.is_none(),
        })
    }
}

fn first_key<const N: usize>(keys: [(&'static str, bool); N]) -> Option<&'static str> {
    keys.into_iter().find_map(|(key, is_cause)| is_cause.then_some(key))
}

fn has_same_endpoint(old: &Backend, new: &Backend) -> bool {
    old.port == new.port && new.all_addresses().contains(&old.address)
}

fn remembers_addresses(service: &Service) -> bool {
    service.persistence_ms.is_some() && service.sticky_by().is_none_or(|by| by == StickyBy::RdpToken)
}

fn hashes_client_address(service: &Service) -> bool {
    service.has_source_ip_scheduler() || service.scheduler == Scheduler::Maglev && service.mode.is_proxied()
}

/// Returns the address, port and weight of each backend that is in the hash table.
fn shares<'a>(backends: impl Iterator<Item = &'a Backend>) -> BTreeSet<(IpAddr, u16, u32)> {
    backends.filter(|b| b.weight > 0 && !b.backup).map(|b| (b.address, b.port, b.weight)).collect()
}
