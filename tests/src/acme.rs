//! A small ACME server (RFC 8555) for tests, which enforces the rules that a real CA imposes on its
//! clients.
//!
//! Each nonce is valid for one request, and some valid nonces are rejected because clients must
//! handle that. The server verifies signatures, fetches `http-01` challenges from the host that it
//! runs on, and issues certificates only for validated host names.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use komainu_lab::Host;
use komainu_lab::topology::SERVICE_SEGMENT;
use rcgen::{CertificateSigningRequestParams, SanType, SerialNumber};
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::kit::{Backend, Behaviour, Client, Connection, Message, Reply, Request, tls};
use crate::pki::CertificateAuthority;

/// Port on which the ACME server listens.
const ACME_SERVER_PORT: u16 = 14_000;
/// How long the server keeps trying to reach a host that does not respond. On a busy machine, a new
/// VIP can take several seconds to respond. The value is below the timeout of the ACME client's
/// requests.
const CHALLENGE_CONNECT_PERIOD: Duration = Duration::from_secs(10);
/// Timeout for one connection attempt, and for reading an `http-01` challenge response.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The server rejects the nonce of every Nth request, even if the nonce is valid.
const REQUESTS_PER_NONCE_REJECTION: u64 = 7;

/// How the ACME server behaves towards its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AcmeBehaviour {
    /// Behaves normally.
    #[default]
    Normal,
    /// Rejects each new order with this reason and this `Retry-After` value in seconds.
    RejectsOrders(String, u64),
    /// Closes every connection immediately.
    ClosesConnections,
    /// Defers challenge validation until the behaviour is [`AcmeBehaviour::Normal`] again.
    DefersValidation,
}

/// The ACME server. It runs until the test process exits.
#[derive(Clone)]
pub struct AcmeServer(Arc<AcmeServerSharedState>);

struct AcmeServerSharedState {
    host: Host,
    /// Base URL of the server.
    url: String,
    ca: CertificateAuthority,
    _backend: Backend,
    state: Mutex<ServerState>,
}

#[derive(Default)]
struct ServerState {
    behaviour: AcmeBehaviour,
    /// Simulated public DNS: the address of each host name.
    dns_records: BTreeMap<String, IpAddr>,
    certificate_lifetime: Duration,
    nonces: BTreeSet<String>,
    request_count: u64,
    /// Key ID and HMAC key for external account binding (EAB). Every new account must be bound with
    /// this key.
    external_account: Option<(String, Vec<u8>)>,
    /// The accounts' public keys, as uncompressed elliptic curve points.
    account_keys: Vec<Vec<u8>>,
    orders: Vec<Order>,
}

struct Order {
    account_index: usize,
    replaced_certificate_id: Option<String>,
    challenges: Vec<Challenge>,
    certificate: Option<String>,
}

#[derive(Clone)]
struct Challenge {
    host: String,
    token: String,
    status: &'static str,
    error_detail: String,
}

/// An HTTP response: status code, headers and body.
type HttpReply = (u16, Vec<(&'static str, String)>, String);

fn acme_error_response(status: u16, kind: &str, detail: &str) -> HttpReply {
    let kind = format!("urn:ietf:params:acme:error:{kind}");
    (status, Vec::new(), json!({ "type": kind, "detail": detail, "status": status }).to_string())
}

fn decode_base64(text: &Value) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.as_str()?).ok()
}

impl AcmeServer {
    /// Starts the server on `host`. It runs until its last clone is dropped. The certificates that it
    /// issues are valid for `lifetime`.
    pub fn start(host: &Host, lifetime: Duration) -> AcmeServer {
        let at = SocketAddr::new(host.ipv4_address(SERVICE_SEGMENT), ACME_SERVER_PORT);
        let authority = CertificateAuthority::new("acme authority");
        let own = authority.issue("acme server", &at.ip().to_string());
        let state = Mutex::new(ServerState { certificate_lifetime: lifetime, ..ServerState::default() });
        AcmeServer(Arc::new_cyclic(|shared: &Weak<AcmeServerSharedState>| {
            let shared = shared.clone();
            let behaviour = Behaviour::tcp(move |connection| {
                shared.upgrade().map_or(Ok(()), |shared| AcmeServer(shared).serve(connection))
            });
            let backend = host.run_in_namespace(|| Backend::start(at, behaviour.over_tls(tls::server(&own))));
            AcmeServerSharedState {
                host: host.clone(),
                url: format!("https://{at}"),
                ca: authority,
                _backend: backend.unwrap(),
                state,
            }
        }))
    }

