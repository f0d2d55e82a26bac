//! Resolves the DNS names of the backends in a change.

use std::collections::BTreeMap;
use std::net::IpAddr;

use komainu_proto::domain::{Backend, Document, Service, UserRole};
use komainu_runtime::backends::backend_dns::{self, preview};
use komainu_state::{AUTOMATIC_CHANGE_AUTHOR, Change, ConfigProblem, DiffLine, State};

use crate::api::context::Context;
use crate::identity::Caller;

/// Fills in the address of each backend that has a DNS name. The dry run of a viewer sends no DNS
/// query, so a new name stays unresolved.
pub(super) async fn resolve_backends(
    context: &Context,
    change: &mut Change,
    caller: &Caller,
) -> Result<(), Vec<ConfigProblem>> {
    match change {
        Change::Apply { document, .. } => resolve_backends_in_document(context, document, caller).await,
        _ => backend_dns::resolve_names_in_config_change(&context.replicated_state(), change).await,
    }
}

/// Like [`resolve_backends`], for the services of `document`.
pub(super) async fn resolve_backends_in_document(
    context: &Context,
    document: &mut Document,
    caller: &Caller,
) -> Result<(), Vec<ConfigProblem>> {
    let state = context.replicated_state();
    let is_viewer = caller.role == UserRole::Viewer;
    if !is_viewer {
        backend_dns::resolve_backend_names(&state, document).await?;
    }
    // An unrelated change by an admin must not move an operator's backend to a node.
    let nodes = context.node_addresses.known(&context.cluster.current_cluster_view());
    for service in &mut document.services {
        for backend in service.backends.iter_mut().filter(|backend| backend.dns_name.is_some()) {
            let Some(active) = active_backend(&state, &service.name, backend) else { continue };
            if is_viewer
                || (nodes.address_on_node(backend).is_some() && nodes.address_on_node(active).is_none())
            {
                (backend.address, backend.addresses) = (active.address, active.addresses.clone());
            }
        }
    }
    Ok(())
}

fn active_backend<'s>(state: &'s State, service: &str, backend: &Backend) -> Option<&'s Backend> {
    let active = &state.service_named(service)?.backend_named(&backend.name)?.config;
    (active.dns_name == backend.dns_name).then_some(active)
}

/// The placeholder addresses of the unresolved backends in a configuration, each with its DNS name.
#[derive(Default)]
pub(super) struct Placeholders(BTreeMap<IpAddr, String>);

impl Placeholders {
    /// Gives each unresolved backend a placeholder address, so that the rest can be validated.
    pub(super) fn assign(document: &mut Document) -> Placeholders {
        fn backends(document: &Document) -> impl Iterator<Item = &Backend> {
            document.services.iter().flat_map(|service| &service.backends)
        }
        let is_unresolved: Vec<bool> = backends(document).map(|b| b.address.is_unspecified()).collect();
        backend_dns::assign_placeholder_addresses(document);
        let mut names = BTreeMap::new();
        for (backend, _) in backends(document).zip(is_unresolved).filter(|(_, is_unresolved)| *is_unresolved)
        {
            names.extend(
                backend.all_addresses().iter().filter_map(|at| Some((*at, backend.dns_name.clone()?))),
            );
        }
        Placeholders(names)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Replaces each placeholder address in a diff with its DNS name.
    pub(super) fn replace_in_diff(&self, lines: &mut [DiffLine]) {
        for value in lines.iter_mut().filter_map(|line| line.to.as_mut()) {
            let text = value.clone();
            for word in text
                .split([' ', ',', '[', ']', '(', ')'])
                .flat_map(|word| word.split(':').take(1).chain([word]))
            {
                if let Some(name) = word.parse().ok().and_then(|address: IpAddr| self.0.get(&address)) {
                    *value = value.replacen(word, name, 1);
                }
            }
        }
    }
}

/// Returns the services whose `backend_dns` is new or different in `after`.
pub(super) fn services_with_new_pool(before: &Document, after: &Document) -> Vec<Service> {
    let pools: BTreeMap<&String, &Option<String>> =
        before.services.iter().map(|s| (&s.name, &s.backend_dns)).collect();
    let is_new =
        |s: &&Service| s.backend_dns.is_some() && pools.get(&s.name).copied() != Some(&s.backend_dns);
    after.services.iter().filter(is_new).cloned().collect()
}

/// Fills the new DNS pools of an admin that contain addresses of nodes. The periodic lookups accept
/// such addresses only for a service that already has one.
pub(super) async fn fill_pools_on_nodes(context: Context, services: Vec<Service>) {
    let pools = preview::look_up_pools(services.clone()).await;
    let nodes = context.node_addresses.query(&context.cluster).await;
    for Service { name, backend_dns, .. } in services {
        let records =
            pools.get(&name).filter(|records| records.iter().any(|r| nodes.contains(r.endpoint.ip())));
        let service = context.replicated_state().service_named(&name).map(|service| service.id);
        let (Some(records), Some(service), Some(name)) = (records.cloned(), service, backend_dns) else {
            continue;
        };
        let change = Change::PoolResolved { service, name, records };
        if let Err(error) = context.cluster.propose(change, AUTOMATIC_CHANGE_AUTHOR).await {
            tracing::warn!(%error, "failed to add backends from DNS that run on the nodes");
        }
    }
}
