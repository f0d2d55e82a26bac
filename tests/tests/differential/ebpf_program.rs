//! Tests of the eBPF program in isolation: it loads, its flow table grows, and its hashes
//! match the user-space engine's.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;

use komainu_packet::flow::BackendKey;
use komainu_packet::hash;
use komainu_packet::lane::kernel::abi::{self, FlowKey, FlowTableRecord, Plain};
use komainu_packet::lane::kernel::program::harness::EbpfTestHarness;
use komainu_packet::lane::kernel::program::{Hook, LoadedEbpfProgram, MapCapacities};
use komainu_packet::lane::kernel::sys;
use komainu_tests::kit::Rng;

#[test]
fn xdp_and_tc_programs_load_and_pass_frames_while_unconfigured() {
    for (hook, passes) in [(Hook::Xdp, 2), (Hook::Tc, u32::MAX)] {
        let kernel =
            LoadedEbpfProgram::load(hook, MapCapacities::default()).unwrap_or_else(|e| panic!("{e}"));
        let frame = [0u8; 64];
        let ran = kernel.test_run(&frame, None, 1).unwrap();
        assert_eq!((ran.action, &ran.frame[..]), (passes, &frame[..]), "{hook:?}");
    }
}

#[test]
fn tc_program_of_xdp_redirects_only_frames_with_the_key_in_the_shared_maps() {
    const REDIRECT: u32 = 7;
    let mut kernel = LoadedEbpfProgram::load(Hook::Xdp, MapCapacities::default()).unwrap();
    let redirect = kernel.load_proxy_programs().unwrap().redirect.unwrap();
    kernel.maps().set_host_device(9);
    let key = kernel.maps().config().proxy_note_key;
    for (source, action) in [(key, REDIRECT), (key ^ 0x100, u32::MAX), (0, u32::MAX)] {
        let mut frame = [0u8; 64];
        frame[6..10].copy_from_slice(&source.to_ne_bytes());
        assert_eq!(sys::test_run(redirect.as_fd(), &frame, None, 1, 0).unwrap().action, action);
    }
}

/// Regression test: the verifier rechecked the VIP lookup on every path that reaches it. Loading
/// the eBPF program took more than a second of CPU time, and other nodes on the machine missed
/// their lease renewals.
#[test]
fn verifier_processes_fewer_than_200_000_instructions() {
    for hook in [Hook::Xdp, Hook::Tc] {
        let kernel =
            LoadedEbpfProgram::load(hook, MapCapacities::default()).unwrap_or_else(|e| panic!("{e}"));
        let verified = kernel.verified_instructions();
        assert!((1..200_000).contains(&verified), "{hook:?}: {verified}");
    }
}

#[test]
fn flow_table_grows_up_to_its_limit() {
    const MAX_FLOWS: u32 = 5000;
    let sizes = MapCapacities {
        max_flows: MAX_FLOWS,
        initial_flows: 10,
        preallocated_flows: 0,
        ..MapCapacities::default()
    };
    let kernel = LoadedEbpfProgram::load(Hook::Xdp, sizes).unwrap_or_else(|e| panic!("{e}"));
    let maps = kernel.maps();
    let name = |n: u32| BackendKey {
        protocol: 6,
        backend_address: Ipv4Addr::new(10, 0, 0, 1).into(),
        backend_port: 80,
        snat_address: Ipv4Addr::new(10, 0, 0, 2).into(),
        snat_port: n as u16,
    };
    let key = |n: u32| FlowKey {
        client: abi::wide(Ipv4Addr::from_bits(n).into()),
        service: 1,
        client_port: [1, 2],
        reserved: 0,
    };
    let put = |n: u32| {
        let cell = FlowTableRecord {
            last_seen: n.into(),
            backend: n,
            flags: abi::FLOW_BOUND,
            snat_port: (n as u16).to_be_bytes(),
            snat: abi::wide(name(n).snat_address),
            client: key(n).client,
            service: 1,
            client_port: [1, 2],
            ..FlowTableRecord::zeroed()
        };
        maps.put_flow(&cell, Some(&name(n)))
    };
    let is_there = |n: u32| {
        let by_client = maps.flow(&key(n));
        by_client.is_some_and(|flow| flow.backend == n) && maps.flow_by_reply_tuple(&name(n)) == by_client
    };
    for n in 0..MAX_FLOWS {
        put(n).unwrap();
    }
    assert!((0..MAX_FLOWS).all(is_there) && maps.count_flows() == (MAX_FLOWS as usize, MAX_FLOWS as usize));
    // Removing a flow by its client key or by its reply tuple removes both map entries.
    assert!(
        maps.remove_flow(&key(7), None)
            && maps.flow(&key(7)).is_none()
            && maps.flow_by_reply_tuple(&name(7)).is_none()
    );
    assert!(!maps.remove_flow(&key(7), Some(&name(7))));
    put(MAX_FLOWS).unwrap();
    assert!(maps.remove_flow_by_reply_tuple(&name(8)) && maps.flow(&key(8)).is_none());
    // Reserving the same NAT reply tuple twice must fail. The flow that holds the reservation can
    // still be inserted.
    assert!(maps.reserve_reply_tuple(&name(8)).unwrap() && !maps.reserve_reply_tuple(&name(8)).unwrap());
    assert!(maps.flow_by_reply_tuple(&name(8)).is_some_and(|flow| flow.service == abi::NOBODY));
    put(8).unwrap();
    assert!(is_there(8) && (9..=MAX_FLOWS).all(is_there));
    assert_eq!(maps.count_flows(), (MAX_FLOWS as usize, MAX_FLOWS as usize));
    // The engine limits the number of flows. Beyond that limit, a full index must leave no tuple behind.
    let (last, error) = (MAX_FLOWS + 1..4 * MAX_FLOWS).find_map(|n| Some((n, put(n).err()?))).unwrap();
    assert_eq!(error.raw_os_error(), Some(libc::E2BIG));
    assert_eq!(maps.count_flows(), (last as usize - 1, last as usize - 1));
    maps.clear_flows().unwrap();
    assert_eq!(maps.count_flows(), (0, 0));
}

