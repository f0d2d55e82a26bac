//! The periods in which clients were not served. Each node records the outages that it observes,
//! which needs no quorum. A report combines the observations of all nodes.

use std::net::IpAddr;
use std::time::Duration;

use komainu_proto::admin::{ClientOutage, Ownership};
use komainu_proto::diagnostics::{ClientEffect, EventData, Warning};
use komainu_proto::domain::Service;
use komainu_state::{AUTOMATIC_CHANGE_AUTHOR, Event, EventKind};
use serde::{Deserialize, Serialize};

/// The interval at which a node looks for outages.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of outages that a node keeps, and that a report lists. The newest are kept.
pub const MAX_RETAINED_OUTAGES: usize = 1000;
/// The minimum duration of an outage. A normal failover is shorter.
pub const MIN_OUTAGE_MS: u64 = 1000;
/// The longest gap between two observations that still count as one outage.
const MAX_OBSERVATION_GAP_MS: u64 = 2000;

/// A period in which one node observed a critical warning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// The start in Unix milliseconds.
    pub at_ms: u64,
    /// The end, or the latest observation of an ongoing outage, in Unix milliseconds.
    pub until_ms: u64,
    /// Whether the outage has not ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ongoing: bool,
    /// The code of the warning.
    pub code: String,
    /// The subject of the warning.
    pub subject: String,
    /// The summary of the warning.
    pub summary: String,
    /// This node's Raft log index at the start of the outage. It is set for only one kind of
    /// outage: a VIP group lost its owner while this node had no Raft leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_lost_at: Option<u64>,
}

impl Outage {
    /// Returns whether two outages come from warnings with the same code and subject.
    pub(crate) fn has_same_cause(&self, other: &Outage) -> bool {
        (&self.code, &self.subject) == (&other.code, &other.subject)
    }

    /// Returns whether the outage concerns a service.
    pub(crate) fn affects_service(&self, service: &Service) -> bool {
        match self.code.as_str() {
            "group_without_owner"
            | "vip_link_down"
            | "owner_network_lost"
            | "owner_not_forwarding"
            | "owner_gateway_lost"
            | "addresses_not_delivered" => self.subject == service.group,
            "tracked_check_failed_on_owner" => self.subject.split(' ').next() == Some(service.group.as_str()),
            "vips_not_announced" => self.concerns_address_family_of(&service.group, service.addresses()),
            "local_delivery_failed_on_owner" => false,
            "no_proxy_available" => service.mode.is_proxied(),
            "vip_not_found" => service.addresses().iter().any(|vip| vip.to_string() == self.subject),
            // All other warnings list the affected services in their `subject`, separated by
            // commas. A service name may be followed by an address.
            _ => self.subject.split(", ").any(|entry| entry.split(' ').next() == Some(&service.name)),
        }
    }

    /// Returns whether the outage is a `vips_not_announced` for `group` and for the address family
    /// of one of `vips`.
    fn concerns_address_family_of(&self, group: &str, vips: &[IpAddr]) -> bool {
        vips.iter().any(|vip| {
            let family = if vip.is_ipv4() { "IPv4" } else { "IPv6" }.to_owned();
            Warning::VipsNotAnnounced { group: group.to_owned(), family }.subject() == self.subject
        })
    }

    /// Ends the outage at the moment when another node took over the VIP group. A node that was cut
    /// off from the majority learns of the takeover late. Its recorded end time therefore needs
    /// this correction.
    fn set_end_to_takeover_time(&mut self, events: &[&Event]) {
        let Some(index) = self.leader_lost_at else { return };
        let assignments = events.iter().filter(|event| {
            event.index > index
                && event.subject == self.subject
                && matches!(event.data, EventData::GroupAssigned { .. })
        });
        if let Some(takeover) = assignments.min_by_key(|event| event.index) {
            self.until_ms = self.until_ms.min(takeover.wall_ms);
            self.ongoing = false;
        }
    }

    fn duration_ms(&self) -> u64 {
        self.until_ms.saturating_sub(self.at_ms)
    }

    fn end_ms(&self) -> Option<u64> {
        (!self.ongoing).then_some(self.until_ms)
    }

    /// Converts the outage to its admin API message.
    pub fn to_wire(&self) -> ClientOutage {
        ClientOutage {
            code: self.code.clone(),
            subject: self.subject.clone(),
            summary: self.summary.clone(),
            from_unix_ms: self.at_ms,
            until_unix_ms: self.end_ms(),
        }
    }
}

/// Combines the observations of all nodes into distinct outages, oldest first.
pub fn merge_outages_seen_by_nodes(mut observed: Vec<Outage>, events: &[&Event]) -> Vec<Outage> {
    let of_owners: Vec<&Event> =
        events.iter().copied().filter(|event| event.kind == EventKind::Owner).collect();
    observed.iter_mut().for_each(|outage| outage.set_end_to_takeover_time(&of_owners));
    observed.retain(|outage| outage.duration_ms() >= MIN_OUTAGE_MS);
    observed.sort_by(|a, b| (&a.code, &a.subject, a.at_ms).cmp(&(&b.code, &b.subject, b.at_ms)));
    observed.dedup_by(|next, known| {
        let is_same = next.has_same_cause(known) && next.at_ms <= known.until_ms + MAX_OBSERVATION_GAP_MS;
        if is_same {
            known.until_ms = known.until_ms.max(next.until_ms);
            known.ongoing |= next.ongoing;
            known.leader_lost_at = known.leader_lost_at.or(next.leader_lost_at);
        }
        is_same
    });
    observed.sort_by_key(|outage| outage.at_ms);
    observed
}

