//! A daemon with a console, and a browser without scripts.

use std::cell::RefCell;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// The timeout for every wait. It is long because the machine may be busy.
pub const TEST_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
pub const PASSWORD: &str = "correct horse battery";

pub const CLUSTER_CONFIG_TOML: &str = r#"
[[group]]
name = "web"
vips = ["192.0.2.100"]
snat = ["192.0.2.101"]
[[service]]
name = "web"
group = "web"
vip = "192.0.2.100"
port = 80
mode = "nat"
health = { type = "none" }
[[service.backend]]
name = "be1"
address = "192.0.2.11"
port = 8080
[[service.backend]]
name = "be2"
address = "192.0.2.12"
port = 8080
"#;

/// Returns the binary that `KOMAINU_BIN` names, and by default the one of this build.
fn binary_under_test() -> PathBuf {
    std::env::var_os("KOMAINU_BIN").map_or_else(|| env!("CARGO_BIN_EXE_komainu").into(), PathBuf::from)
}

fn spawn_daemon(dir: &Path) -> Child {
    let log = std::fs::File::options().create(true).append(true).open(dir.join("log")).unwrap();
    let mut command = Command::new(binary_under_test());
    command.arg("run").arg("-c").arg(dir.join("node.toml"));
    command
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap()
}

/// A daemon with a console.
pub struct Node {
    dir: tempfile::TempDir,
    pub address: SocketAddr,
    daemon: Child,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.daemon.kill();
        let _ = self.daemon.wait();
    }
}

impl Node {
    pub fn start() -> Node {
        Node::start_with_config("")
    }

    /// Starts a node with a cluster secret, which certificates, receivers and backups need.
    pub fn start_with_secret() -> Node {
        // `[cluster]` requires a listen address, although there are no peers.
        let listen = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        Node::start_with_config(&format!(
            "[cluster]\nlisten = \"{listen}\"\nsecret_file = \"DIR/cluster.key\"\n"
        ))
    }

    /// Starts a node with extra lines in its node file. `DIR` in them stands for the node's
    /// directory.
    pub fn start_with_config(more: &str) -> Node {
        let node = Node::start_empty(more);
        node.apply_first_config();
        node
    }

    /// Like [`Node::start_with_config`], but applies no configuration and does not wait for the daemon.
    pub fn start_empty(more: &str) -> Node {
        // Find a free port by binding and releasing it. The kernel does not assign a released port
        // again soon.
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().display();
        let text = format!(
            "id = 3\nname = \"w\"\nrole = \"witness\"\ndata_dir = \"{at}/data\"\nrun_dir = \"{at}/run\"\n[console]\nlisten = \"{address}\"\n{}",
            more.replace("DIR", &at.to_string())
        );
        let key = dir.path().join("cluster.key").display().to_string();
        let keygen = Command::new(binary_under_test()).args(["keygen", "-o", &key]).output().unwrap();
        assert!(keygen.status.success(), "{keygen:?}");
        std::fs::write(dir.path().join("node.toml"), text).unwrap();
        Node { address, daemon: spawn_daemon(dir.path()), dir }
    }

    fn apply_first_config(&self) {
        self.wait_until("leads itself", || {
            self.run_cli(&["apply", "-f", "-"], CLUSTER_CONFIG_TOML).status.success()
        });
    }

    pub fn kill_and_restart(&mut self) {
        self.daemon.kill().unwrap();
        self.daemon.wait().unwrap();
        self.daemon = spawn_daemon(self.dir.path());
        self.apply_first_config();
    }

