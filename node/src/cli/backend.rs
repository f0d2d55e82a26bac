//! `komainu backend`: lists, adds, removes, drains and enables backends.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use komainu_admin::api::backend_machines;
use komainu_proto::admin::Machine;
use komainu_proto::admin::{
    Backend, BackendAddRequest, BackendRemoveRequest, BackendSetAdminRequest, BackendSetWeightRequest,
    BackendStatus, ChangeResponse, ServiceStatus, StatusResponse,
};
use komainu_proto::domain::{self, AdminState, Health};
use komainu_state::Change;
use komainu_system::saturating_millis;
use komainu_view::json;
use komainu_view::render::{format_count, status as text, time};

use super::CliError;
use super::args::{BackendCommand, BackendName, BackendSelector};
use super::confirm;
use super::connect::Client;
use super::document;
use super::edit::{self, BackendEdit};
use super::output::Output;
use super::status::{self, POLL_INTERVAL};
use super::version_compatibility;

/// A drain is complete after this many consecutive polls find no connections. A single poll can
/// miss a connection while it moves from one of the backend's counters to another.
const ZERO_FLOW_POLLS_UNTIL_DRAINED: u32 = 2;

/// Runs a `komainu backend` subcommand.
///
/// # Errors
/// The backend does not exist, or the cluster rejects the change.
pub async fn run_backend_command(
    client: &mut Client,
    output: &Output,
    command: BackendCommand,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let change = match command {
        BackendCommand::List { service } => {
            return list_backends(output, status::fetch_cluster_status(client).await?, service);
        }
        BackendCommand::Add { backend, addresses, weight, backup, verify } => {
            let address = addresses[0];
            if address.port() == 0 {
                check_port_may_be_omitted(
                    &status::fetch_cluster_status(client).await?,
                    &backend,
                    address.ip(),
                )?;
            }
            let mut new = domain::Backend {
                name: backend.backend.clone(),
                address: address.ip(),
                port: address.port(),
                weight,
                backup,
                ..domain::Backend::default()
            };
            if addresses.len() > 1 {
                let state = status::fetch_cluster_status(client).await?;
                let vip = &status::find_service(&state.services, &backend.service)?.vip;
                new = assign_backend_addresses(new, &addresses, vip.parse().ok()).map_err(|other| {
                    CliError::new(format!(
                        "{backend}: {other} has a different port; both addresses must use the same port"
                    ))
                })?;
            }
            if verify.verify {
                return edit::verify_backend_edit(client, output, &backend, BackendEdit::Add(new)).await;
            }
            let request =
                BackendAddRequest { service: backend.service.clone(), backend: Some(Backend::from(&new)) };
            version_compatibility::ensure_change_supported(
                client,
                &Change::BackendAdd { service: backend.service, backend: new },
            )
            .await?;
            client.await_response_with_timeout(admin.backend_add(request)).await?
        }
        BackendCommand::Remove { backend, yes, verify } => {
            if confirm::should_prompt(yes) {
                let state = status::fetch_cluster_status(client).await?;
                let selector = BackendSelector::OneBackend(backend.clone());
                let open: u64 = find_selected_backends(&state, &selector).iter().map(|(_, b)| b.flows).sum();
                let mut warnings = last_backend_warnings(&state, &selector);
                if open > 0 {
                    warnings.push(format!(
                        "{backend} has {}, which will be closed; run `komainu backend drain {backend} --wait` first to let them finish",
                        format_count(open, "open connection")
                    ));
                }
                confirm::prompt_if_warnings(output, &warnings)?;
            }
            if verify.verify {
                return edit::verify_backend_edit(client, output, &backend, BackendEdit::Remove).await;
            }
            let request = BackendRemoveRequest { service: backend.service, backend: backend.backend };
            client.await_response_with_timeout(admin.backend_remove(request)).await?
        }
        BackendCommand::Enable { selector } => {
            let change = set_admin_state(client, &selector, AdminState::Enabled, None).await?;
            return print_admin_state(output, change, &selector, "enabled", None);
        }
        BackendCommand::Disable { selector, yes } => {
            confirm_if_last_backend(client, output, &selector, yes).await?;
            let change = set_admin_state(client, &selector, AdminState::Disabled, None).await?;
            return print_admin_state(output, change, &selector, "disabled", None);
        }
        BackendCommand::Drain { selector, deadline, wait, yes } => {
            confirm_if_last_backend(client, output, &selector, yes).await?;
            let change = set_admin_state(client, &selector, AdminState::Draining, deadline).await?;
            if !wait {
                return print_admin_state(output, change, &selector, "draining", deadline);
            }
            document::print_warnings(output, &change.warnings);
            return wait_for_drain(client, output, &selector).await;
        }
        BackendCommand::Weight { backend, weight, verify } => {
            if verify.verify {
                return edit::verify_backend_edit(client, output, &backend, BackendEdit::Weight(weight))
                    .await;
            }
            let request =
                BackendSetWeightRequest { service: backend.service, backend: backend.backend, weight };
            client.await_response_with_timeout(admin.backend_set_weight(request)).await?
        }
    };
    document::print_change_result(output, change, false)
}

