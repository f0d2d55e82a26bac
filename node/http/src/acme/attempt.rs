//! Runs or resumes one attempt to obtain a certificate.
//!
//! ```text
//! key ─▶ order ─▶ http-01 or dns-01 challenges ─▶ validation ─▶ signing request ─▶ certificate
//!          ▲                                          │
//!          └──────── without the failed hosts ◀───────┘
//! ```
//!
//! After each step that another node could not repeat, this node replicates the data that another
//! node needs to continue. An issued certificate therefore survives the failure of the node that
//! ordered it, and is not ordered twice.

mod challenges;
mod outcome;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use instant_acme::{Account, Error, Identifier, NewOrder, Order, OrderStatus, Problem, RetryPolicy};
use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_state::encryption::ClusterKey;
use komainu_state::{
    AUTOMATIC_CHANGE_AUTHOR, AcmeAccount, Certificate, CertificateOrder, Change, OrderAttempt, State,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

use super::account::{self, describe_acme_problem, describe_error};
use super::dns::DnsChallenge;
use super::https::AcmeHttpClient;
use super::{coverage, order_schedule, problem, renewal};
use crate::proxy::certificate::{self, now_ms};

/// How often and for how long the order's status is polled.
const ORDER_POLL_POLICY: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(500))
    .backoff(1.5)
    .timeout(Duration::from_secs(60));
/// The maximum number of orders that one attempt places at the CA. Each leaves out the hosts that
/// have failed in the previous one.
const MAX_ORDERS_PER_ATTEMPT: usize = 5;

/// The settings that all attempts on this node share.
pub struct AttemptContext {
    /// The handle through which the attempt replicates its progress.
    pub cluster: ClusterHandle,
    /// The cluster secret, which encrypts the private keys.
    pub secret: ClusterKey,
    /// The `dns_command` from the node file, if any.
    pub dns_command: Option<PathBuf>,
    /// Lets only one attempt at a time run `dns_command`, which may edit a zone file.
    pub dns_command_lock: tokio::sync::Mutex<()>,
}

/// The reason why an order at the CA, or the whole attempt, ended without a certificate.
#[derive(Debug)]
enum AcmeAttemptError {
    /// Another node or an operator changed the order, or the cluster has no quorum.
    Superseded(String),
    /// A temporary failure. The next attempt continues the same order at the CA.
    Temporary(String),
    /// The order cannot succeed. The next attempt starts a new one.
    Rejected(String),
    /// The CA responded with a problem document.
    Problem(Problem),
    /// Some hosts have failed. The others need a new order.
    Hosts(Vec<HostError>),
    /// This balancer cannot handle the order, so the next balancer tries immediately.
    RetryOnOtherBalancer(String),
}

/// The failure of one host.
#[derive(Debug)]
struct HostError {
    host: String,
    text: String,
    /// The kind of the CA's problem, if the `http-01` challenge has failed.
    http_problem: Option<String>,
    /// Whether the other kind of challenge could avoid the failure.
    is_of_challenge: bool,
}

impl HostError {
    fn new(host: &str, text: String) -> HostError {
        HostError { host: host.to_owned(), text, http_problem: None, is_of_challenge: false }
    }
}

impl From<Error> for AcmeAttemptError {
    fn from(error: Error) -> AcmeAttemptError {
        match error {
            Error::Api(problem) => AcmeAttemptError::Problem(problem),
            other => AcmeAttemptError::Temporary(describe_error(&other)),
        }
    }
}

/// The state of this node's current attempt to obtain a certificate.
struct AcmeOrderAttempt<'a> {
    context: &'a AttemptContext,
    /// The replicated state at the start of the attempt.
    state: &'a State,
    node_name: &'a str,
    /// The number of balancers that can work on the certificate order.
    balancer_count: usize,
    /// The certificate order as it was last replicated, with the failures of this attempt.
    order: CertificateOrder,
    attempt_state: OrderAttempt,
    /// The hosts that have not failed in this attempt.
    hosts: Vec<String>,
    /// The hosts that the DNS provider can validate.
    provider_hosts: Vec<String>,
    /// The hosts that have changed to the other kind of challenge in this attempt.
    switched_hosts: BTreeSet<String>,
    has_failed_host: bool,
    /// The HTTPS client, which holds the CA's `Retry-After` time.
    http_client: Option<AcmeHttpClient>,
}

