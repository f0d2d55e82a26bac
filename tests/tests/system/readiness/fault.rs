//! Injects and repairs the balancer faults that the readiness tests use.

use std::fs;
use std::process::Command;

use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT};
use komainu_tests::data_path_faults::{StoppedEngineThread, detach_ebpf_program};
use komainu_tests::http_service::proxy_pids;
use komainu_tests::{bird, faults};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::fixture::{
    REAL_HAPROXY_WRAPPER_SCRIPT, ReadinessFixture, SERVICE_NETWORK_BACKEND_NAMES, write_script,
};
use super::matrix::Fault;

/// The PID of a stopped proxy. Dropping it resumes the proxy, which could otherwise not exit with its daemon.
pub struct HungProxy(i32);

impl Drop for HungProxy {
    fn drop(&mut self) {
        // The daemon may have killed the proxy already.
        let _ = kill(Pid::from_raw(self.0), Signal::SIGCONT);
    }
}

impl ReadinessFixture {
    pub fn inject_fault(&mut self, fault: Fault, node: &str) {
        if let Some(shared) = self.shared_fault(fault, node) {
            shared.inject(&mut self.test_bed.cluster).unwrap();
            return;
        }
        let cluster = &self.test_bed.cluster;
        match fault {
            Fault::DefaultRouteLost => {
                self.test_bed.host(node).remove_route(self.default_route(node)).unwrap()
            }
            Fault::DataPathDetached => detach_ebpf_program(self.test_bed.host(node)),
            Fault::DataPathHung => {
                let thread = StoppedEngineThread::stop(cluster.node_process(node).pid());
                self.stopped_engine_threads.insert(node.to_owned(), thread);
            }
            Fault::ProxyDead => {
                write_script(&self.host_file_path(node, "sbin/haproxy"), "#!/bin/sh\nexit 1\n");
                self.signal_proxies(node, Signal::SIGKILL);
            }
            Fault::ProxyHung => {
                let pids = proxy_pids(&self.test_bed, node);
                self.hung_proxies.extend(pids.into_iter().map(HungProxy));
                self.signal_proxies(node, Signal::SIGSTOP);
            }
            Fault::ProgramDead => _ = self.tracked_programs[node].sigkill(),
            Fault::ProgramHung => self.tracked_programs[node].signal(Signal::SIGSTOP),
            Fault::RoutingDead => _ = self.bird_processes[node].sigkill(),
            Fault::RoutingHung => self.bird_processes[node].signal(Signal::SIGSTOP),
            Fault::SessionDown => {
                self.run_birdc(
                    node,
                    &["disable", if self.vip.is_ipv4() { "router1v4" } else { "router1v6" }],
                );
            }
            Fault::WrongTable => {
                let file = self.host_file_path(node, "bird.conf");
                let text = fs::read_to_string(&file).unwrap();
                fs::write(file, text.replace("kernel table 177", "kernel table 178")).unwrap();
                self.run_birdc(node, &["configure"]);
            }
            Fault::TableFlushed => _ = self.run_ip_command(node, "route flush table 177"),
            Fault::HostDeviceDown => _ = self.run_ip_command(node, "link set kmhost0 down"),
            Fault::HookFails => self.install_owner_hook(node, false),
            Fault::HookHung => write_script(&self.host_file_path(node, "hook"), "#!/bin/sh\nexec sleep 60\n"),
            Fault::Removed => {
                let other = self.test_bed.other_balancer(node);
                cluster.cli_expect_success(&other, &["node", "drain", node]).unwrap();
                cluster.cli_expect_success(&other, &["node", "leave", node]).unwrap();
            }
            _ => unreachable!("{fault:?} is a shared fault"),
        }
    }

    /// Undoes an injected fault from which the node cannot recover on its own.
    pub fn repair_fault(&mut self, fault: Fault, node: &str) {
        if let Some(shared) = self.shared_fault(fault, node) {
            return shared.repair(&mut self.test_bed.cluster).unwrap();
        }
        match fault {
            Fault::DefaultRouteLost => self.test_bed.host(node).add_route(self.default_route(node)).unwrap(),
            Fault::DataPathHung => _ = self.stopped_engine_threads.remove(node),
            Fault::ProxyDead => {
                write_script(&self.host_file_path(node, "sbin/haproxy"), REAL_HAPROXY_WRAPPER_SCRIPT)
            }
            Fault::ProgramDead => self.start_tracked_program(node),
            Fault::ProgramHung => self.tracked_programs[node].signal(Signal::SIGCONT),
            Fault::RoutingDead | Fault::RoutingHung | Fault::SessionDown | Fault::WrongTable => {
                self.start_bird(node)
            }
            _ => {}
        }
    }

    /// Returns the fault of the shared set that `fault` stands for. The others break one part of a balancer.
    fn shared_fault(&self, fault: Fault, node: &str) -> Option<faults::Fault> {
        let lab = &self.test_bed.cluster.lab;
        let backend_network = if self.is_one_armed { SERVICE_SEGMENT } else { INSIDE_SEGMENT };
        Some(match fault {
            Fault::BackendLinkDown => faults::Fault::unplugged(node, backend_network),
            Fault::BackendPathDrops if self.is_one_armed => {
                faults::Fault::partition(node, &SERVICE_NETWORK_BACKEND_NAMES, SERVICE_SEGMENT)
            }
            Fault::BackendPathDrops => faults::Fault::dead_switch_port(lab, node, INSIDE_SEGMENT),
            Fault::ServiceLinkDown => faults::Fault::unplugged(node, SERVICE_SEGMENT),
            Fault::ServicePathDrops => faults::Fault::dead_switch_port(lab, node, SERVICE_SEGMENT),
            Fault::DaemonKilled => faults::Fault::Crash(node.to_owned()),
            Fault::DaemonHung => faults::Fault::Freeze(node.to_owned()),
            _ => return None,
        })
    }

    /// Signals the HAProxy processes that are children of the node's daemon.
    fn signal_proxies(&self, node: &str, signal: Signal) {
        let pids = proxy_pids(&self.test_bed, node);
        assert!(!pids.is_empty(), "{node} runs no proxy");
        pids.into_iter().for_each(|pid| kill(Pid::from_raw(pid), signal).unwrap());
    }

    fn run_birdc(&self, node: &str, args: &[&str]) {
        let socket = bird::control_socket_path(&self.test_bed.cluster.lab, node);
        let output = Command::new("/usr/sbin/birdc").arg("-s").arg(socket).args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