/// Prints a backend's new administrative state. The revision does not change, because this state is
/// not part of the cluster configuration.
fn print_admin_state(
    output: &Output,
    change: ChangeResponse,
    name: &BackendSelector,
    state: &str,
    deadline: Option<Duration>,
) -> Result<(), CliError> {
    document::print_warnings(output, &change.warnings);
    let deadline_ms = deadline.map(saturating_millis);
    let text = format_admin_change(&change, name, state, deadline_ms);
    let (backend, state) = (name.to_string(), state.to_owned());
    output.print_json_or_text(
        &json::AdminStateChange { backend, admin: state, deadline_ms, change: json::to_cli_json(&change) },
        || text,
    )
}

fn format_admin_change(
    change: &ChangeResponse,
    name: &BackendSelector,
    state: &str,
    deadline_ms: Option<u64>,
) -> String {
    let already = if change.applied { "" } else { "already " };
    let deadline = match (state, deadline_ms) {
        ("draining", Some(ms)) => format!(", disabled in {} at the latest", time::format_duration(ms)),
        ("draining", None) if change.applied => ", no deadline".to_owned(),
        _ => String::new(),
    };
    format!("{name}: {already}{state}{deadline}, revision {}\n", change.revision)
}

async fn set_admin_state(
    client: &Client,
    selector: &BackendSelector,
    state: AdminState,
    deadline: Option<Duration>,
) -> Result<ChangeResponse, CliError> {
    let (admin, drain_deadline_ms) = (state.to_wire(), deadline.map(saturating_millis));
    let request = BackendSetAdminRequest { admin, drain_deadline_ms, ..Default::default() };
    let request = match selector {
        BackendSelector::OneBackend(BackendName { service, backend }) => {
            BackendSetAdminRequest { service: service.clone(), backend: backend.clone(), ..request }
        }
        BackendSelector::Machine(address) => {
            let change =
                Change::MachineAdmin { address: *address, admin: state, deadline_ms: drain_deadline_ms };
            version_compatibility::ensure_change_supported(client, &change).await?;
            BackendSetAdminRequest { address: Some(address.to_string()), ..request }
        }
    };
    let mut admin = client.admin_grpc_client.clone();
    client.await_response_with_timeout(admin.backend_set_admin(request)).await
}

/// Returns the selected backends, each with its service.
fn find_selected_backends<'a>(
    state: &'a StatusResponse,
    selector: &BackendSelector,
) -> Vec<(&'a ServiceStatus, &'a BackendStatus)> {
    let all = state.services.iter().flat_map(|s| s.backends.iter().map(move |b| (s, b)));
    all.filter(|(service, backend)| selector.matches(&service.name, backend)).collect()
}

