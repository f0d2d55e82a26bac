//! Describes the effect of an action for its preview page.

use std::net::IpAddr;

use komainu_admin::api::{backend_machines, errors};
use komainu_proto::admin::{
    AddressListDeleteRequest, ApplyRequest, ChangeResponse, GroupStatus, RestoreRequest, ServiceStatus,
    ShutOutClient, StatusResponse,
};
use komainu_proto::domain::{AdminState, Mode, Role};
use komainu_proto::error_details;
use komainu_state::{BackendState, State};
use komainu_view::failure_effect::stop_warning;
use komainu_view::render::{pluralize, time};
use tonic::Status;

use crate::action::{self, Action};
use crate::api::call;
use crate::conflicts;
use crate::console_state::ConsoleState;
use crate::find;
use crate::page::{ErrorPage, LoggedInUser, format_grouped_digits};
use crate::service_view::format_percent;
use crate::traffic_shares::{backend_traffic_shares, shares_after};

/// The contents of an action's preview page.
#[derive(Debug, Default)]
pub(super) struct ActionEffect {
    /// The page's heading, phrased as a question.
    pub(super) title: String,
    /// The consequences, one paragraph each.
    pub(super) lines: Vec<String>,
    /// Each backend's share of new connections. It is empty if no share changes.
    pub(super) shares: Vec<TrafficShare>,
    /// The changes to the configuration.
    pub(super) diff: Vec<String>,
    /// Warnings that the user should read before performing the action.
    pub(super) warnings: Vec<String>,
    /// The current clients that a service would no longer admit.
    pub(super) shut_out: Vec<ShutOutClient>,
    /// The label of the button that performs the action.
    pub(super) button: &'static str,
    /// Whether the action closes open connections.
    pub(super) closes_connections: bool,
}

/// A backend's share of new connections before and after an action.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TrafficShare {
    pub(super) name: String,
    pub(super) current_share: String,
    pub(super) new_share: String,
}

/// Describes what happens to open connections when `groups` move to another balancer.
fn describe_moved_connections<'g>(groups: impl IntoIterator<Item = &'g GroupStatus>) -> &'static str {
    match groups.into_iter().any(|group| group.local || !group.local_ports.is_empty()) {
        true => {
            "Connections to local programs on the active node will be closed, so their clients must \
                 reconnect."
        }
        false => "Open connections are kept.",
    }
}

