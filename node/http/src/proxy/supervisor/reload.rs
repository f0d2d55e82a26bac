//! Starts a HAProxy process for the desired configuration and puts it in the place of the running
//! one.
//!
//! One part of a stored configuration must never keep the other services from being served:
//!
//! - A certificate that HAProxy rejects is left out.
//! - A service with an invalid custom line responds with status 503, because the line may be an
//!   access rule.
//! - If the password hashes take long, the process starts in the background. If no process runs
//!   meanwhile, an interim process serves all services that have no `users`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_proto::diagnostics::Warning;
use komainu_system::lock;

use super::{RunningProxy, SupervisorThread};
use crate::proxy::address_list_updates::AddressMapsInHaproxy;
use crate::proxy::address_lists::AddressMaps;
use crate::proxy::blocked_clients::{self, BlockListInHaproxy, BlockedNetworks};
use crate::proxy::config::custom_lines;
use crate::proxy::files::HaproxyAuxiliaryFiles;
use crate::proxy::launch::{self, ListenSockets, StartingHaproxyProcess};
use crate::proxy::maintenance::AclsByPool;
use crate::proxy::model::{HaproxyConfigModel, ServiceSuspensionReason};
use crate::proxy::process::HaproxyProcess;
use crate::proxy::removed_routes::RoutesLoadedInHaproxy;
use crate::proxy::runtime_certificates::ChallengeResponses;
use crate::proxy::servers::{HaproxyServers, ServersLoadedInHaproxy};
use crate::proxy::shared_hash::{MapsLoadedInHaproxy, SharedHashMaps};
use crate::proxy::upgrade_detection::HaproxyBinaryFileVersions;
use crate::proxy::{check, hash_cost};

/// The longest estimated password hashing time that allows a blocking start. Up to this limit, the
/// supervisor thread waits until the new HAProxy process is ready.
const MAX_BLOCKING_PASSWORD_HASH_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
enum HaproxyStartMode {
    /// The supervisor thread waits until the new process is ready.
    Blocking,
    /// The supervisor waits for the new HAProxy process, which starts with its basic authentication
    /// (`users`) services suspended.
    AuthServicesSuspended,
    /// The new process starts in the background, while the supervisor thread keeps supervising the
    /// running process.
    Background,
}

/// A HAProxy process that is loading its configuration, with the settings and files that it was
/// started with.
pub(super) struct StartingProxy {
    process: StartingHaproxyProcess,
    start_mode: HaproxyStartMode,
    runtime_api_socket: PathBuf,
    files: HaproxyAuxiliaryFiles,
    config_model: Arc<HaproxyConfigModel>,
    servers: Arc<HaproxyServers>,
    shared_hash_maps: SharedHashMaps,
    maintenance: Arc<AclsByPool>,
    blocked_networks: BlockedNetworks,
    address_maps: Arc<AddressMaps>,
    bind_addresses: Vec<SocketAddr>,
    challenge_responses: ChallengeResponses,
    /// The services whose custom HAProxy configuration lines are invalid.
    invalid_services: BTreeSet<String>,
}

impl SupervisorThread {
    /// Replaces the running HAProxy process. If the new process starts in the background, later
    /// calls complete the reload.
    pub(super) fn reload(
        &mut self,
        binds: &[SocketAddr],
        answers: &ChallengeResponses,
    ) -> Result<(), String> {
        let Some(model) = self.desired_state.as_ref().map(|desired| desired.config_model.clone()) else {
            return Ok(());
        };
        let is_current =
            |starting: &StartingProxy| starting.bind_addresses == binds && starting.config_model == model;
        let mut starting = match self
            .starting_proxy
            .take()
            .filter(is_current)
            .filter(|_| self.responsive_process().is_some())
        {
            Some(starting) => starting,
            None => self.spawn_haproxy(&model, binds, answers, services_with_invalid_lines(&model))?,
        };
        loop {
            let result = match starting.start_mode {
                HaproxyStartMode::Background => starting.process.poll(),
                HaproxyStartMode::Blocking | HaproxyStartMode::AuthServicesSuspended => {
                    Some(starting.process.wait())
                }
            };
            match result {
                None => {
                    self.starting_proxy = Some(starting);
                    return Ok(());
                }
                Some(Ok(process)) => {
                    self.activate_process(starting, process);
                    return Ok(());
                }
                Some(Err(error)) => {
                    let mut invalid = std::mem::take(&mut starting.invalid_services);
                    if !self.exclude_rejected_certificates(&starting.files)
                        && !exclude_services_with_rejected_lines(&model, &mut invalid)
                    {
                        return Err(error);
                    }
                    starting = self.spawn_haproxy(&model, binds, answers, invalid)?;
                }
            }
        }
    }

