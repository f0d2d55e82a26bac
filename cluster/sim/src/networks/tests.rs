//! Fixed stories about networks, and a sample of the random ones.

use komainu_proto::domain::GroupId;

use super::*;

const PAIR_AND_WITNESS: SiteShape = SiteShape {
    roles: &[Role::Balancer, Role::Balancer, Role::Witness],
    has_one_interface: false,
    names_node_gateway: false,
};

fn settled_site(seed: u64) -> Site {
    let mut site = Site::form(seed, PAIR_AND_WITNESS).unwrap();
    site.run_for(4 * SECOND).unwrap();
    site
}

fn owner_on(site: &Site, position: usize) -> u64 {
    let (owner, _) = site.owners()[&GroupId(position as u32 + 1)];
    owner
}

/// `make sim` runs 500 seeds.
#[test]
fn groups_move_only_when_they_must_on_random_sites() {
    let failures: Vec<String> = (1..=4).filter_map(|seed| run_random_site(seed).err()).collect();
    assert_eq!(failures, [""; 0]);
}

#[test]
fn group_leaves_its_owner_in_the_documented_time_after_each_fault() {
    let mut site = settled_site(1);
    for position in 0..site.networks.len() {
        for fault in [Fault::NoLink, Fault::BlockedPort, Fault::NoPathToGateway] {
            if fault != Fault::NoPathToGateway || site.networks[position].gateway_role != GatewayRole::None {
                let owner = owner_on(&site, position);
                check_fault(&mut site, position, fault, &[owner]).unwrap();
            }
        }
    }
}

/// With a limit just above one response a round, one balancer can get all responses without a miss.
#[test]
fn gateways_with_a_rate_limit_move_no_group() {
    for (seed, interval) in (1..).zip([400, 420, 440, 450, 460, 480, 500, 1000]) {
        let mut site = settled_site(seed);
        let before = site.owners();
        for network in &mut site.networks[1..=2] {
            network.gateway_ignores_pings = true;
            network.rate_limit = Some(RateLimit::new(interval * MS));
        }
        site.run_for(20 * SECOND).unwrap();
        assert_eq!(site.owners(), before, "one response in {interval} ms");
    }
}

/// Returns a site with two or three balancers, on which a group's gateway has limited its rate for a while.
fn site_with_limited_group_gateway(seed: u64) -> Site {
    let mut random = Random(seed);
    let roles = [PAIR_AND_WITNESS.roles, &[Role::Balancer; 3]][random.below(2) as usize];
    let mut site = Site::form(seed, SiteShape { roles, ..PAIR_AND_WITNESS }).unwrap();
    let longest_interval = SECOND / (site.running_balancers().len() as u64 - 1);
    site.networks[1].gateway_ignores_pings = random.below(2) == 0;
    site.networks[1].rate_limit = Some(RateLimit::new(random.between(200 * MS, longest_interval)));
    site.run_for(random.between(12 * SECOND, 30 * SECOND)).unwrap();
    site
}

/// The balancers take turns under the limit, so their counts of misses differ when the gateway fails. In seed 125,
/// a standby has just begun a pause.
#[test]
fn group_stays_when_its_limited_gateway_fails_for_all_balancers() {
    for seed in [4, 11, 29, 125] {
        let mut site = site_with_limited_group_gateway(seed);
        let balancers = site.running_balancers();
        assert_eq!(check_fault(&mut site, 1, Fault::NoPathToGateway, &balancers), Ok(()), "seed {seed}");
    }
}

#[test]
fn group_still_leaves_an_owner_that_alone_loses_a_limited_gateway() {
    for seed in [4, 29] {
        let mut site = site_with_limited_group_gateway(seed);
        let owner = owner_on(&site, 1);
        site.networks[1].faults.insert(owner, Fault::NoPathToGateway);
        site.run_for(22 * SECOND).unwrap();
        assert_ne!(owner_on(&site, 1), owner, "seed {seed}");
    }
}

