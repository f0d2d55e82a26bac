//! A short-lived HAProxy process with the configuration of one site, through which a visit reaches the backends.
//!
//! The copy treats requests and responses as the real proxy does. It shares no counter, stick table, queue or log
//! with that proxy, so a visit cannot count as a client. It can also run settings that have not been applied. Its
//! sockets have no name, so only the daemon can connect to them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::DirBuilder;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_diagnosis::failure::Failure;
use komainu_proto::domain::{Document, Http, Scheduler, Service};
use komainu_system::lock;

use super::failure_log::FailureLog;
use super::files::{HaproxyAuxiliaryFiles, RejectedCertificates};
use super::model::HaproxyConfigModel;
use super::passthrough::InterFrontendSocket;
use super::process::{self, HaproxyProcess};
use super::quote::quote;
use super::runtime_certificates::ChallengeResponses;
use super::{config, servers};

/// The connections of a copy, which keep it small.
const MAX_CONNECTIONS: RawFd = 128;
/// How long a copy may take to write its last log lines.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Lets the copies take turns with the directory in which their sockets briefly have a name.
static SOCKET_DIRECTORY: Mutex<()> = Mutex::new(());

/// The content of a copy.
#[derive(Clone, Debug)]
pub struct SiteCopyPlan {
    /// The site.
    pub site: Service,
    /// Other sites on the same VIP, to which the site redirects.
    pub neighbours: Vec<Service>,
    /// The internal name of the site's backend for each client port.
    pub backend_by_client_port: BTreeMap<u16, String>,
    /// Whether requests need the approval of `auth_url`. The copy has no other access rules.
    pub keeps_auth_url: bool,
}

/// A running copy. It also ends when the thread that has started it exits.
#[derive(Debug)]
pub struct SiteCopy {
    process: HaproxyProcess,
    failures: Arc<FailureLog>,
    /// The path descriptor of each listener's socket, by port.
    sockets: BTreeMap<u16, OwnedFd>,
}

impl SiteCopy {
    /// Starts a copy, and does not wait until it has loaded. This function blocks.
    ///
    /// # Errors
    /// Returns a message if HAProxy cannot be started.
    pub fn start(plan: &SiteCopyPlan, run_dir: &Path) -> Result<SiteCopy, String> {
        let failed = |error: io::Error| format!("failed to start HAProxy: {error}");
        // The site comes last, so that the rules for its backends can be appended.
        let services = plan.neighbours.iter().chain([&plan.site]);
        let services = services.map(|service| open_to_visits(service, plan.keeps_auth_url)).collect();
        let document = Document { services, ..Document::default() };
        let mut model = HaproxyConfigModel::from_document(&document);
        model.pools.iter_mut().for_each(|pool| pool.shared_hash_map = None);
        let (challenges, rejected) = (ChallengeResponses::new(), RejectedCertificates::new());
        let files = HaproxyAuxiliaryFiles::new(&model, &[], None, &challenges, &rejected)?;
        let sockets = create_sockets(model.listeners.len(), run_dir).map_err(failed)?;
        let binds =
            sockets.iter().map(|own| (format!("fd@{} accept-proxy", own.listen_fd.as_raw_fd()), None));
        let servers = servers::haproxy_servers_from_config(&document);
        let mut text = render_global_limits(&sockets);
        text += &config::render(&model, &files.config_paths(None, binds), &servers);
        for (port, backend) in &plan.backend_by_client_port {
            let _ = writeln!(text, "  use-server {} if {{ src_port {port} }}", quote(backend));
        }
        let config = process::create_in_memory_file("komainu-visit", &text).map_err(failed)?;
        let inherited: Vec<&OwnedFd> =
            files.inherited_fds().chain(sockets.iter().map(|own| &own.listen_fd)).collect();
        let failures = Arc::new(FailureLog::for_site_copy());
        let process = HaproxyProcess::start(&config, &inherited, Some(failures.clone())).map_err(failed)?;
        let ports = model.listeners.keys().map(|at| at.port());
        let sockets = ports.zip(sockets.into_iter().map(|own| own.connect_fd)).collect();
        Ok(SiteCopy { process, failures, sockets })
    }