impl ActionEffect {
    /// Returns the effect that an action would have on the cluster now.
    pub(super) async fn for_action(
        site: &ConsoleState,
        visitor: &LoggedInUser,
        act: &Action,
        status: &StatusResponse,
    ) -> Result<ActionEffect, ErrorPage> {
        let state = &site.api.replicated_state();
        Ok(match act {
            Action::BlockClient(request) => ActionEffect::for_block(site.api.context(), request)?,
            Action::UnblockClient { address } => {
                ActionEffect::for_unblock(&site.api.replicated_state(), address)?
            }
            Action::ResetClient { address } => ActionEffect::for_client_reset(address)?,
            Action::LoadAddressList { list, upload_id } => {
                let request = site.uploaded_list(visitor, list, upload_id)?;
                ActionEffect::for_list_load(list, call!(site, visitor, address_list_load, request).await?)
            }
            Action::RemoveAddressList { list } => {
                let request = AddressListDeleteRequest { name: list.clone(), dry_run: true };
                ActionEffect::for_list_removal(
                    list,
                    call!(site, visitor, address_list_delete, request).await?,
                )
            }
            Action::SetMaintenance(request) => {
                ActionEffect::for_maintenance(find::service_by_name(status, &request.service)?, request)?
            }
            Action::SetBackendState { service, backend, admin, drain_timeout: deadline } => {
                let (service, _) = find::backend_by_name(status, service, backend)?;
                ActionEffect::for_backend_state(
                    state,
                    service,
                    backend,
                    *admin,
                    deadline.map(komainu_system::saturating_millis),
                )
            }
            Action::SetMachineState { address, admin, drain_timeout: deadline } => {
                ActionEffect::for_backend_host_state_change(
                    state,
                    status,
                    *address,
                    *admin,
                    deadline.map(komainu_system::saturating_millis),
                )?
            }
            Action::GuardedDrain(request) => {
                ActionEffect::for_guarded_drain(site, visitor, status, request).await?
            }
            Action::EnableAndVerify(request) => ActionEffect::for_verified_return(state, status, request)?,
            Action::SetWeight { service, backend, weight } => {
                let (of, now) = find::editable_backend(status, service, backend)?;
                ActionEffect {
                    title: format!(
                        "Change the weight of {service}/{backend} from {} to {weight}?",
                        now.weight
                    ),
                    lines: vec!["Open connections are not affected.".to_owned()],
                    button: "Change the weight",
                    ..ActionEffect::from_traffic_shares(state, of, backend, |b| b.config.weight = *weight)
                }
                .with_dry_run_result(
                    site.dry_run_backend_change(visitor, service, |backends| {
                        backends
                            .iter_mut()
                            .filter(|b| b.name == *backend)
                            .for_each(|b| b.weight = Some(*weight));
                    })
                    .await?,
                )
            }
            Action::AddBackend { service, backend, target, weight } => {
                find::service_by_name(status, service)?;
                let added = action::typed_backend(state, (service, backend), target, *weight)?;
                let endpoints = crate::backend_names::format_endpoints(&added);
                let label = if backend.is_empty() { endpoints } else { format!("{backend} ({endpoints})") };
                let change = site.dry_run_backend_change(visitor, service, |backends| {
                    backends.extend(action::backend_message(added));
                });
                ActionEffect {
                    title: format!("Add {label} to {service}?"),
                    lines: vec![
                        "The backend gets new connections once its health checks pass. Open connections are not affected.".to_owned(),
                    ],
                    button: "Add the backend",
                    ..ActionEffect::default()
                }
                .with_dry_run_result(change.await?)
            }
            Action::RemoveBackend { service, backend } => {
                let (of, now) = find::editable_backend(status, service, backend)?;
                let change = site.dry_run_backend_change(visitor, service, |backends| {
                    backends.retain(|b| b.name != *backend)
                });
                ActionEffect {
                    title: format!("Remove {backend} from {service}?"),
                    lines: vec![describe_closed_connections(of, now.flows)],
                    button: "Remove the backend",
                    closes_connections: now.flows > 0 || !of.counters_known,
                    ..ActionEffect::from_traffic_shares(state, of, backend, |b| b.gone = true)
                }
                .with_dry_run_result(change.await?)
            }
            Action::Switchover { group } => ActionEffect::for_switchover(status, group)?,
            Action::SetNodeDrained { node, drained } => ActionEffect::for_node_drain(status, node, *drained)?,
            Action::RestoreRevision { revision } => {
                let request = RestoreRequest { revision: *revision, if_revision: None, dry_run: true };
                ActionEffect {
                    title: format!("Restore revision {revision}?"),
                    lines: vec![
                        "The configuration of this revision is applied as a new revision. The other revisions stay in the history."
                            .to_owned(),
                    ],
                    button: "Restore",
                    ..ActionEffect::default()
                }
                .with_dry_run_result(call!(site, visitor, restore, request).await?)
            }
            Action::RestoreConflict { id } => conflict_restore_effect(site, visitor, *id).await?,
            Action::DiscardConflict { id } => conflict_discard_effect(site, visitor, *id).await?,
            Action::ConfirmChange { revision } => ActionEffect {
                title: format!("Confirm revision {revision}?"),
                lines: vec!["The revision stays active and is not rolled back.".to_owned()],
                button: "Confirm",
                ..ActionEffect::default()
            },
            Action::Rollback { revision } => ActionEffect {
                title: format!("Roll revision {revision} back?"),
                lines: vec!["The previous configuration is applied at once.".to_owned()],
                button: "Roll back",
                ..ActionEffect::default()
            },
            Action::SetUserRole { user, role } => {
                ActionEffect::for_user_change(&site.users(visitor).await?, user, Some(*role))?
            }
            Action::RemoveUser { user } => {
                ActionEffect::for_user_change(&site.users(visitor).await?, user, None)?
            }
            Action::InstallCertificate { certificate, upload_id: upload } => {
                let validated = site.uploaded_certificate(visitor, certificate, upload)?;
                ActionEffect::for_certificate_change(site, certificate, Some(validated)).await?
            }
            Action::RemoveCertificate { certificate } => {
                ActionEffect::for_certificate_change(site, certificate, None).await?
            }
            Action::OrderCertificate { certificate, hosts, use_dns_challenge: dns } => {
                ActionEffect::for_certificate_order(&site.api.replicated_state(), certificate, hosts, *dns)?
            }
            Action::RemoveAlertReceiver { receiver } => {
                ActionEffect::for_alert_receiver_removal(&site.api.replicated_state(), receiver)?
            }
        })
    }