/// Tries to obtain the certificate, and replicates the outcome.
pub async fn run_order_attempt(
    context: Arc<AttemptContext>,
    view: Arc<ClusterView>,
    order: Arc<CertificateOrder>,
) {
    let state = &view.state;
    let Some(account) = &state.account else { return };
    let attempt = order.attempt.clone().unwrap_or_default();
    let mut work = AcmeOrderAttempt {
        context: &context,
        state,
        node_name: &view.node.name,
        balancer_count: order_schedule::eligible_balancers(&view).len(),
        order: CertificateOrder::clone(&order),
        attempt_state: OrderAttempt { node: Some(view.node.id), ..attempt },
        hosts: order_schedule::due_hosts(state, &order, now_ms(), context.dns_command.is_some()),
        provider_hosts: Vec::new(),
        switched_hosts: BTreeSet::new(),
        has_failed_host: false,
        http_client: None,
    };
    let outcome = work.obtain_certificate(account).await;
    if let Err(AcmeAttemptError::Superseded(why)) = work.record_outcome(outcome).await {
        tracing::info!(certificate = order.name, why, "this node stopped working on the ACME order");
    }
}

/// A certificate that the CA has issued.
struct IssuedCertificate {
    account: Account,
    chain: String,
    key: KeyPair,
}