    /// Returns the URL of the ACME directory.
    pub fn directory_url(&self) -> String {
        format!("{}/directory", self.0.url)
    }

    /// Returns the root CA certificate in PEM format. The server's own certificate and all issued
    /// certificates chain to it.
    pub fn root_ca_pem(&self) -> String {
        self.0.ca.certificate_pem()
    }

    /// Makes the host name `host` resolve to `at` for challenge validation.
    pub fn set_dns_record(&self, host: &str, at: IpAddr) {
        self.lock_state().dns_records.insert(host.to_owned(), at);
    }

    /// Requires external account binding (EAB) with this key ID and HMAC key for new accounts.
    /// `None` removes the requirement.
    pub fn require_external_account(&self, account: Option<(&str, &[u8])>) {
        self.lock_state().external_account = account.map(|(id, key)| (id.to_owned(), key.to_owned()));
    }

    /// Sets the validity period of certificates issued from now on.
    pub fn set_certificate_lifetime(&self, lifetime: Duration) {
        self.lock_state().certificate_lifetime = lifetime;
    }

    /// Changes the server's behaviour, and validates the challenges that were deferred by
    /// [`AcmeBehaviour::DefersValidation`].
    pub fn set_behaviour(&self, behaviour: AcmeBehaviour) {
        self.lock_state().behaviour = behaviour;
        let waiting: Vec<(usize, usize)> = {
            let locked_state = self.lock_state();
            let all = locked_state.orders.iter().enumerate();
            all.flat_map(|(o, order)| {
                let waiting =
                    order.challenges.iter().enumerate().filter(|(_, record)| record.status == "processing");
                waiting.map(move |(h, _)| (o, h)).collect::<Vec<_>>()
            })
            .collect()
        };
        for (order, host) in waiting {
            self.validate_challenge(order, host);
        }
    }

    /// Returns the number of accepted orders, and how many of them have been issued a certificate.
    pub fn accepted_and_issued_order_counts(&self) -> (usize, usize) {
        let locked_state = self.lock_state();
        (
            locked_state.orders.len(),
            locked_state.orders.iter().filter(|order| order.certificate.is_some()).count(),
        )
    }

    /// Returns whether a challenge validation is deferred until [`AcmeBehaviour::Normal`].
    pub fn has_deferred_challenge(&self) -> bool {
        self.lock_state()
            .orders
            .iter()
            .flat_map(|order| &order.challenges)
            .any(|record| record.status == "processing")
    }

