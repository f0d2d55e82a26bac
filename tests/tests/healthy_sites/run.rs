//! Sends the traffic of a site through Komainu and through two plain balancers, side by side.

use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result};
use komainu_lab::Lab;
use komainu_tests::faults::wire::Wire;
use tokio::runtime::Runtime;

use crate::backend::{Application, Backend};
use crate::client::{User, send_traffic};
use crate::clock::Clock;
use crate::judge::{Comparison, Record};
use crate::model::schedule::BANNED_USER;
use crate::model::{Side, Site};
use crate::network::{self, BALANCER_HOST, CLIENT_HOST, SERVICE_PORT, backend_host};
use crate::placement::place_users;
use crate::{firewall, komainu, plain, wire};

/// Returns what the clients and backends saw, and what Komainu logged during the traffic.
pub fn run_site(site: &Site, service_toml: &str) -> Result<(Comparison, String)> {
    let (lab, mut komainu_run) = Run::prepare(site)?;
    let cluster = komainu::start(lab, site, service_toml)?;
    let start_plain = || -> Result<_> {
        let (lab, mut run) = Run::prepare(site)?;
        let balancer = plain::start(&lab, site)?;
        run.place_users(&lab).context("failed to start the plain balancer")?;
        Ok((run, balancer, lab))
    };
    let (first, second) = (start_plain()?, start_plain()?);
    komainu_run.place_users(&cluster.lab).with_context(|| cluster.log_tails())?;
    let old_log_bytes = cluster.node_log(BALANCER_HOST).len();
    // The runs start together, so that a stall of the machine hits all of them.
    let [komainu, first, second] = thread::scope(|scope| {
        [&komainu_run, &first.0, &second.0]
            .map(|run| scope.spawn(|| run.send_traffic()))
            .map(|run| run.join().unwrap())
    });
    let log = cluster.node_log(BALANCER_HOST).split_off(old_log_bytes);
    Ok((Comparison { komainu: komainu?, plain: [first?, second?] }, log))
}

/// The clients, backends and wires around one balancer. They end when the run is dropped.
pub struct Run {
    site: Site,
    runtime: Runtime,
    pub clock: Clock,
    application: Arc<Application>,
    users: Vec<User>,
    _wires: Vec<Wire>,
}

impl Run {
    /// Builds the network, and starts the backends and the wires.
    pub fn prepare(site: &Site) -> Result<(Lab, Run)> {
        let lab = network::build(site)?;
        let clients = lab.host(CLIENT_HOST).namespace().clone();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .on_thread_start(move || clients.enter().unwrap())
            .enable_all()
            .build()?;
        let (clock, application) = (Clock::default(), Arc::default());
        let context = runtime.enter();
        for index in 0..site.config.all_backends() {
            let host = lab.host(&backend_host(index));
            Backend::start(host, SERVICE_PORT, index, &site.quirks, &clock, &application)?;
        }
        let mut wires = Vec::new();
        for side in [Side::Clients, Side::Backends].into_iter().filter(|side| site.has_network_quirk(*side)) {
            wires.push(wire::start(&lab, site, side, clock.clone())?);
        }
        drop(context);
        Ok((lab, Run { site: site.clone(), runtime, clock, application, users: Vec::new(), _wires: wires }))
    }

    /// Places the users, and then activates the bans and firewalls, which need their addresses.
    pub fn place_users(&mut self, lab: &Lab) -> Result<()> {
        self.users = self.on_client_host(place_users(self.site.clone()))??;
        let banned_address = *self.application.banned_address.get_or_init(|| self.users[BANNED_USER].address);
        (0..self.site.config.all_backends()).try_for_each(|index| {
            firewall::load(lab.host(&backend_host(index)), index, &self.site.quirks, banned_address)
        })
    }

    pub fn send_traffic(&self) -> Result<Record> {
        self.clock.start();
        let exchanges =
            self.on_client_host(send_traffic(self.site.clone(), self.users.clone(), self.clock.clone()))?;
        Ok(Record { exchanges, requests_that_ran_twice: self.application.requests_that_ran_twice() })
    }

    /// Sends another round of traffic. The quirks that were limited in time do not recur.
    pub fn send_more_traffic(&mut self) -> Result<()> {
        self.site.traffic_seed = self.site.traffic_seed.wrapping_add(1);
        let clock = Clock::default();
        clock.start();
        self.on_client_host(send_traffic(self.site.clone(), self.users.clone(), clock)).map(drop)
    }

    /// Runs `task` on the runtime's own thread, because only that thread is in the clients' namespace.
    pub fn on_client_host<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T> {
        Ok(self.runtime.block_on(self.runtime.spawn(task))?)
    }
}
