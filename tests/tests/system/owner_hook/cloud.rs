//! Simulates the parts of the AWS, Azure and Hetzner Cloud APIs that the owner hooks in
//! `deploy/hooks` use. The simulated network delivers an address to the machine that it was last
//! assigned to.
//!
//! An accepted API call takes effect after a delay, even if its caller has died in the meantime.

mod aws;
mod azure;
mod hetzner;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Host, Lab};
use komainu_tests::kit::{Backend, Behaviour, Message, Reply};

const CLOUD_API_PORT: u16 = 14_001;
/// The token that Azure's metadata service returns. It is also the Hetzner Cloud API token.
pub const CLOUD_API_TOKEN: &str = "secret-token";

/// An injected failure of an API call that moves an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFailure {
    /// The call is rejected with this HTTP status.
    Rejected(u16),
    /// The call is accepted, but its response is lost.
    ResponseLost,
}

/// The mock cloud provider. It runs until it is dropped.
#[derive(Clone)]
pub struct SimulatedCloud {
    api: Arc<Backend>,
    /// The directory in which the owner hooks keep their state.
    hook_state_dir: PathBuf,
    state: Arc<Mutex<CloudState>>,
}

#[derive(Default)]
struct CloudState {
    /// The hosts that send traffic to the movable addresses. The simulation updates the neighbour
    /// entries of these hosts. Each address then resolves to its assigned balancer.
    hosts_with_managed_neighbour_entries: Vec<Host>,
    /// The balancers, by name.
    balancers: BTreeMap<String, Balancer>,
    /// The addresses that the cloud API can move between balancers, each with its VIP group.
    movable_addresses: Vec<(IpAddr, String)>,
    address_holders: BTreeMap<IpAddr, String>,
    /// The accepted cloud API calls, each with the time at which it takes effect.
    accepted_api_calls: Vec<ApiCall>,
    call_delays: BTreeMap<String, Duration>,
    queued_failures: VecDeque<InjectedFailure>,
    api_behaviour: SimulatedCloudSettings,
    request_log: Vec<LoggedRequest>,
    /// The time at which the Azure route table's latest update completes.
    route_table_busy_until: Option<Instant>,
}

/// Properties of the mock cloud account that a test can change.
#[derive(Default)]
pub struct SimulatedCloudSettings {
    /// The `Retry-After` value of Azure's rejections, in seconds. At least 1 is sent.
    pub retry_after_s: u64,
    /// The client ID that selects a managed identity, if the Azure machine has several.
    pub azure_identity_client_id: Option<&'static str>,
    /// The maximum number of secondary IPv4 addresses on an AWS network interface.
    pub aws_secondary_ip_limit: Option<usize>,
    /// The number of requests that remain in the Hetzner Cloud rate limit.
    pub rate_limit_remaining: Option<usize>,
    /// Text to replace in every response body, to simulate a malformed response.
    pub response_text_replacement: Option<(&'static str, &'static str)>,
}

/// An HTTP request that the mock cloud provider has received.
#[derive(Clone, Debug)]
pub struct LoggedRequest {
    pub received_at: Instant,
    /// The request line and the headers.
    pub head: String,
    pub body: String,
    /// The status of the response, or `None` if the response was lost.
    pub status: Option<u16>,
}

struct Balancer {
    interface: String,
    mac: [u8; 6],
    ipv4_address: IpAddr,
    ipv6_address: IpAddr,
}

struct Request<'a> {
    balancer: &'a str,
    method: &'a str,
    path: &'a str,
    query: &'a str,
    head: &'a str,
    body: &'a str,
}

impl Request<'_> {
    fn has_header(&self, line: &str) -> bool {
        self.head.lines().any(|l| l.eq_ignore_ascii_case(line))
    }

    fn is_authorised(&self) -> bool {
        self.has_header(&format!("authorization: Bearer {CLOUD_API_TOKEN}"))
    }

    fn query_parameter(&self, name: &str) -> Option<&str> {
        self.query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }
}

struct Response {
    status: u16,
    /// Additional header lines, each ending in CRLF.
    headers: String,
    body: String,
}

impl Response {
    fn new(status: u16, body: impl ToString) -> Response {
        Response { status, headers: String::new(), body: body.to_string() }
    }
}

struct ApiCall {
    effective_at: Instant,
    addresses: Vec<IpAddr>,
    target_balancer: String,
    is_applied: bool,
}