    fn for_backend_state(
        state: &State,
        service: &ServiceStatus,
        backend: &str,
        admin: AdminState,
        deadline_ms: Option<u64>,
    ) -> ActionEffect {
        let flows: u64 = service.backends.iter().find(|b| b.name == backend).map_or(0, |b| b.flows);
        let name = format!("{}/{backend}", service.name);
        let (title, line, button) = match admin {
            AdminState::Enabled => (
                format!("Enable {name}?"),
                "The backend gets new connections while its health checks pass.".to_owned(),
                "Enable the backend",
            ),
            AdminState::Disabled => (
                format!("Disable {name}?"),
                describe_closed_connections(service, flows),
                "Disable the backend",
            ),
            AdminState::Draining => {
                let one = traffic_unit_label(service);
                let later = deadline_ms.map(time::format_duration);
                let mut line = match (service.counters_known, flows) {
                    (true, 0) => format!("The backend has no open {one}s."),
                    (true, 1) => format!("The backend keeps its open {one}."),
                    (true, flows) => {
                        format!("The backend keeps its {} open {one}s.", format_grouped_digits(flows))
                    }
                    (false, _) => format!("The backend keeps its open {one}s."),
                };
                line += &format!(" New {one}s go to the other backends.");
                if let Some(later) = later {
                    line += &format!(
                        " After {later}, the backend is disabled and any remaining {one}s are closed."
                    );
                }
                (format!("Drain {name}?"), line, "Drain the backend")
            }
        };
        let closes_connections = admin == AdminState::Disabled && (flows > 0 || !service.counters_known);
        ActionEffect {
            title,
            lines: vec![line],
            button,
            closes_connections,
            ..ActionEffect::from_traffic_shares(state, service, backend, |b| b.admin = admin)
        }
    }

    /// Returns the effect of changing the administrative state of a machine's backends. `address`
    /// identifies the machine.
    fn for_backend_host_state_change(
        state: &State,
        status: &StatusResponse,
        address: IpAddr,
        admin: AdminState,
        deadline_ms: Option<u64>,
    ) -> Result<ActionEffect, ErrorPage> {
        let mut whole = ActionEffect::default();
        for service in &status.services {
            for backend in
                service.backends.iter().filter(|b| backend_machines::backend_has_address(b, address))
            {
                let one = ActionEffect::for_backend_state(state, service, &backend.name, admin, deadline_ms);
                let name = format!("{}/{}", service.name, backend.name);
                whole.lines.extend(one.lines.iter().map(|line| format!("{name}: {line}")));
                whole.warnings.extend(one.warnings);
                whole.closes_connections |= one.closes_connections;
            }
        }
        if whole.lines.is_empty() {
            let known = status.services.iter().flat_map(|s| s.backends.iter().map(|b| b.address.as_str()));
            return Err(errors::not_found("backend address", &address.to_string(), known).into());
        }
        let (what, button) = match admin {
            AdminState::Enabled => ("Enable", "Enable the machine"),
            AdminState::Disabled => ("Disable", "Disable the machine"),
            AdminState::Draining => ("Drain", "Drain the machine"),
        };
        Ok(ActionEffect { title: format!("{what} {address} in all its services?"), button, ..whole })
    }

