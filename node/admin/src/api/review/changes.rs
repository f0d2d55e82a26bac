//! Takes a change through the steps of the [review](super), and proposes it to the cluster.

use std::net::IpAddr;
use std::sync::Arc;

use komainu_config::redaction::{redact_marked, redact_value};
use komainu_health::patterns;
use komainu_http::client_ca;
use komainu_proto::admin::{self, ApplyRequest, ChangeResponse, RestoreRequest};
use komainu_proto::diagnostics::{ChangeWarning, EventData, FieldWarning};
use komainu_proto::domain::{AdminState, Document, UserRole};
use komainu_proto::error_details;
use komainu_state::{
    AddressListChange, Change, CommandOutcome, ConfigDiff, DeploymentTarget, EventKind, FormerHolder,
    Rejection, ServiceState, State,
};
use tokio::runtime::Handle;
use tonic::Status;
use tracing::info;

use super::address_in_use::HeldAddressPolicy;
use super::authorization::{AuthorizedChange, authorize};
use super::check_trial::{predicts_outage, test_changed_health_checks, untested_for_viewer_warning};
use super::dns_names::{self, Placeholders};
use super::prediction::predict_commit;
use super::validation::{self, ClusterFacts, InvalidConfig};
use super::{
    access_control_warnings, address_in_use, compression, disruption, drains, older_clients, placement,
    proxy_reload, size_limits, stale_health,
};
use crate::api::context::Context;
use crate::api::status::verdict::pending_verdict;
use crate::api::status::{backend_machines, no_backend};
use crate::api::{errors, hand_back, password_masking, roles, token_masking};
use crate::audit::AUDIT_LOG_TARGET;
use crate::identity::Caller;

/// How long a change with `verify` may remain without a verdict, unless the request sets a time.
const DEFAULT_VERIFY_TIMEOUT_MS: u64 = 120_000;
/// The default time to check a site that has been taken over, and to stop the old balancer.
const DEFAULT_CUTOVER_TIMEOUT_MS: u64 = 600_000;

/// The options of an `Apply` that the state machine gets as a command of their own.
#[derive(Clone, Copy, Default)]
struct ApplyOptions {
    /// Whether the cluster acts on the verdict.
    verify: bool,
    takes_over: bool,
}

/// The findings about a change that is ready to be committed.
#[derive(Default)]
struct Review {
    warnings: Vec<FieldWarning>,
    /// Whether the change would close connections, remove access control or take a service down.
    costs_clients: bool,
    /// The holders of the VIPs that the change takes over.
    holders: Vec<FormerHolder>,
}

/// Validates, previews and tries an authorised change. `has_addresses` is false if some backends have placeholders.
async fn review(
    context: &Context,
    authorized: &mut AuthorizedChange,
    policy: HeldAddressPolicy,
    has_addresses: bool,
    caller: &Caller,
) -> Result<Review, Status> {
    let AuthorizedChange { change, state, document, defaults_warning } = authorized;
    let is_viewer = caller.role == UserRole::Viewer;
    let mut review = Review::default();
    // A change that adds nothing must succeed even if this node finds a fault in the rest of the
    // configuration. The state machine has validated it.
    let adds_settings = matches!(
        change,
        Change::Apply { .. } | Change::Restore { .. } | Change::ServiceAdd { .. } | Change::BackendAdd { .. }
    );
    if let Some(document) = document.as_ref().filter(|_| adds_settings) {
        let policy = (!is_viewer).then_some(policy);
        (review.warnings, review.holders) = validate(context, state, document, policy, has_addresses).await?;
    }
    if let Some(document) = document.as_ref().filter(|_| policy.takes_over && review.holders.is_empty()) {
        reject_cutover_without_holder(state, document)?;
    }
    let mut side_effects = side_effect_warnings(state, change, document.as_ref());
    let may_reload_proxy = adds_settings || matches!(change, Change::ServiceRemove { .. });
    if let Some(document) = document.as_ref().filter(|_| may_reload_proxy) {
        side_effects.extend(proxy_reload::reload_warning(context, state, document).await);
    }
    let trial = match document.as_ref().filter(|_| adds_settings) {
        Some(document) if is_viewer => Vec::from_iter(untested_for_viewer_warning(state, document)),
        Some(document) => test_changed_health_checks(context, state, document).await,
        None => Vec::new(),
    };
    review.costs_clients = !side_effects.is_empty() || predicts_outage(&trial);
    review.warnings.extend(side_effects.into_iter().chain(trial));
    review.warnings.extend(defaults_warning.take());
    if let Some(document) = document.as_ref().filter(|_| adds_settings) {
        review.warnings.extend(compression::old_proxy_warning(context, state, document).await);
    }
    if matches!(change, Change::Confirm { .. }) {
        review.warnings.extend(hand_back::running_holder_warnings(context, state).await);
    }
    let is_drain = matches!(
        change,
        Change::BackendAdmin { admin: AdminState::Draining, .. }
            | Change::MachineAdmin { admin: AdminState::Draining, .. }
            | Change::GuardedDrain { .. }
    );
    if let Some(affected) = affected_services(change).filter(|_| is_drain) {
        review.warnings.extend(drains::drain_remarks(state, |service| affected.includes(service)));
    }
    Ok(review)
}