/// Assigns several addresses to a backend. The address in the same family as `vip` becomes the
/// primary address.
///
/// # Errors
/// Returns the first address whose port differs from the backend's.
pub(super) fn assign_backend_addresses(
    backend: domain::Backend,
    addresses: &[SocketAddr],
    vip: Option<IpAddr>,
) -> Result<domain::Backend, SocketAddr> {
    if let Some(other) = addresses.iter().find(|address| address.port() != backend.port) {
        return Err(*other);
    }
    let all = domain::Backend { addresses: addresses.iter().map(SocketAddr::ip).collect(), ..backend };
    Ok(domain::Backend {
        address: vip.and_then(|vip| all.address_in_family_of(vip)).unwrap_or(all.address),
        ..all
    })
}

/// Checks that a backend may be added without a port. This is allowed only if the service has a
/// port range.
fn check_port_may_be_omitted(
    state: &StatusResponse,
    name: &BackendName,
    address: IpAddr,
) -> Result<(), CliError> {
    let service = status::find_service(&state.services, &name.service)?;
    if service.last_port.is_some() {
        return Ok(());
    }
    let port = service.backends.first().map_or(service.port, |other| other.port);
    let example = text::format_endpoint(&address.to_string(), port);
    Err(CliError::new(format!("{name}: the port is missing; write e.g. {example}")))
}

/// Prompts for confirmation if a service would lose its last available backend.
async fn confirm_if_last_backend(
    client: &mut Client,
    output: &Output,
    selector: &BackendSelector,
    yes: bool,
) -> Result<(), CliError> {
    if !confirm::should_prompt(yes) {
        return Ok(());
    }
    confirm::prompt_if_warnings(
        output,
        &last_backend_warnings(&status::fetch_cluster_status(client).await?, selector),
    )
}

/// Returns a warning for each service that would accept no new connections without the selected
/// backends.
fn last_backend_warnings(state: &StatusResponse, selector: &BackendSelector) -> Vec<String> {
    let is_available = |b: &&BackendStatus| {
        b.admin == AdminState::Enabled.to_wire() && b.weight > 0 && b.health != Health::Down.to_wire()
    };
    let idle = state.services.iter().filter(|service| {
        let (selected, others): (Vec<_>, Vec<_>) =
            service.backends.iter().filter(is_available).partition(|b| selector.matches(&service.name, b));
        !selected.is_empty() && others.is_empty()
    });
    idle.map(|s| {
        format!(
            "service {} will accept no new connections, because it has no other available backend",
            s.name
        )
    })
    .collect()
}

fn list_backends(output: &Output, state: StatusResponse, only: Option<String>) -> Result<(), CliError> {
    let mut services = state.services;
    if let Some(only) = only {
        services = vec![status::find_service(&services, &only)?.clone()];
    }
    if output.is_json() {
        let backends: Vec<json::BackendListJsonRow> = services
            .into_iter()
            .flat_map(|s| {
                s.backends.into_iter().map(move |b| json::BackendListJsonRow {
                    service: s.name.clone(),
                    backend: json::to_cli_json(&b),
                })
            })
            .collect();
        return output.print_json(&backends, false);
    }
    let mut table = text::backend_table();
    for service in &services {
        for backend in &service.backends {
            let name = format!("{}/{}", service.name, backend.name);
            text::add_backend_row(&mut table, name, backend, service.counters_known);
        }
    }
    output.print_text(&table.to_string())
}

/// The progress of a drain.
#[derive(Debug, PartialEq, Eq)]
enum DrainProgress {
    /// The drain is running, with this many flows left. `None` means that the owner does not
    /// respond.
    InProgress(Option<u64>),
    /// No flow is open, but clients with a sticky session cookie have recently used the backend.
    StickySessions,
    /// The deadline has passed with this many flows left.
    DeadlinePassed(u64),
    /// The backend was enabled or removed before the drain finished.
    Cancelled,
}

/// The results of the earlier polls of a drain.
#[derive(Debug, Default)]
struct DrainPolls {
    empty_polls: u32,
    /// The last flow count above 0. The counters can show that the deadline has closed the flows before the
    /// queried node's state shows that it has passed.
    left_before: u64,
}