    fn lock_state(&self) -> MutexGuard<'_, ServerState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(&self, connection: &mut Connection) -> std::io::Result<()> {
        if self.lock_state().behaviour == AcmeBehaviour::ClosesConnections {
            return Ok(());
        }
        let (status, headers, body) = self.handle_request(&connection.read_request()?);
        let mut reply = Reply::status(status).header(&format!("Replay-Nonce: {}", self.issue_nonce()));
        for (name, value) in headers {
            reply = reply.header(&format!("{name}: {value}"));
        }
        reply.body(&body).send(connection).map(drop)
    }

    fn issue_nonce(&self) -> String {
        let nonce = URL_SAFE_NO_PAD.encode(random_bytes());
        self.lock_state().nonces.insert(nonce.clone());
        nonce
    }

    fn handle_request(&self, request: &Message) -> HttpReply {
        let url = &self.0.url;
        let parts: Vec<&str> = request.path().trim_matches('/').split('/').collect();
        match (request.method(), parts[0]) {
            ("GET", "directory") => {
                let at = |what: &str| format!("{url}/{what}");
                let directory = json!({
                    "newNonce": at("nonce"), "newAccount": at("account"), "newOrder": at("order"),
                    "renewalInfo": at("renewal"), "meta": {
                        "termsOfService": "https://ca.example/terms",
                        "externalAccountRequired": self.lock_state().external_account.is_some(),
                    },
                });
                (200, Vec::new(), directory.to_string())
            }
            ("GET", "renewal") => {
                // Return an ACME Renewal Information (ARI) window that starts and ends now. This
                // tests that the client limits how early it renews.
                let moment = OffsetDateTime::now_utc().format(&Rfc3339).unwrap();
                let window = json!({ "suggestedWindow": { "start": moment, "end": moment } });
                (200, vec![("Retry-After", "21600".to_owned())], window.to_string())
            }
            ("HEAD", "nonce") => (200, Vec::new(), String::new()),
            ("POST", _) => match self.verify_request(request) {
                Ok((account, payload)) => self.handle_post(account, &parts, &payload),
                Err(acme_error_response) => acme_error_response,
            },
            _ => acme_error_response(404, "malformed", "there is no such resource"),
        }
    }

    /// Verifies a signed request and returns the signing account and the payload (RFC 8555 §6.2 to
    /// 6.5).
    fn verify_request(&self, request: &Message) -> Result<(usize, Value), HttpReply> {
        let wrong = |why: &str| acme_error_response(400, "malformed", why);
        let jws: Value =
            serde_json::from_slice(&request.body).map_err(|_| wrong("the request body is not valid JSON"))?;
        let protected =
            decode_base64(&jws["protected"]).ok_or_else(|| wrong("the protected header is missing"))?;
        let protected: Value = serde_json::from_slice(&protected)
            .map_err(|_| wrong("the protected header is not valid JSON"))?;
        if protected["alg"] != "ES256" || protected["url"] != format!("{}{}", self.0.url, request.path()) {
            return Err(wrong("the protected header has the wrong algorithm or URL"));
        }
        let mut locked_state = self.lock_state();
        locked_state.request_count += 1;
        let known = protected["nonce"].as_str().is_some_and(|nonce| locked_state.nonces.remove(nonce));
        if !known || locked_state.request_count.is_multiple_of(REQUESTS_PER_NONCE_REJECTION) {
            return Err(acme_error_response(400, "badNonce", "invalid nonce, retry with a new one"));
        }
        let (account, point) = match protected["kid"].as_str() {
            Some(kid) => {
                let number = kid.rsplit('/').next().and_then(|n| n.parse::<usize>().ok());
                let found = number.and_then(|n| Some((n, locked_state.account_keys.get(n)?.clone())));
                found.ok_or_else(|| {
                    acme_error_response(400, "accountDoesNotExist", "there is no such account")
                })?
            }
            None if request.path() == "/account" => {
                let (x, y) = (decode_base64(&protected["jwk"]["x"]), decode_base64(&protected["jwk"]["y"]));
                let (x, y) = x.zip(y).ok_or_else(|| wrong("the request has no account key"))?;
                (locked_state.account_keys.len(), [&[4][..], &x, &y].concat())
            }
            None => return Err(wrong("the request names no account")),
        };
        let text = |field: &str| jws[field].as_str().unwrap_or_default().to_owned();
        let signed = format!("{}.{}", text("protected"), text("payload"));
        let signature = decode_base64(&jws["signature"]).unwrap_or_default();
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &point);
        key.verify(signed.as_bytes(), &signature)
            .map_err(|_| acme_error_response(403, "unauthorized", "invalid signature"))?;
        if account == locked_state.account_keys.len() {
            locked_state.account_keys.push(point);
        }
        let payload = decode_base64(&jws["payload"]).unwrap_or_default();
        Ok((account, serde_json::from_slice(&payload).unwrap_or(Value::Null)))
    }

    fn handle_post(&self, account: usize, parts: &[&str], payload: &Value) -> HttpReply {
        let number = |at: usize| parts.get(at).and_then(|n| n.parse::<usize>().ok());
        if let (["order" | "authorization" | "challenge" | "certificate", _, ..], Some(order)) =
            (parts, number(1))
        {
            let own = self.lock_state().orders.get(order).is_some_and(|order| order.account_index == account);
            if !own {
                return acme_error_response(404, "malformed", "there is no such order");
            }
        }
        match (parts, number(1), number(2)) {
            (["account"], ..) if payload["termsOfServiceAgreed"] != true => {
                acme_error_response(403, "userActionRequired", "the terms of service must be accepted")
            }
            (["account"], ..) if !self.has_valid_external_binding(account, payload) => acme_error_response(
                403,
                "unauthorized",
                "the new account is bound to none of the known external accounts",
            ),
            (["account"], ..) => {
                let location = format!("{}/account/{account}", self.0.url);
                (201, vec![("Location", location)], json!({ "status": "valid" }).to_string())
            }
            (["order"], ..) => self.new_order(account, payload),
            (["order", _], Some(order), _) => (200, Vec::new(), self.order_json(order)),
            (["order", _, "finalize"], Some(order), _) => self.finalize_order(order, payload),
            (["authorization", ..], Some(order), Some(host)) => self.authorization_response(order, host),
            (["challenge", ..], Some(order), Some(host)) => {
                self.lock_state().orders[order].challenges[host].status = "processing";
                if self.lock_state().behaviour != AcmeBehaviour::DefersValidation {
                    self.validate_challenge(order, host);
                }
                (200, Vec::new(), self.challenge_json(order, host).to_string())
            }
            (["certificate", _], Some(order), _) => {
                (200, Vec::new(), self.lock_state().orders[order].certificate.clone().unwrap_or_default())
            }
            _ => acme_error_response(404, "malformed", "there is no such resource"),
        }
    }

    /// Returns whether a new account has a valid external account binding (RFC 8555 §7.3.4).
    fn has_valid_external_binding(&self, account: usize, payload: &Value) -> bool {
        let locked_state = self.lock_state();
        let Some((id, key)) = &locked_state.external_account else { return true };
        let binding = &payload["externalAccountBinding"];
        let text = |field: &str| binding[field].as_str().unwrap_or_default();
        let part = |field: &str| -> Value {
            decode_base64(&binding[field])
                .and_then(|json| serde_json::from_slice(&json).ok())
                .unwrap_or_default()
        };
        let (protected, jwk) = (part("protected"), part("payload"));
        let point = ["x", "y"].map(|half| decode_base64(&jwk[half]).unwrap_or_default()).concat();
        let signature = decode_base64(&binding["signature"]).unwrap_or_default();
        let signed = format!("{}.{}", text("protected"), text("payload"));
        protected["alg"] == "HS256"
            && protected["kid"] == **id
            && protected["url"] == format!("{}/account", self.0.url)
            && point == locked_state.account_keys[account][1..]
            && hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), signed.as_bytes(), &signature).is_ok()
    }

    fn new_order(&self, account: usize, payload: &Value) -> HttpReply {
        let behaviour = self.lock_state().behaviour.clone();
        if let AcmeBehaviour::RejectsOrders(why, rest) = behaviour {
            let (status, _, body) = acme_error_response(429, "rateLimited", &why);
            return (status, vec![("Retry-After", rest.to_string())], body);
        }
        let identifiers = payload["identifiers"].as_array().cloned().unwrap_or_default();
        let hosts = identifiers.iter().filter_map(|one| one["value"].as_str()).map(|host| Challenge {
            host: host.to_owned(),
            token: URL_SAFE_NO_PAD.encode(random_bytes()),
            status: "pending",
            error_detail: String::new(),
        });
        let replaces = payload["replaces"].as_str().map(str::to_owned);
        let number = {
            let mut locked_state = self.lock_state();
            locked_state.orders.push(Order {
                account_index: account,
                replaced_certificate_id: replaces,
                challenges: hosts.collect(),
                certificate: None,
            });
            locked_state.orders.len() - 1
        };
        (201, vec![("Location", format!("{}/order/{number}", self.0.url))], self.order_json(number))
    }

    fn order_json(&self, number: usize) -> String {
        let locked_state = self.lock_state();
        let (url, order) = (&self.0.url, &locked_state.orders[number]);
        let any = |status: &str| order.challenges.iter().any(|record| record.status == status);
        let status = match () {
            () if order.certificate.is_some() => "valid",
            () if any("invalid") => "invalid",
            () if any("pending") || any("processing") => "pending",
            () => "ready",
        };
        let authorizations =
            (0..order.challenges.len()).map(|host| format!("{url}/authorization/{number}/{host}"));
        let mut document = json!({
            "status": status,
            "identifiers": order.challenges.iter().map(|p| json!({ "type": "dns", "value": p.host })).collect::<Vec<_>>(),
            "authorizations": authorizations.collect::<Vec<_>>(),
            "finalize": format!("{url}/order/{number}/finalize"),
        });
        if let Some(replaces) = &order.replaced_certificate_id {
            document["replaces"] = json!(replaces);
        }
        if order.certificate.is_some() {
            document["certificate"] = json!(format!("{url}/certificate/{number}"));
        }
        document.to_string()
    }

    fn authorization_response(&self, order: usize, host: usize) -> HttpReply {
        let challenge = self.challenge_json(order, host);
        let record = self.lock_state().orders[order].challenges[host].clone();
        let status = if record.status == "processing" { "pending" } else { record.status };
        let identifier = json!({ "type": "dns", "value": record.host });
        let document = json!({ "status": status, "identifier": identifier, "challenges": [challenge] });
        (200, Vec::new(), document.to_string())
    }

    fn challenge_json(&self, order: usize, host: usize) -> Value {
        let record = self.lock_state().orders[order].challenges[host].clone();
        let url = format!("{}/challenge/{order}/{host}", self.0.url);
        let mut document =
            json!({ "type": "http-01", "url": url, "token": record.token, "status": record.status });
        if !record.error_detail.is_empty() {
            let kind = "urn:ietf:params:acme:error:unauthorized";
            document["error"] = json!({ "type": kind, "detail": record.error_detail });
        }
        document
    }

    /// Validates an `http-01` challenge by fetching the response from port 80 (RFC 8555 §8.3).
    fn validate_challenge(&self, order: usize, host: usize) {
        let (record, expected, at) = {
            let locked_state = self.lock_state();
            let record = locked_state.orders[order].challenges[host].clone();
            // Compute the account key's thumbprint (RFC 7638 §3.1).
            let (x, y) =
                locked_state.account_keys[locked_state.orders[order].account_index][1..].split_at(32);
            let [x, y] = [x, y].map(|part| URL_SAFE_NO_PAD.encode(part));
            let key = format!("{{\"crv\":\"P-256\",\"kty\":\"EC\",\"x\":\"{x}\",\"y\":\"{y}\"}}");
            let thumb = URL_SAFE_NO_PAD.encode(digest(&SHA256, key.as_bytes()));
            let expected = format!("{}.{thumb}", record.token);
            let at = locked_state.dns_records.get(&record.host).copied();
            (record, expected, at)
        };
        let answer = match at {
            Some(at) => {
                self.0.host.run_in_namespace(|| fetch_challenge_response(SocketAddr::new(at, 80), &record))
            }
            None => Err(format!("{} has no address", record.host)),
        };
        let (status, why) = match answer {
            Ok(answer) if answer.trim_end() == expected => ("valid", String::new()),
            Ok(answer) => ("invalid", format!("{} answers {answer:?}", record.host)),
            Err(why) => ("invalid", why),
        };
        let mut locked_state = self.lock_state();
        let record = &mut locked_state.orders[order].challenges[host];
        (record.status, record.error_detail) = (status, why);
    }

    fn finalize_order(&self, number: usize, payload: &Value) -> HttpReply {
        let state: Value = serde_json::from_str(&self.order_json(number)).unwrap();
        if state["status"] != "ready" {
            return acme_error_response(403, "orderNotReady", "not all host names have been validated");
        }
        let request = decode_base64(&payload["csr"]).unwrap_or_default();
        let Ok(mut request) = CertificateSigningRequestParams::from_der(&request.into()) else {
            return acme_error_response(
                400,
                "badCSR",
                "the CSR cannot be parsed or has an invalid signature",
            );
        };
        let requested_hosts: BTreeSet<String> = (request.params.subject_alt_names.iter())
            .map(|name| match name {
                SanType::DnsName(name) => name.as_str().to_owned(),
                other => format!("{other:?}"),
            })
            .collect();
        let mut locked_state = self.lock_state();
        if requested_hosts
            != locked_state.orders[number].challenges.iter().map(|record| record.host.clone()).collect()
        {
            return acme_error_response(
                400,
                "badCSR",
                "the host names in the CSR differ from those in the order",
            );
        }
        let now = OffsetDateTime::now_utc();
        request.params.not_before = now - Duration::from_secs(60);
        request.params.not_after = now + locked_state.certificate_lifetime;
        request.params.serial_number = Some(SerialNumber::from_slice(&random_bytes()[..8]));
        request.params.use_authority_key_identifier_extension = true;
        locked_state.orders[number].certificate =
            Some(self.0.ca.sign(&request) + &self.0.ca.certificate_pem());
        drop(locked_state);
        (200, Vec::new(), self.order_json(number))
    }
}

/// Connects to `at`, and tries again while nothing responds. A refused connection fails at once.
fn connect_for_challenge(at: SocketAddr) -> std::io::Result<Connection> {
    let deadline = Instant::now() + CHALLENGE_CONNECT_PERIOD;
    loop {
        match Client::new(at).timeout(CHALLENGE_TIMEOUT).connect() {
            Err(error)
                if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::HostUnreachable)
                    && Instant::now() < deadline => {}
            result => return result,
        }
    }
}

/// Fetches the challenge response and returns its body if the status is 200.
fn fetch_challenge_response(at: SocketAddr, record: &Challenge) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("fetching from {at}: {error}");
    let mut connection = connect_for_challenge(at).map_err(failed)?;
    let request = Request::get(&format!("/.well-known/acme-challenge/{}", record.token)).host(&record.host);
    let response = request.header("Connection: close").send_on(&mut connection).map_err(failed)?;
    match response.status() {
        200 => Ok(response.text()),
        status => Err(format!("{at} answers with status {status}")),
    }
}

fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes).unwrap();
    bytes
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64
}
