//! The cells of the matrix, and the sample that CI runs.

use std::collections::BTreeSet;
use std::fmt;

use komainu_tests::kit::Rng;

use crate::action::Action;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Nat,
    NatTransparent,
    Dsr,
    Tunnel,
    HttpProxy,
    TcpProxy,
}

impl Mode {
    const ALL: [Mode; 6] =
        [Mode::Nat, Mode::NatTransparent, Mode::Dsr, Mode::Tunnel, Mode::HttpProxy, Mode::TcpProxy];

    pub fn is_proxied(self) -> bool {
        matches!(self, Mode::HttpProxy | Mode::TcpProxy)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stickiness {
    NotSticky,
    SourceIp,
    SourceIpShared,
    Persistence,
    Cookie,
    Header,
    UrlParam,
    ApplicationCookie,
    RdpToken,
}

impl Stickiness {
    const ALL: [Self; 9] = [
        Self::NotSticky,
        Self::SourceIp,
        Self::SourceIpShared,
        Self::Persistence,
        Self::Cookie,
        Self::Header,
        Self::UrlParam,
        Self::ApplicationCookie,
        Self::RdpToken,
    ];

    pub fn is_source_hash(self) -> bool {
        matches!(self, Self::SourceIp | Self::SourceIpShared)
    }

    /// Returns whether the balancers keep an entry for each client.
    pub fn has_entries(self) -> bool {
        matches!(self, Self::Persistence | Self::Header | Self::UrlParam | Self::ApplicationCookie)
    }

    /// Returns whether the client's request names the backend.
    pub fn is_stored_by_client(self) -> bool {
        matches!(self, Self::Cookie | Self::RdpToken)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadBackend {
    Auto,
    Reset,
    Keep,
    KeepIfReachable,
    Rehash,
}

impl DeadBackend {
    const ALL: [Self; 5] = [Self::Auto, Self::Reset, Self::Keep, Self::KeepIfReachable, Self::Rehash];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VipCount {
    OneVip = 1,
    TwoVips = 2,
}

#[derive(Clone, Copy, Debug)]
pub struct Cell {
    pub action: Action,
    pub mode: Mode,
    pub protocol: Protocol,
    pub stickiness: Stickiness,
    pub dead_backend: DeadBackend,
    pub vip_count: VipCount,
}

impl Cell {
    /// Returns whether validation accepts the cell's service.
    pub fn is_valid(self) -> bool {
        use Stickiness::*;
        let needs_tcp = self.mode.is_proxied() || self.dead_backend == DeadBackend::KeepIfReachable;
        if needs_tcp && self.protocol == Protocol::Udp {
            return false;
        }
        if self.mode == Mode::NatTransparent && self.vip_count == VipCount::TwoVips {
            return false;
        }
        match self.stickiness {
            NotSticky | SourceIp | SourceIpShared | Persistence => true,
            Cookie | Header | UrlParam | ApplicationCookie => self.mode == Mode::HttpProxy,
            RdpToken => self.mode == Mode::TcpProxy,
        }
    }

    /// Returns whether the cell's name has each of the comma-separated words.
    pub fn matches(self, filter: &str) -> bool {
        let name = self.to_string();
        filter.split_terminator(',').all(|wanted| name.split(',').any(|word| word == wanted))
    }

    /// Returns the combinations that this cell contributes to a sample.
    fn coverage(self) -> [String; 6] {
        let Cell { action, mode, protocol, stickiness, dead_backend, vip_count } = self;
        let kind = [stickiness.is_source_hash(), stickiness.has_entries(), stickiness.is_stored_by_client()];
        [
            format!("{action:?} {protocol:?} {}", mode.is_proxied()),
            format!("{action:?} {kind:?}"),
            format!("{action:?} {}", dead_backend == DeadBackend::Keep),
            format!("{mode:?} {protocol:?}"),
            format!("{stickiness:?} {vip_count:?} {}", mode.is_proxied()),
            format!("{dead_backend:?} {protocol:?}"),
        ]
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cell { action, mode, protocol, stickiness, dead_backend, vip_count } = self;
        write!(f, "{action:?},{mode:?},{protocol:?},{stickiness:?},{dead_backend:?},{vip_count:?}")
    }
}

/// Returns all cells of one action, including those that validation rejects.
pub fn combinations(action: Action) -> Vec<Cell> {
    let mut cells = Vec::new();
    for mode in Mode::ALL {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            for stickiness in Stickiness::ALL {
                for dead_backend in DeadBackend::ALL {
                    for vip_count in [VipCount::OneVip, VipCount::TwoVips] {
                        cells.push(Cell { action, mode, protocol, stickiness, dead_backend, vip_count });
                    }
                }
            }
        }
    }
    cells
}

pub fn valid_cells() -> Vec<Cell> {
    Action::ALL.into_iter().flat_map(combinations).filter(|cell| cell.is_valid()).collect()
}

/// Returns random cells that have every combination of [`Cell::coverage`].
pub fn sample(seed: u64) -> Vec<Cell> {
    let mut rng = Rng::new(seed);
    let mut candidates = valid_cells();
    candidates.sort_by_cached_key(|_| rng.next_u64());
    let mut covered = BTreeSet::new();
    let mut cells = Vec::new();
    // Cells that add several combinations come first, which keeps the sample small.
    for min_added in [4, 3, 2, 1] {
        for cell in &candidates {
            let coverage = cell.coverage();
            if coverage.iter().filter(|combination| !covered.contains(*combination)).count() >= min_added {
                covered.extend(coverage);
                cells.push(*cell);
            }
        }
    }
    cells.sort_by_key(|cell| cell.action);
    cells
}
