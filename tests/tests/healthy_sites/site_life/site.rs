//! A running site: the pair, its backends and its clients, with the tools that the actions share.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use komainu_lab::Host;
use komainu_lab::cluster::{
    CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, Cluster, find_binary_under_test, wait_for,
};
use komainu_tests::faults::Injector;
use komainu_tests::kit::tls;
use komainu_tests::machine::kill_all_processes;
use komainu_tests::node_setup::set_up_nodes;
use komainu_tests::pki::CertificateAuthority;

use super::clients;
use super::configuration::{Configuration, GROUP, SMALL_SITES_MACHINE};
use super::ledger::Ledger;
use super::losses::Allowances;
use super::plan::{BALANCERS, Plan, Release};
use super::servers::Servers;
use super::verdicts::VerdictRecord;
use crate::model::{HealthCheck, Mode};
use crate::network::{CLIENT_HOST, build_with_pair, plain_site};

/// Many sites share the CPUs, so a lease must outlast a short stall of the machine.
const TIMING_TOML: &str = "[timing]\nbeat_ms = 100\nlease_ms = 500\nelection_ms = [700, 900]\n";
/// The longest election timeout of [`TIMING_TOML`].
pub const ELECTION_TIME: Duration = Duration::from_millis(900);
/// The proxies follow the cluster's state within this time.
const PROXY_DELAY: Duration = Duration::from_secs(1);
/// A verification may take two minutes.
const COMMAND_TIME_LIMIT: Duration = Duration::from_secs(140);
const JOURNAL_FILE: &str = "journal";