impl DrainPolls {
    /// Returns the flows that were left and whether the deadline has passed, once the drain has finished.
    fn record(&mut self, progress: &DrainProgress) -> Option<(u64, bool)> {
        self.empty_polls =
            if *progress == DrainProgress::InProgress(Some(0)) { self.empty_polls + 1 } else { 0 };
        match *progress {
            DrainProgress::DeadlinePassed(left) => return Some((left.max(self.left_before), true)),
            DrainProgress::InProgress(Some(flows @ 1..)) => self.left_before = flows,
            DrainProgress::StickySessions => self.left_before = 0,
            DrainProgress::InProgress(_) | DrainProgress::Cancelled => {}
        }
        (self.empty_polls >= ZERO_FLOW_POLLS_UNTIL_DRAINED).then_some((0, false))
    }
}

fn drain_progress(state: &StatusResponse, selector: &BackendSelector) -> Result<DrainProgress, CliError> {
    if let BackendSelector::OneBackend(name) = selector {
        status::find_service(&state.services, &name.service)?;
    }
    let found = find_selected_backends(state, selector);
    let number = |admin: AdminState| found.iter().filter(|(_, b)| b.admin == admin.to_wire()).count();
    let (draining, disabled) = (number(AdminState::Draining), number(AdminState::Disabled));
    let flows = found.iter().map(|(_, b)| b.flows).sum();
    Ok(if found.is_empty() || draining + disabled < found.len() {
        DrainProgress::Cancelled
    } else if found.iter().any(|(_, b)| b.sticky_wait_ms() > 0) && flows == 0 {
        DrainProgress::StickySessions
    } else if draining > 0 {
        DrainProgress::InProgress(found.iter().all(|(service, _)| service.counters_known).then_some(flows))
    } else {
        DrainProgress::DeadlinePassed(flows)
    })
}

/// Returns the machine of the drained backend, and a message that says whether the machine can be
/// stopped safely.
fn format_safe_to_stop_advice(state: &StatusResponse, selector: &BackendSelector) -> (Machine, String) {
    let selected = find_selected_backends(state, selector);
    let machines: BTreeSet<IpAddr> = selected.iter().filter_map(|(_, b)| b.address.parse().ok()).collect();
    let Some(address) = machines.first() else { return (Machine::default(), String::new()) };
    let machine = backend_machines::machine_with_address(state, *address);
    let mut text = String::new();
    if selected.iter().any(|(_, b)| b.sticky_wait_ms.is_some()) {
        text += "no client with a sticky session cookie has returned recently; a client that returns later \
                 still reaches the backend until it is disabled or down\n";
    }
    if !machine.needed_by.is_empty() {
        text += &format!(
            "{address} is still needed by {}; before you stop it, run `komainu backend drain {address} --wait`\n",
            backend_machines::join_names(&machine.needed_by)
        );
    }
    text.extend(super::machine::format_balancer_advice(&machine).map(|advice| advice + "\n"));
    if machine.can_be_stopped {
        text += &format!("no service needs {address} any more: the machine can be stopped\n");
    }
    (machine, text)
}

