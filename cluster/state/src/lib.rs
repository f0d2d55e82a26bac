//! The replicated state machine, which holds everything that the nodes agree on.
//!
//! It is deterministic. [`State::apply`] receives the log index and a [`Command`] with the
//! proposer's identity and wall clock, and it uses no clock, randomness or hash map. The same log
//! therefore produces the same bytes on every node. The public modules hold the vocabulary and the key
//! files that the protocol shares with the rest of the daemon.
//!
//! # Eligibility and transitions
//!
//! A backend's *eligible weight* is its configured weight if it is `enabled` and `up`, and 0
//! otherwise. A backup backend has weight 0 while any other backend is eligible, and a backend in
//! [`SlowStart`] has a fraction of its weight. A checked backend starts as `unknown`, so it gets no
//! flows before its first health result. An unchecked backend (`type = "none"`) is always `up`. A
//! [busy](ServiceState::is_overloaded) backend has weight 0 while another backend has capacity.
//! [`ServiceState::allowed_traffic`] says what a backend with weight 0 still gets.
//!
//! A service is *settled* when all of its flows were assigned under the current weights. The first
//! change of an eligible weight opens a [`WeightTransition`], and the previous weights become the
//! *base*. After a second change, a flow from between the changes may be tracked in any Maglev slot
//! ([`ServiceState::has_overlapping_weight_changes`]). [`Change::Settle`] ends the transition. No
//! transition is needed if no backend was eligible before, or for a UDP service with
//! `udp_flows = "hash"`, which does not keep flows on their backends.
//!
//! A backend that was removed, or whose address or port changed, stays in the service as *gone*
//! until the service settles. Otherwise the base Maglev table would change, and flows of other
//! backends would move. The `dead_backend` policy applies to its own flows.
//!
//! If no backend is eligible, the current Maglev table is empty. New flows are then dropped as
//! `no_backend` (the service does not fail open), and open flows are not affected.
//!
//! # Addresses that move between groups
//!
//! An address that leaves a group with an owner becomes a [`ReservedAddress`], because the owner may
//! still answer for it until the owner has installed the new forwarding tables or its lease has
//! expired. No other group can take the address until the leader proposes [`Change::Free`]. Moving
//! an address therefore takes two applies, and two nodes never answer for it at once.

#![forbid(unsafe_code)]

mod active_backup;
mod address_list;
mod address_lists;
mod alerts;
mod allowed_traffic;
pub mod api;
mod apply;
pub mod atomic_file;
mod author;
mod automatic_certificates;
mod backend_positions;
mod backend_role;
mod busy;
mod certificate;
mod certificates;
mod change;
mod client_block;
mod client_blocks;
pub mod closed_service;
mod comparison;
mod cutover;
mod deployment;
mod deployment_step;
mod differences;
mod dns_provider;
mod document;
mod downgrade;
pub mod encryption;
mod event_log;
mod events;
mod fail_open;
mod failed_backends;
pub mod failure_effect;
pub mod fixed_response;
pub mod formats;
pub mod keyring;
mod limits;
mod lineage;
mod listeners;
mod login_method;
mod login_methods;
mod maintenance;
mod managed;
mod member;
mod merge;
mod model;
mod network_set;
pub mod newer_settings;
mod node_identity;
mod order;
mod orders;
mod outcome;
pub mod ownership;
pub mod paths;
pub mod placement;
mod pool;
mod pool_records;
pub mod readiness;
mod receiver;
mod reconcile;
pub mod redirect;
mod relaxed_rules;
mod renamed_groups;
pub mod request_limit;
mod revocations;
pub mod routing;
pub mod rules;
#[cfg(any(test, feature = "sim"))]
pub mod samples;
mod saved;
mod shared_persistence;
mod signing_requests;
mod size_checks;
mod slow_start;
mod snapshot;
mod standalone;
pub mod store_creator;
#[cfg(test)]
mod tests;
pub mod time;
pub mod timeline;
mod timers;
pub mod timing;
mod transition;
mod user;
mod users;
mod validate;