/// Returns a site on one network whose gateway has had a limit of two responses a second for 30 s.
fn site_with_contested_gateway(seed: u64) -> Site {
    let names_node_gateway = seed.is_multiple_of(2);
    let shape = SiteShape { has_one_interface: true, names_node_gateway, ..PAIR_AND_WITNESS };
    let mut site = Site::form(seed, shape).unwrap();
    site.run_for(4 * SECOND).unwrap();
    site.networks[0].gateway_ignores_pings = seed % 4 < 2;
    site.networks[0].rate_limit = Some(RateLimit::new(500 * MS));
    site.run_for(30 * SECOND).unwrap();
    site
}

#[test]
fn node_gateway_that_responds_twice_a_second_does_not_keep_moving_the_groups() {
    for seed in 1..=8 {
        let mut site = site_with_contested_gateway(seed);
        let before = site.owners();
        let (_, epoch) = before[&GroupId(1)];
        assert!(epoch <= 3, "seed {seed}: the group has reached epoch {epoch}");
        site.run_for(60 * SECOND).unwrap();
        assert_eq!(site.owners(), before, "seed {seed}");
    }
}

/// The other two balancers miss single probes, which must not count as the same loss.
#[test]
fn balancer_without_a_gateway_does_not_move_the_group_between_two_that_share_a_limited_one() {
    for seed in 1..=4 {
        let names_node_gateway = seed % 2 == 0;
        let shape = SiteShape { roles: &[Role::Balancer; 3], has_one_interface: true, names_node_gateway };
        let mut site = Site::form(seed, shape).unwrap();
        site.run_for(4 * SECOND).unwrap();
        let standby = owner_on(&site, 0) % 3 + 1;
        site.networks[0].faults.insert(standby, Fault::NoPathToGateway);
        site.networks[0].rate_limit = Some(RateLimit::new(700 * MS));
        site.run_for(30 * SECOND).unwrap();
        let before = site.owners();
        site.run_for(60 * SECOND).unwrap();
        assert_eq!(site.owners(), before, "seed {seed}");
    }
}

#[test]
fn group_still_leaves_an_owner_that_loses_a_contested_gateway() {
    for seed in 1..=4 {
        let mut site = site_with_contested_gateway(seed);
        let owner = owner_on(&site, 0);
        site.networks[0].faults.insert(owner, Fault::NoPathToGateway);
        site.run_for(4_500 * MS).unwrap();
        assert_eq!(owner_on(&site, 0), 3 - owner, "seed {seed}");
    }
}

#[test]
fn balancer_that_starts_without_a_network_does_not_keep_its_group() {
    for (position, fault) in [
        (0, Fault::BlockedPort),
        (1, Fault::NoPathToGateway),
        (2, Fault::NoPathToGateway),
        (3, Fault::BlockedPort),
    ] {
        let mut site = Site::form(1, PAIR_AND_WITNESS).unwrap();
        let owner = owner_on(&site, position);
        check_fault(&mut site, position, fault, &[owner]).unwrap();
    }
}

#[test]
fn last_balancer_keeps_its_groups_whatever_it_loses() {
    let mut site = settled_site(2);
    site.world.power_off(2);
    site.run_for(2 * SECOND).unwrap();
    for position in 0..site.networks.len() {
        assert_eq!(owner_on(&site, position), 1);
        check_fault(&mut site, position, Fault::BlockedPort, &[1]).unwrap();
        check_fault(&mut site, position, Fault::NoLink, &[1]).unwrap();
    }
}

/// `docs/dmz.md` promises this rate, because switches limit the ARP rate of a trunk port.
#[test]
fn healthy_balancer_probes_each_host_at_most_once_a_second() {
    let mut site = settled_site(3);
    site.networks.iter_mut().for_each(|network| network.request_count = 0);
    site.run_for(20 * SECOND).unwrap();
    let per_balancer = |network: &wire::Network| network.request_count / 2;
    for (network, expected) in site.networks.iter().zip([20, 20, 30, 20]) {
        assert!(per_balancer(network).abs_diff(expected) <= 2, "{network:?}");
    }
}
