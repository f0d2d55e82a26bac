//! Finds the host names of a form, and the stored certificates that cover them.

use komainu_config::document::normalise_host;
use komainu_proto::host_pattern::host_matches;
use komainu_state::time::unix_time_ms;
use komainu_state::{Certificate, State};

use crate::form::{FormFields, split_words};

/// Returns the stored certificates that are valid now.
pub(super) fn usable_certificates(state: &State) -> impl Iterator<Item = &Certificate> {
    let now_ms: u64 = unix_time_ms();
    state.certificates.iter().map(AsRef::as_ref).filter(move |c| !c.stands_in && c.not_after_ms > now_ms)
}

pub(super) fn has_usable_certificate(state: &State, host: &str) -> bool {
    usable_certificates(state).any(|stored| covers(stored, host))
}

pub(super) fn host_names(values: &FormFields) -> Vec<String> {
    split_words(values.get("http.hosts")).iter().map(|host| normalise_host(host)).collect()
}

pub(super) fn covers(certificate: &Certificate, host: &str) -> bool {
    certificate.hosts.iter().any(|name| host_matches(name, host))
}
