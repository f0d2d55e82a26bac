//! Support for groups whose VIPs the machine's routing daemon announces as routes (see
//! [`monitor`]).

mod daemon;
pub mod monitor;
