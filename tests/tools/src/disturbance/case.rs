//! The disturbances, and what Komainu must achieve in each of them.

use std::fmt;
use std::time::Duration;

/// The number of stuns that simulate CPU steal.
pub(super) const STEAL_STUN_COUNT: u32 = 5;
/// The longest stun that simulates CPU steal.
pub(super) const MAX_STEAL_STUN: Duration = Duration::from_millis(250);

/// The role of a node at the start of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Owner,
    Standby,
    Witness,
}

/// The fault that a site suffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// These nodes stop all processes and lose all frames, as when a hypervisor pauses them.
    Stun(&'static [Role], Duration),
    /// The owner is stunned several times, for short random durations.
    CpuSteal,
    /// The switches forward nothing.
    Blackout(Duration),
    /// The standby reaches only its gateway.
    IsolatedStandby(Duration),
    /// The owner loses power, and stays off until the round has been measured.
    PowerLoss,
}

/// The result that Komainu must achieve, apart from having one owner and serving clients afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Requirement {
    /// No more connections break than with keepalived.
    NoWorseThanKeepalived,
    /// No `nat` connection breaks. The others wait for the owner, and may then be reset. That includes idle ones,
    /// because their clients may be listening, so keepalived can break fewer connections.
    ResetAfterWait,
    /// No connection breaks, and the waiting group runs no hook.
    Harmless,
    /// No connection breaks, and no group runs a hook.
    Unnoticed,
    /// As `Unnoticed`, but the standby of a pair may take the floating IP after 3 s, as keepalived does. It cannot
    /// tell the cut from the loss of a hypervisor that held the owner and all backends.
    UnnoticedExceptInPair,
}

/// A fault with its name and its requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disturbance {
    /// The name on the command line and in the results.
    pub name: &'static str,
    /// The fault that each round injects.
    pub fault: Fault,
    pub(super) requirement: Requirement,
}

impl Disturbance {
    /// All disturbances, in the order in which they are run and printed.
    pub const ALL: [Disturbance; 15] = {
        use Fault::{Blackout, CpuSteal, IsolatedStandby, PowerLoss, Stun};
        use Requirement::{
            Harmless, NoWorseThanKeepalived, ResetAfterWait, Unnoticed, UnnoticedExceptInPair,
        };
        use Role::{Owner, Standby, Witness};
        [
            Self::new("stun-owner-300ms", Stun(&[Owner], Duration::from_millis(300)), Harmless),
            Self::new("stun-owner-2s", Stun(&[Owner], Duration::from_secs(2)), Harmless),
            Self::new("stun-owner-5s", Stun(&[Owner], Duration::from_secs(5)), ResetAfterWait),
            Self::new("stun-standby", Stun(&[Standby], Duration::from_secs(2)), Harmless),
            Self::new("stun-witness", Stun(&[Witness], Duration::from_secs(2)), Harmless),
            Self::new("stun-owner-standby", Stun(&[Owner, Standby], Duration::from_secs(2)), Harmless),
            Self::new("stun-owner-witness", Stun(&[Owner, Witness], Duration::from_secs(2)), Harmless),
            Self::new("stun-standby-witness", Stun(&[Standby, Witness], Duration::from_secs(2)), Harmless),
            Self::new("cpu-steal", CpuSteal, Harmless),
            Self::new("blackout-1s", Blackout(Duration::from_secs(1)), Harmless),
            Self::new("blackout-2s", Blackout(Duration::from_secs(2)), Harmless),
            Self::new("blackout-3s", Blackout(Duration::from_secs(3)), NoWorseThanKeepalived),
            Self::new("isolated-standby-2s", IsolatedStandby(Duration::from_secs(2)), Unnoticed),
            Self::new("isolated-standby", IsolatedStandby(Duration::from_secs(5)), UnnoticedExceptInPair),
            Self::new("power-loss", PowerLoss, NoWorseThanKeepalived),
        ]
    };

    const fn new(name: &'static str, fault: Fault, requirement: Requirement) -> Disturbance {
        Disturbance { name, fault, requirement }
    }

    /// Returns the disturbance called `name`.
    pub fn from_name(name: &str) -> Option<Disturbance> {
        Disturbance::ALL.into_iter().find(|disturbance| disturbance.name == name)
    }

    pub(super) fn needs_witness(self) -> bool {
        matches!(self.fault, Fault::Stun(roles, _) if roles.contains(&Role::Witness))
    }
}

impl Fault {
    /// Returns the longest time for which the fault itself keeps a connection from making progress.
    pub(super) fn longest_interruption(self) -> Duration {
        match self {
            Fault::Stun(_, duration) | Fault::Blackout(duration) => duration,
            Fault::CpuSteal => MAX_STEAL_STUN,
            Fault::IsolatedStandby(_) | Fault::PowerLoss => Duration::ZERO,
        }
    }
}

impl Role {
    fn description(&self) -> &'static str {
        match self {
            Role::Owner => "the owner",
            Role::Standby => "the standby",
            Role::Witness => "the witness",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Stun(roles, duration) => {
                let nodes: Vec<&str> = roles.iter().map(Role::description).collect();
                write!(f, "a hypervisor pauses {} for {duration:?}", nodes.join(" and "))
            }
            Fault::CpuSteal => {
                write!(
                    f,
                    "a hypervisor pauses the owner {STEAL_STUN_COUNT} times for up to {MAX_STEAL_STUN:?}"
                )
            }
            Fault::Blackout(duration) => write!(f, "the switches forward nothing for {duration:?}"),
            Fault::IsolatedStandby(duration) => {
                write!(f, "the standby reaches only its gateway for {duration:?}")
            }
            Fault::PowerLoss => write!(f, "the owner loses power"),
        }
    }
}