/// A rollback could not hand such VIPs back. A repeated command, which adds no address, is harmless.
fn reject_cutover_without_holder(state: &State, document: &Document) -> Result<(), Status> {
    if komainu_runtime::host_network::neighbours::addresses_added_by_config(state, document).is_empty() {
        return Ok(());
    }
    Err(errors::invalid_argument(
        "take_over",
        "true",
        "no other machine answers for a new VIP on the balancers' networks",
        "check the VIPs and the interfaces, or apply the file without --take-over",
    ))
}

/// Validates a configuration against this cluster, and returns the warnings and the holders of the VIPs that it takes
/// over. A viewer has no `policy`: the network is not probed, and secrets are hidden in the result.
pub(super) async fn validate(
    context: &Context,
    state: &Arc<State>,
    document: &Document,
    policy: Option<HeldAddressPolicy>,
    has_addresses: bool,
) -> Result<(Vec<FieldWarning>, Vec<FormerHolder>), Status> {
    let is_viewer = policy.is_none();
    let mut conflicts = address_in_use::find_conflicts(context, state, document, policy).await;
    let holders = std::mem::take(&mut conflicts.former_holders);
    let about_addresses = std::mem::take(&mut conflicts.warnings);
    let facts = ClusterFacts::collect(context, state, document, has_addresses.then_some(conflicts));
    let (copy, of_state, secret) = (document.clone(), state.clone(), context.cluster_secret.clone());
    let run = move || {
        let review = patterns::review_patterns(&copy, &of_state);
        let pattern_errors = || Handle::current().block_on(review).err().unwrap_or_default();
        validation::validate_config(&copy, &of_state, facts, secret.as_ref(), pattern_errors)
    };
    let result =
        tokio::task::spawn_blocking(run).await.map_err(|error| Status::internal(error.to_string()))?;
    let mut warnings = result.map_err(|mut invalid| {
        match &mut invalid {
            InvalidConfig::Settings(problems) if is_viewer => {
                token_masking::hide_secrets_in_problems(problems)
            }
            InvalidConfig::Proxy(problems) if is_viewer => {
                token_masking::hide_secrets_in_proxy_problems(problems, document, state)
            }
            _ => {}
        }
        let (InvalidConfig::Settings(problems) | InvalidConfig::Proxy(problems)) = invalid;
        errors::invalid_config(problems)
    })?;
    if is_viewer {
        token_masking::hide_secrets_in_warnings(&mut warnings);
    }
    warnings.extend(about_addresses);
    warnings.extend(placement::hash_warnings(document));
    Ok((warnings, holders))
}

/// Reviews a change, proposes it to the cluster, and writes it to the audit log.
///
/// # Errors
/// Fails if the caller's role is too low, the change is rejected, or the cluster has no quorum.
pub async fn propose(context: &Context, change: Change, caller: &Caller) -> Result<CommandOutcome, Status> {
    review_and_commit(context, change, ApplyOptions::default(), caller).await
}

