//! Formats configuration values for a diff.

use std::net::IpAddr;

use crate::network::Network;
use crate::network_entry::NetworkEntry;

/// The longest string, in bytes, that a diff shows in full.
const MAX_DIFF_STRING_LEN: usize = 200;

/// A configuration value that a diff can show.
pub trait DiffDisplay {
    /// Returns the value as text: `none` if it is absent, and comma-separated values for a list.
    fn to_diff_text(&self) -> String;
}

macro_rules! impl_diff_display {
    ($($type:ty),+ $(,)?) => { $(impl DiffDisplay for $type {
        fn to_diff_text(&self) -> String {
            self.to_string()
        }
    })+ };
}
impl_diff_display!(bool, u16, u32, u64, IpAddr, Network, NetworkEntry);

impl DiffDisplay for String {
    fn to_diff_text(&self) -> String {
        match self.len() {
            0..=MAX_DIFF_STRING_LEN => self.clone(),
            len => format!("{len} characters"),
        }
    }
}

impl<T: DiffDisplay> DiffDisplay for Option<T> {
    fn to_diff_text(&self) -> String {
        self.as_ref().map_or_else(|| "none".to_owned(), DiffDisplay::to_diff_text)
    }
}

impl<T: DiffDisplay> DiffDisplay for Vec<T> {
    fn to_diff_text(&self) -> String {
        self.iter().map(DiffDisplay::to_diff_text).collect::<Vec<_>>().join(", ")
    }
}
