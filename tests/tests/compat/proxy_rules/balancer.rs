//! One release in its own lab: a single balancer, its backends and its clients.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::addr::{IPV4_AND_IPV6_PREFIX_LENGTHS, service_segment_addresses};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::{Lab, standard};
use komainu_tests::acme::{AcmeBehaviour, AcmeServer};
use komainu_tests::{RELAXED_TIMING_TOML, RESPONSE_TIMEOUT, configured_data_path, vip};

use super::backend::{BackendSocket, Backends};
use super::client::{Certificates, Connection};
use super::conversation::{ACME_TOKEN, ConnectionSettings, Conversation, Protocol, Request};
use super::http1::Response;
use super::sites::{AUTH_PORT, CLIENT_HOST_NUMBERS, Feature, Listener, MAIN_HOST};
use super::{document, observation};

const NODE: &str = "lb1";
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// The starts of the responses with which HAProxy's parser rejects a request.
const PARSER_REJECTIONS: [&str; 2] = ["HTTP/1.1 400 ", "HTTP/1.1 413 "];
/// How often a request is repeated if its rejection may have been lost. A repeat can lose it too.
const MAX_REPEATS: usize = 10;

pub struct Balancer<'a> {
    cluster: Cluster,
    backends: Backends,
    certificates: &'a Certificates,
    /// The token of the pending ACME challenge, and the response to it.
    challenge: Option<(String, String)>,
    /// The CA keeps running, so that the challenge stays pending.
    _authority: Option<AcmeServer>,
}

impl<'a> Balancer<'a> {
    /// Starts `binary`, and waits until it serves all listeners.
    pub fn start(binary: PathBuf, listeners: &[Listener], certificates: &'a Certificates) -> Balancer<'a> {
        let lab = build_lab();
        let services = document::services(&lab, listeners, &certificates.ca_pem);
        let backends = start_backends(&lab, &services);
        let mut cluster = Cluster::with_data_path(lab, binary, configured_data_path().as_deref()).unwrap();
        cluster.append_node_config(NODE, RELAXED_TIMING_TOML).unwrap();
        // Certificates need the cluster secret.
        let secret = cluster.lab.dir().join("cluster.key");
        let table =
            format!("[cluster]\nlisten = '{}'\nsecret_file = {secret:?}\n", cluster.cluster_address(NODE));
        cluster.append_node_config(NODE, &table).unwrap();
        cluster.start_all().unwrap();
        cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        let balancer = Balancer { cluster, backends, certificates, challenge: None, _authority: None };

        let bundle = balancer.write_file("sites.pem", &certificates.server_bundle);
        balancer.run(&["certificate", "add", "sites", &bundle]);
        let config = ClusterConfigBuilder::default().with_group(standard::web_group(&balancer.cluster.lab));
        let config = services.iter().cloned().fold(config, ClusterConfigBuilder::with_service);
        balancer.cluster.apply_config(NODE, &config).unwrap();
        let maintenance_count = balancer.start_maintenance(listeners);
        balancer
            .wait_for_proxy(services.iter().map(|service| service.backends.len()).sum(), maintenance_count);
        listeners.iter().for_each(|listener| balancer.wait_for_listener(listener));
        balancer
    }

    /// Orders a certificate from a CA that never validates the challenge.
    pub fn start_acme_challenge(&mut self) {
        let authority = AcmeServer::start(self.cluster.lab.host("client"), Duration::from_secs(86_400));
        authority.set_behaviour(AcmeBehaviour::DefersValidation);
        authority.set_dns_record(MAIN_HOST, vip(0));
        let root = self.write_file("acme-root.pem", &authority.root_ca_pem());
        let directory = authority.directory_url();
        self.run(&["certificate", "account", "--agree-terms", "--directory", &directory, "--root", &root]);
        self.run(&["certificate", "order", "shop", "--host", MAIN_HOST]);
        let challenge = wait_for("the proxy to have the challenge", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let maps = self.query_proxy("show map")?;
            let ids = maps.lines().filter_map(|line| line.split(' ').next()?.parse::<u32>().ok());
            let commands: Vec<String> = ids.map(|id| format!("show map #{id}")).collect();
            let entries =
                commands.iter().map(|command| self.query_proxy(command)).collect::<Result<String, _>>()?;
            let entry = entries.lines().find_map(|line| line.split_once(CHALLENGE_PATH)?.1.split_once(' '));
            entry.map(|(token, response)| (token.to_owned(), response.to_owned())).ok_or(maps)
        });
        self.challenge = Some(challenge.unwrap());
        self._authority = Some(authority);
    }

