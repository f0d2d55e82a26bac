//! Domain types, protobuf types and the conversions between them.
//!
//! - [`domain`]: the cluster configuration as plain Rust types, which keep protobuf types out of
//!   the logic in `cluster` and `node`.
//! - [`admin`], [`cluster`]: the generated code for `komainu.admin.v1` and `komainu.cluster.v1`.
//! - [`check_steps`]: the send and expect steps of health checks.
//! - [`convert`]: the conversions between protobuf types and domain types.
//! - [`diagnostics`]: warnings and events as data, and their text.
//! - [`http`]: the settings of services in mode `http`, and the internal addresses of proxies.
//! - [`ids`]: the IDs of nodes, groups, services and backends.
//! - [`keys`]: the declarations of the configuration keys, their run-time table, and field paths.
//! - [`login`]: the users for HTTP basic authentication.
//! - [`network`]: IP networks in CIDR notation.
//! - [`network_entry`]: the entries of keys that take client networks or address lists.
//! - [`network_notation`]: IP networks as other programs write them.
//! - [`ports`]: the ports and port ranges of virtual services and of local delivery.
//! - [`error_details`]: the structured reasons for a rejected call, carried in a gRPC status.
//! - [`diff_display`]: the formatting of configuration values in diffs.
//! - `stickiness`: the stickiness of a service, which follows from the declarations of its keys.
//! - [`text`]: the decoding of text files as editors and shells save them.
//! - [`verdict`]: the keywords of the verdict on a change.
//! - [`visit`]: the keywords of a visit to a site.
//! - [`vocabulary`]: the declarations of the configuration keywords.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod affinity;
pub mod check_steps;
pub mod convert;
pub mod dead_backend;
pub mod diagnostics;
pub mod diff_display;
pub mod domain;
pub mod error_details;
pub mod failure;
pub mod former_defaults;
pub mod host_pattern;
pub mod http;
pub mod ids;
pub mod keys;
pub mod login;
pub mod network;
pub mod network_entry;
pub mod network_notation;
pub mod password;
pub mod ports;
pub mod request_path;
mod stickiness;
pub mod text;
pub mod verdict;
pub mod visit;
pub mod vocabulary;

/// The generated code. The modules mirror the protobuf packages, because generated types refer to
/// each other by these paths.
#[allow(missing_docs, clippy::all, clippy::unwrap_used, rust_2018_idioms)]
mod generated {
    pub mod admin {
        pub mod v1 {
            tonic::include_proto!("komainu.admin.v1");
        }
    }

    pub mod cluster {
        pub mod v1 {
            tonic::include_proto!("komainu.cluster.v1");
        }
    }
}

pub use generated::admin::v1 as admin;
pub use generated::cluster::v1 as cluster;

/// The `client_format` of this release's clients, which is its newest replication format.
pub const CLIENT_FORMAT: u32 = 13;

/// The maximum size of an admin API message, which is enough for the largest allowed configuration.
pub const MAX_MESSAGE_LEN: usize = 64 << 20;

/// The encoded `FileDescriptorSet` of all `.proto` files, for the reflection service.
pub const FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("komainu");
/// [`FILE_DESCRIPTOR_SET`] without comments and source positions, which are most of its size.
pub const BARE_FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("komainu_bare");

/// The value of `managed_by` in the groups of the Kubernetes controller.
pub const KUBERNETES_MANAGER: &str = "kubernetes";