/// Implements [`propose`].
async fn review_and_commit(
    context: &Context,
    change: Change,
    ApplyOptions { verify, takes_over }: ApplyOptions,
    caller: &Caller,
) -> Result<CommandOutcome, Status> {
    roles::require_role(caller, UserRole::Operator)?;
    let mut authorized = authorize(context, change, caller).await?;
    let policy = HeldAddressPolicy { takes_over };
    let Review { warnings, holders, .. } = review(context, &mut authorized, policy, true, caller).await?;
    let AuthorizedChange { change, state: before, document, .. } = authorized;
    let (what, affected, who) = (describe_change(&change), affected_services(&change), caller.name.as_str());
    let affects_certificates = matches!(
        change,
        Change::CertificatePut { .. }
            | Change::CertificatePutAndVerify { .. }
            | Change::CertificateRemove { .. }
            | Change::SigningRequestComplete { .. }
            | Change::CertificateOrder { .. }
    );
    let what = if holders.is_empty() { what } else { format!("{what}, taking over {} VIPs", holders.len()) };
    let change = with_options(change, verify, holders);
    stale_health::wait_until_current(context, &change).await;
    komainu_runtime::stickiness::source_hashes::protect_from(&change, &context.cluster, who)
        .await
        .map_err(errors::status_from_raft_proposal_error)?;
    let mut outcome =
        context.cluster.propose(change, who).await.map_err(errors::status_from_raft_proposal_error)?;
    // The state machine repeats the warnings of the validation.
    outcome.warnings.retain(|warning| !warnings.contains(warning));
    outcome.warnings.extend(warnings);
    if outcome.changed {
        info!(target: AUDIT_LOG_TARGET, who, index = outcome.index, revision = outcome.revision, "{what}");
    }
    let is_next_revision = outcome.changed && outcome.revision == before.revision + 1;
    // The state machine reports a rename as a removal and an addition.
    let may_rename = outcome.diff.lines.iter().any(|line| line.to.is_none());
    if let Some(document) = document.as_ref().filter(|_| is_next_revision && may_rename) {
        outcome.diff.lines = before.diff_to(document);
    }
    context.wait_until_applied(outcome.index).await;
    if let Some(document) = document.filter(|_| caller.role == UserRole::Admin) {
        let services = dns_names::services_with_new_pool(&before.full_document(), &document);
        if !services.is_empty() {
            tokio::spawn(dns_names::fill_pools_on_nodes(context.clone(), services));
        }
    }
    let state = context.replicated_state();
    // Skip the check for unavailable services if this node has not applied the change yet.
    if let Some(affected) = affected.filter(|_| state.index >= outcome.index) {
        outcome
            .warnings
            .extend(no_backend::no_backend_warnings(&state, |service| affected.includes(service)));
    }
    if affects_certificates {
        outcome.warnings.extend(missing_certificate_warnings(&state));
    }
    let standalone = state.solo.as_ref().filter(|_| outcome.changed).and_then(|solo| state.member(solo.node));
    let data = ChangeWarning::ChangedInStandaloneMode {};
    outcome.warnings.extend(standalone.map(|member| FieldWarning::new("node", &member.node.name, data)));
    Ok(outcome)
}

/// Returns the command that the state machine gets for an `Apply` with these options.
fn with_options(change: Change, verify: bool, holders: Vec<FormerHolder>) -> Change {
    match change {
        Change::Apply { document, if_revision, confirm_within_ms: Some(within_ms) }
            if !holders.is_empty() =>
        {
            Change::ApplyAndTakeOver { document, if_revision, within_ms, verify, holders }
        }
        Change::Apply { document, if_revision, confirm_within_ms: Some(within_ms) } if verify => {
            Change::ApplyAndVerify { document, if_revision, within_ms }
        }
        other => other,
    }
}

/// Reviews a change, and reports what it would do. Viewers do not see secrets in the result.
///
/// # Errors
/// The change would be rejected. The status has the differences, unless the configuration is invalid in itself.
async fn dry_run(
    context: &Context,
    change: Change,
    options: ApplyOptions,
    caller: &Caller,
) -> Result<ChangeResponse, Status> {
    let actual = context.replicated_state().revision;
    if let Change::Apply { if_revision: Some(expected), .. } = change
        && expected != actual
    {
        return Err(errors::status_from_rejected_change(Rejection::Revision { expected, actual }));
    }
    let mut authorized = authorize(context, change, caller).await?;
    let is_viewer = caller.role == UserRole::Viewer;
    let placeholders = if is_viewer { assign_placeholders(&mut authorized) } else { Placeholders::default() };
    let result = review_and_predict(context, &mut authorized, options, placeholders.is_empty(), caller).await;
    let AuthorizedChange { state, document, .. } = authorized;
    let checked = document.as_ref().and_then(|document| state.check_document(document).ok());
    let mut diff =
        ConfigDiff { lines: checked.map(|diff| diff.lines).unwrap_or_default(), warnings: Vec::new() };
    if is_viewer {
        placeholders.replace_in_diff(&mut diff.lines);
        token_masking::hide_secrets_in_diff(&mut diff.lines);
    }
    let Review { mut warnings, costs_clients, holders } = result.map_err(|status| {
        error_details::with_differences(status, diff.lines.iter().map(ToString::to_string).collect())
    })?;
    if let Some(document) = &document {
        warnings.extend(no_backend::no_backend_warnings_for_config(document, &state));
    }
    let outcome =
        CommandOutcome { index: state.index, revision: state.revision, changed: false, diff, warnings };
    Ok(ChangeResponse { costs_clients: costs_clients || !holders.is_empty(), ..to_change_response(outcome) })
}