    pub fn haproxy_version(&self) -> String {
        self.query_proxy("show version").unwrap().trim().to_owned()
    }

    /// Returns the observations of each conversation, with one for each request.
    pub fn observe(&self, conversations: &[Conversation<'_>]) -> Vec<Vec<String>> {
        let observe_all = || conversations.iter().map(|conversation| self.converse(conversation)).collect();
        self.cluster.lab.host("client").run_in_namespace(observe_all)
    }

    fn converse(&self, conversation: &Conversation<'_>) -> Vec<String> {
        let settings = &conversation.connection;
        let open = || Connection::open(conversation.listener.vip(), settings, self.certificates);
        let token = self.challenge.as_ref().map_or("", |(token, _)| token);
        let mut kept_connection = None;
        let mut observations = Vec::new();
        for request in &conversation.requests {
            let connection = kept_connection.take().map_or_else(open, Ok);
            let mut connection = connection.unwrap_or_else(|error| panic!("{settings:?}: {error}"));
            self.backends.set_reply(&request.reply);
            let target = request.target.replace(ACME_TOKEN, token);
            let mut response = connection.exchange(request, &target);
            let received = self.backends.take_received();
            let stays_open = response.as_ref().is_ok_and(|response| !response.ends_connection);
            let was_closed = response.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock);
            if was_closed && received.is_empty() {
                response = self.find_lost_rejection(conversation, request, &target).map_or(response, Ok);
            }
            if stays_open && !observation::is_rejected_upload(request, &received) {
                kept_connection = Some(connection);
            }
            let mut text = observation::describe(settings.protocol, request, &received, &response);
            if let Some((token, response)) = &self.challenge {
                text = observation::hide_challenge(&text, token, response);
            }
            observations.push(text);
        }
        observations
    }

    /// Repeats a request that got no response, and returns the response if HAProxy's parser rejects the request.
    ///
    /// On a port with TLS passthrough, one frontend relays to another. The inner one closes as soon as it has sent
    /// such a rejection. If the outer one then fails to write the rest of the request, HAProxy 3.0 drops the response.
    fn find_lost_rejection(
        &self,
        conversation: &Conversation<'_>,
        request: &Request,
        target: &str,
    ) -> Option<Response> {
        let Conversation { listener, connection: settings, .. } = conversation;
        if !listener.has_passthrough() || settings.protocol == Protocol::Http2 {
            return None;
        }
        let repeat = |_| {
            let mut connection = Connection::open(listener.vip(), settings, self.certificates).unwrap();
            connection.exchange(request, target).ok()
        };
        let response = (0..MAX_REPEATS).find_map(repeat)?;
        let is_rejection = PARSER_REJECTIONS.iter().any(|start| response.text.starts_with(start));
        is_rejection.then_some(response)
    }

    /// Returns the number of services that are now in maintenance.
    fn start_maintenance(&self, listeners: &[Listener]) -> usize {
        let mut count = 0;
        for listener in listeners {
            for (index, site) in listener.sites.iter().enumerate() {
                for feature in &site.features {
                    let Feature::Maintenance(options) = feature else { continue };
                    let name = document::service_name(listener, index);
                    self.run(&[&["service", "maintenance", &name], *options].concat());
                    count += 1;
                }
            }
        }
        count
    }