    fn spawn_haproxy(
        &mut self,
        model: &Arc<HaproxyConfigModel>,
        binds: &[SocketAddr],
        answers: &ChallengeResponses,
        invalid_services: BTreeSet<String>,
    ) -> Result<StartingProxy, String> {
        let desired = self.desired_state.as_ref().ok_or("the proxy has no configuration")?;
        let hash_time = hash_cost::total_hash_time(model);
        let mode = match self.responsive_process() {
            _ if hash_time <= MAX_BLOCKING_PASSWORD_HASH_TIME => HaproxyStartMode::Blocking,
            None => HaproxyStartMode::AuthServicesSuspended,
            Some(_) => {
                let seconds = hash_time.as_secs();
                tracing::info!(
                    "starting a new proxy, which needs about {seconds} s to compute the password hashes"
                );
                HaproxyStartMode::Background
            }
        };
        let mut effective = HaproxyConfigModel::clone(model);
        effective.blocked_clients = blocked_clients::render_list(&self.client_blocks.wanted);
        for (name, content) in &mut effective.address_maps {
            *content = desired.address_maps.get(name).cloned().unwrap_or_default();
        }
        if let Some(running) = self.responsive_process() {
            self.stick_tables.read_all_tables(&running.runtime_api_socket);
            self.limit_windows.read_tables(&running.runtime_api_socket);
        }
        effective.inherited_windows = self.limit_windows.render_map();
        for pool in &mut effective.pools {
            pool.maintenance = desired.maintenance.get(&pool.name).cloned();
            if let Some(persistence) = &mut pool.persistence {
                persistence.initial_client_to_server_map =
                    self.stick_tables.render_client_to_server_map(&pool.name, &desired.servers);
            }
            if let Some(map) = &mut pool.shared_hash_map {
                *map = desired.shared_hash_maps.get(&pool.name).cloned().unwrap_or_default();
            }
            if invalid_services.contains(&pool.name) {
                pool.suspend(ServiceSuspensionReason::InvalidCustomLine);
            } else if mode == HaproxyStartMode::AuthServicesSuspended && !pool.proxy_settings.users.is_empty()
            {
                pool.suspend(ServiceSuspensionReason::LoadingPasswordHashes);
            }
        }
        let certificates = if model.terminates_tls() { desired.certificates.as_slice() } else { &[] };
        self.rejected_certificates.retain(|(known, _)| certificates.contains(known));
        let files = HaproxyAuxiliaryFiles::new(
            &effective,
            certificates,
            self.cluster_secret.as_ref(),
            answers,
            &self.rejected_certificates,
        )?;
        let sockets = ListenSockets {
            client_sockets: &self.client_sockets,
            sni_to_http_sockets: &self.sni_to_http_sockets,
        };
        let control = self.run_dir.join(format!("proxy-{}.sock", self.haproxy_start_count % 100));
        let launch = launch::start_haproxy(
            &effective,
            &desired.servers,
            binds,
            &files,
            &sockets,
            (&control, self.statistics.failure_log()),
        )?;
        Ok(StartingProxy {
            process: launch,
            start_mode: mode,
            runtime_api_socket: control,
            files,
            config_model: model.clone(),
            servers: desired.servers.clone(),
            shared_hash_maps: desired.shared_hash_maps.clone(),
            maintenance: desired.maintenance.clone(),
            blocked_networks: self.client_blocks.wanted.clone(),
            address_maps: desired.address_maps.clone(),
            bind_addresses: binds.to_vec(),
            challenge_responses: answers.clone(),
            invalid_services,
        })
    }

