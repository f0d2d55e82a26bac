//! Names the systems that the benchmark compares.

use anyhow::{Context, Result};

use crate::programs::{CADDY, Program, TRAEFIK};

/// The role of a system in a comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Column {
    /// The build under test.
    Own,
    /// The build of `--baseline`.
    Baseline,
    OwnWithoutRetries,
    BaselineWithoutRetries,
    Haproxy,
    HaproxyWithRetry,
    Nginx,
    Caddy,
    Traefik,
    /// The build under test on the data path `tc`.
    Tc,
    /// The build under test without an address list.
    WithoutList,
}

/// The names for `--systems`.
const OPTIONAL_SYSTEMS: [(&str, Column); 6] = [
    ("haproxy", Column::Haproxy),
    ("haproxy-retries", Column::HaproxyWithRetry),
    ("nginx", Column::Nginx),
    ("caddy", Column::Caddy),
    ("traefik", Column::Traefik),
    ("no-retries", Column::OwnWithoutRetries),
];

impl Column {
    /// The systems that get a table of their own.
    pub const SUBJECTS: [Column; 4] =
        [Column::Own, Column::Baseline, Column::OwnWithoutRetries, Column::BaselineWithoutRetries];

    /// Returns the systems that `--systems` can select.
    pub fn optional() -> Vec<Column> {
        OPTIONAL_SYSTEMS.iter().map(|(_, column)| *column).collect()
    }

    /// Parses the value of `--systems`.
    pub fn parse_list(names: &str) -> Result<Vec<Column>> {
        names.split(',').map(Column::parse).collect()
    }

    pub fn title(self) -> &'static str {
        match self {
            Column::Own => "Komainu",
            Column::Baseline => "Baseline",
            Column::OwnWithoutRetries => "Komainu, `retries = 0`",
            Column::BaselineWithoutRetries => "Baseline, `retries = 0`",
            Column::Haproxy => "HAProxy",
            Column::HaproxyWithRetry => "HAProxy with retries",
            Column::Nginx => "nginx",
            Column::Caddy => "Caddy",
            Column::Traefik => "Traefik",
            Column::Tc => "`tc`",
            Column::WithoutList => "Without a list",
        }
    }

    /// Returns the columns of this subject's table.
    pub fn compared_systems(self) -> Vec<Column> {
        let builds: &[Column] = match self {
            Column::Own => &[Column::Tc, Column::WithoutList, Column::Baseline],
            Column::OwnWithoutRetries => &[Column::Own],
            Column::BaselineWithoutRetries => &[Column::Baseline],
            _ => &[],
        };
        let peers: [Column; 5] =
            [Column::Haproxy, Column::HaproxyWithRetry, Column::Nginx, Column::Caddy, Column::Traefik];
        [&peers, builds].concat()
    }

    /// Returns whether the system needs fewer rounds, because no decision depends on a small difference to it.
    pub fn is_secondary(self) -> bool {
        matches!(self, Column::HaproxyWithRetry | Column::Nginx | Column::Caddy | Column::Traefik)
    }

    /// Returns the program of a peer that the machine may lack.
    pub fn optional_program(self) -> Option<Program> {
        match self {
            Column::Caddy => Some(CADDY),
            Column::Traefik => Some(TRAEFIK),
            _ => None,
        }
    }

    fn parse(name: &str) -> Result<Column> {
        let known: [&str; 6] = OPTIONAL_SYSTEMS.map(|(name, _)| name);
        let entry: Option<&(&str, Column)> = OPTIONAL_SYSTEMS.iter().find(|entry| entry.0 == name);
        Ok(entry.with_context(|| format!("invalid system \"{name}\": expected one of {known:?}"))?.1)
    }
}