    /// Returns the Unix socket for each port of the site. A connection begins with a PROXY protocol header.
    pub fn socket_paths(&self) -> BTreeMap<u16, PathBuf> {
        self.sockets.iter().map(|(port, fd)| (*port, process::fd_path(fd).into())).collect()
    }

    /// Ends the copy, and returns the failures that it has logged. This function blocks.
    ///
    /// # Errors
    /// Returns a message if HAProxy has not run.
    pub fn stop(mut self) -> Result<Vec<Failure>, String> {
        if let Ok(Some(status)) = self.process.child.try_wait() {
            let alert = self.process.alerts_after_exit().into_iter().next();
            return Err(format!("HAProxy has ended: {}", alert.map_or(status.to_string(), |a| a.message)));
        }
        self.process.stop_gracefully();
        // A process that takes longer is killed.
        let _ = self.process.wait(STOP_TIMEOUT);
        self.process.alerts_after_exit();
        Ok(self.failures.take())
    }
}

/// HAProxy has room for two descriptors per connection, and rejects a listener whose descriptor has a higher
/// number. An inherited socket keeps its number, which is high if the daemon has many open files.
fn render_global_limits(sockets: &[InterFrontendSocket]) -> String {
    let highest_fd: RawFd = sockets.iter().map(|own| own.listen_fd.as_raw_fd()).max().unwrap_or(0);
    format!("global\n  nbthread 1\n  maxconn {}\n", MAX_CONNECTIONS + highest_fd / 2)
}

/// Returns a service without the settings that depend on who the client is, and without retries, which would only
/// delay the result.
fn open_to_visits(service: &Service, keeps_auth_url: bool) -> Service {
    let http = service.http.clone().unwrap_or_default();
    let http = Http {
        users: Vec::new(),
        auth_url: http.auth_url.clone().filter(|_| keeps_auth_url),
        no_login_from: Vec::new(),
        client_ca: None,
        client_crl: None,
        proxy_protocol_from: Vec::new(),
        match_headers: Vec::new(),
        sticky_by: None,
        access_log: false,
        request_limits: Vec::new(),
        client_requests: None,
        forwarded_only: false,
        drop_abandoned: false,
        retries: Some(0),
        ..http
    };
    Service {
        vips: Vec::new(),
        allow: Vec::new(),
        deny: Vec::new(),
        client_rate: None,
        no_limit_from: Vec::new(),
        scheduler: Scheduler::RoundRobin,
        persistence_ms: None,
        persistence_with: None,
        http: Some(http),
        ..service.clone()
    }
}

fn create_sockets(count: usize, run_dir: &Path) -> io::Result<Vec<InterFrontendSocket>> {
    let _turn = lock(&SOCKET_DIRECTORY);
    let directory = run_dir.join("visit");
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    let sockets = (0..count).map(|_| InterFrontendSocket::new(&directory)).collect();
    std::fs::remove_dir(&directory)?;
    sockets
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use komainu_config::document;

    use super::*;

    #[test]
    fn copy_responds_while_the_daemon_has_many_open_files() {
        let text = "[[group]]\nname = 'web'\nvips = ['192.0.2.100']\n\
                    [[service]]\nname = 'a'\ngroup = 'web'\nvip = '192.0.2.100'\nport = 80\nmode = 'http'\n\
                    http = { responses = ['/* 200 hello'] }\n";
        let plan = SiteCopyPlan {
            site: document::parse("services.toml", text).unwrap().document.services.remove(0),
            neighbours: Vec::new(),
            backend_by_client_port: BTreeMap::new(),
            keeps_auth_url: false,
        };
        let run_dir = std::env::temp_dir().join(format!("komainu-site-copy-{}", std::process::id()));
        let _open_files: Vec<File> = (0..400).map(|_| File::open("/dev/null").unwrap()).collect();

        let copy = SiteCopy::start(&plan, &run_dir).unwrap();
        std::fs::remove_dir(&run_dir).unwrap();

        let mut stream = UnixStream::connect(&copy.socket_paths()[&80]).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let request =
            "PROXY TCP4 192.0.2.10 192.0.2.100 40000 80\r\nGET / HTTP/1.0\r\nHost: a.example\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        let outcome = stream.read_to_string(&mut response);
        assert!(response.contains("hello"), "{outcome:?} {response:?} {:?}", copy.stop());
    }
}