/// Waits until a drain has finished. Returns [`CliError::DrainDeadlineExceeded`] if connections
/// were closed at the deadline. The wait survives a failover, because the drain state is replicated
/// to every node.
async fn wait_for_drain(
    client: &mut Client,
    output: &Output,
    name: &BackendSelector,
) -> Result<(), CliError> {
    let mut polls = DrainPolls::default();
    let (mut shown, mut has_shown_sticky_sessions) = (None, false);
    loop {
        let state = status::fetch_cluster_status(client).await?;
        let now = drain_progress(&state, name)?;
        if shown.as_ref() != Some(&now)
            && let DrainProgress::InProgress(flows) = &now
        {
            let left = flows.map_or_else(
                || "waiting for every balancer and its proxy to report their flows".to_owned(),
                |n| format!("{} left", format_count(n, "flow")),
            );
            output.print_progress(&format!("{name}: draining, {left}"));
        }
        if now == DrainProgress::StickySessions && !std::mem::replace(&mut has_shown_sticky_sessions, true) {
            output.print_progress(&format!(
                "{name}: draining, waiting until clients with a sticky session cookie no longer return; \
                 --deadline limits the wait"
            ));
        }
        if now == DrainProgress::Cancelled {
            return Err(CliError::new(format!(
                "{name}: the drain was cancelled because the backend was enabled or removed; see `komainu events`"
            )));
        }
        if let Some((left, expired)) = polls.record(&now) {
            let (machine, release) = format_safe_to_stop_advice(&state, name);
            let value = serde_json::json!({
                "backend": name.to_string(), "flows_left": left, "deadline_passed": expired,
                "machine_needed_by": machine.needed_by, "machine_can_be_stopped": machine.can_be_stopped
            });
            output.print_json_or_text(&value, || match expired {
                true => format!(
                    "{name}: the deadline has passed with {} still open; the backend is now \
                     disabled\n{release}",
                    format_count(left, "flow")
                ),
                false => format!("{name}: drained\n{release}"),
            })?;
            return if left > 0 { Err(CliError::DrainDeadlineExceeded) } else { Ok(()) };
        }
        shown = Some(now);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_counts_the_flows_that_vanish_one_poll_before_its_deadline_shows() {
        use DrainProgress::{DeadlinePassed, InProgress, StickySessions};
        let result = |last: [DrainProgress; 2]| {
            let mut polls = DrainPolls::default();
            [InProgress(Some(17))].iter().chain(&last).find_map(|progress| polls.record(progress))
        };
        assert_eq!(result([InProgress(Some(0)), DeadlinePassed(0)]), Some((17, true)));
        assert_eq!(result([InProgress(Some(0)), InProgress(Some(0))]), Some((0, false)));
        assert_eq!(result([StickySessions, DeadlinePassed(0)]), Some((0, true)));
    }

    fn sample_status(admin: AdminState, flows: u64, counters_known: bool) -> StatusResponse {
        let backend =
            BackendStatus { name: "be1".into(), admin: admin.to_wire(), flows, ..Default::default() };
        let service = ServiceStatus {
            name: "web".into(),
            backends: vec![backend],
            counters_known,
            ..Default::default()
        };
        StatusResponse { services: vec![service], ..Default::default() }
    }

    /// Regression test: changing a backend's administrative state printed only the revision.
    #[test]
    fn state_change_reports_backend_deadline_and_revision() {
        let name: BackendSelector = "web/be1".parse().unwrap();
        let text = |applied, state, deadline| {
            let change = ChangeResponse { revision: 7, applied, ..Default::default() };
            format_admin_change(&change, &name, state, deadline)
        };
        assert_eq!(text(true, "disabled", None), "web/be1: disabled, revision 7\n");
        assert_eq!(text(false, "enabled", None), "web/be1: already enabled, revision 7\n");
        assert_eq!(text(true, "draining", None), "web/be1: draining, no deadline, revision 7\n");
        assert_eq!(
            text(true, "draining", Some(300_000)),
            "web/be1: draining, disabled in 5 m at the latest, revision 7\n"
        );
    }

    #[test]
    fn drain_progress_follows_the_admin_state_and_flow_counters() {
        let name: BackendSelector = "web/be1".parse().unwrap();
        let progress_of = |state: StatusResponse| drain_progress(&state, &name).unwrap();
        assert_eq!(
            progress_of(sample_status(AdminState::Draining, 3, true)),
            DrainProgress::InProgress(Some(3))
        );
        // Unknown counters must not be treated as zero flows.
        assert_eq!(
            progress_of(sample_status(AdminState::Draining, 0, false)),
            DrainProgress::InProgress(None)
        );
        assert_eq!(
            progress_of(sample_status(AdminState::Disabled, 2, true)),
            DrainProgress::DeadlinePassed(2)
        );
        assert_eq!(progress_of(sample_status(AdminState::Enabled, 0, true)), DrainProgress::Cancelled);
        assert!(drain_progress(&StatusResponse::default(), &name).is_err());
    }
}