    fn for_switchover(status: &StatusResponse, name: &str) -> Result<ActionEffect, ErrorPage> {
        let group =
            status.groups.iter().find(|g| g.name == name).ok_or_else(|| {
                errors::not_found("group", name, status.groups.iter().map(|g| g.name.as_str()))
            })?;
        let members = status.cluster.iter().flat_map(|cluster| &cluster.members);
        let fit = members.filter(|m| {
            m.role == Role::Balancer.to_wire()
                && m.alive
                && m.fit == Some(true)
                && Some(&m.name) != group.owner.as_ref()
        });
        let fit: Vec<&str> = fit.map(|m| m.name.as_str()).collect();
        let owner = group.owner.as_deref().unwrap_or("no owner");
        let mut effect = ActionEffect {
            title: match fit.as_slice() {
                [one] => format!("Switch {name} over from {owner} to {one}?"),
                _ => format!("Switch {name} over from {owner} to another node?"),
            },
            lines: vec![
                format!(
                    "The group's VIPs ({}) move. {}",
                    group.vips.join(", "),
                    describe_moved_connections([group])
                ),
                "The group stays on the new owner even if another node is preferred.".to_owned(),
            ],
            button: "Switch over",
            ..ActionEffect::default()
        };
        if fit.is_empty() {
            effect
                .warnings
                .push("No other node is eligible now, so the switchover will be rejected.".to_owned());
        } else if group.standby_lag_flows > 0 {
            effect.warnings.push(format!(
                "The standby has not synchronised {} {} yet. The switchover waits a few seconds for it to \
                 catch up.",
                format_grouped_digits(group.standby_lag_flows),
                pluralize(group.standby_lag_flows, "flow")
            ));
        }
        Ok(effect)
    }

    /// Returns the effect of draining or enabling a balancer.
    fn for_node_drain(status: &StatusResponse, name: &str, drained: bool) -> Result<ActionEffect, ErrorPage> {
        let members = || status.cluster.iter().flat_map(|cluster| &cluster.members);
        if !members().any(|m| m.name == name) {
            return Err(errors::not_found("node", name, members().map(|m| m.name.as_str())).into());
        }
        if !drained {
            let line = "The balancer can own VIP groups and accept new connections again.".to_owned();
            let title = format!("Enable {name}?");
            return Ok(ActionEffect {
                title,
                lines: vec![line],
                button: "Enable the balancer",
                ..ActionEffect::default()
            });
        }
        let owned = status.groups.iter().filter(|g| g.owner.as_deref() == Some(name));
        let connections = describe_moved_connections(owned.clone());
        let owned: Vec<&str> = owned.map(|g| g.name.as_str()).collect();
        let line = match owned.is_empty() {
            true => "The balancer owns no VIP group. It will take over a group only if no other balancer is \
                 eligible."
                .to_owned(),
            false => {
                let groups = owned.join(", ");
                format!("The balancer's VIP groups ({groups}) move to another balancer. {connections}")
            }
        };
        let others = members().any(|m| {
            m.role == Role::Balancer.to_wire()
                && m.name != name
                && m.alive
                && m.fit == Some(true)
                && !m.drained
        });
        let alone = "No other balancer can take over now. This balancer keeps forwarding until another can.";
        Ok(ActionEffect {
            title: format!("Drain {name}?"),
            lines: vec![line],
            warnings: (!others)
                .then(|| alone.to_owned())
                .into_iter()
                .chain(members().find(|m| m.name == name).and_then(stop_warning))
                .collect(),
            button: "Drain the balancer",
            ..ActionEffect::default()
        })
    }