/// Returns the start and end of each period in which a service was unreachable. The periods do not
/// overlap. `outages` must be sorted by start time.
pub(crate) fn unreachable_periods(outages: &[Outage], service: &Service) -> Vec<(u64, u64)> {
    // A service that returns errors is reachable, and its errors are counted separately.
    let relevant = outages.iter().filter(|o| {
        Warning::effect_of_critical(&o.code) != ClientEffect::Errors && o.affects_service(service)
    });
    let mut periods: Vec<(u64, u64)> = Vec::new();
    for outage in relevant {
        match periods.last_mut() {
            Some((_, end)) if outage.at_ms <= *end => *end = outage.until_ms.max(*end),
            _ => periods.push((outage.at_ms, outage.until_ms)),
        }
    }
    periods
}

/// Corrects the ownership history of the VIP groups. If a lease expired while the cluster had no
/// quorum, this inserts a period without an owner. Such periods are missing because events cannot
/// be replicated without a quorum.
pub fn insert_ownerless_periods(owners: &mut Vec<Ownership>, outages: &[Outage]) {
    for outage in outages.iter().filter(|outage| outage.leader_lost_at.is_some()) {
        *owners = std::mem::take(owners)
            .into_iter()
            .flat_map(|period| cut_outage_from_ownership_period(period, outage))
            .collect();
    }
}

fn cut_outage_from_ownership_period(period: Ownership, outage: &Outage) -> Vec<Ownership> {
    const ONGOING_OUTAGE_END_MS: u64 = u64::MAX;
    let end = period.until_unix_ms.unwrap_or(ONGOING_OUTAGE_END_MS);
    let (from, until) =
        (outage.at_ms.max(period.from_unix_ms), outage.end_ms().unwrap_or(ONGOING_OUTAGE_END_MS).min(end));
    if period.group != outage.subject || period.owner.is_empty() || from >= until {
        return vec![period];
    }
    let parts = [
        (period.from_unix_ms, from, period.owner.as_str(), period.why.as_str()),
        (from, until, "", "the lease expired without a quorum"),
        (until, end, period.owner.as_str(), "the quorum returned"),
    ];
    let parts = parts.into_iter().filter(|(from, until, ..)| from < until);
    let to_period = |(from_unix_ms, until, owner, why): (u64, u64, &str, &str)| Ownership {
        group: period.group.clone(),
        owner: owner.to_owned(),
        from_unix_ms,
        until_unix_ms: Some(until).filter(|until| *until != ONGOING_OUTAGE_END_MS),
        why: why.to_owned(),
    };
    parts.map(to_period).collect()
}

/// Adds an event to `events` for each lease that expired without a quorum. `events` is sorted by
/// Raft log index.
pub fn insert_lease_expiry_events(events: &mut Vec<Event>, outages: &[Outage]) {
    for outage in outages {
        let Some(index) = outage.leader_lost_at else { continue };
        let data = EventData::LeaseExpired { seconds: outage.duration_ms() / 1000 };
        let event =
            Event::new(index, outage.at_ms, AUTOMATIC_CHANGE_AUTHOR, EventKind::Owner, &outage.subject, data);
        events.insert(events.partition_point(|earlier| earlier.index <= index), event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ownerless_outage(from_s: u64, until_s: u64) -> Outage {
        let (at_ms, until_ms) = (from_s * 1000, until_s * 1000);
        Outage { at_ms, until_ms, subject: "web".to_owned(), leader_lost_at: Some(7), ..Outage::default() }
    }

    #[test]
    fn observations_of_several_nodes_become_one_period_without_an_owner() {
        let outages = merge_outages_seen_by_nodes(
            vec![ownerless_outage(11, 86), ownerless_outage(10, 85), ownerless_outage(200, 210)],
            &[],
        );
        assert_eq!(outages, [ownerless_outage(10, 86), ownerless_outage(200, 210)]);
        let mut owners =
            vec![Ownership { group: "web".to_owned(), owner: "lb1".to_owned(), ..Ownership::default() }];
        insert_ownerless_periods(&mut owners, &outages[..1]);
        let periods: Vec<_> =
            owners.iter().map(|o| (o.owner.as_str(), o.from_unix_ms, o.until_unix_ms)).collect();
        assert_eq!(periods, [("lb1", 0, Some(10_000)), ("", 10_000, Some(86_000)), ("lb1", 86_000, None)]);
    }

    #[test]
    fn unannounced_ipv6_vips_do_not_affect_an_ipv4_service() {
        let outage = Outage { subject: "web IPv6".to_owned(), ..Outage::default() };
        let (ipv4, ipv6) = ("192.0.2.100".parse().unwrap(), "2001:db8::64".parse().unwrap());
        assert!(outage.concerns_address_family_of("web", &[ipv4, ipv6]));
        assert!(!outage.concerns_address_family_of("web", &[ipv4]));
        assert!(!outage.concerns_address_family_of("mail", &[ipv6]));
    }

    #[test]
    fn isolated_owner_reports_no_outage_if_the_majority_took_over() {
        let data = EventData::GroupAssigned { node: "lb2".to_owned(), epoch: 2 };
        let takeover = Event::new(8, 9_800, AUTOMATIC_CHANGE_AUTHOR, EventKind::Owner, "web", data);
        assert_eq!(merge_outages_seen_by_nodes(vec![ownerless_outage(10, 85)], &[&takeover]), []);
    }
}
