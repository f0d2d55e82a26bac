//! The routine actions that the console offers, and how they are read from forms.

use std::net::IpAddr;
use std::time::Duration;

use komainu_admin::api::errors;
use komainu_admin::edit::{backends_use_tls, new_backend};
use komainu_config::backend_target::BackendTarget;
use komainu_config::duration::parse_duration;
use komainu_proto::admin::{
    self as wire, BackendDrainRequest, BackendEnableRequest, ClientBlockRequest, ServiceSetMaintenanceRequest,
};
use komainu_proto::domain::{AdminState, Backend, Document, Service, UserRole};
use komainu_state::State;
use komainu_system::saturating_millis;
use tonic::Status;

use crate::backend_names::{format_endpoints, generate_name};
use crate::form::{FormFields, split_words};
use crate::page::encode_query;

/// An operation that a user can perform in the console, such as draining a backend. The console
/// shows a preview first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Sets a backend's administrative state.
    SetBackendState { service: String, backend: String, admin: AdminState, drain_timeout: Option<Duration> },
    /// Sets the administrative state of every backend with this address, in all services.
    SetMachineState { address: IpAddr, admin: AdminState, drain_timeout: Option<Duration> },
    /// Drains a backend or a machine if enough backends remain.
    GuardedDrain(BackendDrainRequest),
    /// Enables a backend or a machine, and has the cluster verify it.
    EnableAndVerify(BackendEnableRequest),
    /// Starts or ends the maintenance of a service.
    SetMaintenance(ServiceSetMaintenanceRequest),
    /// Blocks a client on all services.
    BlockClient(ClientBlockRequest),
    /// Ends a block.
    UnblockClient { address: String },
    /// Removes the persistence entries of a client.
    ResetClient { address: String },
    /// Creates or replaces an address list. [`crate::uploads`] holds its networks until then.
    LoadAddressList { list: String, upload_id: String },
    /// Removes an address list.
    RemoveAddressList { list: String },
    /// Sets a backend's weight.
    SetWeight { service: String, backend: String, weight: u32 },
    /// Adds a backend. Without a name, it is named after its address.
    AddBackend { service: String, backend: String, target: BackendTarget, weight: u32 },
    /// Removes a backend.
    RemoveBackend { service: String, backend: String },
    /// Switches a group over to the standby.
    Switchover { group: String },
    /// Drains a balancer, or enables it again.
    SetNodeDrained { node: String, drained: bool },
    /// Applies the configuration of an earlier revision.
    RestoreRevision { revision: u64 },
    /// Exchanges the active state and the kept state of a conflict.
    RestoreConflict { id: u64 },
    /// Deletes the kept state of a conflict.
    DiscardConflict { id: u64 },
    /// Confirms the configuration change that awaits confirmation.
    ConfirmChange { revision: u64 },
    /// Rolls back the configuration change that awaits confirmation.
    Rollback { revision: u64 },
    /// Changes a user's role.
    SetUserRole { user: String, role: UserRole },
    /// Removes a user.
    RemoveUser { user: String },
    /// Installs an uploaded certificate. [`crate::uploads`] holds the certificate until it is
    /// installed.
    InstallCertificate { certificate: String, upload_id: String },
    /// Orders a certificate with ACME. If `hosts` is empty, the hosts of the certificate's previous
    /// order are used.
    OrderCertificate { certificate: String, hosts: Vec<String>, use_dns_challenge: bool },
    /// Removes a certificate.
    RemoveCertificate { certificate: String },
    /// Removes an alert receiver.
    RemoveAlertReceiver { receiver: String },
}

