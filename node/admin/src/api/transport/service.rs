//! Implements the gRPC service `komainu.admin.v1.Admin`.

use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use komainu_cluster::node_names::{former_member_name, node_name};
use komainu_cluster::{ClusterView, ProposeError};
use komainu_config::node::is_node_name;
use komainu_history::event_to_wire;
use komainu_proto::admin::admin_server::Admin;
use komainu_proto::admin::*;
use komainu_proto::domain::{self, NodeId, UserRole};
use komainu_runtime::standalone::pair;
use komainu_state::api::NodeIdentity;
use komainu_state::{Change, DeploymentTarget, GroupState, MAX_HISTORY_REVISIONS, State, formats};
use komainu_view::build;
use tokio::sync::{mpsc, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use crate::api::acme_orders;
use crate::api::address_lists;
use crate::api::alerts;
use crate::api::certificate_preview;
use crate::api::certificates;
use crate::api::client_blocks;
use crate::api::client_release::{ClientRelease, keywords};
use crate::api::clients;
use crate::api::conflicts;
use crate::api::context::Context;
use crate::api::deployments;
use crate::api::dns_provider;
use crate::api::downgrade;
use crate::api::errors;
use crate::api::hand_back;
use crate::api::logins;
use crate::api::password_masking;
use crate::api::review::{changes, managed};
use crate::api::revocations;
use crate::api::roles;
use crate::api::secrets;
use crate::api::service_maintenance;
use crate::api::signing_requests;
use crate::api::status::backend_machines;
use crate::api::status::flows;
use crate::api::status::node;
use crate::api::status::report;
use crate::api::status::response;
use crate::api::status::verdict;
use crate::api::support;
use crate::api::token_masking;
use crate::api::users;
use crate::api::visitor_paths;
use crate::audit::AUDIT_LOG_TARGET;
use crate::identity::{self, Caller};
use crate::invitation::{self, CreatedJoinCode};

/// The number of events that are queued for one client. When the queue is full the sender waits,
/// and later catches up from the replicated events.
const EVENT_QUEUE_CAPACITY: usize = 64;
/// How long a request waits for a revision that has not reached this node yet.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The implementation of the admin gRPC service.
pub struct AdminService {
    context: Context,
    shutdown_signal_receiver: watch::Receiver<bool>,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl AdminService {
    /// Creates the service. Its streams end when `stop` becomes true.
    pub fn new(context: Context, stop: watch::Receiver<bool>) -> Self {
        AdminService { context, shutdown_signal_receiver: stop }
    }

    fn caller<T>(&self, request: &Request<T>) -> Caller {
        identity::caller_from_request(request, &self.context.cluster.cluster_view_watch().borrow().node.name)
    }

    /// Identifies the caller, and checks that the caller's role allows the API method `call`.
    ///
    /// The listener has already checked this for network clients, but the console calls the service
    /// directly.
    fn authorize<T>(&self, request: &Request<T>, call: &str) -> Result<Caller, Status> {
        let caller = self.caller(request);
        roles::require_role(&caller, roles::minimum_role(call))?;
        Ok(caller)
    }

    async fn propose_change(
        &self,
        change: Change,
        caller: &Caller,
    ) -> Result<Response<ChangeResponse>, Status> {
        Ok(Response::new(changes::to_change_response(changes::propose(&self.context, change, caller).await?)))
    }

    /// Fills in a client's format, and the stored keywords that it cannot know. Returns a warning about those.
    async fn adapt_change(
        &self,
        client: ClientRelease,
        client_format: &mut u32,
        document: &mut Option<Document>,
    ) -> Option<Problem> {
        let client = client.of_change(*client_format).await;
        *client_format = client.at_least;
        keywords::keep_stored(client, document.as_mut()?, || self.context.replicated_state().full_document())
    }

    /// Waits briefly for a revision that may have been applied through another node a moment ago.
    async fn wait_for_revision(&self, revision: u64) {
        let mut view = self.context.cluster.cluster_view_watch();
        let arrived = view.wait_for(|view| view.state.revision >= revision);
        let _ = tokio::time::timeout(REPLICATION_TIMEOUT, arrived).await;
    }

    /// Returns the `requested` configuration revision. If no revision is requested, returns the
    /// revision that awaits confirmation.
    async fn pending_revision(&self, requested: Option<u64>) -> Result<u64, Status> {
        if let Some(revision) = requested {
            self.wait_for_revision(revision).await;
            return Ok(revision);
        }
        self.context.replicated_state().pending.as_ref().map(|pending| pending.revision).ok_or_else(|| {
            Status::failed_precondition(
                "no change awaits confirmation; run `komainu history` to see whether the change was already \
                 confirmed or rolled back",
            )
        })
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    type FlowsStream = ResponseStream<Flow>;
    type EventsStream = ResponseStream<Event>;

    async fn version(&self, _: Request<VersionRequest>) -> Result<Response<VersionResponse>, Status> {
        Ok(Response::new(VersionResponse {
            version: build::VERSION.to_owned(),
            api: "komainu.admin.v1".to_owned(),
            format: formats::NEWEST_REPLICATION_FORMAT.into(),
            build: build::build_id().to_owned(),
        }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(response::build_status(&self.context, request.into_inner().local_only).await))
    }

    async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "Apply")?;
        // Only the console attaches its caller, and it is always of this release.
        let is_from_console = request.extensions().get::<Caller>().is_some();
        let client = ClientRelease::of_request(&request);
        let mut request = request.into_inner();
        if is_from_console {
            request.client_format = komainu_proto::CLIENT_FORMAT;
        }
        if let Some(revision) = request.if_revision {
            self.wait_for_revision(revision).await;
        }
        let kept = self.adapt_change(client, &mut request.client_format, &mut request.document).await;
        let mut response = changes::apply(&self.context, request, &caller).await?;
        response.warnings.extend(kept);
        Ok(Response::new(response))
    }

    async fn confirm(&self, request: Request<ConfirmRequest>) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "Confirm")?;
        let revision = self.pending_revision(request.into_inner().revision).await?;
        hand_back::authorize(&self.context.replicated_state(), &caller)?;
        self.propose_change(Change::Confirm { revision }, &caller).await
    }

    async fn rollback(&self, request: Request<RollbackRequest>) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "Rollback")?;
        let revision = self.pending_revision(request.into_inner().revision).await?;
        let before = self.context.replicated_state();
        hand_back::authorize(&before, &caller)?;
        let requested = changes::propose(&self.context, Change::Rollback { revision }, &caller).await?;
        let outcome = hand_back::await_hand_back(&self.context, revision, &before, requested).await?;
        Ok(Response::new(changes::to_change_response(outcome)))
    }

    async fn verdict(&self, request: Request<VerdictRequest>) -> Result<Response<ChangeVerdict>, Status> {
        let revision = request.into_inner().revision;
        if revision.is_some() {
            self.pending_revision(revision).await?;
        }
        Ok(Response::new(verdict::find_verdict(&self.context, revision)?))
    }

    async fn export(&self, request: Request<ExportRequest>) -> Result<Response<ExportResponse>, Status> {
        let state = self.context.replicated_state();
        let caller = self.caller(&request);
        let client = ClientRelease::of_request(&request);
        let (revision, mut document) = match request.into_inner().revision {
            None => (state.revision, state.export_active_config()),
            Some(revision) if revision == state.revision => (revision, state.export_active_config()),
            Some(revision) => {
                let older =
                    state.revision(revision).ok_or_else(|| errors::unknown_revision(&state, revision))?;
                (revision, older.document.clone())
            }
        };
        let mut managed = domain::Document::default();
        if revision == state.revision {
            managed.services = state.managed_services();
        }
        if caller.role < UserRole::Operator {
            for document in [&mut document, &mut managed] {
                password_masking::hide_passwords(document);
                token_masking::hide_secrets(document);
            }
        }
        let mut document = Document::from(&document);
        let mut managed_services = Document::from(&managed).services;
        keywords::substitute(client, &mut document.groups, &mut document.services).await;
        keywords::substitute(client, &mut [], &mut managed_services).await;
        Ok(Response::new(ExportResponse {
            revision,
            document: Some(document),
            managed_services,
            failover_delay_ms_for_floating_ip: self.context.recommended_failover_delay_ms(true),
            failover_delay_ms_for_other_groups: self.context.recommended_failover_delay_ms(false),
        }))
    }

    async fn managed_services_get(
        &self,
        request: Request<ManagedServicesGetRequest>,
    ) -> Result<Response<ManagedServicesGetResponse>, Status> {
        let caller = self.authorize(&request, "ManagedServicesGet")?;
        let client = ClientRelease::of_request(&request);
        let mut response = managed::get(&self.context, request.into_inner(), &caller).await?;
        keywords::substitute(client, response.group.as_mut_slice(), &mut response.services).await;
        Ok(Response::new(response))
    }

    async fn managed_services_set(
        &self,
        request: Request<ManagedServicesSetRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "ManagedServicesSet")?;
        let client = ClientRelease::of_request(&request);
        let mut request = request.into_inner();
        let kept = self.adapt_change(client, &mut request.client_format, &mut request.document).await;
        let mut response = managed::set(&self.context, request, &caller).await?;
        response.warnings.extend(kept);
        Ok(Response::new(response))
    }

    async fn history(&self, _: Request<HistoryRequest>) -> Result<Response<HistoryResponse>, Status> {
        let state = self.context.replicated_state();
        let entries = state.history.iter().rev().map(|r| HistoryEntry {
            revision: r.revision,
            at_unix_ms: r.wall_ms,
            who: r.who.clone(),
            what: r.how.clone(),
        });
        let log_has_busy_backend = self.context.cluster.cluster_view_watch().borrow().log_has_busy_backend;
        Ok(Response::new(HistoryResponse { entries: entries.collect(), log_has_busy_backend }))
    }

    async fn history_discard(
        &self,
        request: Request<HistoryDiscardRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "HistoryDiscard")?;
        let revisions = request.into_inner().revisions;
        if revisions.len() > MAX_HISTORY_REVISIONS {
            return Err(errors::request_too_large_error(MAX_HISTORY_REVISIONS, "revisions"));
        }
        self.propose_change(Change::HistoryDiscard { revisions }, &caller).await
    }

    async fn restore(&self, request: Request<RestoreRequest>) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "Restore")?;
        Ok(Response::new(changes::restore(&self.context, request.into_inner(), &caller).await?))
    }

    async fn service_add(
        &self,
        request: Request<ServiceAddRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "ServiceAdd")?;
        let service = request.into_inner().service.ok_or_else(|| {
            errors::invalid_argument(
                "service",
                "",
                "is missing",
                "the request must include the service to add",
            )
        })?;
        let mut service = domain::Service::try_from(&service).map_err(|error| {
            errors::status_from_conversion_error(
                error.with_parent_field(&format!("service[{}]", service.name)),
            )
        })?;
        token_masking::restore_secrets(std::slice::from_mut(&mut service), &self.context.replicated_state())
            .map_err(|problem| errors::invalid_config(vec![problem]))?;
        self.propose_change(Change::ServiceAdd { service: Box::new(service) }, &caller).await
    }

    async fn service_remove(
        &self,
        request: Request<ServiceRemoveRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "ServiceRemove")?;
        self.propose_change(Change::ServiceRemove { service: request.into_inner().service }, &caller).await
    }

    async fn backend_add(
        &self,
        request: Request<BackendAddRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "BackendAdd")?;
        let BackendAddRequest { service, backend } = request.into_inner();
        let backend = backend.ok_or_else(|| {
            errors::invalid_argument(
                "backend",
                "",
                "is missing",
                "the request must include the backend to add",
            )
        })?;
        let backend = domain::Backend::try_from(&backend).map_err(|error| {
            errors::status_from_conversion_error(
                error.with_parent_field(&format!("service[{service}].backend[{}]", backend.name)),
            )
        })?;
        self.propose_change(Change::BackendAdd { service, backend }, &caller).await
    }

    async fn backend_remove(
        &self,
        request: Request<BackendRemoveRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "BackendRemove")?;
        let BackendRemoveRequest { service, backend } = request.into_inner();
        self.propose_change(Change::BackendRemove { service, backend }, &caller).await
    }

    async fn service_set_maintenance(
        &self,
        request: Request<ServiceSetMaintenanceRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "ServiceSetMaintenance")?;
        self.propose_change(service_maintenance::change_from_request(request.into_inner())?, &caller).await
    }

    async fn client_show(
        &self,
        request: Request<ClientRequest>,
    ) -> Result<Response<ClientShowResponse>, Status> {
        let mut response = clients::show(&self.context, &request.get_ref().address).await?;
        visitor_paths::hide_in_failures(&mut response.failures, &self.caller(&request));
        Ok(Response::new(response))
    }

    async fn client_reset(
        &self,
        request: Request<ClientRequest>,
    ) -> Result<Response<ClientResetResponse>, Status> {
        let caller = self.authorize(&request, "ClientReset")?;
        Ok(Response::new(clients::reset(&self.context, &request.get_ref().address, &caller.name).await?))
    }

    async fn client_block(
        &self,
        request: Request<ClientBlockRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "ClientBlock")?;
        // The cache may still lack the addresses of a node that has just started.
        self.context.node_addresses.query(&self.context.cluster).await;
        self.propose_change(client_blocks::block_change(&self.context, request.into_inner())?, &caller).await
    }

    async fn client_unblock(
        &self,
        request: Request<ClientRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "ClientUnblock")?;
        let change =
            client_blocks::unblock_change(&self.context.replicated_state(), &request.get_ref().address)?;
        self.propose_change(change, &caller).await
    }

    async fn client_usage(
        &self,
        request: Request<komainu_proto::admin::ClientUsageRequest>,
    ) -> Result<Response<komainu_proto::admin::ClientUsageResponse>, Status> {
        Ok(Response::new(crate::api::status::client_usage::list(&self.context, request.into_inner()).await?))
    }

    async fn client_block_list(
        &self,
        _: Request<ClientBlockListRequest>,
    ) -> Result<Response<ClientBlockListResponse>, Status> {
        let state = self.context.replicated_state();
        let blocks = state.client_blocks.iter().map(|block| client_blocks::to_message(block)).collect();
        Ok(Response::new(ClientBlockListResponse { blocks }))
    }

    async fn address_list_list(
        &self,
        _: Request<AddressListListRequest>,
    ) -> Result<Response<AddressListListResponse>, Status> {
        Ok(Response::new(address_lists::list(&self.context.replicated_state())))
    }

    async fn address_list_get(
        &self,
        request: Request<AddressListGetRequest>,
    ) -> Result<Response<AddressListGetResponse>, Status> {
        Ok(Response::new(address_lists::get(self.context.replicated_state(), request.into_inner()).await?))
    }

    async fn address_list_load(
        &self,
        request: Request<AddressListChangeRequest>,
    ) -> Result<Response<AddressListChangeResponse>, Status> {
        let caller = self.authorize(&request, "AddressListLoad")?;
        let operation = address_lists::Operation::Load;
        Ok(Response::new(
            address_lists::update(&self.context, operation, request.into_inner(), &caller).await?,
        ))
    }

    async fn address_list_add(
        &self,
        request: Request<AddressListChangeRequest>,
    ) -> Result<Response<AddressListChangeResponse>, Status> {
        let caller = self.authorize(&request, "AddressListAdd")?;
        let operation = address_lists::Operation::Add;
        Ok(Response::new(
            address_lists::update(&self.context, operation, request.into_inner(), &caller).await?,
        ))
    }

    async fn address_list_remove(
        &self,
        request: Request<AddressListChangeRequest>,
    ) -> Result<Response<AddressListChangeResponse>, Status> {
        let caller = self.authorize(&request, "AddressListRemove")?;
        let operation = address_lists::Operation::Remove;
        Ok(Response::new(
            address_lists::update(&self.context, operation, request.into_inner(), &caller).await?,
        ))
    }

    async fn address_list_delete(
        &self,
        request: Request<AddressListDeleteRequest>,
    ) -> Result<Response<AddressListChangeResponse>, Status> {
        let caller = self.authorize(&request, "AddressListDelete")?;
        Ok(Response::new(address_lists::delete(&self.context, request.into_inner(), &caller).await?))
    }

    async fn backend_set_admin(
        &self,
        request: Request<BackendSetAdminRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "BackendSetAdmin")?;
        let BackendSetAdminRequest { service, backend, admin, drain_deadline_ms: deadline_ms, address } =
            request.into_inner();
        let admin = domain::AdminState::from_wire(admin).map_err(errors::status_from_conversion_error)?;
        let change = match deployments::read_target(service, backend, address)? {
            DeploymentTarget::Backend { service, backend } => {
                Change::BackendAdmin { service, backend, admin, deadline_ms }
            }
            DeploymentTarget::Machine(address) => Change::MachineAdmin { address, admin, deadline_ms },
        };
        self.propose_change(change, &caller).await
    }

    async fn backend_drain(
        &self,
        request: Request<BackendDrainRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "BackendDrain")?;
        Ok(Response::new(deployments::drain(&self.context, request.into_inner(), &caller).await?))
    }

    async fn backend_enable(
        &self,
        request: Request<BackendEnableRequest>,
    ) -> Result<Response<BackendVerification>, Status> {
        let caller = self.authorize(&request, "BackendEnable")?;
        Ok(Response::new(deployments::enable(&self.context, request.into_inner(), &caller).await?))
    }

    async fn backend_verdict(
        &self,
        request: Request<BackendVerdictRequest>,
    ) -> Result<Response<BackendVerification>, Status> {
        Ok(Response::new(deployments::find_verdict(&self.context, request.into_inner().id).await?))
    }

    async fn backend_set_weight(
        &self,
        request: Request<BackendSetWeightRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "BackendSetWeight")?;
        let BackendSetWeightRequest { service, backend, weight } = request.into_inner();
        self.propose_change(Change::BackendWeight { service, backend, weight }, &caller).await
    }

    async fn certificate_add(
        &self,
        request: Request<CertificateAddRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "CertificateAdd")?;
        let outcome = certificates::add(&self.context, request.into_inner(), &caller).await?;
        Ok(Response::new(changes::to_change_response(outcome)))
    }

    async fn certificate_preview(
        &self,
        request: Request<CertificateAddRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        self.authorize(&request, "CertificatePreview")?;
        Ok(Response::new(
            certificate_preview::preview_certificate(&self.context, request.into_inner()).await?,
        ))
    }

    async fn certificate_list(
        &self,
        _: Request<CertificateListRequest>,
    ) -> Result<Response<CertificateListResponse>, Status> {
        let (state, secret) = (self.context.replicated_state(), self.context.cluster_secret.clone());
        let listed = tokio::task::spawn_blocking(move || certificates::list(&state, secret.as_ref()));
        Ok(Response::new(listed.await.map_err(|error| Status::internal(error.to_string()))?))
    }

    async fn certificate_remove(
        &self,
        request: Request<CertificateRemoveRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "CertificateRemove")?;
        self.propose_change(Change::CertificateRemove { certificate: request.into_inner().name }, &caller)
            .await
    }

    async fn signing_request_create(
        &self,
        request: Request<SigningRequestCreateRequest>,
    ) -> Result<Response<SigningRequest>, Status> {
        let caller = self.authorize(&request, "SigningRequestCreate")?;
        Ok(Response::new(signing_requests::create(&self.context, request.into_inner(), &caller).await?))
    }

    async fn signing_request_list(
        &self,
        _: Request<SigningRequestListRequest>,
    ) -> Result<Response<SigningRequestListResponse>, Status> {
        Ok(Response::new(signing_requests::list(&self.context.replicated_state())))
    }

    async fn signing_request_cancel(
        &self,
        request: Request<SigningRequestCancelRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "SigningRequestCancel")?;
        self.propose_change(Change::SigningRequestCancel { name: request.into_inner().name }, &caller).await
    }

    async fn certificate_order(
        &self,
        request: Request<CertificateOrderRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "CertificateOrder")?;
        let outcome =
            acme_orders::order_acme_certificate(&self.context, request.into_inner(), &caller).await?;
        Ok(Response::new(changes::to_change_response(outcome)))
    }

    async fn certificate_account(
        &self,
        _: Request<CertificateAccountRequest>,
    ) -> Result<Response<CertificateAccountResponse>, Status> {
        Ok(Response::new(acme_orders::account_response(&self.context)))
    }

    async fn certificate_account_set(
        &self,
        request: Request<CertificateAccountSetRequest>,
    ) -> Result<Response<CertificateAccountResponse>, Status> {
        let caller = self.authorize(&request, "CertificateAccountSet")?;
        Ok(Response::new(
            acme_orders::create_and_store_acme_account(&self.context, request.into_inner(), &caller).await?,
        ))
    }

    async fn dns_provider_show(
        &self,
        request: Request<DnsProviderShowRequest>,
    ) -> Result<Response<DnsProvider>, Status> {
        let caller = self.authorize(&request, "DnsProviderShow")?;
        Ok(Response::new(dns_provider::show(&self.context, &caller)))
    }

    async fn dns_provider_set(
        &self,
        request: Request<DnsProviderSetRequest>,
    ) -> Result<Response<DnsProviderSetResponse>, Status> {
        let caller = self.authorize(&request, "DnsProviderSet")?;
        Ok(Response::new(dns_provider::set(&self.context, request.into_inner(), &caller).await?))
    }

    async fn dns_provider_remove(
        &self,
        request: Request<DnsProviderRemoveRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "DnsProviderRemove")?;
        Ok(Response::new(dns_provider::remove(&self.context, &caller).await?))
    }

    async fn conflict_list(
        &self,
        request: Request<ConflictListRequest>,
    ) -> Result<Response<ConflictListResponse>, Status> {
        let role = self.authorize(&request, "ConflictList")?.role;
        let view = self.context.cluster.current_cluster_view();
        let response = tokio::task::spawn_blocking(move || conflicts::list(&view, role)).await;
        response.map(Response::new).map_err(|error| Status::internal(error.to_string()))
    }

    async fn conflict_restore(
        &self,
        request: Request<ConflictRestoreRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "ConflictRestore")?;
        let change = Change::ConflictRestore { id: request.into_inner().id };
        Ok(Response::new(changes::to_change_response(
            changes::propose(&self.context, change, &caller).await?,
        )))
    }

    async fn conflict_discard(
        &self,
        request: Request<ConflictDiscardRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let caller = self.authorize(&request, "ConflictDiscard")?;
        let change = Change::ConflictDiscard { id: request.into_inner().id };
        Ok(Response::new(changes::to_change_response(
            changes::propose(&self.context, change, &caller).await?,
        )))
    }

    async fn admin_certificate_revoke(
        &self,
        request: Request<AdminCertificateRevokeRequest>,
    ) -> Result<Response<AdminCertificateRevokeResponse>, Status> {
        let caller = self.authorize(&request, "AdminCertificateRevoke")?;
        Ok(Response::new(revocations::revoke(&self.context, request, &caller).await?))
    }

    async fn admin_certificate_list_revoked(
        &self,
        _: Request<AdminCertificateListRevokedRequest>,
    ) -> Result<Response<AdminCertificateListRevokedResponse>, Status> {
        Ok(Response::new(revocations::list(&self.context.replicated_state())))
    }

    async fn switchover(
        &self,
        request: Request<SwitchoverRequest>,
    ) -> Result<Response<SwitchoverResponse>, Status> {
        let who = self.authorize(&request, "Switchover")?.name;
        let SwitchoverRequest { group, to } = request.into_inner();
        let view = self.context.cluster.current_cluster_view();
        let before = group_named(&view.state, &group)?;
        let (owner, epoch) = (before.owner, before.epoch);
        let to = switchover_target(&view, before, to.as_deref())?;
        let outcome = self
            .context
            .cluster
            .switchover(&group, to, &who)
            .await
            .map_err(errors::status_from_raft_proposal_error)?;
        if outcome.changed {
            info!(target: AUDIT_LOG_TARGET, who, index = outcome.index, group, "switchover");
        }
        let pending = to.is_none() || to != owner;
        let from = owner.map(|owner| node_name(&view, owner));
        Ok(Response::new(SwitchoverResponse { from, epoch, pending }))
    }

    async fn node_list(&self, _: Request<NodeListRequest>) -> Result<Response<NodeListResponse>, Status> {
        Ok(Response::new(NodeListResponse {
            members: response::member_statuses(&self.context.cluster.current_cluster_view()),
        }))
    }

    async fn machine_list(
        &self,
        request: Request<MachineListRequest>,
    ) -> Result<Response<MachineListResponse>, Status> {
        let status = response::build_status(&self.context, false).await;
        Ok(Response::new(backend_machines::list_backend_machines(&status, request.into_inner())?))
    }

    async fn node_show(
        &self,
        request: Request<NodeShowRequest>,
    ) -> Result<Response<NodeShowResponse>, Status> {
        let role = self.caller(&request).role;
        Ok(Response::new(node::show_node(&self.context, request.into_inner(), role).await?))
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        Ok(Response::new(report::build_report(&self.context, request.into_inner()).await?))
    }

    async fn node_join(
        &self,
        request: Request<NodeJoinRequest>,
    ) -> Result<Response<NodeChangeResponse>, Status> {
        let who = self.authorize(&request, "NodeJoin")?.name;
        let NodeJoinRequest { id, name, role, address } = request.into_inner();
        let role = domain::Role::from_wire(role).map_err(errors::status_from_conversion_error)?;
        let address: SocketAddr = address.parse().map_err(|_| {
            errors::invalid_argument(
                "address",
                &address,
                "expected the node's IP address and port",
                "write e.g. 192.0.2.4:7800",
            )
        })?;
        if !(1..=65535).contains(&id) {
            return Err(errors::invalid_argument(
                "id",
                id,
                "is not a node id",
                "use a number from 1 to 65535",
            ));
        }
        if !is_node_name(&name) {
            let action = "use the name from the node's node.toml: letters, digits, '-', '_' or '.'";
            return Err(errors::invalid_argument("name", name, "is not a node name", action));
        }
        if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
            let action = "use the node's cluster.listen address";
            return Err(errors::invalid_argument(
                "address",
                address,
                "the node's address is not a unicast address with a port",
                action,
            ));
        }
        let state = self.context.replicated_state();
        if let Some(group) = state.groups.iter().find(|g| g.addresses().any(|a| a == address.ip())) {
            let reason = format!(
                "the address is a floating address of VIP group {}, so it moves to another node in a \
                 failover",
                group.config.name
            );
            return Err(errors::invalid_argument(
                "address",
                address,
                &reason,
                "give the machine's own address",
            ));
        }
        if let Some(former) =
            former_member_name(&self.context.replicated_state(), NodeId(id)).filter(|former| *former != name)
        {
            let reason = format!(
                "this ID cannot be reused: it belonged to the removed node {former}, and \
                that node might come back online"
            );
            return Err(errors::invalid_argument(
                "id",
                id,
                &reason,
                "give the new machine an ID that no node has had",
            ));
        }
        let node = NodeIdentity { id: NodeId(id), name, role, address };
        let outcome = self
            .context
            .cluster
            .join(node.clone(), &who)
            .await
            .map_err(|error| errors::from_join_error(&node, error))?;
        info!(target: AUDIT_LOG_TARGET, who, index = outcome.index, node = node.name, "node join");
        self.context.wait_until_applied(outcome.index).await;
        Ok(Response::new(NodeChangeResponse {
            members: response::member_statuses(&self.context.cluster.current_cluster_view()),
        }))
    }

    async fn node_invite(
        &self,
        request: Request<NodeInviteRequest>,
    ) -> Result<Response<NodeInviteResponse>, Status> {
        let who = self.authorize(&request, "NodeInvite")?.name;
        let NodeInviteRequest { id, role, keep_known_role } = request.into_inner();
        let role =
            match self.context.join_invitations.existing_node_role(NodeId(id)).filter(|_| keep_known_role) {
                Some(known) => known,
                None => domain::Role::from_wire(role).map_err(errors::status_from_conversion_error)?,
            };
        let made = self
            .context
            .join_invitations
            .create_code(NodeId(id), role, &who)
            .map_err(Status::failed_precondition)?;
        let CreatedJoinCode { code, joining_node_address: address, replaced_member: replaces, role } = made;
        info!(target: AUDIT_LOG_TARGET, who, node = id, %address, "created a join code");
        let valid_ms = komainu_system::saturating_millis(invitation::JOIN_CODE_LIFETIME);
        Ok(Response::new(NodeInviteResponse {
            code,
            valid_ms,
            address: address.to_string(),
            replaces,
            role: role.to_wire(),
        }))
    }

    async fn node_leave(
        &self,
        request: Request<NodeLeaveRequest>,
    ) -> Result<Response<NodeChangeResponse>, Status> {
        let who = self.authorize(&request, "NodeLeave")?.name;
        let name = request.into_inner().node;
        let view = self.context.cluster.current_cluster_view();
        // A node that was admitted but has sent no heartbeat yet is not a member.
        let awaited =
            view.state.joining.iter().find(|j| node::matches_name_or_id(&j.node, &name)).map(|j| j.node.id);
        let node = awaited.map_or_else(|| node::find_node(&view, &name), Ok)?;
        let outcome =
            self.context.cluster.leave(node, &who).await.map_err(errors::status_from_raft_proposal_error)?;
        info!(target: AUDIT_LOG_TARGET, who, index = outcome.index, node = name, "node leave");
        self.context.wait_until_applied(outcome.index).await;
        Ok(Response::new(NodeChangeResponse {
            members: response::member_statuses(&self.context.cluster.current_cluster_view()),
        }))
    }

    async fn node_drain(
        &self,
        request: Request<NodeDrainRequest>,
    ) -> Result<Response<NodeChangeResponse>, Status> {
        let who = self.authorize(&request, "NodeDrain")?.name;
        let NodeDrainRequest { node: name, drained } = request.into_inner();
        let view = self.context.cluster.current_cluster_view();
        let node = node::find_node(&view, &name)?;
        if view.state.member(node).is_none_or(|m| m.node.role != domain::Role::Balancer) {
            let action = "see `komainu node list`";
            return Err(errors::invalid_argument(
                "node",
                name,
                "the node is not a balancer in this cluster",
                action,
            ));
        }
        let outcome = self
            .context
            .cluster
            .drain(node, drained, &who)
            .await
            .map_err(errors::status_from_raft_proposal_error)?;
        if outcome.changed {
            info!(target: AUDIT_LOG_TARGET, who, index = outcome.index, node = name, drained, "node drain");
        }
        self.context.wait_until_applied(outcome.index).await;
        Ok(Response::new(NodeChangeResponse {
            members: response::member_statuses(&self.context.cluster.current_cluster_view()),
        }))
    }

    async fn node_force(
        &self,
        request: Request<NodeForceRequest>,
    ) -> Result<Response<NodeForceResponse>, Status> {
        let who = self.authorize(&request, "NodeForce")?.name;
        let view = self.context.cluster.current_cluster_view();
        let refuse = |reason: &str| {
            Err(Status::failed_precondition(format!(
                "failed to force standalone \
            mode: {reason}"
            )))
        };
        let peer = match &view.pair_status.peer {
            Err(reason) => return refuse(reason),
            Ok(peer) => node_name(&view, *peer),
        };
        // A locked-out node hears no peer, and the protocol knows the real obstacle.
        if !view.pair_status.are_peers_absent() && !view.pair_status.is_locked_out {
            return refuse(&format!(
                "the peer {peer} is reachable, or was a moment ago, and a quorum may still exist; try again \
                 if `komainu status` shows no leader for a few seconds"
            ));
        }
        let risks = pair::standalone_mode_risks(&view);
        let forced = request.into_inner().confirmed;
        if forced {
            let outcome = self.context.cluster.force_standalone(&who).await.map_err(|error| match error {
                ProposeError::InvalidState(reason) => {
                    Status::failed_precondition(format!("failed to force standalone mode: {reason}"))
                }
                // The response was lost, so the node may have entered standalone mode.
                ProposeError::Stopping => Status::deadline_exceeded(
                    "this node began to shut down before it confirmed the switch to standalone mode; run \
                     `komainu status` to see whether the switch took effect",
                ),
                error => errors::status_from_raft_proposal_error(error),
            })?;
            warn!(target: AUDIT_LOG_TARGET, who, index = outcome.index, "node force");
            self.context.wait_until_applied(outcome.index).await;
        }
        let members = response::member_statuses(&self.context.cluster.current_cluster_view());
        Ok(Response::new(NodeForceResponse { members, risks, forced }))
    }

    async fn user_list(&self, _: Request<UserListRequest>) -> Result<Response<UserListResponse>, Status> {
        Ok(Response::new(users::list(&self.context.replicated_state())))
    }

    async fn user_add(
        &self,
        request: Request<UserAddRequest>,
    ) -> Result<Response<UserChangeResponse>, Status> {
        let caller = self.authorize(&request, "UserAdd")?;
        Ok(Response::new(users::add(&self.context, request.into_inner(), &caller).await?))
    }

    async fn user_set(
        &self,
        request: Request<UserSetRequest>,
    ) -> Result<Response<UserChangeResponse>, Status> {
        let caller = self.authorize(&request, "UserSet")?;
        Ok(Response::new(users::set_role_or_password(&self.context, request.into_inner(), &caller).await?))
    }

    async fn user_totp_set(
        &self,
        request: Request<UserTotpSetRequest>,
    ) -> Result<Response<UserChangeResponse>, Status> {
        let caller = self.authorize(&request, "UserTotpSet")?;
        Ok(Response::new(users::set_totp(&self.context, request.into_inner(), &caller).await?))
    }

    async fn login_list(
        &self,
        request: Request<LoginListRequest>,
    ) -> Result<Response<LoginListResponse>, Status> {
        self.authorize(&request, "LoginList")?;
        Ok(Response::new(logins::list(&self.context)))
    }

    async fn login_set(
        &self,
        request: Request<LoginSetRequest>,
    ) -> Result<Response<LoginChangeResponse>, Status> {
        let caller = self.authorize(&request, "LoginSet")?;
        Ok(Response::new(logins::set(&self.context, request.into_inner(), &caller).await?))
    }

    async fn login_remove(
        &self,
        request: Request<LoginRemoveRequest>,
    ) -> Result<Response<LoginChangeResponse>, Status> {
        let caller = self.authorize(&request, "LoginRemove")?;
        Ok(Response::new(logins::remove(&self.context, request.into_inner(), &caller).await?))
    }

    async fn login_test(
        &self,
        request: Request<LoginTestRequest>,
    ) -> Result<Response<LoginTestResponse>, Status> {
        let caller = self.authorize(&request, "LoginTest")?;
        Ok(Response::new(crate::api::login_test::test(&self.context, request.into_inner(), &caller).await?))
    }

    async fn user_remove(
        &self,
        request: Request<UserRemoveRequest>,
    ) -> Result<Response<UserChangeResponse>, Status> {
        let caller = self.authorize(&request, "UserRemove")?;
        Ok(Response::new(users::remove(&self.context, request.into_inner(), &caller).await?))
    }

    async fn alert_add(
        &self,
        request: Request<AlertAddRequest>,
    ) -> Result<Response<AlertChangeResponse>, Status> {
        let caller = self.authorize(&request, "AlertAdd")?;
        Ok(Response::new(alerts::add_receiver(&self.context, request.into_inner(), &caller).await?))
    }

    async fn alert_list(&self, _: Request<AlertListRequest>) -> Result<Response<AlertListResponse>, Status> {
        Ok(Response::new(alerts::list_receivers(&self.context)))
    }

    async fn alert_remove(
        &self,
        request: Request<AlertRemoveRequest>,
    ) -> Result<Response<AlertChangeResponse>, Status> {
        let caller = self.authorize(&request, "AlertRemove")?;
        Ok(Response::new(alerts::remove_receiver(&self.context, request.into_inner(), &caller).await?))
    }

    async fn alert_test(
        &self,
        request: Request<AlertTestRequest>,
    ) -> Result<Response<AlertTestResponse>, Status> {
        let caller = self.authorize(&request, "AlertTest")?;
        Ok(Response::new(
            alerts::send_test_alert_to_receivers(&self.context, request.into_inner(), &caller).await?,
        ))
    }

    async fn secrets_export(
        &self,
        request: Request<SecretsExportRequest>,
    ) -> Result<Response<SecretsExportResponse>, Status> {
        let who = self.authorize(&request, "SecretsExport")?.name;
        let answer = secrets::export(&self.context)?;
        info!(target: AUDIT_LOG_TARGET, who, "exported the secrets for a backup");
        Ok(Response::new(answer))
    }

    async fn support_file(
        &self,
        request: Request<SupportFileRequest>,
    ) -> Result<Response<SupportFileResponse>, Status> {
        let who = self.authorize(&request, "SupportFile")?.name;
        let file = support::collect(&self.context).await?;
        info!(target: AUDIT_LOG_TARGET, who, "collected a support file");
        Ok(Response::new(file))
    }

    async fn secret_rotate(
        &self,
        request: Request<komainu_proto::admin::SecretRotateRequest>,
    ) -> Result<Response<komainu_proto::admin::SecretRotateResponse>, Status> {
        let who = self.authorize(&request, "SecretRotate")?.name;
        info!(target: AUDIT_LOG_TARGET, who, "requested a rotation of the cluster secret");
        if request.get_ref().replace_ca && crate::identity::client_certificate(request.extensions()).is_some()
        {
            return Err(Status::failed_precondition(
                "a new CA would close this connection; log in to a balancer, and run the command there with sudo",
            ));
        }
        // The task finishes the rotation even if the client disconnects.
        let rotation = tokio::spawn(crate::api::rotation::rotate(self.context.clone(), request.into_inner()));
        Ok(Response::new(rotation.await.map_err(|error| Status::internal(error.to_string()))??))
    }

    async fn downgrade_check(
        &self,
        request: Request<DowngradeCheckRequest>,
    ) -> Result<Response<DowngradeCheckResponse>, Status> {
        Ok(Response::new(downgrade::check_cluster(&self.context, request.into_inner().format).await?))
    }

    async fn flows(&self, request: Request<FlowsRequest>) -> Result<Response<Self::FlowsStream>, Status> {
        let flows = flows::list(&self.context, request.into_inner()).await?;
        Ok(Response::new(Box::pin(tokio_stream::iter(flows.into_iter().map(Ok)))))
    }

    async fn failures(
        &self,
        request: Request<komainu_proto::admin::FailuresRequest>,
    ) -> Result<Response<komainu_proto::admin::FailuresResponse>, Status> {
        let caller = self.caller(&request);
        let mut response = crate::api::status::failures::list(&self.context, request.into_inner()).await?;
        visitor_paths::hide_in_failures(&mut response.failures, &caller);
        Ok(Response::new(response))
    }

    async fn requests(
        &self,
        request: Request<RequestsRequest>,
    ) -> Result<Response<RequestsResponse>, Status> {
        let caller = self.caller(&request);
        let mut response = crate::api::status::requests::list(&self.context, request.into_inner()).await?;
        visitor_paths::hide_in_requests(&mut response.requests, &caller);
        Ok(Response::new(response))
    }

    async fn visit(&self, request: Request<VisitRequest>) -> Result<Response<VisitResponse>, Status> {
        Ok(Response::new(crate::api::visit::calls::visit(&self.context, request.into_inner()).await?))
    }

    async fn backend_certificates(
        &self,
        request: Request<BackendCertificatesRequest>,
    ) -> Result<Response<BackendCertificatesResponse>, Status> {
        let caller = self.authorize(&request, "BackendCertificates")?;
        let request = request.into_inner();
        Ok(Response::new(
            crate::api::review::backend_certificates::fetch(&self.context, request, &caller).await?,
        ))
    }

    async fn trace(&self, request: Request<TraceRequest>) -> Result<Response<TraceResponse>, Status> {
        Ok(Response::new(flows::trace(&self.context, request.into_inner()).await?))
    }

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<Self::EventsStream>, Status> {
        let request = request.into_inner();
        let EventsRequest { follow, after, .. } = request;
        let (mut past, mut from) = (None, after);
        if report::request_needs_history_on_disk(&request) {
            // Earlier events come from the event history, and later ones from the replicated state.
            from = self.context.replicated_state().index;
            let mut events = report::events_in_period(&self.context, &request).await?;
            events.retain(|event| event.index > after && (!follow || event.index <= from));
            past = Some(events);
        } else if !follow && after == 0 {
            past = Some(self.context.history().recent_events().await);
        }
        let (events, stream) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let (context, stop) = (self.context.clone(), self.shutdown_signal_receiver.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = send_events(&context, &events, past, follow, from) => {}
                () = wait_for_shutdown(stop) => {}
                () = events.closed() => {}
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// Waits until the node starts to shut down.
pub async fn wait_for_shutdown(mut stop: watch::Receiver<bool>) {
    // A dropped sender also means that the node is shutting down.
    let _ = stop.wait_for(|&stop| stop).await;
}

/// Streams cluster events to a client. It first sends the `past` events, and then the replicated
/// events after the Raft log index `after`. If `past` is given and `follow` is false, it sends only
/// the `past` events.
async fn send_events(
    context: &Context,
    to: &mpsc::Sender<Result<Event, Status>>,
    past: Option<Vec<Event>>,
    follow: bool,
    after: u64,
) {
    let sends_replicated = follow || past.is_none();
    for event in past.into_iter().flatten() {
        if to.send(Ok(event)).await.is_err() {
            return;
        }
    }
    if !sends_replicated {
        return;
    }
    let mut view = context.cluster.cluster_view_watch();
    let mut after = after;
    let mut last_index = 0;
    loop {
        let state = view.borrow_and_update().state.clone();
        // This node has rejoined a log with lower indexes, so the stream continues from there.
        if state.index > 0 && state.index < std::mem::replace(&mut last_index, state.index) {
            after = state.index;
        }
        // One Raft log entry can produce several events. They all appear in the replicated state at
        // once, so the client never gets an incomplete set.
        for event in state.events.iter().filter(|event| event.index > after) {
            if to.send(Ok(event_to_wire(event))).await.is_err() {
                return;
            }
        }
        after = after.max(state.index);
        if !follow || view.changed().await.is_err() {
            return;
        }
    }
}

fn group_named<'a>(state: &'a State, name: &str) -> Result<&'a GroupState, Status> {
    let known = state.groups.iter().map(|g| g.config.name.as_str());
    state.group_named(name).map(AsRef::as_ref).ok_or_else(|| errors::not_found("group", name, known))
}

