//! Judges the requests that match no service. A crawler sends such requests too, with a name that is foreign to the site.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use komainu_proto::cluster::UnservedClient;
use komainu_proto::domain::Service;
use komainu_proto::failure::FailureReason;
use komainu_proto::host_pattern::host_matches;

use super::rejections::services_at;
use super::{Crowd, ServedClients, Suspicion, TakenSite};
use crate::traffic::has_http_responses;

/// Two names that differ in at most this many adjacent characters are taken for a typing error.
const MAX_MISTYPED_CHARACTERS: usize = 2;

pub(super) fn suspicions(
    served: &ServedClients<'_>,
    rejected: &[&UnservedClient],
    scanners: &BTreeSet<&str>,
) -> Vec<Suspicion> {
    let mut crowds: BTreeMap<(&str, &str), Crowd<'_>> = BTreeMap::new();
    for client in rejected.iter().filter(|client| client.reason == FailureReason::NoService.as_str()) {
        crowds.entry((&client.place, &client.host)).or_default().add(client);
    }
    let site = served.site;
    let suspicion = |((place, host), crowd): ((&str, &str), Crowd<'_>)| {
        let services = services_at(site, place);
        let mut rules = services.iter().flat_map(|service| hosts_of(service));
        let lacks_only_path = rules.any(|rule| host_matches(rule, host));
        let is_certain = !lacks_only_path && belongs_to_site(site, host);
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_popular = !is_address && crowd.has_many_addresses() && served.is_large(&crowd);
        // Without a served client, only the certificates can vouch for the configured names.
        let is_all_there_is = !served.is_any_of(has_http_responses)
            && (lacks_only_path || !has_only_certified_hosts(site, &services))
            && !crowd.addresses.is_subset(scanners);
        let what = if lacks_only_path { "the paths of" } else { "the host name of" };
        let text = format!("No service at {place} has {what} {} requests for {host}.", crowd.count);
        let suspicion = Suspicion { place: place.to_owned(), count: crowd.count, is_certain, text };
        (!services.is_empty() && (is_certain || is_popular || is_all_there_is)).then_some(suspicion)
    };
    crowds.into_iter().filter_map(suspicion).collect()
}

pub(super) fn hosts_of(service: &Service) -> &[String] {
    service.http.as_ref().map_or(&[], |http| &http.hosts)
}

/// Returns whether a certificate names `host` itself, or whether it resembles a configured name.
fn belongs_to_site(site: &TakenSite, host: &str) -> bool {
    site.certified_names.iter().any(|name| name.eq_ignore_ascii_case(host))
        || site.services.iter().flat_map(hosts_of).any(|name| resembles(name, host))
}

fn has_only_certified_hosts(site: &TakenSite, services: &[&Service]) -> bool {
    let mut hosts = services.iter().flat_map(|service| hosts_of(service)).peekable();
    hosts.peek().is_some()
        && hosts.all(|host| site.certified_names.iter().any(|name| host_matches(name, host)))
}

/// Returns whether two names are equal apart from a leading `www` and a typing error.
fn resembles(name: &str, host: &str) -> bool {
    let [name, host] =
        [name, host].map(|text| text.strip_prefix("www.").unwrap_or(text).to_ascii_lowercase());
    let prefix_len = name.bytes().zip(host.bytes()).take_while(|(a, b)| a == b).count();
    let suffix_len = name.bytes().rev().zip(host.bytes().rev()).take_while(|(a, b)| a == b).count();
    let common_len = (prefix_len + suffix_len).min(name.len()).min(host.len());
    name.len().max(host.len()) - common_len <= MAX_MISTYPED_CHARACTERS
}
