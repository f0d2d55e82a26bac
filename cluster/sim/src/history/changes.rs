//! Generates every kind of change that administrators and nodes send to the leader.

use std::net::{IpAddr, SocketAddr};

use komainu_proto::domain::{
    AdminState, Backend, CheckType, Group, Health, HealthCheck, Mode, NodeId, Role, Service, UserRole,
};
use komainu_proto::network::Network;
use komainu_proto::network_entry::NetworkEntry;
use komainu_state::api::NodeIdentity;
use komainu_state::{
    AcmeAccount, AddressListChange, Certificate, Change, Grant, HealthUpdate, LoginMethod,
    MaintenanceSettings, ManagedChange, NetworkSet, PasswordHash, PoolRecord, Receiver, ReportedAlerts,
    SigningRequest, State,
};

use crate::random::Random;

/// A node that is invited, but never starts.
const ABSENT_NODE: NodeId = NodeId(9);
const MANAGED_GROUP: &str = "managed";
const MANAGED_VIP: [u8; 4] = [10, 9, 0, 1];
const DNS_NAME: &str = "pool.example.com";

/// Returns a certificate whose contents do not matter.
pub(super) fn certificate(name: String) -> Certificate {
    let (hosts, issuer) = (vec!["example.com".to_owned()], String::new());
    Certificate { sealed: name.clone(), name, hosts, not_after_ms: 1, issuer, stands_in: false }
}

/// Adds a signing request, or ends the existing request.
fn signing_request_change(state: &State, number: u64, completes: bool) -> Change {
    let name = "requested".to_owned();
    match state.signing_request(&name) {
        None => Change::SigningRequestAdd {
            request: SigningRequest {
                name,
                hosts: Vec::new(),
                pem: number.to_string(),
                sealed: number.to_string(),
            },
        },
        Some(request) if completes => Change::SigningRequestComplete {
            certificate: certificate(name),
            request_pem: request.pem.clone(),
            verify_within_ms: None,
        },
        Some(_) => Change::SigningRequestCancel { name },
    }
}

pub(super) fn add_user(name: &str) -> Change {
    Change::UserAdd {
        name: name.to_owned(),
        role: UserRole::Admin,
        password: PasswordHash::new(name.to_owned()),
        totp: None,
    }
}

fn backend(number: u64, port: u16) -> Backend {
    let address = IpAddr::from([10, 7, (number >> 8) as u8, number as u8]);
    let dns_name = Some("be.example.com".to_owned());
    Backend { name: format!("be{number}"), address, port, weight: 1, dns_name, ..Backend::default() }
}

/// Returns a service in the first group. `number` makes its name and port unique.
pub(crate) fn service(number: u64) -> Box<Service> {
    let port = 1000 + number as u16;
    Box::new(Service {
        name: format!("s{number}"),
        group: "g0".to_owned(),
        vip: IpAddr::from([10, 1, 0, 1]),
        port,
        mode: Mode::Dsr,
        slow_start_ms: Some(1_000),
        tcp_idle_ms: 2_000,
        backend_dns: number.is_multiple_of(2).then(|| format!("{DNS_NAME}:{port}")),
        health: HealthCheck { kind: CheckType::Tcp, ..HealthCheck::default() },
        backends: vec![backend(number, port)],
        ..Service::default()
    })
}

/// Replaces or deletes the only address list.
fn address_list_change(state: &State, number: u64, deletes: bool) -> Option<AddressListChange> {
    let name = "blocked".to_owned();
    let replaced_digest: Option<u64> = state.address_lists.get(&name).map(|list| list.networks.digest());
    if deletes && replaced_digest.is_some() {
        return Some(AddressListChange::Delete { name });
    }
    let network = Network::containing_address(IpAddr::from((number as u32).to_be_bytes()), 32)?;
    let networks = NetworkSet::from_iter([network]);
    Some(AddressListChange::Put { name, networks, replaced_digest, summary: String::new() })
}

