//! Starts the measured systems, and reads the state of their connection tables.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use komainu_lab::{Host, Lab};
use komainu_packet::lane::SharedPacketDataPath;

use super::Overload;
use super::conntrackd::{ConntrackdPair, received_connection_count};
use crate::bench::baselines;
use crate::bench::generator::{GeneratorSettings, SERVICE_PORT, TrafficGenerator, VIP, all_backends};
use crate::bench::pair::{self, OWNER, Pair, PairService, STANDBY};
use crate::bench::wire::{self, CpuLayout, Forwarder, TrafficLoad};

/// How a forwarder runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Deployment<'a> {
    /// The kernel forwards without Komainu.
    Kernel,
    /// The same, and conntrackd copies the connections to a standby.
    KernelWithStandby,
    /// A data path runs in this process, without a daemon or a standby.
    DataPathOnly,
    /// Two balancers and a witness run this binary.
    Cluster(Option<&'a Path>),
}

/// A running system.
pub(super) enum Balancer {
    Nftables(Option<ConntrackdPair>, Lab),
    DataPath(SharedPacketDataPath, Lab),
    Cluster(Pair),
}

/// The state of a system's connection table.
pub(super) struct TableState {
    pub(super) flows: f64,
    standby: Option<StandbyState>,
}

struct StandbyState {
    adopted_flows: f64,
    full_synchronisations: f64,
}

impl TableState {
    /// Fails unless the standby has received the `connections` that were opened since `before`.
    pub(super) fn ensure_standby_kept_up(&self, before: &TableState, connections: f64) -> Result<()> {
        let (Some(now), Some(before)) = (&self.standby, &before.standby) else { return Ok(()) };
        let adopted = now.adopted_flows - before.adopted_flows;
        let repeated = now.full_synchronisations - before.full_synchronisations;
        ensure!(
            repeated == 0.0 && adopted >= 0.9 * connections,
            Overload(format!(
                "the standby fell behind: it adopted {adopted} updates for {connections} connections, with \
                 {repeated} full synchronisations"
            ))
        );
        Ok(())
    }
}

impl Balancer {
    /// Starts a system, and the generator at the other end of its cable. Idle and closed connections expire
    /// after `timeout`.
    pub(super) fn start(
        forwarder: Forwarder,
        deployment: Deployment<'_>,
        timeout: Duration,
    ) -> Result<(Balancer, TrafficGenerator)> {
        let backends: Vec<IpAddr> = all_backends();
        let settings: GeneratorSettings =
            forwarder.generator_settings(TrafficLoad::NewConnections, CpuLayout::ForwardOnCpuZero);
        if let Deployment::Cluster(binary) = deployment {
            let binary: &Path = binary.context("there is no komainu binary: build it or set KOMAINU_BIN")?;
            let service: PairService<'_> =
                PairService { forwarder, backends: &backends, timeout: Some(timeout) };
            let (pair, generator) = Pair::start(binary, service, settings)?;
            return Ok((Balancer::Cluster(pair), generator));
        }
        let has_daemons = matches!(deployment, Deployment::KernelWithStandby);
        let lab = Lab::build(&pair::topology(has_daemons))?;
        let host = lab.host(OWNER);
        let mut generator = TrafficGenerator::attach(lab.host("ends"), host, &backends, settings)?;
        let balancer = match forwarder {
            Forwarder::Nftables => {
                generator.attach_xdp("pass", host)?;
                baselines::configure_dnat(host, (VIP, SERVICE_PORT).into(), &backends)?;
                let seconds = timeout.as_secs().to_string();
                host.set_sysctl("netfilter/nf_conntrack_tcp_timeout_time_wait", &seconds)?;
                let standby =
                    has_daemons.then(|| ConntrackdPair::start(&lab, [OWNER, STANDBY])).transpose()?;
                Balancer::Nftables(standby, lab)
            }
            Forwarder::Komainu(kind, mode) => {
                let mut plan = wire::forwarding_plan(mode, None, &backends);
                plan.services[0].tcp_idle_timeout = timeout;
                Balancer::DataPath(wire::start_data_path(&mut generator, host, kind, plan, |_| Ok(()))?, lab)
            }
            other => bail!("{} needs daemons", other.name()),
        };
        Ok((balancer, generator))
    }

    /// Returns the host that forwards.
    pub(super) fn host(&self) -> &Host {
        match self {
            Balancer::Nftables(_, lab) | Balancer::DataPath(_, lab) => lab.host(OWNER),
            Balancer::Cluster(pair) => pair.host(),
        }
    }

    /// Returns the processes of the owner and of the standby.
    pub(super) fn daemon_pids(&self) -> [Vec<i32>; 2] {
        match self {
            Balancer::Cluster(pair) => [0, 1].map(|node| vec![pair.pids()[node]]),
            Balancer::Nftables(Some(conntrackd), _) => conntrackd.pids(),
            Balancer::Nftables(None, _) | Balancer::DataPath(..) => Default::default(),
        }
    }

    /// Returns the processes of all nodes.
    pub(super) fn all_pids(&self) -> Vec<i32> {
        match self {
            Balancer::Cluster(pair) => pair.pids().to_vec(),
            _ => self.daemon_pids().concat(),
        }
    }

    pub(super) fn table_state(&self) -> Result<TableState> {
        let (flows, standby) = match self {
            Balancer::Nftables(conntrackd, lab) => {
                let received =
                    conntrackd.as_ref().map(|_| received_connection_count(lab, STANDBY)).transpose()?;
                let standby =
                    received.map(|adopted_flows| StandbyState { adopted_flows, full_synchronisations: 0.0 });
                let read = || fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count");
                (self.host().run_in_namespace(read)?.trim().parse()?, standby)
            }
            Balancer::DataPath(data_path, _) => (data_path.counters().flows as f64, None),
            Balancer::Cluster(pair) => {
                let standby = StandbyState {
                    adopted_flows: pair.metric(STANDBY, "komainu_flow_sync_flows_total{what=\"adopted\"}")?,
                    full_synchronisations: pair.metric(OWNER, "komainu_flow_sync_full_total")?,
                };
                (pair.metric(OWNER, "komainu_flows")?, Some(standby))
            }
        };
        Ok(TableState { flows, standby })
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        if let Balancer::DataPath(data_path, _) = self {
            data_path.stop();
        }
    }
}
