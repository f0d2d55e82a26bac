//! Groups the problems of a cluster by their cause, for `komainu status` and the console's overview.

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::admin::{BackendStatus, StatusResponse, Warning};
use komainu_proto::diagnostics::Severity;
use komainu_proto::domain::AdminState;
use komainu_state::time::unix_time_ms;

use crate::health::failed_backends;
use crate::nouns::{format_count, join_first};
use crate::render::time::format_duration;

/// The most subjects of one problem.
const MAX_SUBJECTS: usize = 6;
/// The most machines that the text of a problem names.
const MAX_NAMED_MACHINES: usize = 5;

/// One cause of trouble.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The kind of problem.
    pub cause: Cause,
    /// The description.
    pub text: String,
    /// The first few things that the problem concerns, without duplicates.
    pub subjects: Vec<Subject>,
}

/// The kind of a [`Problem`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Warnings with one code. The text is that of the first.
    Warning {
        /// The severity of the first warning.
        severity: String,
        /// The code of the warnings.
        code: String,
        /// The number of further warnings.
        more: usize,
    },
    /// Several backends of the machine with this address are down.
    FailedMachine(String),
    /// Backends of one service are down.
    FailedBackends,
    /// An operator has drained or disabled backends.
    PlannedWork,
}

/// Something that a [`Problem`] concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The service with this name.
    Service(String),
    /// A backend.
    Backend {
        /// The name of the backend's service.
        service: String,
        /// The name of the backend.
        backend: String,
    },
    /// The backend machine with this address.
    Machine(String),
    /// The node with this name.
    Node(String),
    /// The certificate with this name.
    Certificate(String),
}

impl Problem {
    fn new(cause: Cause, text: String, all: impl IntoIterator<Item = Subject>) -> Problem {
        let mut subjects = Vec::new();
        for subject in all {
            if subjects.len() < MAX_SUBJECTS && !subjects.contains(&subject) {
                subjects.push(subject);
            }
        }
        Problem { cause, text, subjects }
    }
}

/// Lists the critical warnings, the failed backends, the other warnings, and the planned work. Warnings with the same
/// code are one problem, unless `separately` is set.
pub fn list_by_cause(status: &StatusResponse, separately: bool) -> Vec<Problem> {
    let (critical, other): (Vec<&Warning>, Vec<&Warning>) =
        status.warnings.iter().partition(|warning| warning.level() == Severity::Critical);
    let mut problems = group_warnings(status, &critical, separately);
    problems.extend(group_failed_backends(status));
    problems.extend(group_warnings(status, &other, separately));
    problems.extend(planned_work(status));
    problems
}

fn group_warnings(status: &StatusResponse, warnings: &[&Warning], separately: bool) -> Vec<Problem> {
    let mut kinds: Vec<Vec<&Warning>> = Vec::new();
    for warning in warnings {
        match kinds.iter_mut().find(|kind| !separately && kind[0].code == warning.code) {
            Some(kind) => kind.push(warning),
            None => kinds.push(vec![warning]),
        }
    }
    let to_problem = |kind: Vec<&Warning>| {
        let Warning { severity, code, text, .. } = kind[0].clone();
        let names = kind
            .iter()
            .flat_map(|warning| warning.subject.split(", ").chain(warning.nodes.iter().map(String::as_str)));
        let subjects = names.take(4 * MAX_SUBJECTS).filter_map(|name| find_subject(status, kind[0], name));
        Problem::new(Cause::Warning { severity, code, more: kind.len() - 1 }, text, subjects)
    };
    kinds.into_iter().map(to_problem).collect()
}

/// The subject of a warning begins with a name, which an address may follow.
fn find_subject(status: &StatusResponse, warning: &Warning, subject: &str) -> Option<Subject> {
    let name = subject.split(' ').next()?;
    let names_certificate: bool = warning.details.iter().any(|detail| detail.name == "certificate");
    if names_certificate && status.certificates.iter().any(|known| known.name == name) {
        return Some(Subject::Certificate(name.to_owned()));
    }
    let (service, backend) = name.split_once('/').unwrap_or((name, ""));
    let Some(known) = status.services.iter().find(|known| known.name == service) else {
        let is_node = status.cluster.as_ref()?.members.iter().any(|member| member.name == name);
        return is_node.then(|| Subject::Node(name.to_owned()));
    };
    Some(match known.backends.iter().any(|known| known.name == backend) {
        true => Subject::Backend { service: service.to_owned(), backend: backend.to_owned() },
        false => Subject::Service(service.to_owned()),
    })
}

/// A machine that fails in several services is one problem. So is a service that fails on several other machines.
fn group_failed_backends(status: &StatusResponse) -> Vec<Problem> {
    let mut by_machine: BTreeMap<&str, Vec<(&str, &BackendStatus)>> = BTreeMap::new();
    for service in &status.services {
        for backend in failed_backends(service) {
            by_machine.entry(&backend.address).or_default().push((&service.name, backend));
        }
    }
    let mut problems = Vec::new();
    let mut by_service: BTreeMap<&str, Vec<&BackendStatus>> = BTreeMap::new();
    for (address, backends) in by_machine {
        let (service, first) = backends[0];
        if backends.len() == 1 {
            by_service.entry(service).or_default().push(first);
            continue;
        }
        let text =
            format!("{} backends on machine {address} are down: {}", backends.len(), describe_failure(first));
        let services = backends.iter().map(|(service, _)| Subject::Service((*service).to_owned()));
        let subjects = [Subject::Machine(address.to_owned())].into_iter().chain(services);
        problems.push(Problem::new(Cause::FailedMachine(address.to_owned()), text, subjects));
    }
    for (service, backends) in by_service {
        let subject = match backends[..] {
            [only] => format!("{service}/{} is", only.name),
            _ => format!("{} backends of {service} are", backends.len()),
        };
        let text = format!("{subject} down: {}", describe_failure(backends[0]));
        let subjects = backends
            .iter()
            .map(|b| Subject::Backend { service: service.to_owned(), backend: b.name.clone() });
        problems.push(Problem::new(Cause::FailedBackends, text, subjects));
    }
    problems
}

/// Says why and for how long a backend is down.
fn describe_failure(backend: &BackendStatus) -> String {
    let reason = &backend.reason;
    let Some(since) = backend.health_since_unix_ms else { return reason.clone() };
    // Whole minutes keep the console's pages from changing with every refresh.
    let time = match unix_time_ms().saturating_sub(since) / 60_000 {
        0 => "just now".to_owned(),
        minutes => format_duration(minutes * 60_000),
    };
    match backend.downs_last_day {
        0 | 1 => format!("{reason} ({time})"),
        times => format!("{reason} ({time}, {times} times in the last day)"),
    }
}

fn planned_work(status: &StatusResponse) -> Option<Problem> {
    let backends = status.services.iter().flat_map(|service| &service.backends);
    let out_of_service: Vec<&BackendStatus> =
        backends.filter(|backend| backend.admin != AdminState::Enabled.to_wire()).collect();
    if out_of_service.is_empty() {
        return None;
    }
    let addresses: BTreeSet<String> = out_of_service.iter().map(|backend| backend.address.clone()).collect();
    let addresses = Vec::from_iter(addresses);
    let text = format!(
        "an operator has drained or disabled {} on {}",
        format_count(out_of_service.len() as u64, "backend"),
        join_first(&addresses, MAX_NAMED_MACHINES)
    );
    Some(Problem::new(Cause::PlannedWork, text, addresses.into_iter().map(Subject::Machine)))
}