/// Stands in for the DNS lookups, which a viewer may not cause.
fn assign_placeholders(authorized: &mut AuthorizedChange) -> Placeholders {
    if let Change::Apply { document, .. } = &mut authorized.change {
        Placeholders::assign(document);
    }
    authorized.document.as_mut().map(Placeholders::assign).unwrap_or_default()
}

async fn review_and_predict(
    context: &Context,
    authorized: &mut AuthorizedChange,
    ApplyOptions { verify, takes_over }: ApplyOptions,
    has_addresses: bool,
    caller: &Caller,
) -> Result<Review, Status> {
    let review = review(context, authorized, HeldAddressPolicy { takes_over }, has_addresses, caller).await?;
    let change = with_options(authorized.change.clone(), verify, review.holders.clone());
    predict_commit(context, authorized.state.clone(), change).await?;
    Ok(review)
}

async fn propose_or_dry_run(
    context: &Context,
    change: Change,
    is_dry_run: bool,
    caller: &Caller,
) -> Result<ChangeResponse, Status> {
    match is_dry_run {
        true => dry_run(context, change, ApplyOptions::default(), caller).await,
        false => propose(context, change, caller).await.map(to_change_response),
    }
}

/// Replaces the whole configuration, or reports what would change in a dry run.
///
/// # Errors
/// Fails in the same cases as [`propose`].
pub async fn apply(
    context: &Context,
    request: ApplyRequest,
    caller: &Caller,
) -> Result<ChangeResponse, Status> {
    let ApplyRequest {
        document,
        dry_run: is_dry_run,
        if_revision,
        confirm_within_ms,
        verify,
        client_format,
        take_over,
    } = request;
    let default_timeout_ms =
        verify.then_some(DEFAULT_VERIFY_TIMEOUT_MS).or(take_over.then_some(DEFAULT_CUTOVER_TIMEOUT_MS));
    let confirm_within_ms = confirm_within_ms.or(default_timeout_ms);
    if !is_dry_run {
        roles::require_role(caller, UserRole::Operator)?;
    }
    if take_over {
        roles::require_admin(caller, "the change takes over the VIPs of another machine")?;
    }
    let document = read_document(context, document)?;
    older_clients::check_apply(&context.replicated_state(), &document, if_revision, client_format)?;
    let change = Change::Apply { document, if_revision, confirm_within_ms };
    let options = ApplyOptions { verify, takes_over: take_over };
    let response = match is_dry_run {
        true => dry_run(context, change, options, caller).await?,
        false => to_change_response(review_and_commit(context, change, options, caller).await?),
    };
    let has_verdict = (verify || take_over) && response.applied;
    let verdict = pending_verdict(context, &context.replicated_state()).filter(|_| has_verdict);
    Ok(ChangeResponse {
        confirm_within_ms: confirm_within_ms.filter(|_| response.applied),
        verdict,
        ..response
    })
}

/// Returns `document` with its secrets and addresses filled in, if the caller may apply it. The
/// console tests the health checks of the result, so that no later DNS response can change where
/// they connect.
///
/// # Errors
/// Fails if the caller's role is too low, or a DNS name cannot be resolved.
pub async fn authorize_trial(
    context: &Context,
    document: admin::Document,
    caller: &Caller,
) -> Result<Document, Status> {
    roles::require_role(caller, UserRole::Operator)?;
    let document = read_document(context, Some(document))?;
    let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
    Ok(authorize(context, change, caller).await?.document.unwrap_or_default())
}

