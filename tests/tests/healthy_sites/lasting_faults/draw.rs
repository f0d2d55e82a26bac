//! Draws a site with a lasting fault from a seed.

use komainu_tests::kit::Rng;

use super::site::{Fault, Group, Machine, Site};
use crate::model::{HealthCheck, Mode};

/// This many consecutive seeds have every kind of fault in every mode.
pub const SEED_CYCLE: u64 = (KINDS.len() * Mode::ALL.len()) as u64;

/// The machines on the host that fails. The placement of the other machines has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Placement {
    /// Any machines, but at most one balancer.
    Any,
    /// A balancer and all backends.
    SmallSite,
    /// A balancer, the witness and all backends.
    SmallSiteWithWitness,
}

/// The faults of a site without their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    PowerLoss(Placement),
    CutOff(Placement),
    HostAfterWitness,
    BackendPowerLoss,
    ServerHangs,
    ServerFails,
    ServerSaysGoodbye,
    ServerStops,
    ServerDies,
    ActiveServerStepsDown,
    ProgramDies,
    ProgramDiesAfterSplit,
    OtherAfterSplit,
}

/// The kinds with the most variants occur twice.
const KINDS: [Kind; 20] = [
    Kind::PowerLoss(Placement::SmallSite),
    Kind::ServerHangs,
    Kind::CutOff(Placement::Any),
    Kind::ServerFails,
    Kind::ProgramDiesAfterSplit,
    Kind::PowerLoss(Placement::Any),
    Kind::ServerSaysGoodbye,
    Kind::CutOff(Placement::SmallSiteWithWitness),
    Kind::ActiveServerStepsDown,
    Kind::BackendPowerLoss,
    Kind::CutOff(Placement::SmallSite),
    Kind::ServerHangs,
    Kind::PowerLoss(Placement::Any),
    Kind::ServerStops,
    Kind::ProgramDies,
    Kind::CutOff(Placement::Any),
    Kind::ServerDies,
    Kind::PowerLoss(Placement::SmallSiteWithWitness),
    Kind::OtherAfterSplit,
    Kind::HostAfterWitness,
];

impl Kind {
    fn needs_witness(self) -> bool {
        matches!(
            self,
            Kind::PowerLoss(Placement::SmallSiteWithWitness)
                | Kind::CutOff(Placement::SmallSiteWithWitness)
                | Kind::HostAfterWitness
                | Kind::ProgramDiesAfterSplit
                | Kind::OtherAfterSplit
        )
    }

    fn hits_one_backend(self) -> bool {
        self.changes_only_responses()
            || matches!(self, Kind::BackendPowerLoss | Kind::ServerStops | Kind::ServerDies)
    }

    /// Returns whether a TCP check misses the fault.
    fn changes_only_responses(self) -> bool {
        matches!(
            self,
            Kind::ServerHangs | Kind::ServerFails | Kind::ServerSaysGoodbye | Kind::ActiveServerStepsDown
        )
    }
}

pub fn draw_site(seed: u64) -> Site {
    let position = (seed % SEED_CYCLE) as usize;
    let kind = KINDS[position % KINDS.len()];
    // The offset gives a short range of seeds all modes too.
    let mode = Mode::ALL[(position / KINDS.len() + position) % Mode::ALL.len()];
    let rng = &mut Rng::new(seed);
    let has_witness = kind.needs_witness() || rng.one_in_n_chance(2);
    let needs_second_backend = kind.hits_one_backend() || kind == Kind::OtherAfterSplit;
    let backends = if needs_second_backend { rng.choose(&[2, 3]) } else { rng.choose(&[1, 2, 3]) };
    let groups = draw_groups(rng, kind, mode);
    let earlier_fault = draw_earlier_fault(rng, kind, has_witness);
    let fault = draw_fault(rng, kind, has_witness, backends);
    let check = draw_check(rng, kind);
    Site { has_witness, groups, backends, check, has_keepalive: rng.one_in_n_chance(2), earlier_fault, fault }
}

