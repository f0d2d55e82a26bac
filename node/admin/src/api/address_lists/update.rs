//! Loads an address list, or adds or removes networks.
//!
//! The node that gets the request computes the whole new list. The cluster accepts it only if the list has not
//! changed in the meantime, and otherwise the node computes it again.

use std::sync::Arc;
use std::time::Duration;

use komainu_proto::admin::{AddressListChangeRequest, AddressListChangeResponse, AddressListFile};
use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::domain::UserRole;
use komainu_proto::error_details::{grpc_status_with_error_details, truncate_text};
use komainu_proto::network::Network;
use komainu_proto::network_entry::check_list_name;
use komainu_state::time::unix_time_ms;
use komainu_state::{AddressList, AddressListChange, AddressLists, Change, NetworkSet, State};
use tokio::sync::Mutex;
use tonic::{Code, Status};

use super::{enforcement, preview, shut_out};
use crate::address_file::{self, MAX_INPUT_NETWORKS, ParsedFile};
use crate::api::context::Context;
use crate::api::review::changes;
use crate::api::review::prediction::predict_commit;
use crate::api::{errors, roles};
use crate::identity::Caller;

/// A list of this size needs `force` to lose more than half of its networks in a load.
const MIN_GUARDED_LEN: usize = 100;
/// How often an update is tried while other nodes change the same list.
const MAX_ATTEMPTS: usize = 20;
/// How long a rejected update waits for the competing change to reach this node.
const COMPETING_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Updates take turns, so that they neither compete for a list nor add up their memory.
static UPDATE_TURN: Mutex<()> = Mutex::const_new(());
/// Dry runs have a queue of their own, so that viewers cannot delay operators.
static DRY_RUN_TURN: Mutex<()> = Mutex::const_new(());

/// What to do with the networks of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Operation {
    Load,
    Add,
    Remove,
}

/// A request whose files have been parsed.
struct Update {
    operation: Operation,
    name: String,
    networks: NetworkSet,
    /// The name of a file that has no network, as after a failed download.
    empty_file: Option<String>,
    notes: Vec<String>,
    is_dry_run: bool,
    is_forced: bool,
    if_digest: Option<String>,
    who: String,
}

/// An update, computed for one state.
struct Plan {
    change: Change,
    lists_after: AddressLists,
    response: AddressListChangeResponse,
    /// The Raft log index of the change, once it is committed.
    index: Option<u64>,
}

/// Changes a list and waits until the balancers enforce it, or reports what would change in a dry run.
pub(in crate::api) async fn update(
    context: &Context,
    operation: Operation,
    request: AddressListChangeRequest,
    caller: &Caller,
) -> Result<AddressListChangeResponse, Status> {
    if !request.dry_run {
        roles::require_role(caller, UserRole::Operator)?;
    }
    let turn = if request.dry_run { DRY_RUN_TURN.lock().await } else { UPDATE_TURN.lock().await };
    let who: String = caller.name.clone();
    let update: Arc<Update> = Arc::new(run_blocking(move || Update::parse(operation, request, who)).await?);
    let (before, plan) = commit(context, &update, caller).await?;
    drop(turn);
    let Plan { lists_after, mut response, index, .. } = plan;
    let is_used: bool = response.list.as_ref().is_some_and(|list| !list.uses.is_empty());
    if response.changed && is_used {
        shut_out::report(context, before, lists_after, &mut response).await?;
    }
    // An update that changes nothing waits too, because an equal one may have come just before.
    if let Some(index) = index.filter(|_| is_used) {
        response.notes.extend(enforcement::wait_until_enforced(context, index).await);
    }
    Ok(response)
}

/// Commits an update, unless it is a dry run. Returns the state that it has changed.
async fn commit(
    context: &Context,
    update: &Arc<Update>,
    caller: &Caller,
) -> Result<(Arc<State>, Plan), Status> {
    let mut attempts: usize = 0;
    loop {
        let state: Arc<State> = context.replicated_state();
        let (own_update, own_state) = (update.clone(), state.clone());
        let mut plan: Plan = run_blocking(move || own_update.plan(&own_state)).await?;
        // Even a rejected entry would be written to every disk.
        predict_commit(context, state.clone(), plan.change.clone()).await?;
        if update.is_dry_run {
            return Ok((state, plan));
        }
        let status: Status = match changes::propose(context, plan.change.clone(), caller).await {
            Ok(outcome) => {
                plan.response.warnings.extend(outcome.warnings.iter().map(FieldWarning::to_wire));
                plan.index = Some(outcome.index);
                return Ok((state, plan));
            }
            Err(status) => status,
        };
        attempts += 1;
        let may_be_outdated: bool = status.code() == Code::FailedPrecondition && attempts < MAX_ATTEMPTS;
        if !may_be_outdated || !sees_competing_change(context, &state, &update.name).await {
            return Err(status);
        }
    }
}

async fn sees_competing_change(context: &Context, before: &State, name: &str) -> bool {
    let mut view = context.cluster.cluster_view_watch();
    let changed = view.wait_for(|view| view.state.address_lists.get(name) != before.address_lists.get(name));
    tokio::time::timeout(COMPETING_CHANGE_TIMEOUT, changed).await.is_ok_and(|result| result.is_ok())
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?
}

