//! The history that each node keeps on disk: events, outages and traffic, and the reports on them.
//!
//! The daemon starts a [`HistoryStore`], and joins it with the cluster and its own [`Host`] in a [`History`]. That
//! handle records, responds to the other nodes, and builds reports. `docs/internals/history.md` describes the design.
//!
//! The history is best effort. Threads with a low priority read and write its files, and only readers of the history
//! wait for them. A slow or nearly full disk therefore loses history but affects nothing else.
//!
//! Each module uses only those below it.
//!
//! | Module | Contents |
//! |---|---|
//! | `report` | The reports and the past events, from the history of all nodes |
//! | `recording` | The tasks that record events, outages and stalls |
//! | `copying` | The exchange of traffic between the balancers, and the responses to other nodes |
//! | `sampling` | The samples of this balancer's counters |
//! | `handle` | [`History`], and the [`Host`] that the daemon implements |
//! | `store` | [`HistoryStore`], which owns the threads and the last day in memory |
//! | `archive` | The events that the traffic files keep for 13 months |
//! | `record` | The daily JSON files of events, outages and presence |
//! | [`series`] | The traffic files, which get coarser with age |
//! | `retention` | Which files have expired, even if the clock is wrong |

#![forbid(unsafe_code)]

mod archive;
mod copying;
mod handle;
mod record;
mod recording;
mod report;
mod retention;
mod sampling;
pub mod series;
mod store;

pub use handle::{History, Host, HostFuture};
pub use record::line::{HealthChange, TrafficTotals, event_to_wire, health_change};
pub use record::outages::Outage;
pub use record::recent::OutageSummary;
pub use series::layout::{DAY_MS, HOUR_MS, MINUTE_MS, RETENTION_MS, SAMPLE_INTERVAL_MS, round_down};
pub use series::report::MAX_INTERVALS;
pub use series::sampler::ClientResults;
pub use store::{HistoryStore, THREAD_NAME};