    /// Compares the backends' shares before and after a change, and warns if no backend remains.
    fn from_traffic_shares(
        state: &State,
        now: &ServiceStatus,
        backend: &str,
        change: impl Fn(&mut BackendState),
    ) -> ActionEffect {
        let Some(service) = state.service_named(&now.name) else { return ActionEffect::default() };
        let change_selected = |state: &mut BackendState| {
            if state.config.name == backend {
                change(state);
            }
        };
        let before = backend_traffic_shares(now);
        let after = shares_after(service, change_selected);
        let rows = now.backends.iter().zip(&before).map(|(b, now)| {
            let then = after.iter().find(|(name, _)| *name == b.name);
            let then = then.map_or_else(|| "removed".to_owned(), |(_, share)| format_percent(*share));
            TrafficShare { name: b.name.clone(), current_share: format_percent(*now), new_share: then }
        });
        let rows: Vec<TrafficShare> = rows.collect();
        let mut warnings = Vec::new();
        if service.loses_last_backend(change_selected) {
            warnings.push(format!(
                "{} will accept no new connections, because no other backend is up and enabled.",
                now.name
            ));
        }
        let changes = rows.iter().any(|row| row.current_share != row.new_share);
        ActionEffect { shares: if changes { rows } else { Vec::new() }, warnings, ..ActionEffect::default() }
    }

    /// Adds the diff and the warnings of a dry run.
    fn with_dry_run_result(mut self, change: ChangeResponse) -> ActionEffect {
        self.diff = change.diff;
        for warning in change.warnings.iter().map(error_details::format_problem) {
            if !self.warnings.contains(&warning) {
                self.warnings.push(warning);
            }
        }
        self
    }
}

/// Returns the unit of a service's traffic: "request" or "connection".
fn traffic_unit_label(service: &ServiceStatus) -> &'static str {
    if service.mode == Mode::Http.to_wire() { "request" } else { "connection" }
}

/// Describes what happens to open connections when a backend is disabled or removed.
fn describe_closed_connections(service: &ServiceStatus, flows: u64) -> String {
    let one = traffic_unit_label(service);
    match (service.counters_known, flows) {
        (true, 0) => format!("The backend has no open {one}s."),
        (true, 1) => format!("The backend's open {one} is closed at once. Drain it first to avoid this."),
        (true, n) => format!(
            "The backend's {} open {one}s are closed at once. Drain it first to avoid this.",
            format_grouped_digits(n)
        ),
        (false, _) => format!("The backend's open {one}s are closed at once. Drain it first to avoid this."),
    }
}

impl ConsoleState {
    /// Applies `change` to a service's backends, and submits the resulting configuration as a dry
    /// run.
    async fn dry_run_backend_change(
        &self,
        visitor: &LoggedInUser,
        service: &str,
        change: impl FnOnce(&mut Vec<komainu_proto::admin::Backend>),
    ) -> Result<ChangeResponse, Status> {
        let mut document = self.export_config(visitor, None).await?.document.unwrap_or_default();
        if let Some(found) = document.services.iter_mut().find(|s| s.name == service) {
            change(&mut found.backends);
        }
        let request = ApplyRequest { document: Some(document), dry_run: true, ..ApplyRequest::default() };
        call!(self, visitor, apply, request).await
    }
}

mod address_lists;
mod clients;
mod deployment;
mod maintenance;
mod settings;