/// Converts the configuration in a request, and replaces its placeholders with the stored secrets.
fn read_document(context: &Context, document: Option<admin::Document>) -> Result<Document, Status> {
    let document = document.ok_or_else(|| {
        errors::invalid_argument(
            "document",
            "",
            "is missing",
            "include the cluster configuration in the request; an empty configuration removes all groups and services",
        )
    })?;
    let mut document = Document::try_from(&document).map_err(errors::status_from_conversion_error)?;
    size_limits::check_address_counts(&document).map_err(errors::invalid_config)?;
    let state = context.replicated_state();
    password_masking::restore_passwords(&mut document, &state);
    token_masking::restore_secrets(&mut document.services, &state)
        .and_then(|()| token_masking::unmask_secrets_in_groups(&mut document.groups, &state))
        .map_err(|problem| errors::invalid_config(vec![problem]))?;
    // Reject an oversized configuration before the review copies it and resolves its names.
    let oversized = size_limits::size_limit_problems(&state, &document);
    if !oversized.is_empty() {
        return Err(errors::invalid_config(oversized));
    }
    client_ca::enable_per_host_ca(&mut document);
    Ok(document)
}

/// Applies an earlier revision again, or reports what would change in a dry run.
///
/// # Errors
/// Fails in the same cases as [`propose`], and if the revision is not in the history.
pub async fn restore(
    context: &Context,
    request: RestoreRequest,
    caller: &Caller,
) -> Result<ChangeResponse, Status> {
    let RestoreRequest { revision, if_revision, dry_run } = request;
    let state = context.replicated_state();
    let mut document = state.revision(revision).map(|older| older.document.clone());
    let disabled = document.as_mut().map(|d| keep_restored_backends_disabled(d, &state)).unwrap_or_default();
    let has_names =
        document.iter().flat_map(|d| &d.services).flat_map(|s| &s.backends).any(|b| b.dns_name.is_some());
    // `Change::Restore` cannot carry an `if_revision` condition, newly resolved addresses or the
    // backends' administrative states.
    let change = if dry_run || if_revision.is_some() || has_names || !disabled.is_empty() {
        let document = document.ok_or_else(|| errors::unknown_revision(&state, revision))?;
        Change::Apply { document, if_revision, confirm_within_ms: None }
    } else {
        Change::Restore { revision }
    };
    let mut response = propose_or_dry_run(context, change, dry_run, caller).await?;
    add_warnings(&mut response, disabled);
    Ok(response)
}

/// Warns about host names that no certificate covers. Each affected service gets one warning.
fn missing_certificate_warnings(state: &State) -> Vec<FieldWarning> {
    let services = state.hosts_without_certificate().into_iter();
    let warning = |(service, hosts): (&str, Vec<&str>)| {
        let data = ChangeWarning::HostLeftWithoutCertificate {
            service: service.to_owned(),
            host: hosts[0].to_owned(),
            hosts: hosts.len() as u64,
        };
        FieldWarning::new(format!("service \"{service}\".http.hosts"), hosts[0], data)
    };
    services.map(warning).collect()
}

/// The services that a change could leave without a backend.
enum AffectedServices {
    All,
    Service(String),
    UsingBackendAddress(IpAddr),
}

impl AffectedServices {
    fn includes(&self, service: &ServiceState) -> bool {
        match self {
            AffectedServices::All => true,
            AffectedServices::Service(name) => service.config.name == *name,
            AffectedServices::UsingBackendAddress(address) => {
                service.configured_backends().any(|b| b.config.all_addresses().contains(address))
            }
        }
    }
}

fn affected_services(change: &Change) -> Option<AffectedServices> {
    match change {
        Change::Apply { .. } | Change::Restore { .. } | Change::Rollback { .. } => {
            Some(AffectedServices::All)
        }
        Change::ServiceAdd { service } => Some(AffectedServices::Service(service.name.clone())),
        Change::MachineAdmin { address, .. }
        | Change::GuardedDrain { target: DeploymentTarget::Machine(address), .. } => {
            Some(AffectedServices::UsingBackendAddress(*address))
        }
        Change::BackendAdd { service, .. }
        | Change::GuardedDrain { target: DeploymentTarget::Backend { service, .. }, .. }
        | Change::BackendRemove { service, .. }
        | Change::BackendWeight { service, .. }
        | Change::ServiceMaintenance { service, .. }
        | Change::BackendAdmin { service, .. } => Some(AffectedServices::Service(service.clone())),
        _ => None,
    }
}