impl Action {
    /// Reads an action from the fields of a form or query.
    ///
    /// # Errors
    /// A field is missing or invalid.
    pub(super) fn from_form(fields: &FormFields) -> Result<Action, Status> {
        let text = |name: &'static str| match fields.get(name) {
            "" => Err(errors::invalid_argument(name, "", "is missing", "go back and fill in the field")),
            text => Ok(text.to_owned()),
        };
        let number = |name: &'static str| {
            let text = text(name)?;
            text.parse::<u64>().map_err(|_| {
                errors::invalid_argument(name, text, "is not a whole number", "enter a number such as 5")
            })
        };
        let weight = || {
            let weight = number("weight")?;
            u32::try_from(weight)
                .map_err(|_| errors::invalid_argument("weight", weight, "is out of range", "enter 0 to 1000"))
        };
        let set = |admin, deadline| {
            if fields.get("service").is_empty() {
                return Ok(Action::SetMachineState {
                    address: parse_backend_machine_address(fields)?,
                    admin,
                    drain_timeout: deadline,
                });
            }
            Ok(Action::SetBackendState {
                service: text("service")?,
                backend: text("backend")?,
                admin,
                drain_timeout: deadline,
            })
        };
        let (service, backend) = (fields.get("service").to_owned(), fields.get("backend").to_owned());
        let address = service.is_empty().then(|| fields.get("address").to_owned());
        match fields.get("do") {
            "drain" if fields.has("min_available") => Ok(Action::GuardedDrain(BackendDrainRequest {
                service,
                backend,
                address,
                min_available: text("min_available")?,
                deadline_ms: parse_optional_duration(fields, "deadline")?.map(saturating_millis),
                dry_run: false,
            })),
            "enable" if fields.has("verify") => Ok(Action::EnableAndVerify(BackendEnableRequest {
                service,
                backend,
                address,
                within_ms: None,
            })),
            "drain" => set(AdminState::Draining, parse_optional_duration(fields, "deadline")?),
            "maintenance" => Ok(Action::SetMaintenance(ServiceSetMaintenanceRequest {
                service: text("service")?,
                maintenance: true,
                duration_ms: parse_optional_duration(fields, "duration")?.map(saturating_millis),
                reason: fields.get("reason").to_owned(),
                allow: split_words(fields.get("allow")),
            })),
            "end-maintenance" => Ok(Action::SetMaintenance(ServiceSetMaintenanceRequest {
                service: text("service")?,
                ..ServiceSetMaintenanceRequest::default()
            })),
            "block" => Ok(Action::BlockClient(ClientBlockRequest {
                address: text("address")?,
                duration_ms: parse_optional_duration(fields, "duration")?.map(saturating_millis),
                reason: fields.get("reason").to_owned(),
            })),
            "unblock" => Ok(Action::UnblockClient { address: text("address")? }),
            "reset-client" => Ok(Action::ResetClient { address: text("address")? }),
            "load-list" => Ok(Action::LoadAddressList { list: text("list")?, upload_id: text("upload")? }),
            "remove-list" => Ok(Action::RemoveAddressList { list: text("list")? }),
            "enable" => set(AdminState::Enabled, None),
            "disable" => set(AdminState::Disabled, None),
            "weight" => Ok(Action::SetWeight {
                service: text("service")?,
                backend: text("backend")?,
                weight: weight()?,
            }),
            "remove" => Ok(Action::RemoveBackend { service: text("service")?, backend: text("backend")? }),
            "add" => {
                let target = BackendTarget::parse(&text("address")?).map_err(|(reason, fix)| {
                    Status::invalid_argument(format!("The address {reason}; {fix}."))
                })?;
                Ok(Action::AddBackend { service: text("service")?, backend, target, weight: weight()? })
            }
            "switchover" => Ok(Action::Switchover { group: text("group")? }),
            "drain-node" => Ok(Action::SetNodeDrained { node: text("node")?, drained: true }),
            "enable-node" => Ok(Action::SetNodeDrained { node: text("node")?, drained: false }),
            "restore" => Ok(Action::RestoreRevision { revision: number("which")? }),
            "restore-conflict" => Ok(Action::RestoreConflict { id: number("which")? }),
            "discard-conflict" => Ok(Action::DiscardConflict { id: number("which")? }),
            "confirm" => Ok(Action::ConfirmChange { revision: number("which")? }),
            "rollback" => Ok(Action::Rollback { revision: number("which")? }),
            "role" => {
                let role = text("role")?;
                let role = role.parse().map_err(|_| {
                    errors::invalid_argument(
                        "role",
                        role,
                        "is not a role",
                        "choose viewer, operator or admin",
                    )
                })?;
                Ok(Action::SetUserRole { user: text("user")?, role })
            }
            "remove-user" => Ok(Action::RemoveUser { user: text("user")? }),
            "certificate" => Ok(Action::InstallCertificate {
                certificate: text("certificate")?,
                upload_id: text("upload")?,
            }),
            "order" => Ok(Action::OrderCertificate {
                certificate: text("certificate")?,
                hosts: split_words(fields.get("hosts")),
                use_dns_challenge: !fields.get("dns").is_empty(),
            }),
            "remove-certificate" => Ok(Action::RemoveCertificate { certificate: text("certificate")? }),
            "remove-receiver" => Ok(Action::RemoveAlertReceiver { receiver: text("receiver")? }),
            other => {
                Err(errors::invalid_argument("do", other, "is not a known action", "go back and try again"))
            }
        }
    }

    /// Returns the lowest role that may perform the action.
    pub(super) fn required_role(&self) -> UserRole {
        match self {
            Action::SetUserRole { .. }
            | Action::RemoveUser { .. }
            | Action::RemoveAlertReceiver { .. }
            | Action::RestoreConflict { .. }
            | Action::DiscardConflict { .. } => UserRole::Admin,
            _ => UserRole::Operator,
        }
    }

    /// Returns whether the action changes the cluster configuration.
    pub(super) fn changes_configuration(&self) -> bool {
        matches!(
            self,
            Action::SetWeight { .. }
                | Action::AddBackend { .. }
                | Action::RemoveBackend { .. }
                | Action::RestoreRevision { .. }
        )
    }

    /// Returns the URL of the page that shows the result of the action.
    pub(super) fn result_page_url(&self) -> String {
        match self {
            Action::GuardedDrain(BackendDrainRequest { address: Some(address), .. })
            | Action::EnableAndVerify(BackendEnableRequest { address: Some(address), .. }) => {
                format!("/machine?{}", encode_query(&[("address", address)]))
            }
            Action::SetBackendState { service, backend, .. }
            | Action::SetWeight { service, backend, .. }
            | Action::GuardedDrain(BackendDrainRequest { service, backend, .. })
            | Action::EnableAndVerify(BackendEnableRequest { service, backend, .. }) => {
                format!("/server?{}", encode_query(&[("service", service), ("backend", backend)]))
            }
            Action::SetMachineState { address, .. } => {
                format!("/machine?{}", encode_query(&[("address", &address.to_string())]))
            }
            Action::SetMaintenance(request) => {
                format!("/service?{}", encode_query(&[("service", &request.service)]))
            }
            Action::AddBackend { service, .. } | Action::RemoveBackend { service, .. } => {
                format!("/service?{}", encode_query(&[("service", service)]))
            }
            Action::BlockClient(_)
            | Action::UnblockClient { .. }
            | Action::LoadAddressList { .. }
            | Action::RemoveAddressList { .. } => "/client".to_owned(),
            Action::ResetClient { address } => format!("/client?{}", encode_query(&[("address", address)])),
            Action::SetNodeDrained { node, .. } => format!("/node?{}", encode_query(&[("name", node)])),
            Action::RestoreRevision { .. }
            | Action::RestoreConflict { .. }
            | Action::DiscardConflict { .. } => "/history".to_owned(),
            Action::SetUserRole { .. } | Action::RemoveUser { .. } => "/users".to_owned(),
            Action::InstallCertificate { .. }
            | Action::OrderCertificate { .. }
            | Action::RemoveCertificate { .. } => "/certificates".to_owned(),
            Action::RemoveAlertReceiver { .. } => "/alerts".to_owned(),
            _ => "/".to_owned(),
        }
    }
}

