//! Provides a cluster with three server machines, starts applications on them, and runs clients.

use std::fmt::Debug;
use std::fs;
use std::net::{IpAddr, Shutdown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use komainu_lab::cluster::wait_for;
use komainu_lab::process::Process;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::faults::cut_power;
use komainu_tests::kit::{Behaviour, Message, Reply};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, vip};

/// The host name of the site in the manual's recipes.
pub(crate) const SITE_NAME: &str = "app.example.com";
/// Twice the time within which an affinity entry reaches the standby.
pub(crate) const AFFINITY_SYNC_TIME: Duration = Duration::from_secs(1);
/// How long an application may take to start on a busy machine.
const APPLICATION_START_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Two balancers, a witness, a client, a remote client, and the servers `srv1` to `srv3`.
pub(crate) struct Site {
    pub(crate) bed: TestBed,
}

/// The response to an HTTP request.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The target of a redirect. It is empty for other responses.
    pub(crate) location: String,
    pub(crate) body: String,
}

impl Site {
    /// Creates the machines and forms the cluster, which has a certificate but no service yet.
    pub(crate) fn start() -> Site {
        let mut topology = StandardTopology { has_remote_client: true, ..Default::default() }.topology();
        // Rename the backend hosts, so that the lab does not start its own test servers on them.
        for number in 1..=3 {
            let host = topology.host_mut(&format!("be{number}"));
            host.name = format!("srv{number}");
            host.loopback_addresses.clear();
        }
        let mut site = Site { bed: TestBed::new_stopped(TestCpuDemand::Shared, topology) };
        fs::create_dir(site.data_dir()).unwrap();
        site.bed.start_nodes();

        let ca = CertificateAuthority::new("Test CA");
        site.write_file("ca.pem", &ca.certificate_pem());
        let (certificate, key) = ca.issue(SITE_NAME, SITE_NAME).write(&site.data_dir(), "site");
        let arguments = ["certificate", "add", "site", certificate.to_str().unwrap(), key.to_str().unwrap()];
        site.bed.cluster.cli_expect_success("lb1", &arguments).unwrap();
        site
    }

    /// Applies a cluster configuration, and waits until its group has an owner.
    pub(crate) fn apply(&self, configuration: &str) {
        self.bed.cluster.try_apply_config("lb1", configuration).unwrap().require_success("apply").unwrap();
        self.bed.wait_for_owner();
    }

    pub(crate) fn wait_for_all_backends_up(&self) {
        self.bed.cluster.wait_for_all_backends_up(APPLICATION_START_TIMEOUT).unwrap();
    }