    fn activate_process(&mut self, starting: StartingProxy, process: HaproxyProcess) {
        let StartingProxy {
            start_mode: mode,
            runtime_api_socket: control,
            files,
            config_model: model,
            servers,
            shared_hash_maps,
            maintenance,
            blocked_networks,
            address_maps,
            bind_addresses: binds,
            challenge_responses: answers,
            invalid_services,
            ..
        } = starting;
        let certificates = files.unserved_certificates().into_iter();
        *lock(&self.configuration_warnings) = certificates
            .map(|(certificate, reason)| Warning::CertificateNotLoaded { certificate, reason })
            .chain(
                invalid_services
                    .into_iter()
                    .map(|pool| Warning::ServiceSuspended { service: self.service_name(pool) }),
            )
            .collect();
        let paths = files.config_paths(None, std::iter::repeat_with(Default::default));
        let pools = paths.pool_paths;
        let is_interim = mode == HaproxyStartMode::AuthServicesSuspended;
        if let Some(running) = self.responsive_process() {
            // Save the persistence entries now, because the new process needs them.
            self.stick_tables.read_all_tables(&running.runtime_api_socket);
            self.write_client_maps(running);
            self.limit_windows.read_tables(&running.runtime_api_socket);
        }
        self.stick_tables.queue_entries_for_new_process(&model, &pools);
        self.limit_windows.follow_new_process(&model, files.inherited_windows_path());
        if let Some(path) = files.blocked_clients_path() {
            let list = BlockListInHaproxy::new(path, blocked_networks);
            self.client_blocks.lists.insert(process.child.id(), list);
        }
        let running = RunningProxy {
            process,
            runtime_api_socket: control,
            bind_addresses: binds,
            certificates: files.runtime_certificates(&answers),
            servers: ServersLoadedInHaproxy::new(&model, &pools, &servers),
            shared_hash_maps: MapsLoadedInHaproxy::new(&model, &pools, shared_hash_maps),
            routes: RoutesLoadedInHaproxy::new(model.clone(), paths.listener_paths),
            config_model: (!is_interim).then_some(model),
            confirmed_servers: servers,
            maintenance,
            unsent_maintenance_commands: Vec::new(),
            address_maps: AddressMapsInHaproxy::new(paths.address_maps, &address_maps),
            confirmed_address_maps: address_maps,
            accepts_clients: true,
            is_stopping: false,
            client_map_paths: self.stick_tables.client_map_paths(),
            last_ping_at: Instant::now(),
            stalled_since: None,
            binary_versions_at_start: HaproxyBinaryFileVersions::snapshot(),
        };
        self.haproxy_start_count += 1;
        let old = self.lifecycle.start(running, is_interim);
        self.hand_over_from(old);
        // The blocks may have changed during a start in the background.
        self.update_block_lists();
        self.clear_error();
    }

    /// Returns the current name of the service of `pool`.
    fn service_name(&self, pool: String) -> String {
        let mut services = self.desired_state.iter().flat_map(|desired| &desired.services);
        let found = services.find(|service| service.config.internal_name() == pool);
        found.map_or(pool, |service| service.config.name.clone())
    }

    /// Lets a process that is being replaced find the backends of its sticky clients, even after a signal to stop.
    pub(super) fn write_client_maps(&self, proxy: &RunningProxy) {
        let Some(desired) = &self.desired_state else { return };
        self.stick_tables.write_client_maps_before_stop(
            &proxy.runtime_api_socket,
            &proxy.client_map_paths,
            &desired.servers,
        );
    }

    /// Finds the certificates that HAProxy rejects, and omits them from future HAProxy processes.
    /// Returns whether it found any.
    fn exclude_rejected_certificates(&mut self, files: &HaproxyAuxiliaryFiles) -> bool {
        let found = check::rejected_certificates(files).unwrap_or_default();
        for (certificate, reason) in &found {
            let name = &certificate.name;
            tracing::warn!(
                name,
                "HAProxy rejects a certificate, so the proxy starts without that certificate: {reason}"
            );
        }
        let any = !found.is_empty();
        self.rejected_certificates.extend(found);
        any
    }
}

/// Returns the services that have an invalid custom HAProxy configuration line. An earlier Komainu
/// release may have accepted such a line.
fn services_with_invalid_lines(model: &HaproxyConfigModel) -> BTreeSet<String> {
    let mut invalid = BTreeSet::new();
    for pool in &model.pools {
        for (line, result) in
            custom_lines::translate_custom_lines(&pool.proxy_settings.haproxy).iter().enumerate()
        {
            if let Err(reason) = result {
                warn_of_invalid_line(&pool.name, line, reason);
                invalid.insert(pool.name.clone());
            }
        }
    }
    invalid
}

/// Adds a service to `invalid` if HAProxy rejects one of its custom configuration lines. Returns
/// whether any service was added. The cluster can store such a line when a node without HAProxy
/// applies the configuration.
fn exclude_services_with_rejected_lines(model: &HaproxyConfigModel, invalid: &mut BTreeSet<String>) -> bool {
    let pools: Vec<_> = model.pools.iter().filter(|pool| !invalid.contains(&pool.name)).collect();
    let lines: Vec<&[String]> = pools.iter().map(|pool| pool.proxy_settings.haproxy.as_slice()).collect();
    let found = custom_lines::invalid_lines(&lines).unwrap_or_default();
    for line in &found {
        let name = &pools[line.service_index].name;
        warn_of_invalid_line(name, line.line_index, &line.reason);
        invalid.insert(name.clone());
    }
    !found.is_empty()
}

fn warn_of_invalid_line(service: &str, line: usize, reason: &str) {
    tracing::warn!(
        "service {service} responds with status 503 until its custom HAProxy line http.haproxy[{line}] is \
         corrected: {reason}"
    );
}
