use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// Many of the addresses are close to each other, or at an end of their family.
fn any_address() -> impl Strategy<Value = IpAddr> {
    let bits = prop_oneof![any::<u128>(), 0..64_u128, u128::MAX - 64..=u128::MAX];
    (bits, any::<bool>()).prop_map(|(bits, is_ipv4)| match is_ipv4 {
        true => IpAddr::from(Ipv4Addr::from_bits(bits as u32)),
        false => IpAddr::from(Ipv6Addr::from_bits(bits)),
    })
}

fn any_networks() -> impl Strategy<Value = Vec<Network>> {
    let network = (any_address(), prop_oneof![0..8_u8, 0..=128_u8]).prop_map(|(address, host_bits)| {
        let width: u8 = if address.is_ipv4() { 32 } else { 128 };
        Network::containing_address(address, width.saturating_sub(host_bits)).unwrap()
    });
    vec(network, 0..60)
}

fn decode(text: &str) -> Option<NetworkSet> {
    serde_json::from_value(text.into()).ok()
}

proptest! {
    #[test]
    fn stored_set_answers_like_a_search_of_all_networks(
        networks in any_networks(),
        others in any_networks(),
        address in any_address(),
    ) {
        let stored: String = serde_json::to_string(&NetworkSet::from_iter(networks.clone())).unwrap();
        let set: NetworkSet = serde_json::from_str(&stored).unwrap();
        let sorted: BTreeSet<Network> = networks.into_iter().collect();
        prop_assert_eq!(set.as_slice().to_vec(), Vec::from_iter(sorted.clone()));
        prop_assert_eq!(set.len(), sorted.len());
        prop_assert_eq!(set.ipv4_count(), sorted.iter().filter(|n| n.address().is_ipv4()).count());

        let longest = sorted.iter().copied().filter(|n| n.contains(address)).max_by_key(Network::prefix_len);
        prop_assert_eq!(set.longest_match(address), longest);

        let other_set = NetworkSet::from_iter(others.clone());
        let only_here: Vec<Network> = sorted.iter().copied().filter(|n| !others.contains(n)).collect();
        prop_assert_eq!(set.difference(&other_set).collect::<Vec<Network>>(), only_here);
        prop_assert_eq!(set == other_set, sorted == BTreeSet::from_iter(others));
    }

    #[test]
    fn any_text_is_rejected_or_gives_a_sorted_set(text in "[A-Za-z0-9_!-]{0,12}:[A-Za-z0-9_-]{0,40}") {
        if let Some(set) = decode(&text) {
            prop_assert!(set.as_slice().is_sorted_by(|a, b| a < b));
        }
    }
}

/// Later releases must read this text.
#[test]
fn stored_form_does_not_change() {
    let networks: [Network; 4] =
        ["0.0.0.0/0", "10.0.0.0/8", "10.0.0.33", "2000::/3"].map(|text| text.parse().unwrap());
    assert_eq!(serde_json::to_value(NetworkSet::from_iter(networks)).unwrap(), "gBAYKAhB:9DB");
    for damaged in ["", "gBAYKAhB", "gBAYKAh:", "AAAA:", "hBA:", "gBB:"] {
        assert_eq!(decode(damaged), None, "{damaged}");
    }
}
