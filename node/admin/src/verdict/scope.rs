//! Derives from the replicated state what a change can affect, and how its backends have reacted.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use komainu_diagnosis::verdict::{FloatingIpFacts, Scope, ServiceFacts, TakenSite, TrafficUnit};
use komainu_health::probe::site::SiteCheck;
use komainu_proto::domain::{
    CheckType, Document, Group, Health, HealthCheck, LocalPort, Mode, Protocol, Service,
};
use komainu_state::{BackendState, GroupState, PendingConfirm, ServiceState, State};
use komainu_view::health::is_backend_failed;

use super::edits::{
    admission, affects_listener, client_tls, has_change_that_visits_miss, has_same_backends, limits,
    may_use_certificate, new_backends, only_denies_more, redirects, routing, shortened_timeout, ties_clients,
};
use crate::api::no_backend;
use crate::api::review::sites::{diverted_site, lost_sites};
use crate::api::review::tracked_ports::undelivered_ports;
use crate::api::visit::selection::sites_of_revision;

/// The time that the cluster needs to start new health checks and to replicate their results.
const HEALTH_CHECK_STARTUP_MARGIN_MS: u64 = 2_000;

/// Compares the active configuration with the one that `pending` would restore. `before` is the
/// state just before the change, if it is known.
pub(super) fn scope_of_change(state: &State, pending: &PendingConfirm, before: Option<&State>) -> Scope {
    // A rollback keeps the services of managers, so they count as unchanged.
    let old = &state.add_managed_services(&pending.previous).unwrap_or_else(|_| pending.previous.clone());
    let new = state.full_document();
    let old_services: HashMap<&str, &Service> = old.services.iter().map(|s| (s.name.as_str(), s)).collect();
    let old_service = |service: &Service| old_services.get(service.name.as_str()).copied();
    let uses_certificate =
        |s: &Service| pending.certificate.as_ref().is_some_and(|replaced| may_use_certificate(s, replaced));
    let changed: Vec<&Service> =
        new.services.iter().filter(|s| old_service(s) != Some(s) || uses_certificate(s)).collect();
    let any_edit = |differs: fn(&Service, &Service) -> bool| {
        changed.iter().any(|new| old_service(new).is_some_and(|old| differs(old, new)))
    };
    let changed_names: HashSet<&str> = changed.iter().map(|s| s.name.as_str()).collect();
    let new_services: HashMap<&str, &Service> = new.services.iter().map(|s| (s.name.as_str(), s)).collect();
    let removed: Vec<&Service> =
        old.services.iter().filter(|s| !new_services.contains_key(s.name.as_str())).collect();
    let changed_groups: Vec<&Arc<GroupState>> =
        state.groups.iter().filter(|group| !old.groups.contains(&group.config)).collect();
    // Services in mode `http` share a listener, so one of them can take the requests of another.
    let shaping = changed.iter().filter(|new| old_service(new).is_none_or(|old| affects_listener(old, new)));
    let listeners: HashSet<_> = shaping.chain(&removed).map(|s| (s.group.as_str(), s.port)).collect();
    let applications = untouched_applications(state, old);
    let is_affected = |service: &Service| {
        if applications.contains(service.name.as_str()) {
            return false;
        }
        changed_names.contains(service.name.as_str())
            || listeners.contains(&(service.group.as_str(), service.port))
            || changed_groups.iter().any(|group| group.config.name == service.group)
    };
    let floating_ips: Vec<FloatingIpFacts> =
        changed_groups.iter().filter_map(|group| floating_ip_facts(group, old, &new)).collect();
    // If the change only removes something, the remaining services show that all is well.
    let takes_all = floating_ips.is_empty() && !new.services.iter().any(is_affected);
    let states_before: HashMap<&str, &[Arc<ServiceState>]> = before
        .iter()
        .flat_map(|before| before.per_vip_states_by_service())
        .map(|vips| (vips[0].config.name.as_str(), vips))
        .collect();
    let affected = state.per_vip_states_by_service().filter(|vips| takes_all || is_affected(&vips[0].config));
    let affected = affected.filter(|vips| !applications.contains(vips[0].config.name.as_str()));
    let uncovered_before = before.map(State::hosts_without_certificate);
    let uncovered = state.hosts_without_certificate();
    let lost_host = |old: &Service| {
        let of_service = |all: &[(&str, Vec<&str>)]| -> Vec<String> {
            all.iter()
                .filter(|(name, _)| *name == old.name)
                .flat_map(|(_, hosts)| hosts)
                .map(ToString::to_string)
                .collect()
        };
        let (known, http) =
            (of_service(uncovered_before.as_ref()?), old.http.as_ref().filter(|http| http.tls)?);
        of_service(&uncovered).into_iter().find(|host| http.hosts.contains(host) && !known.contains(host))
    };
    let visited = sites_of_revision(state, pending.revision).unwrap_or_default();
    let services = affected.map(|vips| {
        let name = vips[0].config.name.as_str();
        let facts = service_facts(vips, states_before.get(name).copied().unwrap_or_default(), pending);
        let versions = old_services.get(name).copied().zip(new_services.get(name).copied());
        let checks_differ = versions.is_none_or(|(old, new)| has_changed_checks(old, new));
        ServiceFacts {
            has_changed_wire_protocol: facts.unit == TrafficUnit::Connection
                && versions.is_some_and(|(old, new)| wire_protocol(old) != wire_protocol(new)),
            needs_clients: versions
                .is_some_and(|(old, new)| has_change_that_probes_miss(old, new) || uses_certificate(new)),
            is_visited: visited.contains(name),
            has_change_that_visits_miss: versions
                .is_some_and(|(old, new)| has_change_that_visits_miss(old, new) || uses_certificate(new)),
            keeps_backends: (state.is_from_kubernetes(&vips[0])
                || !changed_groups.iter().any(|group| group.config.name == vips[0].config.group))
                && !checks_differ
                && versions.is_some_and(|(old, new)| has_same_backends(old, new)),
            changes_limits: versions.is_some_and(|(old, new)| limits(old) != limits(new)),
            changes_affinity: versions
                .is_some_and(|(old, new)| old.sticky_settings() != new.sticky_settings()),
            changes_redirects: versions.is_none_or(|(old, new)| redirects(old) != redirects(new)),
            shortened_timeout: versions.and_then(|(old, new)| shortened_timeout(old, new)),
            lost_host: versions.and_then(|(old, _)| lost_host(old)),
            only_denies_more: versions.is_some_and(|(old, new)| only_denies_more(old, new)),
            new_backends: versions.map(|(old, _)| new_backends(old, &vips[0])).unwrap_or_default(),
            ties_clients: ties_clients(&vips[0].config),
            hides_replies: matches!(vips[0].config.mode, Mode::Dsr | Mode::Tunnel),
            may_silence_backends: facts.unit == TrafficUnit::Connection
                && (checks_differ || vips[0].config.mode.is_proxied()),
            newly_down: facts.newly_down.filter(|_| checks_differ),
            is_changed: changed_names.contains(name),
            hides_responses: facts.unit == TrafficUnit::Connection
                && old_services.get(name).is_some_and(|old| traffic_unit(old) == TrafficUnit::Request),
            may_have_replicas: facts.may_have_replicas || !old_services.contains_key(name),
            ..facts
        }
    });
    let checks = changed.iter().filter(|new| old_service(new).is_none_or(|old| has_changed_checks(old, new)));
    let tracked = changed_groups.iter().flat_map(|group| &group.config.track).map(|tracked| &tracked.check);
    let redirect_port = |service: &Service| service.http.as_ref().and_then(|http| http.redirect_from);
    let closed_redirects = changed.iter().filter(|new| {
        old_service(new).and_then(redirect_port).is_some_and(|port| redirect_port(new) != Some(port))
    });
    let unaffected_groups = new.groups.iter().filter(|g| {
        old.groups.contains(g) && !new.services.iter().any(|s| s.group == g.name && is_affected(s))
    });
    let of_groups =
        unaffected_groups.flat_map(|g| g.vips.iter().map(ToString::to_string).chain([g.name.clone()]));
    let of_services = new.services.iter().filter(|s| !is_affected(s)).map(|s| s.name.clone());
    let mut unrelated: HashSet<String> = of_groups.chain(of_services).collect();
    // A group and a service may have the same name.
    for service in new.services.iter().filter(|s| is_affected(s)) {
        unrelated.remove(&service.name);
        unrelated.remove(&service.group);
    }
    unrelated.retain(|name| !takes_all && !changed_groups.iter().any(|group| group.config.name == *name));
    unrelated.extend(applications.iter().map(ToString::to_string));
    let lost_services = removed.iter().filter(|service| !lost_sites(service, &new.services).is_empty());
    let replaced = changed.iter().filter_map(|new| old_service(new)).chain(removed.iter().copied());
    let diverted_sites =
        replaced.filter_map(|old| Some((old.name.clone(), diverted_site(old, &new.services)?)));
    Scope {
        unrelated,
        taken_site: pending.cutover.as_ref().map(|cutover| taken_site(state, &new, &cutover.addresses)),
        changes_routing: any_edit(|old, new| routing(old) != routing(new)),
        changes_admission: any_edit(|old, new| admission(old) != admission(new)),
        changes_tls: pending.certificate.is_some() || any_edit(|old, new| client_tls(old) != client_tls(new)),
        is_certificate: pending.certificate.is_some(),
        services: services.collect(),
        floating_ips,
        detection_ms: checks.map(|s| &s.health).chain(tracked).map(detection_time_ms).max().unwrap_or(0),
        lost_services: lost_services.map(|service| service.name.clone()).collect(),
        diverted_sites: diverted_sites.collect(),
        removes_something: !removed.is_empty()
            || old.groups.iter().any(|g| state.group_named(&g.name).is_none()),
        with_closed_redirects: closed_redirects.map(|service| service.name.clone()).collect(),
    }
}

