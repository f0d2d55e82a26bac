//! The traffic history: time series for every service and backend, which get coarser with age.
//!
//! Each balancer records only its own traffic, and copies the records of the others. A figure is the sum over all
//! balancers, so nothing counts twice, and every node has the same figures. `docs/internals/history.md` describes
//! the design and the format.
//!
//! | Module | Contents |
//! |---|---|
//! | `handle` | The thread that owns the store |
//! | `report` | The figures of a period, as API messages |
//! | `sampler` | The conversion of cumulative counters into rows |
//! | `exchange` | The comparison of two stores |
//! | `rollup` | New samples, and their sums in the coarser tables |
//! | [`store`] | The index of the blocks, and its limits |
//! | [`layout`], [`row`], `segment` | The tables, and the formats of a block and of a file |

pub(crate) mod exchange;
pub(crate) mod handle;
pub mod layout;
pub(crate) mod report;
pub(crate) mod rollup;
pub mod row;
pub(crate) mod sampler;
mod segment;
pub mod store;

#[cfg(test)]
mod tests;
