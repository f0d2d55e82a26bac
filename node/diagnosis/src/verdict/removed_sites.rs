//! Finds the visitors of a host or path that a change has taken from a service.
//!
//! The counters cannot tell a few of them from scanners, whose requests match no service either. The recorded
//! failures can, because they have the host and the path.

use std::collections::HashMap;
use std::net::SocketAddr;

use komainu_proto::cluster::NewFailure;
use komainu_proto::domain::{Document, Http, Mode, Service};
use komainu_proto::failure::FailureReason;
use komainu_proto::request_path::hide_tokens;
use komainu_proto::verdict::Verdict;
use komainu_state::State;
use komainu_state::routing::precedence;

use super::scope::ServiceFacts;
use super::totals::Totals;
use super::{Finding, MIN_COUNT};
use crate::failure::Failure;

/// Returns the requests among `failures` that match no service of `state`, but would have matched one of `previous`.
/// Each has the name of that service. There are at most as many for a service as prove harm.
pub fn visitors_of_removed_sites(
    previous: &Document,
    state: &State,
    failures: &[Failure],
) -> Vec<NewFailure> {
    let current: HashMap<&str, &Option<Http>> =
        state.services.iter().map(|service| (service.config.name.as_str(), &service.config.http)).collect();
    let is_edited = |old: &&Service| current.get(old.name.as_str()).is_some_and(|http| **http != old.http);
    let mut visitors = Vec::new();
    for old in previous.services.iter().filter(|old| old.mode == Mode::Http).filter(is_edited) {
        let lost =
            failures.iter().filter(|f| f.reason == FailureReason::NoService && would_have_matched(old, f));
        visitors.extend(lost.take(MIN_COUNT as usize).map(|failure| NewFailure {
            service: old.name.clone(),
            reason: failure.reason.to_string(),
            status: failure.status.into(),
            // Viewers and alert receivers get this text.
            detail: format!("{} matched no service", hide_tokens(&failure.request)),
        }));
    }
    visitors
}

fn would_have_matched(service: &Service, failure: &Failure) -> bool {
    let no_rules = Http::default();
    let Http { match_headers, redirect_from, .. } = service.http.as_ref().unwrap_or(&no_rules);
    // A request that matches no service is recorded with the address of its listener.
    let is_at_listener = failure.service.parse::<SocketAddr>().is_ok_and(|at| {
        service.addresses().contains(&at.ip())
            && (at.port() == service.port || Some(at.port()) == *redirect_from)
    });
    let Some((_, target)) = failure.request.split_once(' ') else { return false };
    let (host, path) = target.split_at(target.find('/').unwrap_or(target.len()));
    // The headers of a request are not recorded.
    is_at_listener && match_headers.is_empty() && precedence(service, host, path).is_some()
}

/// Judges the visitors that a service has lost. A few of them may be a forgotten monitor.
pub(super) fn finding(service: &ServiceFacts, totals: &Totals) -> Option<Finding> {
    let name = &service.name;
    let is_visitor = |f: &&NewFailure| f.service == *name && f.reason == FailureReason::NoService.as_str();
    let visitors: Vec<&NewFailure> = totals.new_failures.iter().filter(is_visitor).collect();
    let example = &visitors.first()?.detail;
    let text = format!("{name} no longer serves a host or path that has visitors: {example}.");
    Some(match visitors.len() as u64 {
        ..MIN_COUNT => Finding::new(Verdict::Unknown, text),
        _ => Finding::harm(name, text),
    })
}

#[cfg(test)]
mod tests {
    use komainu_state::{Change, Command};

    use super::*;
    use crate::failure::tests::failure;

    fn document(path: &str) -> Document {
        let text = format!(
            "[[group]]\nname = 'web'\nvips = ['192.0.2.100']\n[[service]]\nname = 'shop'\ngroup = 'web'\n\
             vip = '192.0.2.100'\nport = 80\nmode = 'http'\nhttp = {{ hosts = ['*.example'], paths = ['{path}'] }}\n\
             backend = [{{ name = 'be1', address = '192.0.2.11', port = 80 }}]\n"
        );
        komainu_config::document::parse("services.toml", &text).unwrap().document
    }

    #[test]
    fn visitor_is_matched_as_in_routing_and_named_without_a_token() {
        let mut state = State::default();
        let change =
            Change::Apply { document: document("/other"), if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        for (pattern, path, shown) in [
            ("*.png", "/share/secret.png", Some("/share/(hidden)")),
            ("*.png", "/a.css", None),
            ("/api/", "//%61pi/a", Some("//(hidden)")),
        ] {
            let lost = Failure {
                request: format!("GET a.example{path}"),
                ..failure("192.0.2.100:80", FailureReason::NoService)
            };
            let found: Option<NewFailure> =
                visitors_of_removed_sites(&document(pattern), &state, &[lost]).pop();
            let expected: Option<String> =
                shown.map(|path| format!("GET a.example{path} matched no service"));
            assert_eq!(found.map(|visitor| visitor.detail), expected, "{path}");
        }
    }
}
