//! The description of a site. It is pure data, with no I/O and no clock, so a test can write a
//! [`Site`] by hand. All times are milliseconds, and points in time count from the start of the
//! traffic.

mod check_quirks;
mod draw;
pub mod schedule;

use std::fmt;
use std::ops::Range;

use crate::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    Http,
    Tcp,
    Nat,
    NatTransparent,
    Dsr,
}

impl Mode {
    pub const ALL: [Mode; 5] = [Mode::Http, Mode::Tcp, Mode::Nat, Mode::NatTransparent, Mode::Dsr];

    pub fn keyword(self) -> &'static str {
        match self {
            Mode::Http => "http",
            Mode::Tcp => "tcp",
            Mode::Nat => "nat",
            Mode::NatTransparent => "nat-transparent",
            Mode::Dsr => "dsr",
        }
    }

    pub fn is_proxy(self) -> bool {
        matches!(self, Mode::Http | Mode::Tcp)
    }

    /// Returns whether the packets that reach a backend have the client's address.
    pub fn is_transparent(self) -> bool {
        matches!(self, Mode::NatTransparent | Mode::Dsr)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheduler {
    Maglev,
    RoundRobin,
    LeastConn,
    SourceIp,
    ActiveBackup,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stickiness {
    None,
    Cookie,
    Persistence,
}

/// The administrator's settings. Everything else keeps Komainu's default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub mode: Mode,
    pub scheduler: Scheduler,
    pub stickiness: Stickiness,
    /// The number of backends, without the backup.
    pub backends: usize,
    pub has_backup: bool,
    pub response_ms: Option<u64>,
    pub tcp_idle_ms: Option<u64>,
}

impl Config {
    /// Returns the number of backends including the backup, which comes last.
    pub fn all_backends(&self) -> usize {
        self.backends + usize::from(self.has_backup)
    }

    /// Returns the number of backends that get clients while all are up. They come first, and the
    /// others are standbys.
    pub fn active_backends(&self) -> usize {
        if self.scheduler == Scheduler::ActiveBackup { 1 } else { self.backends }
    }

    /// Returns whether a client's address determines its backend.
    pub fn is_sticky_by_address(&self) -> bool {
        self.stickiness == Stickiness::Persistence || self.scheduler == Scheduler::SourceIp
    }
}

/// The backends that have a quirk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    FirstBackend,
    AllBackends,
}

impl Scope {
    pub fn includes(self, backend: usize) -> bool {
        self == Scope::AllBackends || backend == 0
    }
}

/// The side of the balancer on which the network has a quirk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Clients,
    Backends,
}

/// A packet of a TCP connection. A quirk hits the first packet of that kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet {
    Syn,
    SynAck,
    HandshakeAck,
    ClientData,
    ServerData,
    ClientFin,
    ServerFin,
}

/// Selects one packet in every `every`th connection. `seed` chooses its kind from `packets`, so
/// that two quirks can hit different packets of one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PacketChoice {
    pub side: Side,
    pub every: usize,
    pub packets: Vec<Packet>,
    pub seed: u8,
}

impl PacketChoice {
    /// Returns the packet to hit in the connection with this serial number.
    pub fn packet_of(&self, connection: usize) -> Option<Packet> {
        let mut rng = Rng::new(((connection as u64) << u8::BITS) | u64::from(self.seed));
        connection.is_multiple_of(self.every).then(|| rng.choose(&self.packets))
    }
}

/// How a backend turns a client away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Status(u16),
    /// The server closes the connection without a response.
    Close,
    FirewallDrop,
    FirewallReset,
    FirewallIcmp,
}

impl Refusal {
    pub fn is_by_firewall(self) -> bool {
        !matches!(self, Refusal::Status(_) | Refusal::Close)
    }
}