/// Returns warnings about effects of a change that the operator may not expect.
fn side_effect_warnings(state: &State, change: &Change, document: Option<&Document>) -> Vec<FieldWarning> {
    match (change, document) {
        (
            Change::Apply { .. }
            | Change::Restore { .. }
            | Change::ServiceAdd { .. }
            | Change::BackendAdd { .. }
            | Change::BackendRemove { .. }
            | Change::BackendWeight { .. },
            Some(document),
        ) => [
            disruption::disruption_warnings(state, document),
            drains::drained_machine_warnings(state, document),
        ]
        .concat(),
        (Change::Rollback { .. } | Change::ServiceRemove { .. }, Some(document)) => {
            access_control_warnings::removed_access_control_warnings(state, document)
        }
        (Change::BackendAdmin { service, backend, admin, .. }, _) if *admin != AdminState::Enabled => {
            backend_machines::shared_backend_host_warning(state, service, backend).into_iter().collect()
        }
        (Change::GuardedDrain { target: DeploymentTarget::Backend { service, backend }, .. }, _) => {
            backend_machines::shared_backend_host_warning(state, service, backend).into_iter().collect()
        }
        _ => Vec::new(),
    }
}

/// Keeps a restored revision (`document`) from re-enabling removed backends. A backend stays out of
/// service if the event history shows that it was last draining or disabled. Returns a warning for
/// each such backend.
fn keep_restored_backends_disabled(document: &mut Document, state: &State) -> Vec<FieldWarning> {
    let mut disabled = Vec::new();
    for (i, service) in document.services.iter_mut().enumerate() {
        let now = state.service_named(&service.name);
        for (j, backend) in service.backends.iter_mut().enumerate() {
            if now.is_some_and(|s| s.backend_named(&backend.name).is_some()) {
                continue;
            }
            let name = format!("{}/{}", service.name, backend.name);
            let newest = state.events.iter().rev().find(|e| e.kind == EventKind::Admin && e.subject == name);
            let became = newest.and_then(|event| match event.data {
                EventData::BackendAdminChanged { state, .. } => Some(state),
                _ => None,
            });
            let Some(admin) = became.filter(|admin| *admin != AdminState::Enabled) else { continue };
            backend.admin = Some(admin);
            let path = format!("service[{i}] \"{}\".backend[{j}] \"{}\"", service.name, backend.name);
            let data = ChangeWarning::BackendRestoredInactive { backend: name, state: admin };
            disabled.push(FieldWarning::new(path, "", data));
        }
    }
    disabled
}

