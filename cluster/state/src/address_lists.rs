//! Changes the address lists. They are stored beside the configuration, so `apply` and rollbacks leave them alone.
//!
//! Every change carries the whole new list. The state machine therefore never unpacks a list, and the size limit
//! of the log also limits the time for which a starting node replays such changes.

use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::Service;
use komainu_proto::network_entry::{NetworkEntry, check_list_name, lists_in};

use crate::address_list::{AddressList, MAX_ADDRESS_LISTS, MAX_LISTED_NETWORKS};
use crate::apply::unknown_name_error;
use crate::change::{AddressListChange, Command};
use crate::events::{EventKind, truncate_reason};
use crate::model::State;
use crate::network_set::NetworkSet;
use crate::outcome::{CommandOutcome, Rejection};

/// The key in an [`AddressListUse`] that stands for the exceptions of a maintenance.
const MAINTENANCE_KEY: &str = "maintenance";
/// The most uses of a list that an error names.
const MAX_NAMED_USES: usize = 5;

/// A place that names an address list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressListUse<'a> {
    pub list: &'a str,
    pub service: &'a str,
    /// A key such as `http.forwarded_from`, or `maintenance`.
    pub key: &'static str,
}

fn uses_in_key<'a>(
    service: &'a str,
    key: &'static str,
    entries: &'a [NetworkEntry],
) -> impl Iterator<Item = AddressListUse<'a>> {
    lists_in(entries).map(move |list| AddressListUse { list, service, key })
}

fn uses_in_service(service: &Service) -> impl Iterator<Item = AddressListUse<'_>> {
    service.network_keys().into_iter().flat_map(|(key, entries)| uses_in_key(&service.name, key, entries))
}

fn reject_list(name: &str, reason: String) -> Rejection {
    Rejection::Value { field: "address list".to_owned(), value: name.to_owned(), reason }
}

impl State {
    /// Returns the places in the active configuration and in maintenances that name a list, sorted by list.
    pub fn address_list_uses(&self) -> Vec<AddressListUse<'_>> {
        let mut uses: Vec<AddressListUse<'_>> = Vec::new();
        for service in &self.services {
            uses.extend(uses_in_service(&service.config));
            if let Some(maintenance) = &service.maintenance {
                uses.extend(uses_in_key(&service.config.name, MAINTENANCE_KEY, &maintenance.settings.allow));
            }
        }
        uses.sort_unstable();
        uses.dedup();
        uses
    }

    /// Returns the revisions in the history that name a list. They can be restored only while it exists.
    pub fn revisions_with_address_list(&self, name: &str) -> Vec<u64> {
        let naming = self.history.iter().filter(|revision| {
            revision.document.services.iter().flat_map(uses_in_service).any(|found| found.list == name)
        });
        naming.map(|revision| revision.revision).collect()
    }

    /// Returns the list with this name.
    ///
    /// # Errors
    /// There is no such list.
    pub fn find_address_list(&self, name: &str) -> Result<&AddressList, Rejection> {
        let known = self.address_lists.iter().map(|list| list.name.clone());
        self.address_lists.get(name).ok_or_else(|| unknown_name_error("address list", name, known))
    }

    /// Applies [`crate::Change::AddressList`].
    pub(crate) fn change_address_list(
        &mut self,
        command: &Command,
        change: &AddressListChange,
    ) -> Result<CommandOutcome, Rejection> {
        match change {
            AddressListChange::Put { name, networks, replaced_digest, summary } => {
                self.check_address_list_digest(name, *replaced_digest)?;
                self.put_address_list(command, name, networks, summary)
            }
            AddressListChange::Keep { name, digest } => {
                self.check_address_list_digest(name, Some(*digest))?;
                Ok(self.build_command_outcome(false))
            }
            AddressListChange::Delete { name } => self.delete_address_list(command, name),
        }
    }

    /// Checks that a list has the expected digest. `None` expects that the list does not exist.
    fn check_address_list_digest(&self, name: &str, expected: Option<u64>) -> Result<(), Rejection> {
        let list: Option<&AddressList> = self.address_lists.get(name);
        if list.map(|list| list.networks.digest()) == expected {
            return Ok(());
        }
        let detail: String = match list {
            Some(list) => format!("{} has changed it; review the list, and try again", list.who),
            None => "it does not exist".to_owned(),
        };
        Err(Rejection::Superseded { what: format!("address list {name}"), detail })
    }

    fn put_address_list(
        &mut self,
        command: &Command,
        name: &str,
        networks: &NetworkSet,
        summary: &str,
    ) -> Result<CommandOutcome, Rejection> {
        check_list_name(name).map_err(|error| reject_list(name, error.to_string()))?;
        let others: Vec<AddressList> =
            self.address_lists.iter().filter(|list| list.name != name).cloned().collect();
        if others.len() >= MAX_ADDRESS_LISTS {
            let reason =
                format!("the limit of {MAX_ADDRESS_LISTS} lists is reached; delete or combine lists");
            return Err(reject_list(name, reason));
        }
        let in_others: usize = others.iter().map(|list| list.networks.len()).sum();
        if in_others + networks.len() > MAX_LISTED_NETWORKS {
            let reason = format!(
                "the list would have {} networks and the other lists have {in_others}, but the cluster holds \
                 at most {MAX_LISTED_NETWORKS}; merge adjacent networks, or delete a list",
                networks.len()
            );
            return Err(reject_list(name, reason));
        }
        let list = AddressList {
            name: name.to_owned(),
            networks: networks.clone(),
            who: truncate_reason(&command.who).to_owned(),
            wall_ms: command.wall_ms,
        };
        self.address_lists = others.into_iter().chain([list]).collect();
        let data = EventData::AddressListChanged {
            list: name.to_owned(),
            networks: networks.len() as u64,
            changes: truncate_reason(summary).to_owned(),
        };
        self.record_event(command, EventKind::Admin, "", data);
        Ok(self.build_command_outcome(true))
    }

    fn delete_address_list(&mut self, command: &Command, name: &str) -> Result<CommandOutcome, Rejection> {
        self.find_address_list(name)?;
        let uses = self.address_list_uses().into_iter().filter(|found| found.list == name);
        let places: Vec<String> = uses.map(|found| format!("{} ({})", found.service, found.key)).collect();
        if !places.is_empty() {
            let named: String = places[..places.len().min(MAX_NAMED_USES)].join(", ");
            let more: &str = if places.len() > MAX_NAMED_USES { ", …" } else { "" };
            let reason = format!("the list is in use by {named}{more}; remove \"@{name}\" there first");
            return Err(reject_list(name, reason));
        }
        if self.rollback_needs_address_list(name) {
            let reason =
                "a rollback of the unconfirmed change would need the list; confirm that change first";
            return Err(reject_list(name, reason.to_owned()));
        }
        self.address_lists = self.address_lists.iter().filter(|list| list.name != name).cloned().collect();
        self.record_event(
            command,
            EventKind::Admin,
            "",
            EventData::AddressListDeleted { list: name.to_owned() },
        );
        Ok(self.build_command_outcome(true))
    }

    fn rollback_needs_address_list(&self, name: &str) -> bool {
        let Some(pending) = &self.pending else { return false };
        let in_services = pending.previous.services.iter().flat_map(uses_in_service).map(|found| found.list);
        let in_maintenances = pending
            .service_maintenance
            .values()
            .flat_map(|maintenance| lists_in(&maintenance.settings.allow));
        in_services.chain(in_maintenances).any(|list| list == name)
    }
}