pub use address_list::{AddressList, AddressLists, MAX_ADDRESS_LISTS, MAX_LISTED_NETWORKS};
pub use address_lists::AddressListUse;
pub use automatic_certificates::{AUTOMATIC_CERTIFICATE_PREFIX, AutomaticOrderEdit, HTTP_CHALLENGE_PORT};
pub use certificate::{Certificate, ReplacedCertificate, SigningRequest};
pub use certificates::{MAX_CERTIFICATES, MAX_ENCRYPTED_CERTIFICATE_LEN};
pub use change::{AddressListChange, Change, Command, HealthUpdate, MAX_COMMAND_LEN};
pub use client_block::ClientBlock;
pub use client_blocks::{BLOCK_DURATION_RANGE_MS, MAX_CLIENT_BLOCKS};
pub use comparison::{ChangedKey, ConfigItem, Difference, compare_documents};
pub use cutover::{Cutover, CutoverStep, FormerHolder};
pub use deployment_step::{
    DeploymentStep, DeploymentTarget, FIRST_FORMAT_WITH_FRESH_CHECKS, MinAvailable, Verification,
    VerificationResult,
};
pub use dns_provider::{DnsProvider, DnsProviderChange, PublishedRecord};
pub use events::{
    Event, EventKind, OWNER_UNREACHABLE_REASON, SILENT_PROXY_REASON, STANDALONE_TAKEOVER_REASON,
};
pub use formats::DecodeError;
pub use limits::{
    MAX_BACKENDS_PER_SERVICE, MAX_BACKENDS_TOTAL, MAX_CONFLICTS, MAX_EVENTS, MAX_GROUP_ADDRESSES, MAX_GROUPS,
    MAX_HEALTH_UPDATES_PER_COMMAND, MAX_HISTORY_REVISIONS, MAX_HISTORY_SERVICES_AND_BACKENDS,
    MAX_LOCAL_PORTS_PER_GROUP, MAX_MEMBERS, MAX_PROPOSAL_RESULTS, MAX_REASON_LEN, MAX_REMOVED_NODES,
    MAX_SERVICES, MAX_TRACKED_CHECKS,
};
pub use lineage::{ChangeId, Lineage};
pub use login_method::{Grant, LoginMethod};
pub use managed::{Generation, ManagedChange, managed_service_advice};
pub use member::{Member, PendingJoin, PendingRemoval};
pub use model::{
    BackendState, Drain, GroupState, Maintenance, MaintenanceSettings, PendingConfirm, ReservedAddress,
    Revision, RevokedCertificate, SLOW_START_WEIGHT_STEPS, ServiceState, SlowStart, StandalonePeriod, State,
    SwitchoverTarget, WeightTransition,
};
pub use network_set::NetworkSet;
pub use order::{
    AcmeAccount, CertificateOrder, FailedHost, Http01Response, OrderAttempt, OrderDetails, TxtRecord,
};
pub use orders::{MAX_ACME_ORDER_HOSTS, MAX_ORDER_ERROR_LEN};
pub use pool::{DnsRecordSelection, PoolName, PoolNameError, max_dns_backends};
pub use receiver::{ActiveAlert, Alerts, MAX_ALERT_RECEIVERS, Receiver, ReportedAlerts};
pub use revocations::MAX_REVOKED_CERTIFICATES;
pub use saved::{Conflict, SavedState};
pub use standalone::StandaloneCause;
pub use timers::{TimerPollResult, Timers};
pub use user::{MAX_USERS, PasswordHash, SecondFactor, User, is_user_name};
pub use validate::{ValidationContext, is_orderable_host, validate};

pub use self::allowed_traffic::AllowedTraffic;
pub use self::author::AUTOMATIC_CHANGE_AUTHOR;
pub use self::backend_role::BackendRole;
pub use self::lineage::recording::is_administrators_change;
pub use self::outcome::{CommandOutcome, ConfigDiff, ConfigProblem, DiffLine, ProposalId, Rejection};
pub use self::pool_records::{DiscoveredBackend, DnsWithdrawal, PoolRecord};