/// Resolves the target of a switchover, and checks that the target is eligible. Without a named
/// target, returns `None` if any other node is eligible.
fn switchover_target(
    view: &ClusterView,
    group: &GroupState,
    to: Option<&str>,
) -> Result<Option<NodeId>, Status> {
    // If all balancers have the same fault, such as an unreachable backend network or gateway, that
    // fault does not prevent a switchover.
    let alive = view.members.iter().filter(|m| m.alive && m.node.role == domain::Role::Balancer);
    let fewest_faults = alive.filter_map(|m| m.health.as_ref()?.node_faults()).min();
    let ineligibility = |node: NodeId| {
        let member = view.members.iter().find(|m| m.node.id == node)?;
        let name = &member.node.name;
        let health = member.health.as_ref();
        if member.node.role == domain::Role::Witness {
            Some(format!("{name} is a witness: it has no data path"))
        } else if !member.alive {
            Some(format!("{name} is unreachable: its heartbeats do not arrive"))
        } else {
            health
                .filter(|h| h.node_faults().is_none() || h.node_faults() > fewest_faults)
                .map(|health| format!("{name} is not eligible: {}", health.describe_ineligibility()))
                .or_else(|| {
                    Some(format!(
                        "{name} is not ready to serve this group: {}",
                        view.failures_blocking_switchover(group, node)?
                    ))
                })
        }
    };
    match to {
        Some(name) => {
            let node = node::find_node(view, name)?;
            match ineligibility(node) {
                Some(reason) => Err(Status::failed_precondition(format!(
                    "failed to switch over: {reason}; repair that node, or choose another node"
                ))),
                None => Ok(Some(node)),
            }
        }
        None => {
            let others = || view.members.iter().filter(|m| Some(m.node.id) != group.owner);
            if others().any(|m| ineligibility(m.node.id).is_none()) {
                return Ok(None);
            }
            let reasons: Vec<String> = others().filter_map(|m| ineligibility(m.node.id)).collect();
            let reasons =
                if reasons.is_empty() { "there are no other nodes".to_owned() } else { reasons.join(", ") };
            Err(Status::failed_precondition(format!(
                "failed to switch over, because no other node can take the VIP group: {reasons}; repair one \
                 of the other balancers first"
            )))
        }
    }
}