/// Describes a change for the audit log.
fn describe_change(change: &Change) -> String {
    match change {
        Change::Apply { confirm_within_ms: Some(ms), .. } => format!("apply, to be confirmed within {ms} ms"),
        Change::Apply { .. } => "apply".to_owned(),
        Change::Confirm { revision } => format!("confirm {revision}"),
        Change::Rollback { revision } => format!("rollback {revision}"),
        Change::Restore { revision } => format!("restore {revision}"),
        Change::ServiceAdd { service } => format!("service add {}", service.name),
        Change::ServiceRemove { service } => format!("service remove {service}"),
        Change::ServiceMaintenance { service, settings: Some(_) } => format!("service maintenance {service}"),
        Change::ServiceMaintenance { service, settings: None } => format!("service enable {service}"),
        Change::BackendAdd { service, backend } => format!("backend add {service}/{}", backend.name),
        Change::BackendRemove { service, backend } => format!("backend remove {service}/{backend}"),
        Change::BackendWeight { service, backend, weight } => {
            format!("backend weight {service}/{backend} {weight}")
        }
        Change::BackendAdmin { service, backend, admin, deadline_ms: None } => {
            format!("{service}/{backend} {admin}")
        }
        Change::BackendAdmin { service, backend, admin, deadline_ms: Some(ms) } => {
            format!("{service}/{backend} {admin} for at most {ms} ms")
        }
        Change::MachineAdmin { address, admin, deadline_ms: None } => format!("{address} {admin}"),
        Change::MachineAdmin { address, admin, deadline_ms: Some(ms) } => {
            format!("{address} {admin} for at most {ms} ms")
        }
        Change::GuardedDrain { target, min_available, .. } => {
            format!("{target} draining, with at least {min_available} available")
        }
        Change::EnableAndVerify { target, .. } => format!("{target} enabled, to be verified"),
        Change::CertificatePut { certificate } | Change::CertificatePutAndVerify { certificate, .. } => {
            format!("certificate add {}", certificate.name)
        }
        Change::AddressList(AddressListChange::Put { name, summary, .. }) => {
            format!("address-list {name}: {summary}")
        }
        Change::AddressList(AddressListChange::Delete { name }) => format!("address-list delete {name}"),
        Change::ClientBlock { network, .. } => format!("client block {network}"),
        Change::ClientUnblock { network } => format!("client unblock {network}"),
        Change::SigningRequestAdd { request } => format!("certificate csr create {}", request.name),
        Change::SigningRequestComplete { certificate, .. } => format!("certificate add {}", certificate.name),
        Change::SigningRequestCancel { name } => format!("certificate csr cancel {name}"),
        Change::CertificateRemove { certificate } => format!("certificate remove {certificate}"),
        Change::DnsProvider(komainu_state::DnsProviderChange::Set { provider, zones, .. }) => {
            format!("certificate dns set {provider} for {}", zones.join(", "))
        }
        Change::DnsProvider(komainu_state::DnsProviderChange::Remove) => "certificate dns remove".to_owned(),
        Change::AcmeAccount { account } => format!("certificate account {}", account.directory),
        Change::CertificateOrder { hosts, stand_in, .. } => {
            format!("certificate order {} for {}", stand_in.name, hosts.join(", "))
        }
        Change::AdminCertificateRevoke { serial, name, .. } => format!("certificate revoke {serial} {name}"),
        Change::UserAdd { name, role, .. } => format!("user add {name} as {role}"),
        Change::UserSet { name, role: Some(role), .. } => format!("user role {name} {role}"),
        Change::UserSet { name, .. } => format!("user password {name}"),
        Change::UserTotp { name, required: false, .. } => format!("user totp {name} off"),
        Change::UserTotp { name, reset, .. } => {
            format!("user totp {name} {}", if *reset { "reset" } else { "on" })
        }
        Change::UserEnrol { name, .. } => format!("user {name} enrols a second factor"),
        Change::LoginPut { method } => format!("login set {} ({})", method.name, method.description()),
        Change::LoginRemove { name } => format!("login remove {name}"),
        Change::UserRemove { name } => format!("user remove {name}"),
        Change::AlertPut { receiver } => format!("alert add {} ({})", receiver.name, receiver.shown),
        Change::AlertRemove { receiver } => format!("alert remove {receiver}"),
        Change::HistoryDiscard { revisions } => {
            format!("delete the revisions {revisions:?} from the history")
        }
        Change::ConflictRestore { id } => format!("conflict {id} restore"),
        Change::ConflictDiscard { id } => format!("conflict {id} discard"),
        // The other variants are internal changes that an operator cannot request, so their debug
        // output is sufficient.
        other => format!("{other:?}"),
    }
}

/// Converts the outcome of a change to the API response.
pub fn to_change_response(outcome: CommandOutcome) -> ChangeResponse {
    let CommandOutcome { revision, changed, diff: ConfigDiff { lines, warnings }, warnings: more, .. } =
        outcome;
    let mut all: Vec<FieldWarning> = warnings;
    all.extend(more.into_iter().filter(|w| !all.contains(w)).collect::<Vec<_>>());
    let diff = lines.iter().map(ToString::to_string).collect();
    let mut response = ChangeResponse { revision, diff, applied: changed, ..ChangeResponse::default() };
    add_warnings(&mut response, all);
    response
}

/// Appends warnings to a response, both as text and as structured data.
pub(crate) fn add_warnings(response: &mut ChangeResponse, warnings: impl IntoIterator<Item = FieldWarning>) {
    for mut warning in warnings {
        warning.value = redact_value(&warning.path, &warning.value);
        warning.reason = redact_marked(&warning.reason).into_owned();
        warning.action = redact_marked(&warning.action).into_owned();
        let details = warning.to_wire();
        if !response.warning_codes.contains(&details.code) {
            response.warning_codes.push(details.code.clone());
        }
        response.warnings.push(warning.to_problem());
        response.warning_details.push(details);
    }
}
