//! Converts the cluster configuration between `komainu.admin.v1` messages and [`crate::domain`]
//! types.
//!
//! Conversion to a message cannot fail. Conversion from a message checks individual values
//! (addresses, ports and keywords) and fills in defaults. The cluster's state machine validates the
//! configuration as a whole.

use super::ConvertError;
use super::keys::{
    ProtobufConvertible, addresses_to_strings, convert, convert_port, parse_address, parse_addresses,
};
use crate::domain::{
    Announce, BackendProtocol, BackendTls, DEFAULT_TCP_IDLE_MS, DEFAULT_UDP_IDLE_MS, DEFAULT_WEIGHT,
    DeadBackend, Encapsulation, HashBy, UdpFlows,
};
use crate::network::Network;
use crate::network_entry::NetworkEntry;
use crate::vocabulary::vocabulary;
use crate::{admin as wire, backend_keys, domain, group_keys, health_keys, http_keys, service_keys};

/// Implements the conversions to and from protobuf for each enum of configuration keywords. The
/// domain and protobuf variants have the same names.
macro_rules! impl_enum_conversions {
    ($(
        $(#[$meta:meta])* $name:ident, $field:literal $(, absent $absent:ident)? {
            $($(#[$vmeta:meta])* $variant:ident = $word:literal,)+
        }
    )+) => { $(
        impl From<domain::$name> for wire::$name {
            fn from(value: domain::$name) -> Self {
                match value { $(domain::$name::$variant => wire::$name::$variant),+ }
            }
        }

        impl TryFrom<wire::$name> for domain::$name {
            type Error = ConvertError;

            fn try_from(value: wire::$name) -> Result<Self, ConvertError> {
                match value {
                    wire::$name::Unspecified => None::<Self>$(.or(Some(domain::$name::$absent)))?.ok_or_else(|| {
                        let action = format!("the value is missing: use one of {}", domain::$name::words());
                        ConvertError::new($field, "", action)
                    }),
                    $(wire::$name::$variant => Ok(domain::$name::$variant)),+
                }
            }
        }

        impl domain::$name {
            /// Converts from the protobuf enum number.
            ///
            /// # Errors
            /// Fails if this version does not know the number, or if the value is unspecified and
            /// has no default.
            pub fn from_wire(number: i32) -> Result<Self, ConvertError> {
                wire::$name::try_from(number)
                    .map_err(|_| ConvertError::new($field, number, "this version of Komainu does not support \
                        the value"))?
                    .try_into()
            }

            /// Converts to the protobuf enum number.
            pub fn to_wire(self) -> i32 {
                wire::$name::from(self) as i32
            }
        }

        impl ProtobufConvertible<i32> for domain::$name {
            fn to_message(&self) -> i32 {
                self.to_wire()
            }

            fn from_message(number: &i32, _: &'static str, _: Self) -> Result<Self, ConvertError> {
                Self::from_wire(*number)
            }
        }

        impl ProtobufConvertible<i32> for Option<domain::$name> {
            fn to_message(&self) -> i32 {
                self.map_or(0, domain::$name::to_wire)
            }

            fn from_message(number: &i32, _: &'static str, _: Self) -> Result<Self, ConvertError> {
                (*number != 0).then(|| domain::$name::from_wire(*number)).transpose()
            }
        }
    )+ };
}
vocabulary!(impl_enum_conversions);

impl From<&domain::Document> for wire::Document {
    fn from(document: &domain::Document) -> Self {
        wire::Document {
            groups: document.groups.iter().map(Into::into).collect(),
            services: document.services.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<&wire::Document> for domain::Document {
    type Error = ConvertError;

    fn try_from(document: &wire::Document) -> Result<Self, ConvertError> {
        Ok(domain::Document {
            groups: document
                .groups
                .iter()
                .map(|g| {
                    g.try_into().map_err(|e: ConvertError| e.with_parent_field(&format!("group[{}]", g.name)))
                })
                .collect::<Result<_, _>>()?,
            services: document
                .services
                .iter()
                .map(|s| {
                    s.try_into()
                        .map_err(|e: ConvertError| e.with_parent_field(&format!("service[{}]", s.name)))
                })
                .collect::<Result<_, _>>()?,
        })
    }
}

group_keys!(convert {
    Group,
    to_message(group) {
        name: group.name.clone(),
        vips: addresses_to_strings(&group.vips),
        track: group.track.iter().map(Into::into).collect()
    }
    from_message(group) {
        name: group.name.clone(),
        vips: parse_addresses("vips", &group.vips)?,
        track: convert_group_tracked_checks(group)?
    }
});

impl From<&domain::TrackedCheck> for wire::TrackedCheck {
    fn from(tracked: &domain::TrackedCheck) -> Self {
        wire::TrackedCheck {
            name: tracked.name.clone(),
            address: tracked.address.map(|address| address.to_string()),
            check: Some((&tracked.check).into()),
        }
    }
}

impl TryFrom<&wire::TrackedCheck> for domain::TrackedCheck {
    type Error = ConvertError;

    fn try_from(tracked: &wire::TrackedCheck) -> Result<Self, ConvertError> {
        Ok(domain::TrackedCheck {
            name: tracked.name.clone(),
            address: tracked.address.as_deref().map(|text| parse_address("address", text)).transpose()?,
            check: tracked.check.as_ref().map(domain::HealthCheck::try_from).transpose()?.unwrap_or_default(),
        })
    }
}

fn convert_group_tracked_checks(group: &wire::Group) -> Result<Vec<domain::TrackedCheck>, ConvertError> {
    let converted = group.track.iter().enumerate().map(|(i, tracked)| {
        domain::TrackedCheck::try_from(tracked).map_err(|e| e.with_parent_field(&format!("track[{i}]")))
    });
    converted.collect()
}

service_keys!(convert {
    Service,
    to_message(service) {
        name: service.name.clone(),
        group: service.group.clone(),
        vip: service.vip.to_string(),
        port: service.port.into(),
        last_port: service.last_port.map(Into::into),
        protocol: service.protocol.to_wire(),
        mode: service.mode.to_wire(),
        scheduler: service.scheduler.to_wire(),
        health: Some((&service.health).into()),
        backends: service.backends.iter().map(Into::into).collect(),
        http: service.http.as_ref().filter(|_| service.mode != domain::Mode::Tcp).map(Into::into),
        tcp: service.http.as_ref().filter(|_| service.mode == domain::Mode::Tcp).map(Into::into)
    }
    from_message(service) {
        name: service.name.clone(),
        group: service.group.clone(),
        vip: parse_address("vip", &service.vip)?,
        port: convert_port("port", service.port)?,
        last_port: service.last_port.map(|p| convert_port("last_port", p)).transpose()?,
        protocol: domain::Protocol::from_wire(service.protocol)?,
        mode: domain::Mode::from_wire(service.mode)?,
        scheduler: match service.scheduler {
            0 => domain::Scheduler::usual(domain::Mode::from_wire(service.mode)?),
            scheduler => domain::Scheduler::from_wire(scheduler)?,
        },
        health: match &service.health {
            Some(health) => health.try_into().map_err(|e: ConvertError| e.with_parent_field("health"))?,
            None => domain::HealthCheck::default(),
        },
        backends: service
            .backends
            .iter()
            .map(|b| b.try_into().map_err(|e: ConvertError| e.with_parent_field(&format!("backend[{}]", b.name))))
            .collect::<Result<_, _>>()?,
        http: convert_proxy_settings(service)?
    }
});

health_keys!(convert {
    HealthCheck,
    to_message(check) {
        r#type: check.kind.to_wire(),
        port: check.port.map(Into::into),
        expect_status_min: Some(check.expect_status.0.into()),
        expect_status_max: Some(check.expect_status.1.into())
    }
    from_message(check) {
        kind: domain::CheckType::from_wire(check.r#type)?,
        port: check.port.map(|p| convert_port("port", p)).transpose()?,
        expect_status: {
            let usual = domain::HealthCheck::default().expect_status;
            (
                convert_http_status("expect_status_min", check.expect_status_min, usual.0)?,
                convert_http_status("expect_status_max", check.expect_status_max, usual.1)?,
            )
        }
    }
});

backend_keys!(convert {
    Backend,
    to_message(backend) {
        name: backend.name.clone(),
        address: backend.address.to_string(),
        port: backend.port.into(),
        admin: backend.admin.to_message()
    }
    from_message(backend) {
        name: backend.name.clone(),
        address: match &backend.dns_name {
            Some(_) if backend.address.is_empty() => domain::Backend::default().address,
            _ => parse_address("address", &backend.address)?,
        },
        // Port 0 means no port. Validation checks whether the service allows that.
        port: if backend.port == 0 { 0 } else { convert_port("port", backend.port)? },
        admin: ProtobufConvertible::from_message(&backend.admin, "admin", None)?
    }
});

http_keys!(convert { Http, to_message(http) {} from_message(http) {} });

/// Converts a service's proxy settings. A service in mode `tcp` has them in the protobuf field
/// `tcp`. Other modes use the field `http`.
fn convert_proxy_settings(service: &wire::Service) -> Result<Option<domain::Http>, ConvertError> {
    let mode = domain::Mode::from_wire(service.mode)?;
    let (settings, other, other_name) = match mode {
        domain::Mode::Tcp => (&service.tcp, &service.http, "http"),
        _ => (&service.http, &service.tcp, "tcp"),
    };
    if other.is_some() {
        return Err(ConvertError::new(
            other_name,
            "",
            format!("this configuration section is valid only in mode {other_name}"),
        ));
    }
    let settings = settings.as_ref().map(domain::Http::try_from).transpose();
    settings.map_err(|error| error.with_parent_field(mode.proxy_table()))
}

fn convert_http_status(field: &str, number: Option<u32>, default: u16) -> Result<u16, ConvertError> {
    match number {
        None => Ok(default),
        Some(number) => u16::try_from(number)
            .map_err(|_| ConvertError::new(field, number, "the value is not an HTTP status")),
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn arbitrary_name() -> impl Strategy<Value = String> {
        "[a-z][a-z0-9-]{0,12}"
    }

    fn arbitrary_address() -> impl Strategy<Value = IpAddr> {
        prop_oneof![any::<[u8; 4]>().prop_map(IpAddr::from), any::<[u8; 16]>().prop_map(IpAddr::from)]
    }

    fn arbitrary_addresses() -> impl Strategy<Value = Vec<IpAddr>> {
        proptest::collection::vec(arbitrary_address(), 0..3)
    }

    fn arbitrary_group() -> impl Strategy<Value = domain::Group> {
        (
            arbitrary_name(),
            arbitrary_addresses(),
            arbitrary_addresses(),
            arbitrary_addresses(),
            proptest::option::of(arbitrary_name()),
            any::<bool>(),
            proptest::option::of(any::<u32>()),
            select(Announce::ALL),
            (any::<bool>(), proptest::collection::vec(arbitrary_health_check(), 0..3)),
        )
            .prop_map(
                |(
                    name,
                    vips,
                    inside_vips,
                    snat,
                    prefer,
                    preempt,
                    preempt_delay_ms,
                    announce,
                    (all_active, checks),
                )| {
                    let tracked = |check| domain::TrackedCheck {
                        name: prefer.clone(),
                        address: snat.first().copied(),
                        check,
                    };
                    let track = checks.into_iter().map(tracked).collect();
                    domain::Group {
                        track,
                        gateways: snat.iter().rev().copied().collect(),
                        managed_by: prefer.clone(),
                        manager_settings: prefer.clone(),
                        console_host: prefer.clone(),
                        local: all_active,
                        subnets: vec!["10.79.0.0/24".parse().unwrap()],
                        local_ports: vec!["udp/53".parse().unwrap(), "tcp/8000-8100".parse().unwrap()],
                        name,
                        vips,
                        inside_vips,
                        snat,
                        prefer,
                        preempt,
                        preempt_delay_ms,
                        announce,
                        all_active,
                        withdraw_when_down: preempt,
                        track_required: preempt,
                        track_primary: all_active,
                        failover_delay_ms: preempt.then_some(3_000),
                    }
                },
            )
    }

    fn arbitrary_health_check() -> impl Strategy<Value = domain::HealthCheck> {
        (
            (
                select(domain::CheckType::ALL),
                proptest::option::of(1..=u16::MAX),
                "/[a-z]{0,8}",
                proptest::option::of(arbitrary_name()),
                any::<(u16, u16)>(),
            ),
            (any::<bool>(), any::<u32>(), any::<u32>(), any::<u32>(), any::<u32>()),
            (
                proptest::option::of(arbitrary_name()),
                proptest::collection::vec(arbitrary_name(), 0..3),
                proptest::option::of(arbitrary_name()),
                proptest::option::of(arbitrary_name()),
                proptest::option::of(arbitrary_name()),
            ),
        )
            .prop_map(
                |(
                    (kind, port, path, host, expect_status),
                    (tls_verify, interval_ms, timeout_ms, rise, fall),
                    (method, headers, body, expect_body, expect_body_regex),
                )| {
                    domain::HealthCheck {
                        steps: headers.clone(),
                        args: headers.clone(),
                        tls: tls_verify,
                        user: host.clone(),
                        database: body.clone(),
                        script: method.clone(),
                        password: host.clone().map(crate::password::Password::new),
                        role: tls_verify.then_some(domain::ReplicationRole::Primary),
                        kind,
                        port,
                        path,
                        host,
                        expect_status,
                        tls_verify,
                        interval_ms,
                        timeout_ms,
                        rise,
                        fall,
                        method,
                        headers,
                        body,
                        expect_body,
                        expect_body_regex,
                    }
                },
            )
    }

    fn arbitrary_backend() -> impl Strategy<Value = domain::Backend> {
        (
            arbitrary_name(),
            arbitrary_address(),
            1..=u16::MAX,
            any::<u32>(),
            proptest::option::of(select(domain::AdminState::ALL)),
            any::<bool>(),
        )
            .prop_map(|(name, address, port, weight, admin, backup)| domain::Backend {
                name,
                address,
                port,
                weight,
                admin,
                backup,
                dns_name: backup.then(|| "app.example".to_owned()),
                addresses: if weight > 99 { vec![address] } else { Vec::new() },
                health_port: backup.then_some(port),
                internal_name: backup.then(|| "first".to_owned()),
            })
    }

    fn arbitrary_service() -> impl Strategy<Value = domain::Service> {
        (
            (arbitrary_name(), arbitrary_name(), arbitrary_address(), 1..=u16::MAX),
            (
                select(domain::Protocol::ALL),
                select(domain::Mode::ALL),
                select(domain::Scheduler::ALL),
                select(domain::DeadBackend::ALL),
                select(domain::UdpFlows::ALL),
            ),
            (any::<u32>(), any::<u32>(), proptest::option::of(any::<u32>())),
            (arbitrary_health_check(), proptest::collection::vec(arbitrary_backend(), 0..3)),
        )
            .prop_map(
                |(
                    (name, group, vip, port),
                    (protocol, mode, scheduler, dead_backend, udp_flows),
                    (tcp_idle_ms, udp_idle_ms, slow_start_ms),
                    (health, backends),
                )| {
                    domain::Service {
                        name,
                        group,
                        vip,
                        port,
                        last_port: (port > 60_000).then_some(u16::MAX),
                        hash_by: (port > 60_000).then_some(domain::HashBy::Address),
                        internal_name: (port > 60_000).then(|| "first".to_owned()),
                        vips: if port > 60_000 { vec![vip] } else { Vec::new() },
                        protocol,
                        mode,
                        encapsulation: (port > 30_000).then_some(domain::Encapsulation::Gue),
                        scheduler,
                        dead_backend,
                        udp_flows,
                        tcp_idle_ms,
                        udp_idle_ms,
                        allow: vec!["10.0.0.0/8".parse().unwrap()],
                        deny: vec!["10.1.2.3".parse().unwrap(), "2001:db8::/32".parse().unwrap()],
                        client_rate: Some(50),
                        no_limit_from: vec!["@office".parse().expect("a list")],
                        failback: port > 99,
                        persistence_ms: slow_start_ms,
                        persistence_prefix: Some(24),
                        persistence_prefix6: Some(64),
                        track_connections: port > 99,
                        expected_backends: Some(1),
                        backend_dns: Some("app.example:80".to_owned()),
                        backend_dns_max: Some(9),
                        passive_checks: port > 99,
                        fail_open: port > 99,
                        description: Some("The shop".to_owned()),
                        persistence_with: Some("web".to_owned()),
                        slow_start_ms,
                        health,
                        backends,
                        http: mode.is_proxied().then(|| domain::Http {
                            hosts: vec!["*.example.com".to_owned()],
                            redirect_from: Some(port),
                            backend_protocol: Some(domain::BackendProtocol::H2),
                            backend_tls: Some(domain::BackendTls::Unverified),
                            backend_tls_name: Some("a".to_owned()),
                            backend_tls_ca: Some("b".to_owned()),
                            backend_proxy_protocol: true,
                            proxy_protocol_from: vec!["10.0.0.0/8".parse().expect("a network")],
                            max_connections: Some(5),
                            queue_ms: Some(6),
                            sorry_page: Some("c".to_owned()),
                            access_log: true,
                            match_headers: vec!["d: e".to_owned()],
                            client_ms: Some(7),
                            max_body_bytes: Some(1 << 40),
                            tls_passthrough: true,
                            ..domain::Http::default()
                        }),
                    }
                },
            )
    }

    proptest! {
        #[test]
        fn configuration_round_trips_through_protobuf(
            groups in proptest::collection::vec(arbitrary_group(), 0..3),
            services in proptest::collection::vec(arbitrary_service(), 0..3),
        ) {
            use prost::Message;
            let document = domain::Document { groups, services };
            let bytes = wire::Document::from(&document).encode_to_vec();
            let back = wire::Document::decode(bytes.as_slice()).expect("just encoded");
            prop_assert_eq!(domain::Document::try_from(&back).expect("came from a document"), document);
        }
    }

    fn test_protobuf_service() -> wire::Service {
        wire::Service {
            name: "web".into(),
            vip: "192.0.2.100".into(),
            port: 80,
            mode: wire::Mode::Dsr as i32,
            backends: vec![wire::Backend {
                name: "be1".into(),
                address: "192.0.2.1".into(),
                port: 80,
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn absent_fields_take_their_default() {
        let service = domain::Service::try_from(&test_protobuf_service()).unwrap();
        assert_eq!(service.protocol, domain::Protocol::Tcp);
        assert_eq!(service.scheduler, domain::Scheduler::Maglev);
        assert_eq!(service.health, domain::HealthCheck::default());
        assert_eq!(service.tcp_idle_ms, domain::DEFAULT_TCP_IDLE_MS);
        assert_eq!(service.backends[0].weight, domain::DEFAULT_WEIGHT);
        assert_eq!(service.backends[0].admin, None);
    }

    #[test]
    fn explicit_weight_zero_is_not_replaced_by_the_default() {
        let mut wire = test_protobuf_service();
        wire.backends[0].weight = Some(0);
        assert_eq!(domain::Service::try_from(&wire).unwrap().backends[0].weight, 0);
    }

    #[test]
    fn conversion_error_names_field_and_value() {
        type ServiceMutation = fn(&mut wire::Service);
        let rows: &[(ServiceMutation, &str, &str)] = &[
            (|s| s.vip = "nonsense".into(), "service[web].vip", "nonsense"),
            (|s| s.port = 0, "service[web].port", "0"),
            (|s| s.port = 65536, "service[web].port", "65536"),
            (|s| s.mode = 0, "service[web].mode", ""),
            (|s| s.scheduler = 99, "service[web].scheduler", "99"),
            (|s| s.backends[0].address = "::1::".into(), "service[web].backend[be1].address", "::1::"),
            (|s| s.backends[0].port = 70000, "service[web].backend[be1].port", "70000"),
            (
                |s| s.health = Some(wire::HealthCheck { port: Some(0), ..Default::default() }),
                "service[web].health.port",
                "0",
            ),
        ];
        for (spoil, field, value) in rows {
            let mut wrong = test_protobuf_service();
            spoil(&mut wrong);
            let document = wire::Document { groups: vec![], services: vec![wrong] };
            let error = domain::Document::try_from(&document).unwrap_err();
            assert_eq!((error.field.as_str(), error.value.as_str()), (*field, *value));
        }
    }
}
