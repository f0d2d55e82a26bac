//! The eBPF program's flow cache for established full NAT flows (`packet/bpf/shortcut.h`). Client
//! packets use the cache, but never a stale entry.

use std::time::{Duration, Instant};

use komainu_packet::lane::kernel::program::Hook;
use komainu_packet::plan::{Mode, Protocol};
use komainu_tests::offline_data_path::{TcpSegmentFlags, TestDataPath, healthy_backend};

const EBPF_HOOKS: [Hook; 2] = [Hook::Xdp, Hook::Tc];
const FLOW_COUNT: u32 = 500;
/// The UDP idle timeout of the services in [`TestDataPath`].
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A duration after which a reset flow has expired. It is much shorter than the idle timeout of an
/// open connection.
const RESET_FLOW_EXPIRY_WAIT: Duration = Duration::from_secs(60);
/// A duration after which a flow that both sides have closed has expired.
const CLOSED_FLOW_EXPIRY_WAIT: Duration = Duration::from_secs(64);

/// Opens connections until nearly all of them are in the eBPF flow cache. Returns the data path,
/// and each connection's first packet as it was forwarded to the backend.
fn populate_ebpf_flow_cache(hook: Hook, protocol: Protocol) -> (TestDataPath, Vec<Vec<u8>>) {
    let mut path = TestDataPath::with_protocol(Some(hook), Mode::Nat, protocol, 1 << 14);
    path.install_plan(&[1, 2, 3].map(healthy_backend));
    let begun = (0..FLOW_COUNT).map(|flow| {
        let (_, first) = path
            .send_client_segment(flow, TcpSegmentFlags::Syn)
            .expect("the first packet should be forwarded");
        path.send_backend_reply(&first, TcpSegmentFlags::SynAck).expect("the reply should be forwarded");
        path.send_next_segment(flow).expect("the next packet should be forwarded");
        path.send_next_segment(flow).expect("the next packet should be forwarded");
        first
    });
    let begun = begun.collect();
    let shortcuts = path.flow_cache_len();
    assert!(
        shortcuts > FLOW_COUNT as usize * 9 / 10,
        "{hook:?}: only {shortcuts} cache entries for {FLOW_COUNT} flows"
    );
    (path, begun)
}

/// Returns the addresses and ports of an IPv4 segment.
fn address_and_port_bytes(segment: &[u8]) -> &[u8] {
    &segment[26..38]
}

#[test]
fn cached_packets_keep_the_addresses_and_ports_of_their_flow() {
    for hook in EBPF_HOOKS {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let (mut path, begun) = populate_ebpf_flow_cache(hook, protocol);
            for (flow, first) in (0..).zip(&begun) {
                let (_, next) = path
                    .send_client_segment(flow, TcpSegmentFlags::Ack)
                    .expect("the next packet should be forwarded");
                assert_eq!(
                    address_and_port_bytes(&next),
                    address_and_port_bytes(first),
                    "{hook:?}, {protocol:?}: flow {flow}"
                );
            }
            assert_eq!(path.punted_frames(), 0, "{hook:?}, {protocol:?}");
        }
    }
}

/// A client may ignore a reset (RFC 5961 §3) and keep sending. Its next segment must bypass the
/// flow cache and reach TCP state tracking, because it shows that the connection is still open.
#[test]
fn client_that_ignores_a_reset_keeps_its_connection() {
    for hook in EBPF_HOOKS {
        let (mut path, begun) = populate_ebpf_flow_cache(hook, Protocol::Tcp);
        for (flow, first) in (0..).zip(&begun) {
            path.send_backend_reply(first, TcpSegmentFlags::Rst).expect("the reset should be forwarded");
            path.send_next_segment(flow).expect("the client's segment after the reset should be forwarded");
        }
        path.advance_time_and_run_timers(RESET_FLOW_EXPIRY_WAIT);
        assert_eq!(path.tracked_flow_count(), u64::from(FLOW_COUNT), "{hook:?}");
    }
}

#[test]
fn closed_connection_has_no_flow_cache_entry() {
    for hook in EBPF_HOOKS {
        let (mut path, begun) = populate_ebpf_flow_cache(hook, Protocol::Tcp);
        for (flow, first) in (0..).zip(&begun) {
            path.send_client_segment(flow, TcpSegmentFlags::Fin)
                .expect("the client's FIN should be forwarded");
            path.send_backend_reply(first, TcpSegmentFlags::Fin)
                .expect("the backend's FIN should be forwarded");
            path.send_next_segment(flow).expect("the last ACK should be forwarded");
        }
        assert_eq!(path.flow_cache_len(), 0, "{hook:?}");
        path.advance_time_and_run_timers(RESET_FLOW_EXPIRY_WAIT);
        assert_eq!(
            path.tracked_flow_count(),
            u64::from(FLOW_COUNT),
            "{hook:?}: flows must stay tracked during the backend's TIME_WAIT"
        );
        path.advance_time_and_run_timers(CLOSED_FLOW_EXPIRY_WAIT);
        assert_eq!((path.tracked_flow_count(), path.flow_table_entry_counts()), (0, (0, 0)), "{hook:?}");
    }
}

/// Packets that hit the flow cache do not update the flow's last-seen time.
#[test]
fn cached_flow_expires_shortly_after_its_idle_timeout() {
    for hook in EBPF_HOOKS {
        let (mut path, _) = populate_ebpf_flow_cache(hook, Protocol::Udp);
        // Send for half the lifetime of a cache entry, so that most packets hit the cache.
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_millis(270) {
            for flow in 0..FLOW_COUNT {
                path.send_next_segment(flow).expect("the next packet should be forwarded");
            }
        }
        path.advance_time_and_run_timers(UDP_IDLE_TIMEOUT - Duration::from_millis(100));
        assert_eq!(path.tracked_flow_count(), u64::from(FLOW_COUNT), "{hook:?}: flows expired too early");
        path.advance_time_and_run_timers(UDP_IDLE_TIMEOUT + UDP_IDLE_TIMEOUT / 16);
        assert_eq!(
            (path.tracked_flow_count(), path.flow_cache_len()),
            (0, 0),
            "{hook:?}: flows expired too late"
        );
    }
}

/// A flow's SNAT address is normally derived from the service's list of SNAT addresses. When that
/// list changes, existing flows must keep their address.
#[test]
fn flows_keep_their_snat_address_when_the_snat_addresses_change() {
    for hook in EBPF_HOOKS {
        let (mut path, begun) = populate_ebpf_flow_cache(hook, Protocol::Tcp);
        for sources in [3, 1, 2] {
            path.set_snat_address_count(sources);
            path.install_plan(&[1, 2, 3].map(healthy_backend));
            for (flow, first) in (0..).zip(&begun) {
                for _ in 0..2 {
                    let (_, next) = path
                        .send_client_segment(flow, TcpSegmentFlags::Ack)
                        .expect("the next packet should be forwarded");
                    assert_eq!(
                        address_and_port_bytes(&next),
                        address_and_port_bytes(first),
                        "{hook:?}, {sources} sources: flow {flow}"
                    );
                }
            }
        }
    }
}