impl SimulatedCloud {
    /// Starts the mock cloud provider on the client host. `addresses` lists the movable addresses,
    /// each with its group.
    pub fn start(lab: &Lab, addresses: Vec<(IpAddr, String)>) -> SimulatedCloud {
        let hosts = |prefix: &'static str| lab.hosts().filter(move |(name, _)| name.starts_with(prefix));
        let senders = hosts("client").chain(hosts("be")).map(|(_, host)| host.clone()).collect();
        let balancer = |host: &Host| {
            let (interface, mac) = (
                host.interface_on_segment(SERVICE_SEGMENT).name.clone(),
                host.interface_on_segment(SERVICE_SEGMENT).mac,
            );
            Balancer {
                interface,
                mac,
                ipv4_address: host.ipv4_address(SERVICE_SEGMENT),
                ipv6_address: host.ipv6_address(SERVICE_SEGMENT),
            }
        };
        let balancers = hosts("lb").map(|(name, host)| (name.to_owned(), balancer(host))).collect();
        let host = lab.host("client");
        let address = SocketAddr::new(host.ipv4_address(SERVICE_SEGMENT), CLOUD_API_PORT);
        let state = CloudState {
            hosts_with_managed_neighbour_entries: senders,
            balancers,
            movable_addresses: addresses,
            ..CloudState::default()
        };
        host.run_in_namespace(|| SimulatedCloud::run(address, lab.dir(), state))
    }

    /// Starts the mock cloud provider on the loopback interface, with the balancers `lb1` and `lb2`
    /// and without a simulated network.
    pub fn start_on_loopback(dir: &Path, addresses: Vec<(IpAddr, String)>) -> SimulatedCloud {
        let balancer = |n: u8| {
            let (v4, v6) = (Ipv4Addr::new(10, 0, 0, n), Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, n.into()));
            (
                format!("lb{n}"),
                Balancer {
                    interface: "lo".to_owned(),
                    mac: [0; 6],
                    ipv4_address: v4.into(),
                    ipv6_address: v6.into(),
                },
            )
        };
        let state = CloudState {
            balancers: [1, 2].map(balancer).into(),
            movable_addresses: addresses,
            ..CloudState::default()
        };
        SimulatedCloud::run((Ipv4Addr::LOCALHOST, 0).into(), dir, state)
    }

    fn run(address: SocketAddr, dir: &Path, state: CloudState) -> SimulatedCloud {
        let state = Arc::new(Mutex::new(state));
        let served = state.clone();
        let api = Backend::start(address, Behaviour::http(move |request| handle_request(&served, request)));
        let applied = Arc::downgrade(&state);
        std::thread::spawn(move || {
            while let Some(state) = applied.upgrade() {
                lock(&state).apply_due_calls();
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        SimulatedCloud { api: Arc::new(api.unwrap()), hook_state_dir: dir.to_owned(), state }
    }

    /// Returns the contents of `cloud.env` for a balancer, with the settings of all owner hooks.
    pub fn cloud_env_contents(&self, balancer: &str) -> String {
        let (at, state) = (self.api.address(), self.lock());
        let Balancer { interface, ipv4_address: v4, ipv6_address: v6, .. } = &state.balancers[balancer];
        let (number, dir) = (state.balancer_id(balancer), self.hook_state_dir.display());
        format!(
            "METADATA=http://{at}/{balancer}\nINTERFACE={interface}\nROUTE_TABLE=/{balancer}/table\nNEXT_HOP={v4}\nNEXT_HOP6={v6}\nSERVER={number}\n\
             STATE_DIR={dir}/{balancer}-hooks\nTOKEN={CLOUD_API_TOKEN}\ncase $0 in */aws) API=http://{at}/{balancer}/ec2 ;; */azure) API=http://{at} ;; *) API=http://{at}/{balancer} ;; esac\n"
        )
    }

    /// Returns the balancer to which all addresses of a group are assigned, if there is one.
    pub fn address_holder(&self, group: &str) -> Option<String> {
        let state = self.lock();
        let mut holders = state
            .movable_addresses
            .iter()
            .filter(|(_, g)| g == group)
            .map(|(a, _)| state.address_holders.get(a));
        let first = holders.next()??;
        holders.all(|other| other == Some(first)).then(|| first.clone())
    }

    /// Assigns all addresses of a VIP group to the balancer `to` immediately.
    pub fn assign_addresses(&self, group: &str, to: &str) {
        let mut state = self.lock();
        let addresses = state.movable_addresses.iter().filter(|(_, g)| g == group).map(|(a, _)| *a).collect();
        state.accepted_api_calls.push(ApiCall {
            effective_at: Instant::now(),
            addresses,
            target_balancer: to.to_owned(),
            is_applied: false,
        });
        state.apply_due_calls();
    }

    /// Delays the effect of all future cloud API calls from `balancer`.
    pub fn delay_calls_from(&self, balancer: &str, by: Duration) {
        self.lock().call_delays.insert(balancer.to_owned(), by);
    }

    /// Queues failures for the next cloud API calls that move an address.
    pub fn queue_failures(&self, answers: &[InjectedFailure]) {
        self.lock().queued_failures.extend(answers);
    }

    /// Returns the number of queued failures that have not been returned to an API call yet.
    pub fn queued_failures(&self) -> usize {
        self.lock().queued_failures.len()
    }

    /// Returns whether a cloud API call from `balancer` was accepted but has not taken effect yet.
    pub fn has_pending_call_from(&self, balancer: &str) -> bool {
        self.lock().accepted_api_calls.iter().any(|call| !call.is_applied && call.target_balancer == balancer)
    }

    /// Makes the pending cloud API calls from `balancer` take effect now.
    pub fn complete_calls_from(&self, balancer: &str) {
        let mut state = self.lock();
        let now = Instant::now();
        state
            .accepted_api_calls
            .iter_mut()
            .filter(|call| !call.is_applied && call.target_balancer == balancer)
            .for_each(|call| call.effective_at = now);
        state.apply_due_calls();
    }

    /// Changes how the mock cloud provider responds to API calls.
    pub fn set_behaviour(&self, behaviour: SimulatedCloudSettings) {
        self.lock().api_behaviour = behaviour;
    }

    /// Returns and clears the log of requests that the mock cloud provider has received.
    pub fn take_log(&self) -> Vec<LoggedRequest> {
        std::mem::take(&mut self.lock().request_log)
    }

    fn lock(&self) -> MutexGuard<'_, CloudState> {
        lock(&self.state)
    }
}

fn lock(state: &Mutex<CloudState>) -> MutexGuard<'_, CloudState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn handle_request(state: &Mutex<CloudState>, request: &Message) -> Reply {
    let head = request.head.clone();
    let body = request.text();
    let mut state = lock(state);
    let response = state.respond(&head, &body);
    let status = response.as_ref().map(|response| response.status);
    state.request_log.push(LoggedRequest { received_at: Instant::now(), head, body, status });
    let Some(Response { status, headers, body: mut text }) = response else { return Reply::close() };
    if let Some((from, to)) = state.api_behaviour.response_text_replacement {
        text = text.replace(from, to);
    }
    headers.lines().fold(Reply::status(status).body(&text), Reply::header)
}

