//! Draws a site from a seed.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use komainu_lab::Host;
use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT};
use komainu_tests::kit::Rng;
use komainu_tests::vip;

pub const SERVICE_PORT: u16 = 9000;
const MODES: [&str; 4] = ["nat", "dsr", "nat-transparent", "tunnel"];
const SCHEDULERS: [&str; 5] = ["maglev", "round_robin", "least_conn", "source_ip", "active_backup"];
const DATA_PATHS: [&str; 3] = ["tc", "xdp", "af_packet"];

/// The chances are in thousandths, for each packet in either direction.
#[derive(Clone, Copy, Debug)]
pub struct LinkFaults {
    pub loss: u64,
    /// A copy follows at once.
    pub repetition: u64,
    /// A copy of a SYN, FIN or RST follows after up to 3 s, often during the next connection on the same port.
    pub late_repetition: u64,
    /// The packet is held for up to 300 ms, so that later ones overtake it.
    pub reordering: u64,
    pub delay_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Site {
    pub seed: u64,
    pub mode: &'static str,
    pub scheduler: &'static str,
    /// Whether the UDP service has `udp_flows = "datagram"`, with which mode `nat` forwards no replies.
    pub schedules_each_datagram: bool,
    pub data_path: &'static str,
    pub is_ipv6: bool,
    pub has_failover: bool,
    pub has_fast_open: bool,
    pub faults: LinkFaults,
}

impl Site {
    /// Any 60 consecutive seeds have every combination of mode, scheduler and data path.
    pub fn draw(seed: u64) -> Site {
        let mut rng = Rng::new(seed);
        let mode = MODES[seed as usize % MODES.len()];
        Site {
            seed,
            mode,
            scheduler: SCHEDULERS[seed as usize / MODES.len() % SCHEDULERS.len()],
            schedules_each_datagram: rng.one_in_n_chance(4) && mode != "nat",
            data_path: DATA_PATHS[seed as usize % DATA_PATHS.len()],
            is_ipv6: rng.one_in_n_chance(2),
            has_failover: rng.one_in_n_chance(2),
            has_fast_open: rng.one_in_n_chance(3),
            faults: LinkFaults {
                loss: rng.choose(&[0, 10, 30, 60]),
                repetition: rng.choose(&[0, 20, 100]),
                late_repetition: rng.choose(&[50, 200, 500]),
                reordering: rng.choose(&[0, 20, 100]),
                delay_ms: rng.choose(&[0, 5, 40]),
            },
        }
    }

    /// nftables has no direct return, so it translates the addresses in every mode.
    pub fn for_nftables(&self) -> Site {
        let mode = if self.has_inside_backends() { self.mode } else { "nat" };
        Site { mode, schedules_each_datagram: false, ..*self }
    }

    pub fn has_inside_backends(&self) -> bool {
        self.mode == "nat-transparent"
    }

    pub fn has_direct_return(&self) -> bool {
        matches!(self.mode, "dsr" | "tunnel")
    }

    pub fn service_address(&self) -> SocketAddr {
        SocketAddr::new(vip(usize::from(self.is_ipv6)), SERVICE_PORT)
    }

    pub fn backend_names(&self) -> [&'static str; 3] {
        if self.has_inside_backends() { ["bi1", "bi2", "bi3"] } else { ["be1", "be2", "be3"] }
    }

    pub fn backend_address(&self, backend: &Host) -> IpAddr {
        let segment = if self.has_inside_backends() { INSIDE_SEGMENT } else { SERVICE_SEGMENT };
        if self.is_ipv6 { backend.ipv6_address(segment) } else { backend.ipv4_address(segment) }
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
