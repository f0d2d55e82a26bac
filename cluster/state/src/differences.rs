//! Describes how a kept state differs from the active one. No line contains a secret.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::Certificate;
use super::comparison::escape_control_chars;
use super::model::State;
use super::saved::SavedState;
use crate::outcome::DiffLine;

/// An item of a state: a description for administrators, and the data that is compared.
type Item<T> = (String, T);

impl State {
    /// Returns whether administrators have set the same in both states.
    pub fn has_same_settings(&self, other: &State) -> bool {
        let nodes = |state: &State| -> BTreeSet<_> {
            let members = state.members.iter().map(|m| &m.node);
            members.chain(state.joining.iter().map(|j| &j.node)).map(|node| node.id).collect()
        };
        self.revision == other.revision
            && (&self.users, &self.revoked_certificates) == (&other.users, &other.revoked_certificates)
            && self.login_methods == other.login_methods
            && (&self.pending, &self.conflicts) == (&other.pending, &other.conflicts)
            && (nodes(self), &self.leaving) == (nodes(other), &other.leaving)
            && self.differences_to(&other.to_saved_state()).is_empty()
    }

    /// Returns what restoring `kept` would change.
    pub fn differences_to(&self, kept: &SavedState) -> Vec<DiffLine> {
        let (active, mut kept) = (self.to_saved_state(), kept.clone());
        kept.restrict_access(&active);
        let mut lines = self.diff_for_replication(&kept.document_with_admin_states());
        let sides = [&active, &kept];
        // The configuration does not list the backends that come from DNS.
        compare(&mut lines, sides, |state| {
            let is_configured = |service: &str, backend: &str| {
                let services = state.document.services.iter().filter(|s| s.name == service);
                services.flat_map(|s| &s.backends).any(|b| b.name == backend)
            };
            let discovered = state.maintenance.iter().filter(|m| !is_configured(&m.service, &m.backend));
            let path = |service, backend| format!("service \"{service}\".backend \"{backend}\".admin");
            discovered.map(|m| (path(&m.service, &m.backend), (m.admin.to_string(), ()))).collect()
        });
        compare(&mut lines, sides, |state| {
            let items = state.service_maintenance.iter().map(|(service, maintenance)| {
                let end_ms =
                    maintenance.settings.duration_ms.map(|ms| maintenance.started_ms.saturating_add(ms));
                let compared = (&maintenance.settings.reason, &maintenance.settings.allow, end_ms);
                (format!("maintenance of service \"{service}\""), ("active".to_owned(), compared))
            });
            items.collect()
        });
        compare(&mut lines, sides, |state| {
            let certificates = state.certificates.iter();
            certificates
                .map(|c| (format!("certificate \"{}\"", c.name), (describe_certificate(c), &c.sealed)))
                .collect()
        });
        compare(&mut lines, sides, |state| {
            let items = state.address_lists.iter().map(|list| {
                let size = format!("{} networks", list.networks.len());
                (format!("address list \"{}\"", list.name), (size, &list.networks))
            });
            items.collect()
        });
        compare(&mut lines, sides, |state| {
            let blocks = state.client_blocks.iter();
            blocks
                .map(|b| (format!("client {}", b.network), ("blocked".to_owned(), (&b.reason, b.end_ms()))))
                .collect()
        });
        compare(&mut lines, sides, |state| {
            let requests = state.signing_requests.iter();
            requests
                .map(|r| (format!("signing request \"{}\"", r.name), (r.hosts.join(", "), &r.pem)))
                .collect()
        });
        compare(&mut lines, sides, |state| {
            let orders = state.orders.iter().filter(|order| !order.is_automatic);
            orders
                .map(|o| (format!("ACME order \"{}\"", o.name), (o.hosts.join(", "), (o.dns, &o.profile))))
                .collect()
        });
        compare(&mut lines, sides, |state| {
            let providers = state.dns_provider.iter();
            providers
                .map(|p| ("DNS provider".to_owned(), (p.provider.clone(), (&p.zones, &p.sealed))))
                .collect()
        });
        compare(&mut lines, sides, |state| {
            state.account.iter().map(|a| ("ACME account".to_owned(), (a.directory.clone(), a))).collect()
        });
        compare(&mut lines, sides, |state| {
            state
                .users
                .iter()
                .map(|u| {
                    (
                        format!("user \"{}\"", u.name),
                        (u.role.to_string(), (&u.password, u.totp.as_ref().map(|totp| &totp.sealed))),
                    )
                })
                .collect()
        });
        compare(&mut lines, sides, |state| {
            let methods = state.login_methods.iter();
            methods.map(|m| (format!("login method \"{}\"", m.name), (m.description(), &m.sealed))).collect()
        });
        compare(&mut lines, sides, |state| {
            let receivers = state.receivers.iter();
            receivers
                .map(|r| (format!("alert receiver \"{}\"", r.name), (r.shown.clone(), &r.sealed)))
                .collect()
        });
        compare(&mut lines, sides, |state| {
            let path = |node| format!("node \"{}\"", self.node_name(Some(node)));
            state.drained.iter().map(|node| (path(*node), ("drained".to_owned(), ()))).collect()
        });
        lines
    }
}

fn describe_certificate(certificate: &Certificate) -> String {
    let expiry =
        i64::try_from(certificate.not_after_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{} until {}", certificate.hosts.join(", "), expiry.unwrap_or(Timestamp::MAX))
}

/// Adds a line for each item that differs between the active and the kept state. `items` returns
/// one kind of item, by path.
fn compare<'s, T: PartialEq>(
    lines: &mut Vec<DiffLine>,
    sides: [&'s SavedState; 2],
    items: impl Fn(&'s SavedState) -> BTreeMap<String, Item<T>>,
) {
    let [active, kept] = sides.map(items);
    let paths: BTreeSet<&String> = active.keys().chain(kept.keys()).collect();
    for path in paths.into_iter().filter(|path| active.get(*path) != kept.get(*path)) {
        let [from, mut to] =
            [&active, &kept].map(|side| side.get(path).map(|(text, _)| escape_control_chars(text)));
        if from == to {
            to = to.map(|text| text + " (changed)");
        }
        lines.push(DiffLine { path: escape_control_chars(path).into(), from, to });
    }
}
