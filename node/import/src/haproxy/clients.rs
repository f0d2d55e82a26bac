//! Translates `tcp-request` rules on the client's address into `allow` and `deny`.
//!
//! HAProxy takes the first matching rule, and Komainu the most specific network. All addresses with
//! the same most specific network match the same rules. The rules are therefore evaluated once for
//! each network that they name, and the result is listed where it differs from the enclosing
//! network's.

use std::collections::BTreeSet;
use std::net::IpAddr;

use komainu_proto::network::Network;
use komainu_proto::network_notation::parse_network;

use super::condition::{Acls, Condition, Sample, Test};
use crate::interface::Error;
use crate::keys::Keys;
use crate::notes::Notes;
use crate::source::{Sources, Statement};

/// Rule lists that must all accept a client. Each rule has its condition, and whether it accepts.
#[derive(Clone, Default)]
pub struct ClientRules(Vec<Vec<(Condition, bool)>>);

impl ClientRules {
    /// Returns whether the statement is a rule that [`ClientRules::read`] accounts for.
    pub fn is_rule(statement: &Statement) -> bool {
        statement.word(0) == "tcp-request"
            && matches!(statement.word(1), "connection" | "session" | "content")
    }

    pub fn read(
        statements: &[&Statement],
        acls: &Acls<'_>,
        listener: &super::Listener,
        notes: &mut Notes,
    ) -> ClientRules {
        let mut lists = Vec::new();
        for stage in ["connection", "session", "content"] {
            let mut rules = Vec::new();
            for &statement in statements.iter().filter(|s| ClientRules::is_rule(s) && s.word(1) == stage) {
                let Some((action, condition)) = acls.split_rule(statement, notes) else { continue };
                match action.get(2).map_or("", String::as_str) {
                    "accept" => rules.push((statement.id, condition, true)),
                    "reject" | "silent-drop" => rules.push((statement.id, condition, false)),
                    "capture" => notes.ignore(statement.id, "the access log has fixed fields"),
                    _ => notes.block(statement.id, super::keywords::UNKNOWN),
                }
            }
            while let Some((id, ..)) = rules.pop_if(|(_, _, accepts)| *accepts) {
                notes.ignore(id, "no later rule rejects a connection");
            }
            for (id, condition, accepts) in &rules {
                let is_network_test = |test: &Test| {
                    matches!(test.sample, Sample::Constant(_))
                        || (test.sample == Sample::Source
                            && test.patterns.iter().all(|p| parse_network(p).is_some()))
                };
                if !condition.tests().all(is_network_test) {
                    notes.block(*id, "a connection can be rejected only by the client's IP address");
                } else if stage == "connection" && listener.accepts_proxy_protocol {
                    notes.block(
                        *id,
                        "allow and deny see the address from the PROXY header, and not the sender's",
                    );
                } else if listener.is_http && !accepts {
                    notes.differs(
                        *id,
                        "rejection",
                        "a rejected client gets status 403 instead of a closed connection",
                    );
                } else {
                    notes.translated(*id);
                }
            }
            lists.push(rules.into_iter().map(|(_, condition, accepts)| (condition, accepts)).collect());
        }
        ClientRules(lists)
    }

    pub fn restricts(&self) -> bool {
        self.0.iter().any(|rules| !rules.is_empty())
    }

    /// Returns the rules of a frontend followed by those of its backend.
    pub fn followed_by(&self, other: &ClientRules) -> ClientRules {
        ClientRules([&self.0[..], &other.0[..]].concat())
    }

    /// Returns the keys `allow` and `deny` for clients in the address families of `families`.
    pub fn to_keys(&self, families: &[IpAddr], sources: &Sources<'_>) -> Result<Keys, Error> {
        let conditions = || self.0.iter().flatten().map(|(condition, _)| condition);
        let roots: BTreeSet<Network> = families.iter().copied().map(Network::whole_family).collect();
        let patterns = conditions().flat_map(Condition::tests).flat_map(|test| &test.patterns);
        let mut networks: BTreeSet<Network> = patterns.filter_map(|pattern| parse_network(pattern)).collect();
        networks.retain(|network| roots.contains(&Network::whole_family(network.address())));
        networks.extend(&roots);
        sources
            .spend(networks.len().saturating_mul(conditions().map(Condition::steps).sum::<usize>() * 4))?;

        // An enclosing network must come first.
        let mut networks = Vec::from_iter(networks);
        networks.sort_by_key(Network::prefix_len);
        let mut listed: Vec<(Network, bool)> = Vec::new();
        for network in networks {
            let contains = |pattern: &String| {
                parse_network(pattern).is_some_and(|named| {
                    // HAProxy also compares an IPv4 client with IPv6 patterns.
                    named.includes(&network)
                        || (network.address().is_ipv4() && named.includes(&Network::MAPPED_IPV4))
                })
            };
            let accepts = |rules: &Vec<(Condition, bool)>| {
                let first = rules
                    .iter()
                    .find(|(condition, _)| condition.holds(&|test| test.patterns.iter().any(contains)));
                first.is_none_or(|(_, accepts)| *accepts)
            };
            let is_allowed = self.0.iter().all(accepts);
            if listed
                .iter()
                .rfind(|(outer, _)| outer.includes(&network))
                .is_none_or(|(_, outer)| *outer != is_allowed)
            {
                listed.push((network, is_allowed));
            }
        }
        // Without an entry, a client is allowed if the list `allow` is empty, and denied otherwise.
        let needs_allow_list =
            listed.iter().any(|(network, is_allowed)| *is_allowed && network.prefix_len() > 0);
        listed.retain(|(network, is_allowed)| network.prefix_len() > 0 || *is_allowed == needs_allow_list);
        let list = |wanted: bool| -> Vec<String> {
            listed
                .iter()
                .filter(|(_, is_allowed)| *is_allowed == wanted)
                .map(|(network, _)| format!("{}/{}", network.address(), network.prefix_len()))
                .collect()
        };
        Ok(Keys::default().with("allow", list(true)).with("deny", list(false)))
    }
}
