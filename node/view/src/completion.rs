//! Tab completion for arguments that name a service, backend, node or other object. The binary
//! registers the lookup function with [`register_name_lookup`].

use std::sync::OnceLock;

use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};

/// The kind of object that an argument names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompletionKind {
    Services,
    /// Backends, as `SERVICE/BACKEND`.
    Backends,
    /// Backend machines, by IP address.
    Machines,
    /// Both backends and backend machines.
    BackendsAndMachines,
    Groups,
    Nodes,
    Certificates,
    AddressLists,
    Receivers,
    Users,
}

/// A function that returns the names of all objects of one kind, each with a short description.
pub type NameLookupFn = fn(CompletionKind) -> Vec<(String, String)>;

static NAME_LOOKUP_CALLBACK: OnceLock<NameLookupFn> = OnceLock::new();

/// Registers the lookup function. Until this is called, no names are offered.
pub fn register_name_lookup(look_up: NameLookupFn) {
    let _ = NAME_LOOKUP_CALLBACK.set(look_up);
}

/// Returns the completion candidates for an argument that takes this kind of name.
pub fn completion_candidates(names: CompletionKind) -> ArgValueCandidates {
    ArgValueCandidates::new(move || {
        let found = NAME_LOOKUP_CALLBACK.get().map(|look_up| look_up(names)).unwrap_or_default();
        let candidate = |(name, help): (String, String)| {
            CompletionCandidate::new(name).help((!help.is_empty()).then(|| help.into()))
        };
        found.into_iter().map(candidate).collect()
    })
}
