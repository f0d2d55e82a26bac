//! Turns clients away from a service in maintenance.
//!
//! Every pool has up to three ACLs, which are empty in normal operation. The runtime API fills them, because
//! after a reload the old process would still forward one request on each keep-alive connection.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use komainu_proto::network_entry::NetworkEntry;
use komainu_state::State;

use super::address_lists::{
    maintenance_pattern, maintenance_sample, name_in_maintenance_map, needs_maintenance_map,
};
use super::network_patterns::pattern;

/// HAProxy numbers its other lists from 0, and an ID has 31 bits.
const FIRST_ACL_ID: u32 = 1 << 30;
/// The distance between the IDs of two pools.
const IDS_PER_POOL: u32 = 4;
const ALL_CLIENTS: [&str; 2] = ["0.0.0.0/0", "::/0"];
const DEFAULT_PAGE: &str = "<!doctype html><title>Maintenance</title><h1>This site is down for maintenance</h1>\
                            <p>Please try again later.</p>";

/// The ACLs of one pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MaintenanceAcls {
    /// The ID of the ACL of clients that are turned away. The next ID is that of the networks that get through, and
    /// the one after it that of the address lists that do.
    id: u32,
    /// The networks that get through, or `None` in normal operation.
    exceptions: Option<Vec<NetworkEntry>>,
    /// Whether the ACL for address lists exists.
    can_admit_lists: bool,
}

/// The lists of each pool, by its name.
pub(super) type AclsByPool = BTreeMap<String, MaintenanceAcls>;

pub(super) fn acls_from_state(state: &State) -> AclsByPool {
    let proxied = state.services.iter().filter(|service| service.config.mode.is_proxied());
    let can_admit_lists: bool = needs_maintenance_map(state);
    let acls = proxied.map(|service| {
        let id = FIRST_ACL_ID + service.id.0 % (FIRST_ACL_ID / IDS_PER_POOL) * IDS_PER_POOL;
        let exceptions = service.maintenance.as_ref().map(|maintenance| maintenance.settings.allow.clone());
        (service.config.internal_name().to_owned(), MaintenanceAcls { id, exceptions, can_admit_lists })
    });
    acls.collect()
}

impl MaintenanceAcls {
    /// Writes the rule that closes connections.
    pub(super) fn render_tcp_rule(&self, out: &mut String) {
        let _ = writeln!(out, "  tcp-request content reject if {}", self.condition());
    }

    /// Writes the rule that responds to requests with the service's sorry page, or with a default page.
    pub(super) fn render_http_rule(&self, out: &mut String, has_sorry_page: bool) {
        let page = match has_sorry_page {
            true => "default-errorfiles".to_owned(),
            false => format!("content-type text/html string \"{DEFAULT_PAGE}\" hdr Cache-Control no-store"),
        };
        let _ = writeln!(out, "  http-request return status 503 {page} if {}", self.condition());
    }

    /// HAProxy stops at the first term that fails, so it searches neither exceptions nor the map in normal operation.
    fn condition(&self) -> String {
        let closed = self.exceptions.as_ref().map(|_| ALL_CLIENTS.join(" ")).unwrap_or_default();
        let exceptions: &[NetworkEntry] = self.exceptions.as_deref().unwrap_or_default();
        let networks: Vec<String> = self.network_patterns(exceptions).collect();
        let mut condition =
            format!("{{ src -u {} {closed} }} !{{ src -u {} {} }}", self.id, self.id + 1, networks.join(" "));
        if self.can_admit_lists {
            let patterns: Vec<String> = map_patterns(exceptions).collect();
            let sample: String = maintenance_sample();
            let _ = write!(condition, " !{{ {sample} -u {} -m sub {} }}", self.id + 2, patterns.join(" "));
        }
        condition
    }

    /// Returns the patterns of the exceptions that are not in the maintenance map.
    fn network_patterns(&self, exceptions: &[NetworkEntry]) -> impl Iterator<Item = String> {
        let unmapped = exceptions
            .iter()
            .filter(|entry| !self.can_admit_lists || name_in_maintenance_map(entry).is_none());
        unmapped.filter_map(|entry| entry.network()).map(pattern)
    }

    /// Returns the commands that change these lists to those of `wanted`.
    fn update_commands(&self, wanted: &MaintenanceAcls) -> Vec<String> {
        let Some(exceptions) = &wanted.exceptions else { return vec![format!("clear acl #{}", self.id)] };
        let mut commands = vec![format!("clear acl #{}", self.id + 1)];
        commands.extend(
            self.network_patterns(exceptions).map(|network| format!("add acl #{} {network}", self.id + 1)),
        );
        if self.can_admit_lists {
            commands.push(format!("clear acl #{}", self.id + 2));
            let patterns = map_patterns(exceptions);
            commands.extend(patterns.map(|pattern| format!("add acl #{} {pattern}", self.id + 2)));
        }
        if self.exceptions.is_none() {
            commands.extend(ALL_CLIENTS.map(|network| format!("add acl #{} {network}", self.id)));
        }
        commands
    }
}

/// Returns the patterns of the exceptions that are in the maintenance map.
fn map_patterns(exceptions: &[NetworkEntry]) -> impl Iterator<Item = String> {
    exceptions.iter().filter_map(name_in_maintenance_map).map(|name| maintenance_pattern(&name))
}

/// Updates `loaded`, the lists of a process, and returns the commands that do the same in the process. A
/// maintenance waits until the process has every address list that it admits, which `has_list` tells.
pub(super) fn update_commands(
    loaded: &mut AclsByPool,
    wanted: &AclsByPool,
    has_list: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mut commands = Vec::new();
    for (pool, acls) in loaded {
        if let Some(wanted) = wanted.get(pool).filter(|wanted| wanted.exceptions != acls.exceptions)
            && wanted
                .exceptions
                .iter()
                .flatten()
                .filter_map(name_in_maintenance_map)
                .all(|name| has_list(&name))
        {
            commands.extend(acls.update_commands(wanted));
            acls.exceptions.clone_from(&wanted.exceptions);
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maintenance_begins_only_when_the_process_has_its_address_lists() {
        let acls = |exceptions| {
            AclsByPool::from([("a".to_owned(), MaintenanceAcls { id: 4, exceptions, can_admit_lists: true })])
        };
        let mut loaded: AclsByPool = acls(None);
        let wanted: AclsByPool = acls(Some(vec!["@office".parse().unwrap()]));
        assert_eq!(update_commands(&mut loaded, &wanted, |_| false), [""; 0]);
        assert_eq!(
            update_commands(&mut loaded, &wanted, |list| list == "office").join(";"),
            "clear acl #5;clear acl #6;add acl #6 ,office,;add acl #4 0.0.0.0/0;add acl #4 ::/0"
        );
    }
}