pub struct Site {
    pub ledger: Arc<Ledger>,
    pub configuration: Configuration,
    pub servers: Servers,
    pub allowances: Allowances,
    pub verdicts: Vec<VerdictRecord>,
    /// When the latest drain ended, by the indexes of the service and the machine.
    pub drained_at: BTreeMap<(usize, usize), Duration>,
    pub authority: CertificateAuthority,
    pub injector: Injector,
    /// The measure and the description of each fault that an action has found.
    misses: Mutex<Vec<(&'static str, String)>>,
    /// The events of the life, with their times. It is a file, so that it can be followed while the life goes on.
    journal: File,
    pub cluster: Cluster,
}

pub fn balancer_name(index: usize) -> String {
    format!("lb{}", index + 1)
}

impl Site {
    /// Sets the pair up as an administrator does, and waits until every client has reached a backend.
    pub fn start(plan: &Plan) -> Result<Site> {
        // The backends of mode `dsr` also suit the other modes.
        let hosts = plain_site(Mode::Dsr, SMALL_SITES_MACHINE + 1, HealthCheck::Http);
        let lab = build_with_pair(&hosts, plan.has_witness)?;
        let ledger = Arc::new(Ledger::new(clients::profiles(&plan.services)));
        let mut site = Site {
            configuration: Configuration::new(&plan.services),
            servers: Servers::new(&lab, &ledger)?,
            ledger,
            allowances: Allowances::default(),
            verdicts: Vec::new(),
            drained_at: BTreeMap::new(),
            authority: CertificateAuthority::new("site authority"),
            injector: Injector::with_switch_filter(&lab)?,
            misses: Mutex::default(),
            journal: File::create(lab.dir().join(JOURNAL_FILE))?,
            cluster: Cluster::new(lab, find_binary_under_test()?)?,
        };
        for (service, machine) in site.configuration.backends() {
            site.servers.start(service, machine, Release::Good)?;
        }
        set_up_nodes(&mut site.cluster, |cluster, node| Ok(cluster.append_node_config(node, TIMING_TOML)?))?;
        site.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT)?;
        site.cluster.set_cli_timeout(COMMAND_TIME_LIMIT);
        site.add_certificate()?;
        site.apply()?;
        site.wait_until_both_balancers_are_ready()?;
        sleep(PROXY_DELAY);
        let tls = tls::trusting(&site.authority.certificate_pem());
        clients::start(site.client_host(), &site.ledger, &tls, plan.has_new_users);
        wait_for("every client to reach a backend", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let waiting =
                site.ledger.clients.iter().find(|client| site.ledger.count_arrivals_of(client.id) == 0);
            waiting.map_or(Ok(()), |client| Err(format!("{client} has not")))
        })?;
        Ok(site)
    }

    pub fn now(&self) -> Duration {
        self.ledger.now()
    }

    /// Converts a recent instant to the time of the ledger.
    pub fn time_of(&self, instant: Instant) -> Duration {
        self.now().saturating_sub(instant.elapsed())
    }

    pub fn client_host(&self) -> &Host {
        self.cluster.lab.host(CLIENT_HOST)
    }

    pub fn note(&self, text: String) {
        writeln!(&self.journal, "{:.1?}: {text}", self.now()).unwrap();
    }

    /// Records a fault of Komainu. The life goes on, so that one run shows all of its faults.
    pub fn report(&self, measure: &'static str, text: String) {
        self.note(format!("MISS: {text}"));
        self.misses.lock().unwrap().push((measure, format!("{:.1?}: {text}", self.now())));
    }

    /// Reports a fault unless `check` passes within `limit`.
    pub fn expect_within(
        &self,
        measure: &'static str,
        limit: Duration,
        check: impl FnMut() -> Result<(), String>,
    ) {
        if let Err(error) = wait_for(measure, limit, check) {
            self.report(measure, error.to_string());
        }
    }

    pub fn misses(&self) -> Vec<(&'static str, String)> {
        self.misses.lock().unwrap().clone()
    }

    pub fn journal(&self) -> Result<String> {
        Ok(fs::read_to_string(self.cluster.lab.dir().join(JOURNAL_FILE))?)
    }

    /// Runs a command on the first balancer that is running.
    pub fn try_command(&self, arguments: &[&str]) -> Result<CliOutput> {
        Ok(self.cluster.run_cli_on_node(&self.cluster.running_nodes()[0], arguments)?)
    }

    pub fn command(&self, arguments: &[&str]) -> Result<CliOutput> {
        Ok(self.try_command(arguments)?.require_success(&arguments.join(" "))?)
    }

    pub fn try_apply(&self, options: &[&str]) -> Result<CliOutput> {
        let file = self.cluster.lab.dir().join("services.toml");
        fs::write(&file, self.configuration.to_toml()?)?;
        self.try_command(&[&["apply", "-f", &file.display().to_string()], options].concat())
    }

    pub fn apply(&self) -> Result<CliOutput> {
        Ok(self.try_apply(&[])?.require_success("apply")?)
    }

    pub fn owner(&self) -> Result<usize> {
        let owner = self.cluster.wait_for_owner(GROUP, CLUSTER_STATE_WAIT_TIMEOUT)?;
        Ok((0..BALANCERS).position(|index| balancer_name(index) == owner).unwrap())
    }

    /// Waits as a careful administrator does before the next step.
    pub fn wait_until_both_balancers_are_ready(&self) -> Result<()> {
        let check = |node: &str| -> Result<()> {
            let status = self.cluster.status(node)?;
            ensure!(status.owner(GROUP).is_some() && !status.cluster.solo, "{node} has not joined");
            ensure!(status.all_backends_up(), "a backend is not up");
            for member in &status.cluster.members {
                ensure!(member.alive && member.voter, "{} is no voter", member.name);
                ensure!(
                    member.fit != Some(false) || member.name == "wit",
                    "{}: {}",
                    member.name,
                    member.unfit_reason
                );
            }
            ensure!(!status.has_warning("proxy_failed"), "a proxy is not running");
            Ok(())
        };
        wait_for("both balancers", CLUSTER_STATE_WAIT_TIMEOUT, || {
            (0..BALANCERS)
                .try_for_each(|index| check(&balancer_name(index)))
                .map_err(|error| format!("{error:#}"))
        })?;
        Ok(())
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.ledger.close();
        kill_all_processes(&self.cluster.lab);
    }
}
