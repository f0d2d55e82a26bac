//! Sample configurations for the tests of this crate and of the protocol.

use komainu_proto::domain::{
    Backend, CheckType, DeadBackend, Document, Group, HealthCheck, Mode, Protocol, Scheduler, Service,
    UdpFlows,
};

pub(crate) fn test_vip_group(name: &str, last: u8) -> Group {
    Group {
        name: name.to_owned(),
        vips: vec![[192, 0, 2, last].into(), [0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(last)].into()],
        inside_vips: vec![[10, 0, 0, last].into()],
        snat: vec![[198, 51, 100, last].into()],
        ..Group::default()
    }
}

pub(crate) fn test_backend(name: &str, last: u8) -> Backend {
    Backend {
        name: name.to_owned(),
        address: [203, 0, 113, last].into(),
        port: 8080,
        weight: 1,
        admin: None,
        backup: false,
        dns_name: None,
        addresses: Vec::new(),
        health_port: None,
        internal_name: None,
    }
}

pub(crate) fn test_service(name: &str, group: &str, vip: u8, port: u16) -> Service {
    Service {
        name: name.to_owned(),
        group: group.to_owned(),
        vip: [192, 0, 2, vip].into(),
        port,
        protocol: Protocol::Tcp,
        mode: Mode::Nat,
        scheduler: Scheduler::Maglev,
        dead_backend: DeadBackend::Reset,
        udp_flows: UdpFlows::Table,
        tcp_idle_ms: 60_000,
        udp_idle_ms: 30_000,
        allow: Vec::new(),
        deny: Vec::new(),
        client_rate: None,
        no_limit_from: Vec::new(),
        slow_start_ms: None,
        encapsulation: None,
        last_port: None,
        vips: Vec::new(),
        health: HealthCheck { kind: CheckType::Http, ..HealthCheck::former_default() },
        backends: vec![test_backend("be1", 1), test_backend("be2", 2), test_backend("be3", 3)],
        http: None,
        ..Service::default()
    }
}

/// Returns a configuration with one group, and one service `web` with three backends.
pub fn three_backend_document() -> Document {
    Document { groups: vec![test_vip_group("web", 100)], services: vec![test_service("web", "web", 100, 80)] }
}