fn taken_site(state: &State, document: &Document, vips: &[IpAddr]) -> TakenSite {
    let is_taken = |service: &&Service| service.addresses().iter().any(|vip| vips.contains(vip));
    TakenSite {
        vips: vips.to_vec(),
        address_lists: state.address_lists.clone(),
        services: document.services.iter().filter(is_taken).cloned().collect(),
        certified_names: state
            .certificates
            .iter()
            .flat_map(|certificate| certificate.hosts.clone())
            .collect(),
    }
}

/// Returns the services from Kubernetes whose group forwards as before. Their pods change at any time.
fn untouched_applications<'s>(state: &'s State, old: &Document) -> HashSet<&'s str> {
    // The validation protects the VIPs that are in use.
    let forwarding = |group: &Group| Group { vips: Vec::new(), manager_settings: None, ..group.clone() };
    let before: Vec<Group> = old.groups.iter().map(forwarding).collect();
    let untouched: HashSet<_> = state
        .groups
        .iter()
        .filter(|group| before.contains(&forwarding(&group.config)))
        .map(|group| group.id)
        .collect();
    let services =
        state.services.iter().filter(|s| untouched.contains(&s.group) && state.is_from_kubernetes(s));
    services.map(|service| service.config.name.as_str()).collect()
}

/// Describes a service. `vips` and `before` hold its state at each VIP, now and before the change.
fn service_facts(
    vips: &[Arc<ServiceState>],
    before: &[Arc<ServiceState>],
    pending: &PendingConfirm,
) -> ServiceFacts {
    fn backends(vips: &[Arc<ServiceState>]) -> impl Iterator<Item = (&ServiceState, &BackendState)> {
        vips.iter().flat_map(|service| service.configured_backends().map(move |b| (&**service, b)))
    }
    let no_backend = |vips: &[Arc<ServiceState>]| {
        vips.iter().find_map(|service| {
            let reason = no_backend::unavailable_reason(service)?;
            let down = service.configured_backends().find(|b| service.health(b) == Health::Down);
            Some(down.map_or(reason, |backend| format!("{}: {}", backend.config.name, backend.reason)))
        })
    };
    let was_down: BTreeSet<&str> = backends(before)
        .filter(|(s, b)| s.health(b) == Health::Down)
        .map(|(_, b)| b.config.name.as_str())
        .collect();
    let newly_down = backends(vips).find(|(service, backend)| {
        is_backend_failed(service, backend)
            && backend.config.weight > 0
            && backend.health_since_ms >= pending.started_ms
            && !was_down.contains(backend.config.name.as_str())
    });
    let config = &vips[0].config;

    ServiceFacts {
        name: config.name.clone(),
        unit: traffic_unit(config),
        has_health_check: vips[0].has_health_check(),
        awaits_first_checks: backends(vips)
            .any(|(service, backend)| service.health(backend) == Health::Unknown),
        no_backend: no_backend(vips),
        had_no_backend: no_backend(before).is_some(),
        newly_down: newly_down.map(|(_, backend)| (backend.config.name.clone(), backend.reason.clone())),
        may_have_replicas: config.health.role.is_some() && config.expected_backends.is_none(),
        ..ServiceFacts::default()
    }
}