fn draw_groups(rng: &mut Rng, kind: Kind, mode: Mode) -> Vec<Group> {
    let owner = rng.choose(&[0, 1]);
    let needs_floating_ip = matches!(kind, Kind::ProgramDies | Kind::ProgramDiesAfterSplit);
    // Komainu rejects local delivery in a group with direct server return.
    let may_first_float = mode != Mode::Dsr;
    let must_second_float = needs_floating_ip && !may_first_float;
    let has_second_group = rng.one_in_n_chance(2) || must_second_float;
    let is_second_floating = has_second_group && (!rng.one_in_n_chance(3) || must_second_float);
    let wants_first_floating = (needs_floating_ip && !is_second_floating) || rng.one_in_n_chance(4);
    let is_first_floating = wants_first_floating && may_first_float;
    let mut groups = vec![draw_group(rng, owner, Some(mode), is_first_floating)];
    if has_second_group {
        let mode = (!is_second_floating).then_some(Mode::Http);
        groups.push(draw_group(rng, 1 - owner, mode, is_second_floating));
    }
    groups
}

/// `komainu group add` gives a floating IP a delay of 3 s, and older files have none.
fn draw_group(rng: &mut Rng, owner: usize, mode: Option<Mode>, has_floating_ip: bool) -> Group {
    let failover_delay_ms = if has_floating_ip { rng.choose(&[0, 0, 3000, 3000, 6000]) } else { 0 };
    Group { owner, mode, has_floating_ip, failover_delay_ms }
}

fn draw_earlier_fault(rng: &mut Rng, kind: Kind, has_witness: bool) -> Option<Fault> {
    match kind {
        Kind::ProgramDiesAfterSplit | Kind::OtherAfterSplit => Some(Fault::Split),
        Kind::HostAfterWitness => Some(Fault::PowerLoss(vec![Machine::Witness])),
        _ if kind.hits_one_backend() && rng.one_in_n_chance(4) => {
            let is_witness = has_witness && rng.one_in_n_chance(3);
            let node = if is_witness { Machine::Witness } else { rng.choose(&Machine::BALANCERS) };
            Some(Fault::PowerLoss(vec![node]))
        }
        _ => None,
    }
}

fn draw_fault(rng: &mut Rng, kind: Kind, has_witness: bool, backends: usize) -> Fault {
    match kind {
        Kind::PowerLoss(placement) => Fault::PowerLoss(draw_host(rng, placement, has_witness, backends)),
        Kind::CutOff(placement) => Fault::CutOff(draw_host(rng, placement, has_witness, backends)),
        Kind::HostAfterWitness => {
            let placement = rng.choose(&[Placement::Any, Placement::SmallSite]);
            Fault::PowerLoss(draw_host(rng, placement, false, backends))
        }
        Kind::BackendPowerLoss => Fault::PowerLoss(vec![Machine::Backend(0)]),
        Kind::ServerHangs => Fault::ServerHangs,
        Kind::ServerFails => Fault::ServerResponds(500),
        Kind::ServerSaysGoodbye => Fault::ServerResponds(rng.choose(&[503, 503, 404])),
        Kind::ServerStops => Fault::ServerStops,
        Kind::ServerDies => Fault::ServerDies,
        // A performance standby of Vault responds with 473, and a replica of Patroni with 503.
        Kind::ActiveServerStepsDown => Fault::ActiveServerStepsDown(rng.choose(&[473, 503])),
        Kind::ProgramDies | Kind::ProgramDiesAfterSplit => Fault::ProgramDies,
        Kind::OtherAfterSplit => {
            let kind =
                rng.choose(&[Kind::PowerLoss(Placement::Any), Kind::BackendPowerLoss, Kind::ServerDies]);
            draw_fault(rng, kind, has_witness, backends)
        }
    }
}

/// No balancer serves anybody after the loss of both balancers, so a host has at most one.
fn draw_host(rng: &mut Rng, placement: Placement, has_witness: bool, backends: usize) -> Vec<Machine> {
    let mut machines = vec![rng.choose(&Machine::BALANCERS)];
    if has_witness && placement != Placement::SmallSite {
        machines.push(Machine::Witness);
    }
    machines.extend((0..backends).map(Machine::Backend));
    if placement != Placement::Any {
        return machines;
    }
    loop {
        let mut chosen = machines.clone();
        chosen.retain(|machine| {
            let odds = if matches!(machine, Machine::Balancer(_)) { 4 } else { 2 };
            !rng.one_in_n_chance(odds)
        });
        if !chosen.is_empty() {
            return chosen;
        }
    }
}

