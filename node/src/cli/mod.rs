//! The command line. Apart from the commands that work on the local machine, it is purely a client
//! of `komainu.admin.v1`.
//!
//! | Module | Content |
//! |---|---|
//! | [`args`], [`help`] | The commands and options, and their grouping in `--help`. |
//! | [`dispatch`] | Parses the command line and runs the command. |
//! | [`connect`] | Selects a node and connects to it. |
//! | [`output`], [`error`] | Standard output, errors and exit statuses. |
//! | `secret_options` | Keeps misplaced secrets out of errors about the command line. |
//! | `confirm` | The prompt before a change that disrupts clients. |
//! | [`usage`], `suggest` | Suggestions for invalid command lines and for misspelt names. |
//! | [`complete`], [`manual`] | Tab completion and manual pages. |
//! | [`version_compatibility`] | Rejects settings that the queried node's release does not support. |
//! | [`document`] | `apply`, `confirm`, `rollback`, `export`, `restore` |
//! | `verify` | The option `--verify`. |
//! | [`history`], [`conflict`] | `history`, `conflict` |
//! | [`service_view`] | `service list`, `service show` |
//! | [`edit`] | Small edits of the configuration, such as `service set` and `service copy`. |
//! | `service_add`, `service_password`, `backend_trial` | `service add`, `service password`, `backend add --dry-run` |
//! | `group`, `requests`, `visit` | `group`, `requests`, `visit` |
//! | [`service`], [`backend`], [`machine`], [`user`], [`alert`], [`backup`], [`setup`], [`import`] | The commands with these names. |
//! | [`cluster`] | `switchover`, `node` |
//! | `node_identity`, `secret`, `witness` | `node rename` and `node renumber`, `secret rotate`, `witness` |
//! | `support` | `support` |
//! | `restart` | Restarts the local daemon without an outage. |
//! | [`status`] | `status`, `flows`, `trace`, `version` |
//! | [`events_and_report`] | `events`, `report` |
//! | [`local`] | `run`, `check`, `cleanup`, `demo`, `keygen`, `completions` |
//! | [`upgrade`], `downgrade` | `upgrade`, and the check whether a downgrade is still possible. |
//! | [`certificate`] | Certificates for remote administration. |
//! | [`http_certificate`] | Certificates for services in mode `http`. |
//!
//! The exit status is 0 for success, 1 for a failure, 2 for an invalid command line, and 3 if a
//! drain reached its deadline and closed connections or an import is incomplete. With
//! `--verify`, it is 3 if the change was bad, and 4 if it was rolled back without a verdict.
//! `status --check` has the exit statuses of a Nagios plugin.

mod acme_terms;
pub mod address_list;
mod alert;
pub mod args;
pub mod backend;
mod backend_trial;
pub mod backup;
pub mod certificate;
mod client_usage;
mod clients;
pub mod cluster;
pub mod complete;
mod confirm;
pub mod conflict;
pub mod connect;
mod deployment;
pub mod dispatch;
mod dns_provider;
pub mod document;
mod downgrade;
mod drain;
pub mod edit;
pub mod error;
pub mod events_and_report;
mod failures;
mod former_defaults;
mod group;
pub mod help;
pub mod history;
pub mod http_certificate;
pub mod import;
mod last_backend;
pub mod local;
mod login;
pub mod machine;
mod maintenance;
pub mod managed;
mod manual;
mod node_drain;
mod node_identity;
pub mod output;
mod printable;
mod requests;
mod restart;
mod revision_archive;
mod secret;
mod secret_options;
pub mod service;
mod service_add;
mod service_password;
pub mod service_view;
pub mod setup;
pub mod status;
mod suggest;
mod support;
pub mod upgrade;
pub mod usage;
pub mod user;
mod verify;
pub mod version_compatibility;
mod visit;
mod witness;

pub use error::CliError;