/// Returns the effect of activating a kept state.
async fn conflict_restore_effect(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    id: u64,
) -> Result<ActionEffect, Status> {
    let row = conflicts::find_row(site, visitor, id).await?;
    let exchange = "It becomes active, and the active state is kept instead. Removed users stay removed.";
    Ok(ActionEffect {
        title: format!("Restore the state of conflict {id}?"),
        lines: vec![row.origin, exchange.to_owned()],
        diff: row.differences,
        button: "Restore",
        ..ActionEffect::default()
    })
}

/// Returns the effect of deleting a kept state.
async fn conflict_discard_effect(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    id: u64,
) -> Result<ActionEffect, Status> {
    let row = conflicts::find_row(site, visitor, id).await?;
    Ok(ActionEffect {
        title: format!("Delete the state of conflict {id}?"),
        lines: vec![row.origin, "The active state does not change.".to_owned()],
        warnings: vec!["This deletes the kept state, with its certificates and users, for good.".to_owned()],
        button: "Delete",
        ..ActionEffect::default()
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use komainu_proto::admin::BackendStatus;
    use komainu_proto::domain::Health;
    use komainu_state::{Change, Command};

    use super::*;

    /// Returns the preview for `be1` of a service with `keys`, whose backends have the given health.
    fn preview(keys: &str, health: &[Health], flows: u64, admin: AdminState) -> ActionEffect {
        let backends =
            (1..=health.len()).map(|n| format!("{{ name = 'be{n}', address = '10.0.0.{n}', port = 80 }},"));
        let text = format!(
            "[[group]]\nname = 'web'\nvips = ['192.0.2.1']\n[[service]]\nname = 'web'\ngroup = 'web'\n\
             vip = '192.0.2.1'\nport = 80\nmode = 'dsr'\n{keys}\nbackend = [{}]",
            backends.collect::<String>()
        );
        let document = komainu_config::document::parse("test", &text).unwrap().document;
        let mut state = State::default();
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        let service = Arc::make_mut(&mut state.services[0]);
        service.backends.iter_mut().zip(health).for_each(|(backend, health)| backend.health = *health);
        let backends = service.backends.iter().map(|backend| BackendStatus {
            name: backend.config.name.clone(),
            weight: 1,
            allowed_traffic: service.allowed_traffic(backend).as_str().to_owned(),
            flows,
            ..Default::default()
        });
        let backends = backends.collect();
        let status =
            ServiceStatus { name: "web".to_owned(), backends, counters_known: true, ..Default::default() };
        ActionEffect::for_backend_state(&state, &status, "be1", admin, None)
    }

    fn shares(effect: &ActionEffect) -> Vec<(&str, &str)> {
        effect.shares.iter().map(|s| (s.current_share.as_str(), s.new_share.as_str())).collect()
    }

    #[test]
    fn drain_preview_shows_new_shares_and_warns_about_the_last_backend() {
        let drain = |flows| preview("", &[Health::Up; 2], flows, AdminState::Draining);
        for (flows, expected) in
            [(37, "37 open connections"), (0, "no open connections."), (1, "keeps its open connection.")]
        {
            assert!(drain(flows).lines[0].contains(expected), "{:?}", drain(flows));
        }
        let effect = drain(37);
        assert!(!effect.closes_connections && effect.warnings.is_empty());
        assert_eq!(shares(&effect), [("50 %", "0 %"), ("50 %", "100 %")]);

        let effect = preview("", &[Health::Up], 1, AdminState::Disabled);
        assert!(
            effect.closes_connections && effect.warnings[0].contains("accept no new connections"),
            "{effect:?}"
        );
    }

    #[test]
    fn preview_follows_a_service_that_fails_open() {
        let last = preview("fail_open = true", &[Health::Down], 0, AdminState::Disabled);
        assert!(last.warnings[0].contains("accept no new connections"), "{last:?}");
        let last_up = preview("fail_open = true", &[Health::Up, Health::Down], 0, AdminState::Disabled);
        assert_eq!(shares(&last_up), [("100 %", "0 %"), ("0 %", "100 %")]);
    }
}
