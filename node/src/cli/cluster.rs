//! `komainu switchover` and `komainu node`.

use std::time::{Duration, Instant};

use komainu_admin::name_hint::unknown_name_message;
use komainu_proto::admin::{
    Member, NodeDrainRequest, NodeForceRequest, NodeJoinRequest, NodeLeaveRequest, NodeListRequest,
    NodeShowRequest, StatusResponse, SwitchoverRequest, SwitchoverResponse,
};
use komainu_proto::domain::Role;
use komainu_system::saturating_millis;
use komainu_view::failure_effect::stop_warning;
use komainu_view::json;
use komainu_view::render::{node, status as text};

use super::CliError;
use super::args::NodeCommand;
use super::confirm;
use super::connect::Client;
use super::output::Output;
use super::status::{self, POLL_INTERVAL};
use crate::cli::setup;

/// Moves a group to another node, waits for the new owner, and prints the result.
///
/// # Errors
/// See [`hand_over_group`].
pub async fn switchover(
    client: &mut Client,
    output: &Output,
    group: String,
    to: Option<String>,
    timeout: Duration,
) -> Result<(), CliError> {
    let SwitchoverResult { previous_owner: from, new_owner: owner, owner_changed: moved, duration_ms: ms } =
        hand_over_group(client, &group, to, timeout).await?;
    let value = serde_json::json!({ "group": group, "from": from, "to": owner, "ms": ms });
    output.print_json_or_text(&value, || match (&from, moved) {
        (_, false) => format!("{group}: {owner} is already the owner\n"),
        (Some(from), _) => format!("{group}: {from} -> {owner} in {ms} ms\n"),
        (None, _) => format!("{group}: {owner} in {ms} ms\n"),
    })
}

/// The result of a completed switchover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchoverResult {
    /// The previous owner of the group.
    pub previous_owner: Option<String>,
    /// The new owner of the group.
    pub new_owner: String,
    /// False if the requested node was already the owner.
    pub owner_changed: bool,
    /// The duration of the switchover, in milliseconds.
    pub duration_ms: u64,
}