/// Returns a random change that fits `state`, unless the state lacks what the change needs.
/// `number` is unique to this change.
pub(super) fn random_change(r: &mut Random, state: &State, number: u64) -> Option<Change> {
    fn pick<'a, T>(r: &mut Random, items: &'a [T]) -> Option<&'a T> {
        items.get(r.below(items.len().max(1) as u64) as usize)
    }
    let some_service = pick(r, &state.services);
    let service_name = some_service.map(|s| s.config.name.clone());
    let some_backend = some_service.and_then(|s| s.backends.first());
    let backend_name = some_backend.map(|b| b.config.name.clone());
    let user = pick(r, &state.users).map(|user| user.name.clone());
    let (node, flag) = (NodeId(1 + r.below(2)), r.below(2) == 0);
    let receiver = format!("r{}", r.below(3));
    let mut document = state.document();
    let deny = state.address_lists.iter().map(|list| NetworkEntry::List(list.name.clone())).filter(|_| flag);
    document.services.push(Service { deny: deny.collect(), ..*service(number) });
    // An address moves between the groups in two steps, which a merge may have to do at once.
    let moving = IpAddr::from([10, 9, 9, 9]);
    match document.groups.iter_mut().find(|group| group.vips.contains(&moving)) {
        Some(group) => group.vips.retain(|vip| *vip != moving),
        None => document.groups.get_mut(usize::from(flag))?.vips.push(moving),
    }
    // Only some of the configurations have a managed group, so that restores and rollbacks meet both.
    if !number.is_multiple_of(5) && document.groups.iter().all(|group| group.managed_by.is_none()) {
        let (name, managed_by) = (MANAGED_GROUP.to_owned(), Some("manager".to_owned()));
        document.groups.push(Group { name, vips: vec![MANAGED_VIP.into()], managed_by, ..Group::default() });
    }
    let if_revision = Some(state.revision);
    Some(match r.below(43) {
        0..=2 => Change::Apply { document, if_revision, confirm_within_ms: None },
        3 => Change::Apply { document, if_revision, confirm_within_ms: Some(2_000) },
        4 => Change::ApplyAndVerify { document, if_revision, within_ms: 2_000 },
        5 => Change::Confirm { revision: state.pending.as_ref()?.revision },
        6 => Change::Rollback { revision: state.pending.as_ref()?.revision },
        7 => Change::Restore { revision: state.revision_before(state.revision)?.revision },
        8 | 9 => Change::ServiceAdd { service: service(number) },
        10 => Change::ServiceRemove { service: service_name? },
        11 => {
            Change::BackendAdd { service: service_name?, backend: backend(number, some_service?.config.port) }
        }
        12 => Change::BackendRemove { service: service_name?, backend: backend_name? },
        13 => Change::BackendWeight {
            service: service_name?,
            backend: backend_name?,
            weight: r.below(9) as u32,
        },
        14 => Change::BackendAdmin {
            service: service_name?,
            backend: backend_name?,
            admin: AdminState::Draining,
            deadline_ms: flag.then_some(1_000),
        },
        15 if number.is_multiple_of(2) => {
            let settings = MaintenanceSettings { duration_ms: flag.then_some(1_000), ..Default::default() };
            Change::ServiceMaintenance { service: service_name?, settings: Some(settings) }
        }
        15 => Change::MachineAdmin {
            address: some_backend?.config.address,
            admin: AdminState::Enabled,
            deadline_ms: None,
        },
        16 if number.is_multiple_of(2) => Change::AddressList(address_list_change(state, number, flag)?),
        16 => Change::Switchover { group: "g0".to_owned(), to: flag.then_some(node) },
        17 if number.is_multiple_of(3) => match state.client_blocks.first() {
            Some(block) => Change::ClientUnblock { network: block.network },
            None => Change::ClientBlock {
                network: "198.51.100.7".parse().ok()?,
                reason: number.to_string(),
                duration_ms: flag.then_some(2_000),
            },
        },
        17 if number.is_multiple_of(2) => signing_request_change(state, number, flag),
        17 => Change::CertificateRemove { certificate: "ordered".to_owned() },
        18 if number.is_multiple_of(2) => Change::DnsProvider(match state.dns_provider {
            Some(_) if flag => komainu_state::DnsProviderChange::Remove,
            _ => komainu_state::DnsProviderChange::Set {
                provider: "rfc2136".to_owned(),
                zones: vec!["example.com".to_owned()],
                sealed: number.to_string(),
            },
        }),
        18 => {
            let (directory, sealed) = ("https://ca.example.com".to_owned(), number.to_string());
            Change::AcmeAccount {
                account: AcmeAccount { directory, contacts: Vec::new(), roots: String::new(), sealed },
            }
        }
        19 => {
            let stand_in = certificate("ordered".to_owned());
            Change::CertificateOrder {
                hosts: stand_in.hosts.clone(),
                dns: flag,
                profile: String::new(),
                stand_in,
            }
        }
        20 if flag => {
            let name = "acme~example.com~1".to_owned();
            let index = state.certificate_order(&name).map_or(0, |order| order.index);
            let hosts = vec!["shop.example.com".to_owned()];
            let edit = komainu_state::AutomaticOrderEdit {
                name,
                index,
                hosts,
                is_removed: index != 0,
                ..Default::default()
            };
            Change::AutomaticOrders { edits: vec![edit] }
        }
        20 => Change::OrderProgress {
            order: (**state.orders.first()?).clone(),
            issued: Some(certificate("ordered".to_owned())),
        },
        21 | 22 => add_user(&format!("u{number}")),
        23 => Change::UserSet {
            name: user?,
            role: flag.then_some(UserRole::Viewer),
            password: (!flag).then(|| PasswordHash::new(number.to_string())),
        },
        24 if number.is_multiple_of(2) => match state.users.iter().find(|user| user.totp.is_some()) {
            Some(user) if flag => {
                let (name, credentials_version) = (user.name.clone(), user.credentials_version());
                Change::UserEnrol { name, sealed: number.to_string(), credentials_version }
            }
            _ => Change::UserTotp { name: user?, required: !number.is_multiple_of(8), reset: true },
        },
        25 if number.is_multiple_of(4) => Change::LoginRemove { name: "ldap".to_owned() },
        25 if number % 4 == 1 => {
            let role = if flag { UserRole::Admin } else { UserRole::Viewer };
            let grants = vec![Grant { group: format!("g{}", number % 3), role, id: 0 }];
            let (name, realm) = ("ldap".to_owned(), "dc=example".to_owned());
            Change::LoginPut { method: LoginMethod { name, realm, sealed: number.to_string(), grants } }
        }
        24..=26 => Change::UserRemove { name: user? },
        27 => Change::AdminCertificateRevoke {
            serial: format!("{number:X}"),
            issuer: String::new(),
            name: String::new(),
        },
        28 => Change::AlertPut {
            receiver: Receiver {
                plain_relay: false,
                name: receiver,
                shown: String::new(),
                sealed: number.to_string(),
                trouble: String::new(),
            },
        },
        29 if flag => Change::AlertRemove { receiver },
        29 => Change::AlertTrouble { receiver, trouble: number.to_string() },
        30 => Change::AlertReported {
            reported: ReportedAlerts { index: state.index, ..ReportedAlerts::default() },
        },
        31 => Change::NodeDrain { node, drained: flag },
        32 if flag => Change::NodeLeave { node: ABSENT_NODE },
        32 => {
            let address = SocketAddr::from(([10, 0, 0, 9], 7800));
            Change::NodeJoin {
                node: NodeIdentity { id: ABSENT_NODE, name: "n9".to_owned(), role: Role::Witness, address },
            }
        }
        33 => {
            let backend = &some_backend?.config;
            Change::ServerMoved {
                dns_name: backend.dns_name.clone()?,
                from: backend.address,
                to: IpAddr::from([10, 8, 0, number as u8]),
            }
        }
        34 => {
            let record = PoolRecord {
                endpoint: SocketAddr::from(([10, 6, 0, number as u8], some_service?.config.port)),
                priority: 0,
                weight: 1,
            };
            Change::PoolResolved {
                service: some_service?.id,
                name: some_service?.config.backend_dns.clone()?,
                records: vec![record],
            }
        }
        35 if number % 4 == 1 => Change::CertificatePutAndVerify {
            certificate: certificate("verified".to_owned()),
            within_ms: 2_000,
        },
        35 if number.is_multiple_of(4) => Change::BackendExclusion {
            node,
            backend: some_backend?.id,
            is_excluded: flag,
            reason: String::new(),
        },
        35 => {
            let health = if flag { Health::Up } else { Health::Down };
            Change::Health {
                verdicts: vec![HealthUpdate {
                    backend: some_backend?.id,
                    health,
                    busy: false,
                    reason: String::new(),
                }],
            }
        }
        36 if flag => Change::Proxy { node, serves: true, reason: String::new() },
        36 if number.is_multiple_of(4) => {
            Change::HistoryDiscard { revisions: vec![state.history.front()?.revision] }
        }
        36 => Change::SetAside { node, file: number.to_string() },
        37 | 38 => Change::ConflictRestore { id: pick(r, &state.conflicts)?.id },
        40..=42 => {
            let (group, vip) = (MANAGED_GROUP.to_owned(), MANAGED_VIP.into());
            Change::ManagedServices(ManagedChange {
                if_generation: Some(state.group_named(MANAGED_GROUP)?.generation_number()),
                services: vec![Service { group: group.clone(), vip, ..*service(number) }],
                remove: service_name.into_iter().collect(),
                remove_others: number.is_multiple_of(4),
                group,
            })
        }
        _ => Change::ConflictDiscard { id: pick(r, &state.conflicts)?.id },
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use komainu_protocol::pair::TwoNodePartitionPolicy::Availability;
    use komainu_state::Command;

    use super::super::HistoryAction::Isolate;
    use super::super::schedules::{change, form, heal, step};
    use super::*;

    /// The simulated leader proposes these itself, and the ledger's markers are certificates. A cut-over
    /// needs probes of the network, which only the system tests have.
    const SENT_ELSEWHERE: &str = "DrainExpired PoolDrainExpired Assign Release SlowStart Settle Free Merge \
        MemberPut MemberRemove CertificatePut MaintenanceExpired ClientBlockExpired ApplyAndTakeOver \
        CutoverProgress GuardedDrain EnableAndVerify BackendVerdict";

    fn leading_name(text: &str) -> String {
        text.chars().take_while(char::is_ascii_alphabetic).collect()
    }

    #[test]
    fn every_kind_of_change_is_generated_and_has_an_effect() {
        let mut w = form(1, Some(Availability)).unwrap();
        step(&mut w, Isolate { node: 1, one_way: false }, 1_000).unwrap();
        [(1, "ann"), (2, "bob")].into_iter().for_each(|(node, user)| change(&mut w, node, user).unwrap());
        let with_conflict = heal(&mut w).unwrap();
        let mut effective: BTreeSet<String> = SENT_ELSEWHERE.split_whitespace().map(str::to_owned).collect();
        for seed in 0..40 {
            let (r, mut state) = (&mut Random(seed), State::clone(&with_conflict));
            for number in 10..110 {
                let Some(change) = random_change(r, &state, number) else { continue };
                let name = leading_name(&format!("{change:?}"));
                if state.apply(state.index + 1, &Command::from_leader(0, change)).is_ok_and(|o| o.changed) {
                    effective.insert(name);
                }
            }
        }
        let source = include_str!("../../../state/src/change.rs").split_once("pub enum Change {").unwrap().1;
        let variants = source.lines().take_while(|line| *line != "}").filter_map(|l| l.strip_prefix("    "));
        let all: BTreeSet<String> = variants.map(leading_name).filter(|name| !name.is_empty()).collect();
        assert_eq!(effective, all);
    }
}
