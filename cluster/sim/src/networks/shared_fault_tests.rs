//! Faults that hit all balancers again and again. Their gaps look like those of a gateway with a rate limit.

use komainu_proto::domain::GroupId;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    /// The gateway of the service network does not respond.
    Gateway,
    /// The switches forward nothing.
    Blackout,
}

fn play_outage(site: &mut Site, outage: Outage, duration: SimTime) {
    let (fault, count) = match outage {
        Outage::Gateway => (Fault::NoPathToGateway, 1),
        Outage::Blackout => (Fault::BlockedPort, site.networks.len()),
    };
    for node in site.running_balancers() {
        for network in &mut site.networks[..count] {
            network.faults.insert(node, fault);
        }
    }
    if outage == Outage::Blackout {
        site.world.cut_links.extend([(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)]);
    }
    site.run_for(duration).unwrap();
    site.world.cut_links.clear();
    site.networks.iter_mut().for_each(|network| network.faults.clear());
}

/// Returns how often the group of the service network moves in eight outages of 1 to 3 s.
fn count_moves(seed: u64, outage: Outage) -> usize {
    let mut random = Random(seed);
    let roles: [&[Role]; 2] = [&[Role::Balancer, Role::Balancer, Role::Witness], &[Role::Balancer; 3]];
    let shape = SiteShape {
        roles: roles[usize::from(seed % 8 >= 4)],
        has_one_interface: seed % 4 < 2,
        names_node_gateway: seed.is_multiple_of(2),
    };
    let mut site = Site::form(seed, shape).unwrap();
    site.run_for(4 * SECOND).unwrap();
    let mut moves = 0;
    for _ in 0..8 {
        let (owner, _) = site.owners()[&GroupId(1)];
        play_outage(&mut site, outage, random.between(SECOND, 3 * SECOND));
        site.run_for(random.between(3 * SECOND, 5 * SECOND)).unwrap();
        let (new_owner, _) = site.owners()[&GroupId(1)];
        moves += usize::from(new_owner != owner);
    }
    moves
}

#[test]
fn group_stays_when_the_node_gateway_fails_repeatedly_for_all_balancers() {
    assert_eq!(Vec::from_iter((0..16).map(|seed| count_moves(seed, Outage::Gateway))), [0; 16]);
}

#[test]
fn group_stays_after_repeated_blackouts() {
    assert_eq!(Vec::from_iter((0..16).map(|seed| count_moves(seed, Outage::Blackout))), [0; 16]);
}