fn parse_file(file: &AddressListFile) -> Result<ParsedFile, Status> {
    let name: String = truncate_text(&file.name);
    if file.packed.is_empty() {
        return address_file::parse(&name, &file.text)
            .map_err(|problem| grpc_status_with_error_details(Code::InvalidArgument, vec![problem]));
    }
    match NetworkSet::from_packed(file.packed.clone()).filter(|_| file.text.is_empty()) {
        Some(networks) => Ok(ParsedFile { networks, note: None }),
        None => Err(errors::invalid_argument(
            "packed",
            name,
            "is damaged, or is set beside text",
            "send only text",
        )),
    }
}

fn union(sets: &[NetworkSet]) -> NetworkSet {
    match sets {
        [only] => only.clone(),
        _ => sets.iter().flat_map(NetworkSet::as_slice).copied().collect(),
    }
}

impl Update {
    fn parse(operation: Operation, request: AddressListChangeRequest, who: String) -> Result<Update, Status> {
        let AddressListChangeRequest { name, files, dry_run, force, if_digest } = request;
        check_list_name(&name).map_err(|error| {
            errors::invalid_argument("name", truncate_text(&name), &error.reason, &error.action)
        })?;
        if files.is_empty() {
            return Err(errors::invalid_argument("files", "", "is empty", "send at least one file"));
        }
        let mut sets: Vec<NetworkSet> = Vec::new();
        let mut count: usize = 0;
        let mut empty_file: Option<String> = None;
        let mut note: Option<String> = None;
        for file in &files {
            let parsed: ParsedFile = parse_file(file)?;
            count += parsed.networks.len();
            if count > MAX_INPUT_NETWORKS {
                let reason = "the files have far more networks than the cluster can hold";
                return Err(errors::invalid_argument("files", count, reason, "use a shorter list"));
            }
            if parsed.networks.is_empty() {
                empty_file.get_or_insert_with(|| truncate_text(&file.name));
            }
            note = note.or(parsed.note);
            sets.push(parsed.networks);
        }
        Ok(Update {
            operation,
            name,
            networks: union(&sets),
            empty_file,
            notes: Vec::from_iter(note),
            is_dry_run: dry_run,
            is_forced: force,
            if_digest,
            who,
        })
    }

    fn plan(&self, state: &State) -> Result<Plan, Status> {
        let old: Option<&AddressList> = state.address_lists.get(&self.name);
        let previous_digest: String =
            old.map(|list| preview::format_digest(&list.networks)).unwrap_or_default();
        if self.if_digest.as_ref().is_some_and(|expected| *expected != previous_digest) {
            return Err(Status::failed_precondition(format!(
                "address list {} has changed in the meantime; review it, and try again",
                self.name
            )));
        }
        let before: NetworkSet = old.map(|list| list.networks.clone()).unwrap_or_default();
        let after: NetworkSet = match self.operation {
            Operation::Load => self.networks.clone(),
            Operation::Add => union(&[before.clone(), self.networks.clone()]),
            Operation::Remove => self.subtract_from(state)?,
        };
        let new: AddressList = match old {
            Some(old) if old.networks == after => old.clone(),
            _ => AddressList {
                name: self.name.clone(),
                networks: after,
                who: self.who.clone(),
                wall_ms: unix_time_ms(),
            },
        };
        let others = state.address_lists.iter().filter(|list| list.name != self.name);
        let lists_after: AddressLists = others.chain([&new]).cloned().collect();
        let mut response: AddressListChangeResponse = preview::describe_update(state, &new, &lists_after);
        response.notes.clone_from(&self.notes);
        if let Some(objection) = self.objection(&before).filter(|_| response.changed) {
            if !self.is_dry_run {
                return Err(grpc_status_with_error_details(
                    Code::InvalidArgument,
                    vec![objection.to_problem()],
                ));
            }
            response.warnings.insert(0, objection.to_wire());
        }
        let name: String = self.name.clone();
        let change: AddressListChange = match response.changed {
            true => AddressListChange::Put {
                name,
                networks: new.networks,
                replaced_digest: old.map(|list| list.networks.digest()),
                summary: preview::summarise(&response),
            },
            false => AddressListChange::Keep { name, digest: before.digest() },
        };
        Ok(Plan { change: Change::AddressList(change), lists_after, response, index: None })
    }

    /// Returns the list without the networks of this update.
    fn subtract_from(&self, state: &State) -> Result<NetworkSet, Status> {
        let list: &AddressList =
            state.find_address_list(&self.name).map_err(errors::status_from_rejected_change)?;
        let before: &NetworkSet = &list.networks;
        let after: NetworkSet = before.difference(&self.networks).collect();
        let with_wider_entry = |network: Network| Some((network, after.most_specific_including(network)?));
        match self.networks.difference(before).find_map(with_wider_entry) {
            Some((network, wider)) => Err(errors::invalid_argument(
                "network",
                network,
                &format!("is listed as a part of {wider}"),
                "remove that network, and add the parts that should stay",
            )),
            None => Ok(after),
        }
    }

    /// Returns the reason why a load looks like a failed download.
    fn objection(&self, before: &NetworkSet) -> Option<FieldWarning> {
        if self.operation != Operation::Load || self.is_forced {
            return None;
        }
        let reason: String = match self.empty_file.as_deref() {
            Some("") => "the input has no network".to_owned(),
            Some(file) => format!("{file} has no network"),
            None if before.len() >= MIN_GUARDED_LEN && self.networks.len() * 2 < before.len() => {
                format!("the list would shrink from {} to {} networks", before.len(), self.networks.len())
            }
            None => return None,
        };
        let data = ChangeWarning::AddressListNeedsForce { list: self.name.clone(), reason };
        Some(FieldWarning::new("address list", &self.name, data))
    }
}