    /// Returns the directory that the applications see as `/run/data`.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.bed.cluster.lab.dir().join("applications")
    }

    pub(crate) fn write_file(&self, name: &str, text: &str) {
        fs::write(self.data_dir().join(name), text).unwrap();
    }

    pub(crate) fn address(&self, host: &str) -> IpAddr {
        self.bed.host(host).ipv4_address(SERVICE_SEGMENT)
    }

    /// Runs `files/{application}.sh` on `host`. Dropping the result kills all of its processes.
    pub(crate) fn start_application(&self, host: &str, application: &str) -> Process {
        let mut command = Command::new(file_path("enter.sh"));
        command.env_clear().env("HOST", host).env("ADDRESS", self.address(host).to_string());
        command.arg(self.data_dir()).arg(file_path(&format!("{application}.sh")));
        self.bed.host(host).start_process(application, command, &self.log_path(host, application)).unwrap()
    }

    pub(crate) fn log_path(&self, host: &str, application: &str) -> PathBuf {
        self.data_dir().join(format!("{host}-{application}.log"))
    }

    /// Starts a web server on port 8080. Its response has the host's name in the first line, and then
    /// the head of the request in lower case.
    pub(crate) fn start_echo_backend(&self, host: &'static str) {
        let echo = move |request: &Message| {
            let lines: Vec<&str> = request.head.lines().take_while(|line| !line.is_empty()).collect();
            let reply = Reply::ok(&format!("{host}\n{}\n", lines.join("\n").to_lowercase()));
            // Closing with an unread request body would reset the connection.
            reply.then(|connection| {
                connection.socket().shutdown(Shutdown::Write)?;
                connection.read_until_closed().map(drop)
            })
        };
        self.bed.serve_at(host, ([0, 0, 0, 0], 8080).into(), Behaviour::http(echo));
    }

    /// Runs a command on `host` for at most a minute, and returns its standard output.
    pub(crate) fn run(&self, host: &str, words: &[&str]) -> Result<String, String> {
        let mut command = Command::new("timeout");
        command.arg("60").args(words).current_dir(self.data_dir()).stdin(Stdio::null());
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        let output = self.bed.host(host).run_in_namespace(|| command.output()).unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            return Ok(stdout);
        }
        Err(format!("{words:?}: {}\n{stdout}{}", output.status, String::from_utf8_lossy(&output.stderr)))
    }

    /// Sends one request from the client with curl. [`SITE_NAME`] resolves to the VIP.
    pub(crate) fn request(&self, url: &str, options: &[&str]) -> Result<Response, String> {
        let resolve = format!("{SITE_NAME}:443:{}", vip(0));
        let mut words = vec!["curl", "--disable", "--silent", "--show-error", "--cacert", "ca.pem"];
        words.extend(["--connect-timeout", "3", "--max-time", "30", "--resolve", &resolve]);
        words.extend(["--write-out", "\n%{http_code} %{redirect_url}", url]);
        words.extend(options);
        let output = self.run("client", &words)?;
        let (body, summary) = output.rsplit_once('\n').unwrap();
        let (status, location) = summary.split_once(' ').unwrap();
        Ok(Response { status: status.parse().unwrap(), location: location.to_owned(), body: body.to_owned() })
    }

    /// Repeats a request until its response has `status`.
    pub(crate) fn wait_for_response(&self, status: u16, url: &str, options: &[&str]) -> Response {
        retry(&format!("status {status} from {url}"), || {
            let response = self.request(url, options)?;
            if response.status == status { Ok(response) } else { Err(format!("{response:?}")) }
        })
    }

    /// Waits until `komainu status` reports no problem, which includes the standby's tracked checks.
    pub(crate) fn wait_until_healthy(&self) {
        retry("a healthy cluster", || {
            let status = self.bed.cluster.status("wit").map_err(|error| error.to_string())?;
            require_equal(status.health.state.as_str(), "healthy")
                .map_err(|_| format!("{:?} {:?}", status.health, status.warnings))
        });
    }

    /// Cuts the owner's power when the standby has all connections, and waits for the takeover.
    pub(crate) fn fail_over(&mut self) {
        let owner = self.bed.wait_for_owner();
        retry("the standby to have all connections", || {
            let status = self.bed.cluster.status(&owner).map_err(|error| error.to_string())?;
            require_equal(status.group(GROUP_NAME).unwrap().standby_lag_flows, 0)
        });
        cut_power(&mut self.bed.cluster, &owner).unwrap();
        self.bed.wait_for_owner_other_than(&owner);
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let paths = fs::read_dir(self.data_dir()).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
            let log = fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {}\n{}", path.display(), lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}

/// Returns the code blocks of the recipe whose heading contains `program`, in page order.
pub(crate) fn recipe<const BLOCKS: usize>(program: &str) -> [String; BLOCKS] {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/appliance-recipes.md");
    let page = fs::read_to_string(path).unwrap();
    let section = page.split("\n## ").find(|section| section.lines().next().unwrap().contains(program));
    let blocks = section.expect("the page has no such recipe").split("```").skip(1).step_by(2);
    let blocks: Vec<String> = blocks.map(|block| block.split_once('\n').unwrap().1.to_owned()).collect();
    blocks.try_into().expect("the recipe has another number of code blocks")
}

/// Returns the text of a file in the directory `files`.
pub(crate) fn read_file(name: &str) -> String {
    fs::read_to_string(file_path(name)).unwrap()
}

/// Repeats `attempt` until it succeeds, and panics after [`APPLICATION_START_TIMEOUT`].
pub(crate) fn retry<T>(what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    wait_for(what, APPLICATION_START_TIMEOUT, || {
        attempt().inspect_err(|_| std::thread::sleep(RETRY_INTERVAL))
    })
    .unwrap_or_else(|error| panic!("{error}"))
}

/// Returns an error with `actual` unless it equals `expected`.
pub(crate) fn require_equal<T: PartialEq + Debug>(actual: T, expected: T) -> Result<(), String> {
    if actual == expected { Ok(()) } else { Err(format!("got {actual:?}")) }
}

fn file_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/applications/files").join(name)
}
