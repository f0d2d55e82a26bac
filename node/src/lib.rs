//! The `komainu` binary: the command line, and the daemon that connects the crates below `node/`.
//!
//! | Module | Content |
//! |---|---|
//! | [`cli`] | All commands, including `komainu setup`. |
//! | [`daemon`] | `komainu run`, which starts the parts of a node and stops them in order. |
//! | [`check`] | `komainu check`, which validates the configuration and the machine. |
//! | [`allocator`] | The memory allocator. |

pub mod allocator;
pub mod check;
pub mod cli;
pub mod daemon;