impl AcmeOrderAttempt<'_> {
    /// Returns the certificate, or `None` if no host is left that needs one.
    async fn obtain_certificate(
        &mut self,
        account: &AcmeAccount,
    ) -> Result<Option<IssuedCertificate>, AcmeAttemptError> {
        self.check_challenges_are_available().await?;
        if self.hosts.is_empty() && self.attempt_state.url.is_empty() {
            return Ok(None);
        }
        let key = self.load_or_generate_key()?;
        self.save_progress().await?;
        let https = AcmeHttpClient::new(&account.roots).map_err(AcmeAttemptError::Temporary)?;
        self.http_client = Some(https.clone());
        let account = account::load_account(account, &self.context.secret, https)
            .await
            .map_err(AcmeAttemptError::Temporary)?;
        for _ in 0..MAX_ORDERS_PER_ATTEMPT {
            let errors = match self.complete_order(&account, &key).await {
                Ok(chain) => return Ok(chain.map(|chain| IssuedCertificate { account, chain, key })),
                Err(AcmeAttemptError::Hosts(errors)) => errors,
                Err(AcmeAttemptError::Problem(problem)) => self.blame_hosts(&account, problem).await?,
                Err(other) => return Err(other),
            };
            self.remove_dns_records().await;
            self.attempt_state.url.clear();
            self.attempt_state.answers.clear();
            self.record_failed_hosts(errors).await;
            if !self.needs_certificate()
                && self.hosts.iter().all(|host| self.order.failure_of(host).is_none())
            {
                return Ok(None);
            }
        }
        Err(AcmeAttemptError::Temporary("the CA rejects further hosts in each order".to_owned()))
    }

    fn needs_certificate(&self) -> bool {
        self.hosts
            .iter()
            .any(|host| order_schedule::needs_certificate(self.state, &self.order, host, now_ms()))
    }

    /// Resumes or places one order at the CA, and returns its certificate chain if one is needed.
    async fn complete_order(
        &mut self,
        account: &Account,
        key: &KeyPair,
    ) -> Result<Option<String>, AcmeAttemptError> {
        let mut order = match self.resume_order(account).await? {
            Some(order) => order,
            None if self.hosts.is_empty() => return Ok(None),
            None => self.place_order(account).await?,
        };
        if order.state().status == OrderStatus::Pending {
            self.complete_challenges(&mut order).await?;
        }
        self.forget_failures_of(&self.hosts.clone());
        if order.state().status == OrderStatus::Ready {
            if !self.needs_certificate() {
                return Ok(None);
            }
            let request = self
                .build_certificate_signing_request(key)
                .map_err(|error| AcmeAttemptError::Rejected(error.to_string()))?;
            order.finalize_csr(&request).await?;
        }
        Ok(Some(order.poll_certificate(&ORDER_POLL_POLICY).await?))
    }

    /// Returns the private key of a resumed attempt, or generates a new key.
    fn load_or_generate_key(&mut self) -> Result<KeyPair, AcmeAttemptError> {
        let purpose = format!("key of certificate {}", self.order.name);
        let secret = &self.context.secret;
        let sealed = STANDARD.decode(&self.attempt_state.sealed).ok();
        let opened = sealed.and_then(|sealed| secret.decrypt_stored_secret(&purpose, &sealed));
        let known = opened.and_then(|pem| KeyPair::from_pem(std::str::from_utf8(&pem).ok()?).ok());
        if let Some(known) = known {
            return Ok(known);
        }
        let failed = |error: &dyn std::error::Error| {
            AcmeAttemptError::Temporary(format!("failed to generate a private key: {error}"))
        };
        let new = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|error| failed(&error))?;
        let sealed = secret.encrypt_stored_secret(&purpose, new.serialize_pem().as_bytes());
        let sealed = STANDARD.encode(sealed.map_err(|error| failed(&error))?);
        self.attempt_state =
            OrderAttempt { sealed, url: String::new(), answers: Vec::new(), ..self.attempt_state.clone() };
        Ok(new)
    }

    /// Fetches the order of a resumed attempt from the CA, and takes over its hosts. Returns `None`
    /// if there is no such order, if the CA has forgotten or rejected it, or if its hosts are outdated.
    async fn resume_order(&mut self, account: &Account) -> Result<Option<Order>, AcmeAttemptError> {
        if self.attempt_state.url.is_empty() {
            return Ok(None);
        }
        let mut order = match account.order(self.attempt_state.url.clone()).await {
            Ok(order) => order,
            Err(Error::Api(problem)) if !problem::is_temporary(&problem) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let status = order.state().status;
        if status == OrderStatus::Invalid {
            return Ok(None);
        }
        let mut hosts = Vec::new();
        let mut identifiers = order.identifiers();
        while let Some(identifier) = identifiers.next().await {
            hosts.push(identifier?.to_string().to_ascii_lowercase());
        }
        let is_issued = matches!(status, OrderStatus::Processing | OrderStatus::Valid);
        let is_current = hosts.iter().all(|host| self.order.hosts.contains(host))
            && self.hosts.iter().all(|host| hosts.contains(host));
        if !is_issued && !is_current {
            return Ok(None);
        }
        self.hosts = hosts;
        Ok(Some(order))
    }

    async fn place_order(&mut self, account: &Account) -> Result<Order, AcmeAttemptError> {
        self.verify_ca_offers_profile(account)?;
        // Another attempt may have met a rate limit meanwhile.
        let state = self.context.cluster.current_cluster_view().state;
        if order_schedule::paused_until_ms(&state, &self.order, now_ms()) > now_ms() {
            return Err(AcmeAttemptError::Temporary(order_schedule::PAUSE_REASON.to_owned()));
        }
        let order = self.create_order(account).await?;
        self.attempt_state.url = order.url().to_owned();
        self.attempt_state.answers.clear();
        self.save_progress().await?;
        Ok(order)
    }

    /// Checks that the CA offers the order's profile. A CA that does not support profiles would
    /// ignore the requested one.
    fn verify_ca_offers_profile(&self, account: &Account) -> Result<(), AcmeAttemptError> {
        let profile = &self.order.profile;
        let offered: Vec<&str> = account.profiles().map(|offered| offered.name).collect();
        if profile.is_empty() || offered.contains(&profile.as_str()) {
            return Ok(());
        }
        Err(AcmeAttemptError::Rejected(format!(
            "the CA does not offer the profile {profile:?}, only {offered:?}; order the certificate again with another --profile"
        )))
    }

    async fn create_order(&self, account: &Account) -> Result<Order, Error> {
        let hosts: Vec<Identifier> = self.hosts.iter().cloned().map(Identifier::Dns).collect();
        let request = || match self.order.profile.as_str() {
            "" => NewOrder::new(&hosts),
            profile => NewOrder::new(&hosts).profile(profile),
        };
        let before = coverage::issued_certificate(self.state, &self.order);
        let pem = before.and_then(|before| certificate::decrypt_certificate(&self.context.secret, before));
        // First try an order that names the old certificate as replaced, because such renewals are
        // exempt from some rate limits. The CA may reject this order, for example if another CA
        // issued the old certificate.
        if let Some(replaced) = pem.as_deref().and_then(renewal::ari_identifier) {
            let result = account.new_order(&request().replaces(replaced)).await;
            let is_limited =
                matches!(&result, Err(Error::Api(error)) if problem::kind_of(error) == "rateLimited");
            if result.is_ok() || is_limited || !self.retry_after().is_zero() {
                return result;
            }
        }
        account.new_order(&request()).await
    }

    /// Returns the hosts that have caused a problem.
    ///
    /// # Errors
    /// Returns the problem itself if it concerns the whole order.
    async fn blame_hosts(
        &self,
        account: &Account,
        found: Problem,
    ) -> Result<Vec<HostError>, AcmeAttemptError> {
        let mut blamed = problem::blamed_hosts(&found, &self.hosts);
        if blamed.is_empty() && problem::kind_of(&found) == "rejectedIdentifier" {
            // The CA has not said which name it rejects, so it is asked about each one.
            for host in &self.hosts {
                match account.new_order(&NewOrder::new(&[Identifier::Dns(host.clone())])).await {
                    Ok(_) => {}
                    Err(Error::Api(own)) if !problem::is_temporary(&own) => blamed.push(host.clone()),
                    Err(error) => return Err(error.into()),
                }
            }
        }
        if blamed.is_empty() {
            return Err(AcmeAttemptError::Problem(found));
        }
        Ok(blamed.iter().map(|host| HostError::new(host, describe_acme_problem(&found))).collect())
    }

    fn build_certificate_signing_request(&self, key: &KeyPair) -> Result<Vec<u8>, rcgen::Error> {
        let mut params = CertificateParams::new(self.hosts.clone())?;
        params.distinguished_name = DistinguishedName::new();
        Ok(params.serialize_request(key)?.der().to_vec())
    }

    fn dns(&self) -> DnsChallenge<'_> {
        DnsChallenge::new(&self.context.cluster, &self.context.secret, self.context.dns_command.as_deref())
    }

    /// Returns the delay that the CA requested in its latest error response.
    fn retry_after(&self) -> Duration {
        self.http_client.as_ref().map(AcmeHttpClient::retry_after).unwrap_or_default()
    }

    async fn save_progress(&mut self) -> Result<(), AcmeAttemptError> {
        self.replicate_progress(Some(self.attempt_state.clone()), None).await
    }

    async fn replicate_progress(
        &mut self,
        attempt: Option<OrderAttempt>,
        issued: Option<Certificate>,
    ) -> Result<(), AcmeAttemptError> {
        let order = CertificateOrder { attempt, ..self.order.clone() };
        let change = Change::OrderProgress { order, issued };
        let outcome = self.context.cluster.propose(change, AUTOMATIC_CHANGE_AUTHOR).await;
        self.order.index = outcome.map_err(|error| AcmeAttemptError::Superseded(error.to_string()))?.index;
        Ok(())
    }
}