/// Few sites have a check that misses their fault, because hardly any balancer serves them again.
fn draw_check(rng: &mut Rng, kind: Kind) -> HealthCheck {
    let odds = if kind.changes_only_responses() { 8 } else { 2 };
    let is_tcp = kind != Kind::ActiveServerStepsDown && rng.one_in_n_chance(odds);
    if is_tcp { HealthCheck::Tcp } else { HealthCheck::Http }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::mem::discriminant;

    use super::*;

    fn sites(first_seed: u64, count: u64) -> Vec<Site> {
        (first_seed..first_seed + count).map(draw_site).collect()
    }

    #[test]
    fn any_cycle_of_seeds_has_every_fault_in_every_mode() {
        const FAULTS_AFTER_THE_START: usize = 8;
        for first_seed in [1, 57, 11_000] {
            let sites = sites(first_seed, SEED_CYCLE);
            for mode in Mode::ALL {
                let in_mode = || sites.iter().filter(|site| site.mode() == mode);
                let faults: HashSet<_> = in_mode().map(|site| discriminant(&site.fault)).collect();
                assert_eq!(faults.len(), FAULTS_AFTER_THE_START, "{mode:?} from seed {first_seed}");
                assert!(in_mode().any(|site| site.is_split() && site.fault == Fault::ProgramDies));
                assert!(in_mode().any(|site| site.fault == Fault::ServerResponds(500)));
                assert!(in_mode().any(|site| site.loses(Machine::Witness) && site.loses_all_backends()));
            }
        }
    }

    #[test]
    fn failing_host_has_every_placement_of_owner_standby_witness_and_backends() {
        let mut placements = HashSet::new();
        for site in sites(1, 200 * SEED_CYCLE).iter().filter(|site| site.earlier_fault.is_none()) {
            let owner = site.groups[0].owner;
            let nodes = [Machine::Balancer(owner), Machine::Balancer(1 - owner), Machine::Witness];
            let lost_backends = (0..site.backends).filter(|n| site.loses(Machine::Backend(*n))).count();
            if site.has_witness && site.backends == 2 && !site.fault.lost_machines().is_empty() {
                placements.insert((nodes.map(|node| site.loses(node)), lost_backends));
            }
        }
        // The host has the owner, the standby or neither, may have the witness, and has 0 to 2 backends.
        // It is never empty.
        assert_eq!(placements.len(), 3 * 2 * 3 - 1);
    }

    #[test]
    fn small_site_of_a_pair_fails_with_one_or_two_groups_and_with_or_without_a_floating_ip() {
        let mut shapes = HashSet::new();
        for site in sites(1, 5 * SEED_CYCLE) {
            let loses_an_owner = site.groups.iter().any(|group| site.loses(Machine::Balancer(group.owner)));
            if !site.has_witness && loses_an_owner && site.loses_all_backends() {
                shapes.insert((site.groups.len(), site.groups.iter().any(|group| group.has_floating_ip)));
            }
        }
        assert_eq!(shapes.len(), 4);
    }

    #[test]
    fn every_site_keeps_a_balancer_and_has_what_its_faults_hit() {
        for site in sites(1, 30 * SEED_CYCLE) {
            assert!(!Machine::BALANCERS.iter().all(|balancer| site.loses(*balancer)), "{site}");
            assert!(site.has_witness || !(site.loses(Machine::Witness) || site.is_split()), "{site}");
            let has_floating_ip = site.groups.iter().any(|group| group.has_floating_ip);
            assert!(has_floating_ip || site.fault != Fault::ProgramDies, "{site}");
            assert!(site.mode() != Mode::Dsr || !site.groups[0].has_floating_ip, "{site}");
            let hits_a_server = site.fault.lost_machines().is_empty() && site.fault != Fault::ProgramDies;
            assert!(site.backends > 1 || !hits_a_server, "{site}");
            assert!(site.groups.len() == 1 || site.groups[0].owner != site.groups[1].owner, "{site}");
        }
    }
}
