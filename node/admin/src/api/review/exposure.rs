//! The rule that only an admin may make a balancer connect to, or publish, a program on a node.
//!
//! A service *points at a node* if one of its backends, or its `auth_url`, has a loopback address
//! or an address of a node. The address may be written in the configuration or come from DNS. Only
//! an admin may add, change or remove such a service. Operators may still drain and enable its
//! backends.
//!
//! Local delivery and tracked checks always concern the balancer itself. An operator may remove
//! them, but not add or change them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use axum::http::Uri;
use komainu_proto::domain::{Document, Group, Service, UserRole};
use komainu_proto::error_details::truncate_text;
use komainu_runtime::backends::backend_dns::preview::{look_up_addresses, look_up_pools};
use komainu_runtime::peers::node_addresses::NodeAddresses;
use komainu_state::State;
use tonic::Status;

use super::dns_names::services_with_new_pool;
use crate::api::context::Context;
use crate::api::roles;
use crate::identity::Caller;

/// The maximum number of host names, and of DNS pools, that are looked up for one change. At 16
/// concurrent lookups, an unresponsive name server delays the change by at most 20 s.
const MAX_LOOKUPS_PER_CHANGE: usize = 64;

/// Returns why only an admin may replace the configuration `before` with `after`.
pub(super) async fn reason_to_require_admin(
    context: &Context,
    state: &State,
    before: &Document,
    after: &Document,
) -> Option<String> {
    let setting = match after.groups.iter().find_map(|group| new_group_setting(before, group)) {
        Some(setting) => setting,
        None => changed_service_on_node(context, state, before, after).await?,
    };
    Some(format!("this change affects access to programs that run on the nodes, because it {setting}"))
}

/// Checks that the caller may make the balancers connect to the `https` URL `url`.
///
/// # Errors
/// Returns `PERMISSION_DENIED` if the URL leads to a node and the caller is not an admin.
pub(crate) async fn authorize_url(context: &Context, url: &str, caller: &Caller) -> Result<(), Status> {
    let Some(host) = host_of_url(url).filter(|_| caller.role < UserRole::Admin) else { return Ok(()) };
    let nodes = context.node_addresses.query(&context.cluster).await;
    match look_up_addresses([host].into()).await.into_values().flatten().find(|at| nodes.contains(*at)) {
        Some(address) => {
            roles::require_admin(caller, &format!("the URL leads to a node's own address {address}"))
        }
        None => Ok(()),
    }
}

/// Returns whether the active configuration may contain a setting that this rule protects.
pub(super) fn may_reach_nodes(context: &Context, state: &State, active: &Document) -> bool {
    let nodes = context.node_addresses.known(&context.cluster.current_cluster_view());
    active.groups.iter().any(|group| group.delivers_to_host_stack() || !group.track.is_empty())
        || state.services.iter().any(|s| auth_url(&s.config).is_some() || nodes.backend_on_node(s).is_some())
}

/// Describes a tracked check or local delivery that `group` has, but did not have in `before`.
fn new_group_setting(before: &Document, group: &Group) -> Option<String> {
    let none = Group::default();
    let old = before.groups.iter().find(|old| old.name == group.name).unwrap_or(&none);
    let is_delivered =
        |vip| old.delivers_to_host_stack() && (old.vips.contains(vip) || old.inside_vips.contains(vip));
    let delivers_more = (group.local && !old.local)
        || group.local_ports.iter().any(|port| !old.local_ports.contains(port))
        || (group.delivers_to_host_stack() && group.gateways != old.gateways)
        || group.subnets.iter().any(|subnet| !old.subnets.contains(subnet))
        || (group.delivers_to_host_stack() && !group.vips.iter().chain(&group.inside_vips).all(is_delivered));
    let tracks_more = group
        .track
        .iter()
        .any(|new| !old.track.iter().any(|t| t.address == new.address && t.check == new.check));
    let setting =
        if delivers_more { "local delivery in" } else { tracks_more.then_some("a tracked check of")? };
    Some(format!("adds or modifies {setting} group \"{}\"", truncate_text(&group.name)))
}