    /// Waits until the proxy has enabled the backends, and has the lists that turn all clients away.
    fn wait_for_proxy(&self, backend_count: usize, maintenance_count: usize) {
        wait_for("the proxy to have the whole configuration", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let servers = self.query_proxy("show stat -1 4 -1")?;
            let enabled = servers
                .lines()
                .filter(|line| line.starts_with("service:") && !line.contains("MAINT"))
                .count();
            let lists = self.query_proxy("show acl")?;
            let ids = lists
                .lines()
                .filter(|line| line.ends_with("entry_cnt=2"))
                .filter_map(|line| line.split(' ').next());
            let mut closed = 0;
            for id in ids {
                closed += usize::from(self.query_proxy(&format!("show acl #{id}"))?.contains("::/0"));
            }
            match (enabled, closed) == (backend_count, maintenance_count) {
                true => Ok(()),
                false => {
                    Err(format!("{enabled} backends are enabled, and {closed} services are in maintenance"))
                }
            }
        })
        .unwrap();
    }

    fn wait_for_listener(&self, listener: &Listener) {
        let settings = ConnectionSettings {
            source: service_segment_addresses(CLIENT_HOST_NUMBERS[0])[listener.family],
            port: listener.port,
            protocol: Protocol::Http11,
            proxy_header: None,
            tls: None,
        };
        let connect = || Connection::open(listener.vip(), &settings, self.certificates).map(drop);
        wait_for(
            &format!("port {} to accept connections", listener.port),
            CLUSTER_STATE_WAIT_TIMEOUT,
            || self.cluster.lab.host("client").run_in_namespace(connect).map_err(|error| error.to_string()),
        )
        .unwrap();
    }

    fn query_proxy(&self, command: &str) -> Result<String, String> {
        let query = |socket: PathBuf| {
            let mut stream = UnixStream::connect(socket)?;
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            writeln!(stream, "{command}")?;
            io::read_to_string(stream)
        };
        let run_dir = self.cluster.node_file_path(NODE).with_file_name("run");
        let mut files = std::fs::read_dir(run_dir).unwrap().flatten();
        let socket = files.find(|file| file.file_name().to_string_lossy().starts_with("proxy-"));
        query(socket.ok_or("the proxy has no socket")?.path()).map_err(|error| error.to_string())
    }

    fn run(&self, args: &[&str]) {
        self.cluster.cli_expect_success(NODE, args).unwrap();
    }

    fn write_file(&self, name: &str, text: &str) -> String {
        let path = self.cluster.lab.dir().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }
}

fn build_lab() -> Lab {
    let sizes = StandardTopology {
        balancer_count: 1,
        has_witness: false,
        service_segment_backend_count: 2,
        ..StandardTopology::default()
    };
    let mut topology = sizes.topology();
    let (ipv4_prefix, ipv6_prefix) = IPV4_AND_IPV6_PREFIX_LENGTHS;
    for number in &CLIENT_HOST_NUMBERS[1..] {
        let [ipv4, ipv6] = service_segment_addresses(*number);
        topology.host_mut("client").links[0].addresses.extend([(ipv4, ipv4_prefix), (ipv6, ipv6_prefix)]);
    }
    Lab::build(&topology).unwrap()
}

fn start_backends(lab: &Lab, services: &[Service]) -> Backends {
    let listen = |host: &str, address: SocketAddr| {
        lab.host(host).run_in_namespace(|| TcpListener::bind(address)).unwrap()
    };
    let mut sockets = vec![BackendSocket {
        service: "auth_url".to_owned(),
        backend: "the server".to_owned(),
        socket: listen("be1", SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), AUTH_PORT)),
    }];
    for service in services {
        for (name, address) in &service.backends {
            let socket = listen(name, *address);
            sockets.push(BackendSocket { service: service.name.clone(), backend: name.clone(), socket });
        }
    }
    Backends::start(sockets)
}
