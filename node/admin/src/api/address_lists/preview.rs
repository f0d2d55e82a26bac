//! Describes an address list, and what an update of it changes.

use std::collections::BTreeSet;

use komainu_proto::admin::{self, AddressListChangeResponse};
use komainu_proto::diagnostics::FieldWarning;
use komainu_proto::network::Network;
use komainu_state::closed_service::Closure;
use komainu_state::{AddressList, AddressListUse, AddressLists, NetworkSet, State};

use crate::api::review::list_update_warnings;

/// The most added networks, and the most removed ones, that a response names.
const MAX_EXAMPLES: usize = 20;
/// The same limit for an event and for the audit log.
const MAX_LOGGED_EXAMPLES: usize = 3;
/// The most services that get a warning because they deny all clients.
const MAX_WARNED_SERVICES: usize = 20;

pub(super) fn format_digest(networks: &NetworkSet) -> String {
    format!("{:016x}", networks.digest())
}

/// Converts a list to its API message. `uses` are those of all lists.
pub(super) fn describe_list(list: &AddressList, uses: &[AddressListUse<'_>]) -> admin::AddressList {
    let own_uses = uses
        .iter()
        .filter(|found| found.list == list.name)
        .map(|found| admin::AddressListUse { service: found.service.to_owned(), key: found.key.to_owned() });
    admin::AddressList {
        name: list.name.clone(),
        ipv4_networks: list.networks.ipv4_count() as u32,
        ipv6_networks: (list.networks.len() - list.networks.ipv4_count()) as u32,
        digest: format_digest(&list.networks),
        who: list.who.clone(),
        changed_unix_ms: list.wall_ms,
        uses: own_uses.collect(),
    }
}

/// Compares `new`, which is one of `lists_after`, with the list of that name in `state`.
pub(super) fn describe_update(
    state: &State,
    new: &AddressList,
    lists_after: &AddressLists,
) -> AddressListChangeResponse {
    let old: Option<&NetworkSet> = state.address_lists.get(&new.name).map(|list| &list.networks);
    let before: NetworkSet = old.cloned().unwrap_or_default();
    let (added, added_examples) = count_with_examples(new.networks.difference(&before));
    let (removed, removed_examples) = count_with_examples(before.difference(&new.networks));
    let mut warnings: Vec<FieldWarning> = closed_service_warnings(state, &new.name, lists_after);
    warnings.extend(list_update_warnings(state, lists_after));
    AddressListChangeResponse {
        list: Some(describe_list(new, &state.address_list_uses())),
        changed: old != Some(&new.networks),
        previous_digest: old.map(format_digest).unwrap_or_default(),
        added,
        removed,
        added_examples,
        removed_examples,
        warnings: warnings.iter().map(FieldWarning::to_wire).collect(),
        ..AddressListChangeResponse::default()
    }
}

fn count_with_examples(mut networks: impl Iterator<Item = Network>) -> (u32, Vec<String>) {
    let examples: Vec<String> = networks.by_ref().take(MAX_EXAMPLES).map(String::from).collect();
    let count: usize = examples.len() + networks.count();
    (count as u32, examples)
}

/// Warns about the services that name the list, and that would deny all clients.
fn closed_service_warnings(state: &State, name: &str, lists_after: &AddressLists) -> Vec<FieldWarning> {
    let uses: Vec<AddressListUse<'_>> = state.address_list_uses();
    let naming: BTreeSet<&str> =
        uses.iter().filter(|found| found.list == name).map(|found| found.service).collect();
    let services = state.per_vip_states_by_service().map(|vips| &vips[0].config);
    let warnings = services.filter(|service| naming.contains(service.name.as_str())).filter_map(|service| {
        let closure: Closure = Closure::find(service, lists_after)?;
        let path = format!("service \"{}\".{}", service.name, closure.key());
        Some(FieldWarning::new(path, "", closure.to_warning(service)))
    });
    warnings.take(MAX_WARNED_SERVICES).collect()
}

/// Returns a few words for the event and the audit log, such as `added 192.0.2.7; removed 12 networks`.
pub(super) fn summarise(response: &AddressListChangeResponse) -> String {
    let sides = [
        ("added", response.added as usize, &response.added_examples),
        ("removed", response.removed as usize, &response.removed_examples),
    ];
    let parts = sides.into_iter().filter_map(|(verb, count, examples)| match count {
        0 => None,
        1..=MAX_LOGGED_EXAMPLES => Some(format!("{verb} {}", examples.join(", "))),
        _ => Some(format!("{verb} {count} networks")),
    });
    let summary: String = parts.collect::<Vec<String>>().join("; ");
    if summary.is_empty() { "created".to_owned() } else { summary }
}
