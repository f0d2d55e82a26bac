//! Administration and monitoring of a running cluster.
//!
//! | Module | Content |
//! |---|---|
//! | [`api`] | The admin API, as gRPC and JSON, on the local socket and over mutual TLS. |
//! | [`identity`], [`audit`] | The caller's name and role, and the audit log. |
//! | [`metrics`] | The endpoints `/metrics`, `/healthz` and `/readyz`. |
//! | [`alerts`], [`alerting`] | Alert messages and their delivery, and the task that sends them. |
//! | [`observer`], [`verdict`] | What clients get before and after a change, and the verdict on the change. |
//! | [`authority`] | The cluster's own CA for node and user certificates. |
//! | [`invitation`] | Join codes, which add a node or replace a dead one. |
//! | [`backup`] | Backup content and its encrypted file. |
//! | [`edit`] | The export without defaults, the changed values of a revision, and edits of single keys. |
//! | [`address_file`] | The files from which address lists are loaded. |
//! | [`export_notes`] | What an export leaves out. |
//! | [`login_settings`] | The encrypted settings of OpenID Connect, LDAP and second factors. |
//! | [`shared_console`] | The login sessions and the certificate that all web consoles share. |
//! | [`name_hint`] | Suggestions for misspelt names. |

pub mod address_file;
pub mod alerting;
pub mod alerts;
pub mod api;
pub mod audit;
pub mod authority;
pub mod backup;
pub mod cutover;
pub mod edit;
pub mod export_notes;
pub mod identity;
pub mod invitation;
pub mod login_settings;
pub mod metrics;
pub mod name_hint;
pub mod observer;
pub mod secret_rotation;
pub mod shared_console;
pub mod verdict;

pub use api::visit;

#[cfg(test)]
mod source_tests;