    pub fn path_in_temp_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the daemon's peak resident memory in bytes.
    pub fn peak_memory(&self) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.daemon.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
    }

    pub fn read_daemon_log(&self) -> String {
        std::fs::read_to_string(self.path_in_temp_dir("log")).unwrap()
    }

    pub fn wait_until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let end = Instant::now() + TEST_WAIT_TIMEOUT;
        while !holds() {
            assert!(
                Instant::now() < end,
                "{what}: not within {TEST_WAIT_TIMEOUT:?}: {}",
                self.read_daemon_log()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Runs a `komainu` command against this node.
    pub fn run_cli(&self, args: &[&str], input: &str) -> Output {
        self.run_cli_with_variables(args, input, &[])
    }

    pub fn run_cli_with_variables(&self, args: &[&str], input: &str, variables: &[(&str, &str)]) -> Output {
        let mut command = Command::new(binary_under_test());
        command
            .args(args)
            .env_remove("SUDO_USER")
            .env("KOMAINU_NODE", format!("unix:{}", self.path_in_temp_dir("run/admin.sock").display()));
        command.envs(variables.iter().copied());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // A command that rejects its arguments exits without reading its input.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        child.wait_with_output().unwrap()
    }

    pub fn run_cli_ok(&self, args: &[&str], input: &str) -> String {
        let output = self.run_cli(args, input);
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn add_user(&self, name: &str, role: &str) {
        self.run_cli_ok(&["user", "add", name, "--role", role], &format!("{PASSWORD}\n"));
    }

    pub fn new_browser(&self) -> Browser {
        Browser::new(self.address, &self.path_in_temp_dir("data/console.crt"))
    }

    pub fn logged_in_browser(&self, name: &str) -> Browser {
        let browser = self.new_browser();
        assert_eq!(browser.log_in(name, PASSWORD).status, 303);
        browser
    }

    /// Waits until the search finds `text`. The console caches the status for a second, so a
    /// change that was made with the CLI, such as the first configuration, appears late.
    pub fn wait_for_search_result(&self, browser: &Browser, text: &str) {
        self.wait_until(&format!("the search to find {text}"), || {
            browser.get(&format!("/?find={text}")).body.contains("id=\"v-")
        });
    }

    pub fn admin_state_of(&self, backend: &str) -> String {
        let list: serde_json::Value =
            serde_json::from_str(&self.run_cli_ok(&["backend", "list", "--json"], "")).unwrap();
        let found = list.as_array().unwrap().iter().find(|b| b["name"] == backend).unwrap();
        found["admin"].as_str().unwrap().to_owned()
    }
}

/// An HTTPS client that keeps the session cookie and does not follow redirects.
pub struct Browser {
    address: SocketAddr,
    tls: Arc<ClientConfig>,
    cookie: RefCell<Option<String>>,
}

pub struct HttpResponse {
    pub status: u16,
    raw_headers: String,
    /// The body as text, with invalid UTF-8 replaced, and without its random values.
    pub body: String,
    pub body_bytes: Vec<u8>,
}

/// Empties the CSRF tokens and the page hashes, whose hexadecimal digits can spell a name such as
/// `be1`.
fn without_random_values(page: &str) -> String {
    ["csrf", "seen"].iter().fold(page.to_owned(), |page, name| {
        let mark = format!("name=\"{name}\" value=\"");
        let mut parts: Vec<&str> = page.split(&mark).collect();
        for part in &mut parts[1..] {
            *part = part.trim_start_matches(|c: char| c.is_ascii_hexdigit());
        }
        parts.join(&mark)
    })
}

impl std::fmt::Debug for HttpResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\n\n{}", self.raw_headers, self.body)
    }
}

impl HttpResponse {
    pub fn header(&self, name: &str) -> &str {
        let lines = self.raw_headers.lines().filter_map(|line| line.split_once(": "));
        lines.into_iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value)
    }

    /// Returns the value of the first input with this name.
    pub fn input_value(&self, name: &str) -> String {
        let mark = format!("name=\"{name}\" value=\"");
        let page = String::from_utf8_lossy(&self.body_bytes);
        let at = page.find(&mark).unwrap_or_else(|| panic!("no {name}: {self:#?}")) + mark.len();
        page[at..].split('"').next().unwrap().to_owned()
    }

    /// Returns the values that a browser would submit for the page's group, service or backend
    /// form.
    pub fn form_values(&self) -> Vec<(String, String)> {
        let unescape = |text: &str| {
            let entities = [("&#34;", "\""), ("&#39;", "'"), ("&#60;", "<"), ("&#62;", ">"), ("&#38;", "&")];
            entities.iter().fold(text.to_owned(), |text, (entity, plain)| text.replace(entity, plain))
        };
        let attribute = |tag: &str, name: &str| {
            Some(unescape(tag.split_once(&format!(" {name}=\""))?.1.split('"').next()?))
        };
        let mut values: Vec<(String, String)> = Vec::new();
        let mut is_first_option = false;
        let page = String::from_utf8_lossy(&self.body_bytes);
        for element in page.split_once("action=\"/edit/").unwrap().1.split('<') {
            let (tag, text) = element.split_once('>').unwrap_or_default();
            let (name, value) =
                (attribute(tag, "name").unwrap_or_default(), attribute(tag, "value").unwrap_or_default());
            match tag.split(' ').next().unwrap() {
                "input" if !tag.contains("\"checkbox\"") || tag.contains(" checked") => {
                    values.push((name, value))
                }
                "textarea" => values.push((name, unescape(&text[1..]).replace('\n', "\r\n"))),
                "select" => values.push((name, String::new())),
                "option" if is_first_option || tag.ends_with(" selected") => {
                    values.last_mut().unwrap().1 = value
                }
                _ => {}
            }
            is_first_option = tag.starts_with("select");
        }
        values
    }

    pub fn assert_contains(&self, words: &[&str]) {
        for word in words {
            assert!(self.body.contains(word), "{word}: {self:#?}");
        }
    }
}

