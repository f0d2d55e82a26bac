//! The state that all request handlers share.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use komainu_admin::api::certificates::ValidatedCertificate;
use komainu_admin::shared_console::sessions::Sessions;
use komainu_config::NodeConfig;
use komainu_proto::admin::AddressListChangeRequest;

use crate::api::ApiClient;
use crate::applied_forms::AppliedForms;
use crate::live_traffic::LiveTrafficCache;
use crate::lockout::LoginLockout;
use crate::uploads::Uploads;
use crate::visits::Visits;

/// The console's configuration, API client, sessions and caches.
pub(super) struct ConsoleState {
    pub(super) config: NodeConfig,
    pub(super) api: ApiClient,
    pub(super) sessions: Arc<Sessions>,
    pub(super) applied_forms: AppliedForms,
    pub(super) login_lockout: LoginLockout,
    /// The client address of each login that waits for a provider.
    pub(super) waiting_logins: Mutex<Vec<IpAddr>>,
    pub(super) live_traffic: LiveTrafficCache,
    pub(super) visits: Visits,
    pub(super) certificate_uploads: Uploads<ValidatedCertificate>,
    pub(super) list_uploads: Uploads<AddressListChangeRequest>,
    /// Allows one password check or backup encryption at a time, because each needs much memory.
    pub(super) password_hashing_permit: tokio::sync::Semaphore,
    /// Limits the number of large forms in memory.
    pub(super) large_form_semaphore: Arc<tokio::sync::Semaphore>,
    /// Allows one health check test at a time.
    pub(super) health_check_test_semaphore: tokio::sync::Semaphore,
}
