//! Injects and repairs the balancer faults that the readiness tests use.

use std::fs;
use std::process::Command;

use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT};
use komainu_tests::bird;
use komainu_tests::data_path_faults::{StoppedEngineThread, detach_ebpf_program};
use komainu_tests::http_service::proxy_pids;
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
        let cluster = &self.test_bed.cluster;
        match fault {
            Fault::BackendLinkDown => cluster.lab.unplug_cable(node, self.backend_segment()).unwrap(),
            Fault::BackendPathDrops if self.is_one_armed => {
                for backend in SERVICE_NETWORK_BACKEND_NAMES {
                    cluster.lab.partition(node, backend, SERVICE_SEGMENT).unwrap();
                }
            }
            Fault::BackendPathDrops => cluster.lab.block_switch_port(node, INSIDE_SEGMENT).unwrap(),
            Fault::ServiceLinkDown => cluster.lab.unplug_cable(node, SERVICE_SEGMENT).unwrap(),
            Fault::ServicePathDrops => cluster.lab.block_switch_port(node, SERVICE_SEGMENT).unwrap(),
            Fault::DefaultRouteLost => {
                self.test_bed.host(node).remove_route(self.default_route(node)).unwrap()
            }
            Fault::DataPathDetached => detach_ebpf_program(self.test_bed.host(node)),
            Fault::DataPathHung => {
                let thread = StoppedEngineThread::stop(cluster.node_process(node).pid());
                self.stopped_engine_threads.insert(node.to_owned(), thread);
            }
            Fault::DaemonKilled => _ = self.test_bed.cluster.sigkill(node),
            Fault::DaemonHung => cluster.send_signal_to_node(node, Signal::SIGSTOP),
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
        }
    }

    /// Undoes an injected fault from which the node cannot recover on its own.
    pub fn repair_fault(&mut self, fault: Fault, node: &str) {
        let cluster = &self.test_bed.cluster;
        match fault {
            Fault::BackendLinkDown => cluster.lab.plug_cable(node, self.backend_segment()).unwrap(),
            Fault::BackendPathDrops if self.is_one_armed => {
                for backend in SERVICE_NETWORK_BACKEND_NAMES {
                    cluster.lab.heal_partition(node, backend, SERVICE_SEGMENT).unwrap();
                }
            }
            Fault::BackendPathDrops => cluster.lab.unblock_switch_port(node, INSIDE_SEGMENT).unwrap(),
            Fault::ServiceLinkDown => cluster.lab.plug_cable(node, SERVICE_SEGMENT).unwrap(),
            Fault::ServicePathDrops => cluster.lab.unblock_switch_port(node, SERVICE_SEGMENT).unwrap(),
            Fault::DefaultRouteLost => self.test_bed.host(node).add_route(self.default_route(node)).unwrap(),
            Fault::DataPathHung => _ = self.stopped_engine_threads.remove(node),
            Fault::DaemonKilled => self.test_bed.cluster.start(node).unwrap(),
            Fault::DaemonHung => cluster.send_signal_to_node(node, Signal::SIGCONT),
            Fault::ProxyDead => {
                write_script(&self.host_file_path(node, "sbin/haproxy"), REAL_HAPROXY_WRAPPER_SCRIPT)
            }
            Fault::ProgramDead => self.start_tracked_program(node),
            Fault::ProgramHung => self.tracked_programs[node].signal(Signal::SIGCONT),
            Fault::RoutingDead | Fault::RoutingHung | Fault::SessionDown | Fault::WrongTable => {
                self.start_bird(node)
            }
            Fault::DataPathDetached
            | Fault::ProxyHung
            | Fault::TableFlushed
            | Fault::HostDeviceDown
            | Fault::HookFails
            | Fault::HookHung
            | Fault::Removed => {}
        }
    }

    fn backend_segment(&self) -> &'static str {
        if self.is_one_armed { SERVICE_SEGMENT } else { INSIDE_SEGMENT }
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