fn traffic_unit(service: &Service) -> TrafficUnit {
    let is_passthrough = service.http.as_ref().is_some_and(|http| http.tls_passthrough);
    match service.protocol {
        Protocol::Udp => TrafficUnit::Datagram,
        Protocol::Tcp if service.mode == Mode::Http && !is_passthrough => TrafficUnit::Request,
        Protocol::Tcp => TrafficUnit::Connection,
    }
}

/// Describes a changed group, if it delivers traffic to local programs or used to do so.
fn floating_ip_facts(group: &GroupState, old: &Document, new: &Document) -> Option<FloatingIpFacts> {
    let config = &group.config;
    let previous = old.groups.iter().find(|g| g.name == config.name).filter(|g| g.delivers_to_host_stack());
    if previous.is_none() && !config.delivers_to_host_stack() {
        return None;
    }
    // A program may have a port for health checks only. A port is lost if it was delivered before,
    // or if only its protocol is wrong.
    let known = previous.map(|previous| undelivered_ports(previous, old)).unwrap_or_default();
    let lost_port = undelivered_ports(config, new).into_iter().find(|port| {
        let was_delivered = previous.is_some_and(|previous| delivers(previous, port));
        !known.contains(port)
            && (was_delivered || config.local_ports.iter().any(|p| p.ports() == port.ports()))
    });
    let is_gone = |vip: &&IpAddr| !new.groups.iter().any(|group| group.vips.contains(vip));
    let lost_vip = previous.iter().flat_map(|g| &g.vips).find(is_gone).map(ToString::to_string);
    let closed_port = previous.filter(|_| !config.local).and_then(|previous| match previous.local {
        true => Some("all ports".to_owned()),
        false => previous.local_ports.iter().find(|port| !delivers(config, port)).map(ToString::to_string),
    });
    Some(FloatingIpFacts {
        name: config.name.clone(),
        id: group.id.0,
        owner: group.owner.map(|owner| owner.0),
        lost_port: lost_port.map(|port| port.to_string()),
        given_up: lost_vip.or(closed_port),
    })
}