/// An awkward property of a site that is nevertheless healthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Quirk {
    /// One page takes this long on every backend.
    SlowPage {
        ms: u64,
    },
    /// One page has this status on every backend. One user reloads it often.
    ErrorPage {
        status: u16,
    },
    /// The server process is paused, while its kernel still accepts connections.
    Pause {
        scope: Scope,
        during: Vec<Range<u64>>,
    },
    /// The host neither receives nor sends packets.
    Unreachable {
        scope: Scope,
        during: Vec<Range<u64>>,
    },
    /// Every page takes `page_ms` until the caches are warm.
    ColdStart {
        scope: Scope,
        until_ms: u64,
        page_ms: u64,
    },
    /// The server needs `accept_ms` for each new connection, and bursts overflow its backlog.
    ShortBacklog {
        scope: Scope,
        backlog: u16,
        accept_ms: u64,
    },
    /// The server speaks first, and the client waits for that.
    LateGreeting {
        scope: Scope,
        ms: u64,
    },
    /// One client address is banned, and that client keeps trying.
    Ban {
        scope: Scope,
        refusal: Refusal,
    },
    /// Each backend limits its requests, or its new connections if the firewall refuses them.
    RateLimit {
        per_second: u64,
        refusal: Refusal,
    },
    /// The server stops reading an idle connection after `after_ms`, and closes it `race_ms` later.
    KeepAliveTimeout {
        after_ms: u64,
        race_ms: u64,
    },
    /// The first attempt of every `every`th request ends with a closed connection.
    OccasionalClose {
        every: usize,
    },
    Delay {
        side: Side,
        one_way_ms: u64,
    },
    Loss(PacketChoice),
    Duplicate {
        choice: PacketChoice,
        late_ms: u64,
    },
    /// This many clients connect at the same moment.
    Bursts {
        size: usize,
    },
    /// Clients begin a connection with a POST whose body takes this long.
    Uploads {
        ms: u64,
    },
    /// The server holds each of a series of requests for this long.
    LongPolls {
        ms: u64,
    },
    /// Long-lived connections are idle for this long, and are then used again.
    IdleConnections {
        ms: u64,
    },
    /// All users share one address behind a NAT gateway.
    OneAddress,
    /// Every page takes `page_ms` for a while, including that of the health check.
    SlowSpell {
        scope: Scope,
        during: Range<u64>,
        page_ms: u64,
    },
    /// The host loses this share of its packets for a while, in both directions.
    LossSpell {
        scope: Scope,
        during: Range<u64>,
        percent: u64,
    },
    /// Each server runs only `workers` pages at a time, and a rush occupies them for about this period.
    /// The health check waits in the same queue.
    FullWorkers {
        workers: usize,
        during: Range<u64>,
    },
    /// The first backend closes its listener, and lets its open connections finish.
    GracefulStop {
        at_ms: u64,
    },
    /// The first backend responds to the health check with status 503 before a deployment, and keeps serving.
    NotReady {
        at_ms: u64,
    },
    /// Long-lived connections are in use from the start to the end of the traffic.
    OpenSessions,
}

/// The type of the health check. Each balancer runs it on the service's port, with its own default timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthCheck {
    Tcp,
    Http,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    pub config: Config,
    pub check: HealthCheck,
    pub quirks: Vec<Quirk>,
    /// The rate of ordinary visits. Quirks add their own traffic.
    pub visits_per_second: u64,
    pub traffic_seed: u64,
}

impl Site {
    /// Returns whether the administrator takes the first backend out of service during the traffic.
    pub fn withdraws_first_backend(&self) -> bool {
        self.quirks.iter().any(|quirk| matches!(quirk, Quirk::GracefulStop { .. } | Quirk::NotReady { .. }))
    }

    /// Returns whether the first backend alone pauses for longer than the administrator lets a response take.
    pub fn first_backend_exceeds_response_timeout(&self) -> bool {
        let Some(timeout_ms) = self.config.response_ms else { return false };
        self.quirks.iter().any(|quirk| match quirk {
            Quirk::Pause { scope: Scope::FirstBackend, during } => {
                during.iter().any(|pause| pause.end - pause.start > timeout_ms)
            }
            _ => false,
        })
    }

    /// Returns whether the network on `side` has a quirk.
    pub fn has_network_quirk(&self, side: Side) -> bool {
        self.quirks.iter().any(|quirk| match quirk {
            Quirk::Delay { side: own, .. } => *own == side,
            Quirk::Loss(choice) | Quirk::Duplicate { choice, .. } => choice.side == side,
            Quirk::Unreachable { .. } | Quirk::LossSpell { .. } => side == Side::Backends,
            _ => false,
        })
    }

    pub fn has_greeting(&self) -> bool {
        self.quirks.iter().any(|quirk| matches!(quirk, Quirk::LateGreeting { .. }))
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let config = &self.config;
        write!(f, "mode {}, {:?}, backends: {}", config.mode.keyword(), config.scheduler, config.backends)?;
        if config.has_backup {
            write!(f, " and a backup")?;
        }
        if config.stickiness != Stickiness::None {
            write!(f, ", {:?}", config.stickiness)?;
        }
        for (key, value) in [("response_ms", config.response_ms), ("tcp_idle_ms", config.tcp_idle_ms)] {
            if let Some(value) = value {
                write!(f, ", {key} = {value}")?;
            }
        }
        write!(f, ", {:?} check, {} visits per second", self.check, self.visits_per_second)?;
        self.quirks.iter().try_for_each(|quirk| write!(f, "\n    {quirk:?}"))
    }
}