/// The cluster-wide service and backend IDs used in the hash input.
const SERVICE_ID: u32 = 70_000;
const BACKEND_ID: u32 = 123_456;

/// Encodes `struct question` from `packet/bpf/harness.c`.
fn encode_hash_input(
    seed: u32,
    client: (IpAddr, u16),
    vip: (IpAddr, u16),
    protocol: u8,
    size: u32,
) -> Vec<u8> {
    let mut q = Vec::new();
    q.extend(seed.to_ne_bytes());
    q.extend(u32::from(client.0.is_ipv6()).to_ne_bytes());
    q.extend(client.1.to_be_bytes());
    q.extend(vip.1.to_be_bytes());
    q.extend(u32::from(protocol).to_ne_bytes());
    q.extend(abi::wide(client.0));
    q.extend(abi::wide(vip.0));
    q.extend(size.to_ne_bytes());
    q.extend([0; 12]);
    q.extend(SERVICE_ID.to_ne_bytes());
    q.extend(BACKEND_ID.to_ne_bytes());
    q.extend([0; 8]);
    q
}

#[test]
fn ebpf_hashes_match_the_engine() {
    let harness = EbpfTestHarness::load().unwrap_or_else(|e| panic!("{e}"));
    let ask = |seed, client: (IpAddr, u16), vip: (IpAddr, u16), protocol, size| {
        let ran = harness.run("hashes", &encode_hash_input(seed, client, vip, protocol, size), 1).unwrap();
        assert_eq!(ran.action, 3);
        let word = |at: usize| u32::from_ne_bytes(ran.frame[at..at + 4].try_into().unwrap());
        assert_eq!(
            word(72),
            hash::hash_for_snat(seed, client.0, client.1, SERVICE_ID, BACKEND_ID),
            "{client:?}"
        );
        (word(52), word(56), word(60))
    };
    let v4 = ((Ipv4Addr::new(198, 51, 100, 7).into(), 40_000), (Ipv4Addr::new(192, 0, 2, 100).into(), 80));
    let address = |s: &str| -> IpAddr { s.parse().unwrap() };
    let v6 = ((address("2001:db8:0:1::7"), 40_000), (address("2001:db8::100"), 80));
    // These are the test vectors from `hash.rs`.
    assert_eq!(ask(0, v4.0, v4.1, 6, 1).0, 0x20b9_6400);
    assert_eq!(ask(1, v4.0, v4.1, 6, 1).0, 0x5cd9_b09e);
    assert_eq!(ask(0, v4.0, v4.1, 17, 1).0, 0x5979_5718);
    assert_eq!(ask(0, v6.0, v6.1, 6, 1).0, 0xfa08_7e8a);
    assert_eq!(ask(5, v4.0, v4.1, 6, 1).1, 0x23d5_8e65);
    assert_eq!(ask(5, v6.0, v6.1, 6, 1).1, 0xa715_90f2);

    let mut rng = Rng::new(1);
    for _ in 0..1000 {
        let (a, b) = (rng.next_u64(), rng.next_u64());
        let (client, vip): (IpAddr, IpAddr) = if rng.one_in_n_chance(2) {
            (Ipv4Addr::from_bits(a as u32).into(), Ipv4Addr::from_bits(b as u32).into())
        } else {
            // Avoid IPv4-mapped addresses, which never appear on the wire.
            let wide =
                |n: u64| Ipv6Addr::from_bits(u128::from(n | 1 << 63) << 64 | u128::from(n.rotate_left(17)));
            (wide(a).into(), wide(b).into())
        };
        let (seed, protocol) = (rng.next_u64() as u32, rng.choose(&[6, 17]));
        let (client, vip) = ((client, rng.next_u64() as u16), (vip, rng.next_u64() as u16));
        let size = 1 + rng.random_below(200_000) as u32;
        let flow = hash::hash_flow(seed, client.0, client.1, vip.0, vip.1, protocol);
        let expected = (flow, hash::hash_client(seed, client.0), hash::scale_to_range(flow, size));
        assert_eq!(ask(seed, client, vip, protocol, size), expected, "{client:?} {vip:?}");
    }
}