impl Browser {
    fn new(address: SocketAddr, certificate: &Path) -> Browser {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(certificate).unwrap()).unwrap();
        let tls = ClientConfig::builder_with_provider(Arc::new(komainu_system::tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        Browser { address, tls: Arc::new(tls), cookie: RefCell::default() }
    }

    fn send_request(&self, head: &str, body: &str) -> HttpResponse {
        self.request_with_content_length(head, body.len(), body)
    }

    /// Sends a request whose `Content-Length` is `length`, which may exceed the length of `body`.
    pub fn request_with_content_length(&self, head: &str, length: usize, body: &str) -> HttpResponse {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(TEST_WAIT_TIMEOUT)).unwrap();
        let name = ServerName::from(self.address.ip());
        let mut stream = StreamOwned::new(ClientConnection::new(self.tls.clone(), name).unwrap(), stream);
        let cookie = self.cookie.borrow().as_ref().map(|c| format!("cookie: {c}\r\n")).unwrap_or_default();

        let request = format!(
            "{head}\r\nhost: {}\r\n{cookie}connection: close\r\ncontent-length: {length}\r\n\r\n{body}",
            self.address
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = Vec::new();
        // Ignore a missing TLS close_notify.
        let _ = stream.read_to_end(&mut response);
        let end =
            response.windows(4).position(|w| w == b"\r\n\r\n").unwrap_or_else(|| panic!("{response:?}"));
        let head = String::from_utf8(response[..end].to_vec()).unwrap();
        let bytes = response[end + 4..].to_vec();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        HttpResponse {
            status,
            raw_headers: head,
            body: without_random_values(&String::from_utf8_lossy(&bytes)),
            body_bytes: bytes,
        }
    }

    pub fn get(&self, path: &str) -> HttpResponse {
        self.send_request(&format!("GET {path} HTTP/1.1"), "")
    }

    pub fn post(&self, path: &str, more: &str, fields: &[(&str, &str)]) -> HttpResponse {
        let encode = |text: &str| -> String { text.bytes().map(|b| format!("%{b:02x}")).collect() };
        let body: Vec<String> = fields.iter().map(|(k, v)| format!("{k}={}", encode(v))).collect();
        let head = format!("POST {path} HTTP/1.1\r\ncontent-type: application/x-www-form-urlencoded{more}");
        self.send_request(&head, &body.join("&"))
    }

    /// Posts a multipart form. A field whose name ends in `_file` is sent as a file.
    pub fn post_multipart(&self, path: &str, fields: &[(&str, &str)]) -> HttpResponse {
        let part = |(name, value): &(&str, &str)| {
            let file = if name.ends_with("_file") { "; filename=\"a.pem\"" } else { "" };
            format!("--x\r\ncontent-disposition: form-data; name=\"{name}\"{file}\r\n\r\n{value}\r\n")
        };
        let head = format!("POST {path} HTTP/1.1\r\ncontent-type: multipart/form-data; boundary=x");
        self.send_request(&head, &(fields.iter().map(part).collect::<String>() + "--x--\r\n"))
    }

    pub fn log_in(&self, name: &str, password: &str) -> HttpResponse {
        self.submit_login(&[("name", name), ("password", password)])
    }

    pub fn submit_login(&self, fields: &[(&str, &str)]) -> HttpResponse {
        self.keep_cookie(self.post("/login", "", &[fields, &[("next", "/history")]].concat()))
    }

    /// Replaces the browser's one cookie with the first that `response` sets.
    pub fn keep_cookie(&self, response: HttpResponse) -> HttpResponse {
        if let Some(cookie) = response.header("set-cookie").split(';').next().filter(|c| !c.is_empty()) {
            *self.cookie.borrow_mut() = Some(cookie.to_owned());
        }
        response
    }

    /// Opens the preview of an action and performs the action.
    pub fn preview_and_submit_action(&self, query: &str) -> HttpResponse {
        let page = self.get(&format!("/act?{query}"));
        assert_eq!(page.status, 200, "{page:#?}");
        let (csrf, revision) = (page.input_value("csrf"), page.input_value("revision"));
        let mut fields = vec![("csrf", csrf.as_str()), ("revision", revision.as_str())];
        fields.extend(query.split('&').filter_map(|pair| pair.split_once('=')));
        self.post("/act", "", &fields)
    }
}