impl CloudState {
    fn balancer_id(&self, balancer: &str) -> usize {
        1000 + self.balancers.keys().position(|name| name == balancer).unwrap()
    }

    fn apply_due_calls(&mut self) {
        let now = Instant::now();
        let mut due: Vec<&mut ApiCall> =
            self.accepted_api_calls.iter_mut().filter(|c| !c.is_applied && c.effective_at <= now).collect();
        due.sort_by_key(|call| call.effective_at);
        for call in due {
            let mac = self.balancers[&call.target_balancer].mac;
            for address in &call.addresses {
                for sender in &self.hosts_with_managed_neighbour_entries {
                    sender.set_neighbour(SERVICE_SEGMENT, *address, mac).unwrap();
                }
                self.address_holders.insert(*address, call.target_balancer.clone());
            }
            call.is_applied = true;
        }
    }

    /// Handles a cloud API call that moves addresses to the balancer `to`. If the test has injected
    /// a rejection, returns the response that `reject` builds. If the test has injected a lost
    /// response, returns `None`.
    fn move_addresses(
        &mut self,
        to: &str,
        addresses: Vec<IpAddr>,
        accepted: Response,
        reject: impl FnOnce(u16) -> Response,
    ) -> Option<Response> {
        let failure = self.queued_failures.pop_front();
        if let Some(InjectedFailure::Rejected(status)) = failure {
            return Some(reject(status));
        }
        let at = Instant::now() + self.call_delays.get(to).copied().unwrap_or_default();
        self.accepted_api_calls.push(ApiCall {
            effective_at: at,
            addresses,
            target_balancer: to.to_owned(),
            is_applied: false,
        });
        failure.is_none().then_some(accepted)
    }

    /// Returns the balancer that has an address, or the balancer to which a pending API call will
    /// assign it.
    fn assignee_after_pending_api_calls(&self, address: IpAddr) -> Option<&String> {
        let pending = self
            .accepted_api_calls
            .iter()
            .rev()
            .find(|call| !call.is_applied && call.addresses.contains(&address));
        pending.map(|call| &call.target_balancer).or_else(|| self.address_holders.get(&address))
    }

    fn respond(&mut self, head: &str, body: &str) -> Option<Response> {
        self.apply_due_calls();
        let mut words = head.split(' ');
        let (method, target) = (words.next()?, words.next()?);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (balancer, path) = path.strip_prefix('/')?.split_once('/')?;
        let request = Request { balancer, method, path, query, head, body };
        match path.split('/').next()? {
            "latest" => Some(self.handle_aws_metadata(&request)),
            "ec2" => self.handle_ec2_request(&request),
            "metadata" => Some(self.handle_azure_token(&request)),
            "table" => self.handle_azure_route(&request),
            _ => self.handle_hetzner_request(&request),
        }
    }
}
