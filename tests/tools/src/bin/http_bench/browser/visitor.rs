//! Runs Chromium on a site whose first page follows a link at an agreed time.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::{Lab, Process};
use komainu_tests::kit::{Backend, Behaviour, Reply};
use komainu_tests::vip;
use nix::sys::signal::Signal;

use super::pair::HOST_NAME;
use crate::backend::backend_address;
use crate::programs::CHROMIUM;

const FIRST_PAGE: &str = "<!doctype html><a href='/next'>Next</a><script>
fetch('/click-time').then((response) => response.text()).then((time) =>
  setTimeout(() => document.links[0].click(), time - Date.now()));
</script>";
/// This page reports the time from the click to the end of its own response.
const NEXT_PAGE: &str = "<!doctype html><script>
onload = () => fetch('/waited/' + Math.round(performance.getEntriesByType('navigation')[0].responseEnd));
</script>";
/// Without `--disable-auto-reload`, the browser would replace an error page, and the reload would count as the click.
const CHROMIUM_OPTIONS: [&str; 10] = [
    "--headless",
    "--no-sandbox",
    "--no-first-run",
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-auto-reload",
    "--ignore-certificate-errors",
];
/// How long the browser gets to end its child processes.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Visitor {
    browser: Process,
    _backend: Backend,
    click_times: Receiver<SystemTime>,
    waits: Receiver<Duration>,
}

impl Visitor {
    /// Starts the backend and the browser, which clicks `click_after` the first page has loaded.
    pub fn open_site(lab: &Lab, click_after: Duration) -> Result<Visitor> {
        let (click_sender, click_times) = mpsc::channel::<SystemTime>();
        let (wait_sender, waits) = mpsc::channel::<Duration>();
        let site: Behaviour = serve_site(click_after, click_sender, wait_sender);
        let address: SocketAddr = backend_address(lab);
        let backend: Backend = lab.host("be1").run_in_namespace(|| Backend::start(address, site))?;
        Ok(Visitor { browser: start_chromium(lab)?, _backend: backend, click_times, waits })
    }

    /// Returns `lead` before the click.
    pub fn sleep_until_before_click(&self, lead: Duration) -> Result<()> {
        let click_time: SystemTime = self.receive(&self.click_times, "first")?;
        let target: SystemTime = click_time - lead;
        std::thread::sleep(target.duration_since(SystemTime::now())?);
        ensure!(SystemTime::now() < click_time, "the benchmark missed the click: run it on a quiet machine");
        Ok(())
    }

    /// Returns the time from the click to the arrival of the page. An error page is an error.
    pub fn wait_for_next_page(&self) -> Result<Duration> {
        self.receive(&self.waits, "next")
    }

    fn receive<T>(&self, reports: &Receiver<T>, page: &str) -> Result<T> {
        reports.recv_timeout(CLUSTER_STATE_WAIT_TIMEOUT).with_context(|| {
            let log: String = fs::read_to_string(self.browser.log_path()).unwrap_or_default();
            format!("the browser failed to load the {page} page:\n{log}")
        })
    }
}

impl Drop for Visitor {
    fn drop(&mut self) {
        self.browser.signal(Signal::SIGTERM);
        self.browser.wait(EXIT_TIMEOUT);
    }
}

fn serve_site(click_after: Duration, click_times: Sender<SystemTime>, waits: Sender<Duration>) -> Behaviour {
    let page = |html: &str| Reply::ok(html).header("Content-Type: text/html");
    // Sending fails only after the round has ended.
    Behaviour::http(move |request| match request.path() {
        "/" => page(FIRST_PAGE),
        "/next" => page(NEXT_PAGE),
        "/click-time" => {
            let time: SystemTime = SystemTime::now() + click_after;
            let _ = click_times.send(time);
            Reply::ok(&time.duration_since(UNIX_EPOCH).unwrap().as_millis().to_string())
        }
        path => {
            if let Some(milliseconds) = path.strip_prefix("/waited/").and_then(|text| text.parse().ok()) {
                let _ = waits.send(Duration::from_millis(milliseconds));
            }
            Reply::ok("")
        }
    })
}

/// The browser runs as root, which rules out its sandbox. It can reach nothing but the lab.
fn start_chromium(lab: &Lab) -> Result<Process> {
    let home: PathBuf = lab.dir().join("browser");
    fs::create_dir(&home)?;
    let mut chromium: Command = Command::new(CHROMIUM.find()?);
    chromium.env("HOME", &home).args(CHROMIUM_OPTIONS);
    chromium.arg(format!("--user-data-dir={}", home.display()));
    chromium.arg(format!("--host-resolver-rules=MAP {HOST_NAME} {}, MAP * ~NOTFOUND", vip(0)));
    chromium.arg(format!("https://{HOST_NAME}/"));
    Ok(lab.host("client").start_process("chromium", chromium, &lab.dir().join("chromium.log"))?)
}