fn delivers(group: &Group, port: &LocalPort) -> bool {
    let contains =
        |listed: &LocalPort| listed.protocol == port.protocol && port.ports().is_within(listed.ports());
    group.local || group.local_ports.iter().any(contains)
}

/// Returns how long a check needs to find a backend down. Until then, the state `up` may still come
/// from the previous check.
pub(super) fn detection_time_ms(check: &HealthCheck) -> u64 {
    if check.kind == CheckType::None {
        return 0;
    }
    // The first check starts at once, and jitter lengthens each interval by up to 10%.
    // A check that outlasts its interval delays the next one.
    let period_ms = check.interval_ms.max(check.timeout_ms);
    let intervals_ms = u64::from(check.fall.saturating_sub(1)) * u64::from(period_ms) * 11 / 10;
    intervals_ms + u64::from(check.timeout_ms) + HEALTH_CHECK_STARTUP_MARGIN_MS
}

/// Returns whether a change alters the health check of a service, or the addresses that it checks.
fn has_changed_checks(old: &Service, new: &Service) -> bool {
    let uses_proxy_protocol = |s: &Service| s.http.as_ref().is_some_and(|http| http.backend_proxy_protocol);
    let known: HashSet<_> = old.backends.iter().map(|b| (b.all_addresses(), b.port, b.health_port)).collect();
    old.health != new.health
        || SiteCheck::of(old) != SiteCheck::of(new)
        || old.mode != new.mode
        || old.backend_dns != new.backend_dns
        || uses_proxy_protocol(old) != uses_proxy_protocol(new)
        || new.backends.iter().any(|b| !known.contains(&(b.all_addresses(), b.port, b.health_port)))
}

/// Returns whether a service ends TLS, uses TLS to its backends, and sends them a PROXY header.
fn wire_protocol(service: &Service) -> [bool; 3] {
    service
        .http
        .as_ref()
        .map_or([false; 3], |http| [http.tls, http.backend_tls.is_some(), http.backend_proxy_protocol])
}

/// Returns whether a change concerns who may connect, how long a connection lasts, or what the proxy
/// does with it. A probe only opens a connection, from the standby's address.
fn has_change_that_probes_miss(old: &Service, new: &Service) -> bool {
    (&old.allow, &old.deny, old.client_rate) != (&new.allow, &new.deny, new.client_rate)
        || (old.tcp_idle_ms, old.udp_idle_ms) != (new.tcp_idle_ms, new.udp_idle_ms)
        || (old.vip, &old.vips, old.ports(), old.protocol) != (new.vip, &new.vips, new.ports(), new.protocol)
        || (old.mode, &old.http) != (new.mode, &new.http)
}