/// Describes a service that differs between the configurations, and points at a node in either.
async fn changed_service_on_node(
    context: &Context,
    state: &State,
    before: &Document,
    after: &Document,
) -> Option<String> {
    let nodes = context.node_addresses.query(&context.cluster).await;
    let (old, new) = (comparable_services(before, &nodes), comparable_services(after, &nodes));
    let changed: Vec<&Service> = after
        .services
        .iter()
        .chain(&before.services)
        .filter(|s| old.get(&*s.name) != new.get(&*s.name))
        .collect();
    let describe = |service: &str, key: &str, address: IpAddr| {
        let kind = if address.is_loopback() { "loopback" } else { "node's own" };
        format!(
            "adds, modifies or removes service \"{}\", whose {key} has the {kind} address {address}",
            truncate_text(service)
        )
    };
    for service in &changed {
        let configured = service.backends.iter().find_map(|backend| nodes.address_on_node(backend));
        let discovered = || nodes.backend_on_node(state.service_named(&service.name)?);
        if let Some(address) = configured.or_else(discovered) {
            return Some(describe(&service.name, "backend", address));
        }
    }
    if let Some(service) = service_with_unverifiable_auth_url(state, &changed) {
        return Some(format!(
            "gives service \"{}\" an auth_url with a new host name, which DNS could later point at a node (an IP \
             address or an https URL needs no admin)",
            truncate_text(&service.name)
        ));
    }
    let hosts: BTreeSet<String> =
        changed.iter().filter_map(|service| host_of_url(auth_url(service)?)).collect();
    if hosts.len() > MAX_LOOKUPS_PER_CHANGE {
        return Some(format!(
            "changes services with more than {MAX_LOOKUPS_PER_CHANGE} different hosts in auth_url"
        ));
    }
    // The periodic lookups keep any further pools away from the nodes.
    let pools: Vec<Service> =
        services_with_new_pool(before, after).into_iter().take(MAX_LOOKUPS_PER_CHANGE).collect();
    let (hosts, pools) = tokio::join!(look_up_addresses(hosts), look_up_pools(pools));
    let of_auth_url = changed.iter().find_map(|service| {
        let addresses = hosts.get(&host_of_url(auth_url(service)?)?)?;
        Some(describe(&service.name, "auth_url", *addresses.iter().find(|at| nodes.contains(**at))?))
    });
    of_auth_url.or_else(|| {
        pools.iter().find_map(|(service, records)| {
            let address = records.iter().map(|record| record.endpoint.ip()).find(|at| nodes.contains(*at))?;
            Some(describe(service, "backend_dns", address))
        })
    })
}

/// Returns the services by name, without the details that an operator may change in any service:
/// the administrative state of a backend, and the address that its DNS name currently has.
fn comparable_services<'d>(document: &'d Document, nodes: &NodeAddresses) -> BTreeMap<&'d str, Vec<Service>> {
    // A name has several services only in an invalid configuration, which is not rejected yet.
    let mut by_name: BTreeMap<&str, Vec<Service>> = BTreeMap::new();
    for service in &document.services {
        let mut copy = service.clone();
        for backend in &mut copy.backends {
            backend.admin = None;
            if backend.dns_name.is_some() {
                let is_on_node = nodes.address_on_node(backend).is_some();
                backend.address = if is_on_node { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED }.into();
                backend.addresses.clear();
            }
        }
        by_name.entry(&service.name).or_default().push(copy);
    }
    by_name
}

/// Finds a service whose `auth_url` uses plain HTTP and a host name that no stored revision uses
/// that way. HAProxy resolves the name itself, at any later time, so no lookup can show where the
/// name will lead. With HTTPS, a program on a node would fail the certificate check.
fn service_with_unverifiable_auth_url<'s>(state: &State, services: &[&'s Service]) -> Option<&'s Service> {
    let plain_host_name = |service: &Service| {
        let url = auth_url(service).filter(|url| url.starts_with("http://"))?;
        host_of_url(url).filter(|host| host.parse::<IpAddr>().is_err())
    };
    let stored = state.history.iter().flat_map(|revision| &revision.document.services);
    let known: BTreeSet<String> =
        stored.chain(state.services.iter().map(|s| &s.config)).filter_map(plain_host_name).collect();
    services
        .iter()
        .copied()
        .find(|service| plain_host_name(service).is_some_and(|host| !known.contains(&host)))
}

fn auth_url(service: &Service) -> Option<&str> {
    service.http.as_ref()?.auth_url.as_deref()
}

/// Returns the host of a URL. The rest of the URL is ignored, because validation accepts
/// characters in a path that [`Uri`] rejects.
fn host_of_url(url: &str) -> Option<String> {
    let authority: Uri = url.split_once("://")?.1.split(['/', '?', '#']).next()?.parse().ok()?;
    Some(authority.host()?.trim_matches(['[', ']']).to_owned())
}