fn parse_optional_duration(fields: &FormFields, name: &'static str) -> Result<Option<Duration>, Status> {
    match fields.get(name) {
        "" | "none" => Ok(None),
        time => parse_duration(time)
            .map(Some)
            .map_err(|why| errors::invalid_argument(name, time, "is not a duration", &why)),
    }
}

/// Reads a backend machine's IP address from the field `address`.
///
/// # Errors
/// The field is not an IP address.
pub(super) fn parse_backend_machine_address(fields: &FormFields) -> Result<IpAddr, Status> {
    let written = fields.get("address");
    let wrong = |_| {
        errors::invalid_argument(
            "address",
            written,
            "is not an IP address",
            "enter an address such as 192.0.2.11",
        )
    };
    written.parse().map_err(wrong)
}

/// Builds the backend of [`Action::AddBackend`].
///
/// # Errors
/// The service does not exist, the port is not evident, or the scheme differs from that of the service.
pub(super) fn typed_backend(
    state: &State,
    (service, name): (&str, &str),
    target: &BackendTarget,
    weight: u32,
) -> Result<Backend, Status> {
    let service =
        state.service_named(service).ok_or_else(|| Status::not_found("The service no longer exists."))?;
    let service: Service = service.to_config(false);
    let targets = std::slice::from_ref(target);
    let invalid = |reason: String| Status::invalid_argument(format!("Failed to add the backend: {reason}."));
    let has_tls: bool = service.http.as_ref().is_some_and(|proxy| proxy.backend_tls.is_some());
    if backends_use_tls(&service, targets).map_err(invalid)?.is_some_and(|uses_tls| uses_tls != has_tls) {
        return Err(invalid(
            "its scheme changes the service; add it in the settings of the service".to_owned(),
        ));
    }
    let mut backend = Backend { weight, ..new_backend(&service, name, targets).map_err(invalid)? };
    if name.is_empty() {
        backend.name = generate_name(&format_endpoints(&backend));
    }
    Ok(backend)
}

/// Returns the API message of a backend.
pub(super) fn backend_message(backend: Backend) -> Option<wire::Backend> {
    let service = Service { backends: vec![backend], ..Service::default() };
    let document = Document { groups: Vec::new(), services: vec![service] };
    wire::Document::from(&document).services.pop()?.backends.pop()
}