/// Moves a group to another node, and waits until the new owner holds the lease.
///
/// # Errors
/// The cluster rejects the request, or no node takes over within `timeout`.
pub async fn hand_over_group(
    client: &mut Client,
    group: &str,
    to: Option<String>,
    timeout: Duration,
) -> Result<SwitchoverResult, CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let started = Instant::now();
    let request = SwitchoverRequest { group: group.to_owned(), to: to.clone() };
    let response = client.await_response_with_timeout(admin.switchover(request)).await?;
    loop {
        if let Some(owner) = owner_after_switchover(
            &status::fetch_cluster_status(client).await?,
            group,
            to.as_deref(),
            &response,
        ) {
            let ms = saturating_millis(started.elapsed());
            return Ok(SwitchoverResult {
                previous_owner: response.from,
                new_owner: owner,
                owner_changed: response.pending,
                duration_ms: ms,
            });
        }
        if started.elapsed() >= timeout {
            let wanted = to.map_or_else(|| "another node".to_owned(), |to| format!("node {to}"));
            return Err(CliError::new(format!(
                "{group}: {wanted} did not take over within {} ms; check in `komainu status` that it is reachable and eligible",
                timeout.as_millis()
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the new owner once the switchover is complete and that owner holds a lease.
fn owner_after_switchover(
    state: &StatusResponse,
    group: &str,
    to: Option<&str>,
    response: &SwitchoverResponse,
) -> Option<String> {
    let group = state.groups.iter().find(|g| g.name == group)?;
    let owner = group.owner.clone()?;
    let moved = !response.pending || group.epoch > response.epoch;
    let wanted = to.is_none_or(|to| to == owner);
    (moved && wanted && group.lease_left_ms > 0).then_some(owner)
}

/// Runs a `komainu node` subcommand.
///
/// # Errors
/// The cluster rejects the request.
pub async fn run_node_command(
    client: &mut Client,
    output: &Output,
    command: NodeCommand,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let members = match command {
        NodeCommand::Show { name, log } => return show_node(client, output, name, log).await,
        NodeCommand::List => {
            client.await_response_with_timeout(admin.node_list(NodeListRequest {})).await?.members
        }
        NodeCommand::Join { id, name, address, role } => {
            let request = NodeJoinRequest { id, name, role: role.to_wire(), address: address.to_string() };
            client.await_response_with_timeout(admin.node_join(request)).await?.members
        }
        NodeCommand::Invite { name, role } => {
            let id = resolve_node_id(client, &name).await?;
            let invited = setup::request_join_code(client, id, role).await?;
            let role = Role::from_wire(invited.role).ok().or(role).unwrap_or(Role::Balancer);
            let value = serde_json::json!({
                "role": role.as_str(), "id": id, "address": invited.address, "code": invited.code, "valid_ms": invited.valid_ms,
                "replaces": invited.replaces
            });
            return output.print_json_or_text(&value, || {
                let replace = match invited.replaces.as_str() {
                    "" => String::new(),
                    dead => format!(
                        " --replace {dead}\n\nIf {dead} still has its files and has only missed a rotation of the \
                         secret, leave out --replace."
                    ),
                };
                format!(
                    "on {} (a {role}), run this command within {} minutes:\n\n    sudo komainu setup --join \
                     {}{replace}\n",
                    if invited.address.is_empty() { "the new machine" } else { invited.address.as_str() },
                    invited.valid_ms / 60_000,
                    invited.code
                )
            });
        }
        NodeCommand::Rename { .. } | NodeCommand::Renumber { .. } => {
            unreachable!("these commands work on the local files, and connect by themselves")
        }
        NodeCommand::Leave { name, yes } => {
            if confirm::should_prompt(yes) {
                confirm::prompt_if_warnings(
                    output,
                    &last_balancer_warning(&status::fetch_cluster_status(client).await?, &name),
                )?;
            }
            let request = NodeLeaveRequest { node: name.clone() };
            let members = client.await_response_with_timeout(admin.node_leave(request)).await?.members;
            output.print_progress(&format!(
                "{name} still has the cluster's keys. To make them worthless, run `komainu secret rotate`, with \
                 --replace-ca if it was a balancer"
            ));
            members
        }
        NodeCommand::Drain { name, wait } => {
            let members = set_node_drained(client, &name, true).await?;
            if !members.iter().any(|m| m.alive && m.fit == Some(true) && !m.drained) {
                output.print_progress(&format!(
                    "warning: no other balancer can take over the VIPs, so {name} keeps forwarding; do not \
                     stop this node until another balancer is eligible and enabled"
                ));
            }
            let drained = members.iter().find(|m| m.name == name || m.id.to_string() == name);
            if let Some(warning) = drained.and_then(stop_warning) {
                output.print_progress(&format!("warning: {warning}"));
            }
            if wait {
                super::node_drain::wait_until_stoppable(client, output, &name).await?;
            }
            members
        }
        NodeCommand::Enable { name } => set_node_drained(client, &name, false).await?,
        NodeCommand::Force { yes } => return force_standalone(client, output, yes).await,
    };
    print_members(output, members)
}

/// Drains or enables a balancer, and returns the members of the cluster.
///
/// # Errors
/// The cluster rejects the request.
pub async fn set_node_drained(client: &Client, name: &str, drained: bool) -> Result<Vec<Member>, CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let request = NodeDrainRequest { node: name.to_owned(), drained };
    Ok(client.await_response_with_timeout(admin.node_drain(request)).await?.members)
}

/// Shows one node in detail.
async fn show_node(
    client: &Client,
    output: &Output,
    name: Option<String>,
    log: usize,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let request = NodeShowRequest { node: name.unwrap_or_default() };
    let mut answer = client.await_response_with_timeout(admin.node_show(request)).await?;
    answer.log.drain(..answer.log.len().saturating_sub(log));
    output.print_json_or_text(&json::to_api_json(&answer), || node::format_node(&answer))
}

/// Resolves a node name or ID to the ID.
async fn resolve_node_id(client: &Client, name: &str) -> Result<u64, CliError> {
    if let Ok(id) = name.parse() {
        return Ok(id);
    }
    let mut admin = client.admin_grpc_client.clone();
    let members = client.await_response_with_timeout(admin.node_list(NodeListRequest {})).await?.members;
    members.iter().find(|m| m.name == name).map(|m| m.id).ok_or_else(|| {
        let unknown = unknown_name_message("node", name, members.iter().map(|m| m.name.as_str()));
        CliError::new(format!("{unknown}; to add a new node, run `komainu node join`"))
    })
}

/// Returns a warning if the node owns groups and no other balancer can take them over.
fn last_balancer_warning(state: &StatusResponse, name: &str) -> Vec<String> {
    let members = || state.cluster.iter().flat_map(|cluster| &cluster.members);
    let Some(leaving) = members().find(|m| m.name == name || m.id.to_string() == name) else {
        return Vec::new();
    };
    let serves = |m: &&Member| m.alive && m.fit == Some(true) && m.id != leaving.id;
    if members().any(|m| serves(&m)) {
        return Vec::new();
    }
    let owned = state.groups.iter().filter(|g| g.owner.as_ref() == Some(&leaving.name));
    let owned: Vec<&str> = owned.map(|g| g.name.as_str()).collect();
    let warning = format!(
        "no other balancer is eligible: without {}, the VIPs of {} will be unreachable",
        leaving.name,
        owned.join(", ")
    );
    if owned.is_empty() { Vec::new() } else { vec![warning] }
}

/// Prints the risks of standalone mode. If `yes` is set, forces the queried node into that mode.
async fn force_standalone(client: &mut Client, output: &Output, yes: bool) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let answer =
        client.await_response_with_timeout(admin.node_force(NodeForceRequest { confirmed: yes })).await?;
    for risk in &answer.risks {
        output.print_progress(&format!("risk: {risk}"));
    }
    if !answer.forced {
        return Err(CliError::new(
            "nothing was done. To force standalone mode, first make sure that the peer is down or isolated \
             from all clients, then run `komainu node force --yes`",
        ));
    }
    if output.is_json() {
        return print_members(output, answer.members);
    }
    output.print_text("this node now runs in standalone mode\n")
}

fn print_members(output: &Output, members: Vec<Member>) -> Result<(), CliError> {
    if output.is_json() {
        let members = json::to_cli_json_list(&members);
        return output.print_json(&members, false);
    }
    output.print_text(&text::member_table(&members).to_string())
}

#[cfg(test)]
mod tests {
    use komainu_proto::admin::GroupStatus;

    use super::*;

    fn sample_status(owner: Option<&str>, epoch: u64, lease_left_ms: u64) -> StatusResponse {
        let owner = owner.map(str::to_owned);
        let group = GroupStatus { name: "web".into(), owner, epoch, lease_left_ms, ..Default::default() };
        StatusResponse { groups: vec![group], ..Default::default() }
    }

    #[test]
    fn switchover_completes_when_the_new_owner_has_a_lease() {
        let response = SwitchoverResponse { from: Some("lb1".into()), epoch: 3, pending: true };
        let done = |state: StatusResponse, to| owner_after_switchover(&state, "web", to, &response);
        assert_eq!(done(sample_status(Some("lb1"), 3, 50), None), None);
        assert_eq!(done(sample_status(None, 3, 0), None), None);
        assert_eq!(done(sample_status(Some("lb2"), 4, 0), None), None);
        assert_eq!(done(sample_status(Some("lb2"), 4, 50), None), Some("lb2".to_owned()));
        assert_eq!(done(sample_status(Some("lb2"), 4, 50), Some("lb3")), None);
    }

    #[test]
    fn switchover_to_the_current_owner_completes_at_once() {
        let response = SwitchoverResponse { from: Some("lb1".into()), epoch: 3, pending: false };
        assert_eq!(
            owner_after_switchover(&sample_status(Some("lb1"), 3, 50), "web", Some("lb1"), &response),
            Some("lb1".to_owned())
        );
    }
}
