//! Lists the rows of the benchmark, and the systems that each row compares.

use komainu_packet::lane::DataPathKind::{self, Tc, Xdp};

use self::Comparison::{AddressList, ManySites, OneSite, XdpWithTc};
use super::column::Column;
use super::workload::Workload::{
    self, Close, File, Http, Http2, Https, HttpsFile, NatClose, Spread, Tcp, TcpClose, TcpFile,
};

/// The systems that run side by side.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    OneSite,
    ManySites,
    XdpWithTc,
    /// A cluster with an address list runs beside one without.
    AddressList(DataPathKind),
}

pub struct Row {
    pub name: &'static str,
    pub comparison: Comparison,
    pub workload: Workload,
    /// A core row gets more rounds.
    pub is_core: bool,
}

pub static ROWS: [Row; 23] = [
    Row::core("1 site, HTTP", OneSite, Http),
    Row::core("1 site, HTTPS", OneSite, Https),
    Row::core("1 site, HTTP/2", OneSite, Http2),
    Row::new("1 site, one HTTP request per connection", OneSite, Close),
    Row::new("1 site, files of 1 MB, HTTP", OneSite, File),
    Row::new("1 site, files of 1 MB, HTTPS", OneSite, HttpsFile),
    Row::core("Mode `tcp`", OneSite, Tcp),
    Row::new("Mode `tcp`, one request per connection", OneSite, TcpClose),
    Row::new("Mode `tcp`, files of 1 MB", OneSite, TcpFile),
    Row::new("300 sites, HTTP", ManySites, Http),
    Row::new("300 sites, HTTPS", ManySites, Https),
    Row::new("300 sites, HTTP/2", ManySites, Http2),
    Row::core("300 sites, HTTPS to all in turn", ManySites, Spread),
    Row::new("`xdp`, mode `http`", XdpWithTc, Http),
    Row::new("`xdp`, mode `http`, files of 1 MB", XdpWithTc, File),
    Row::new("`xdp`, mode `tcp`", XdpWithTc, Tcp),
    Row::new("`xdp`, mode `tcp`, files of 1 MB", XdpWithTc, TcpFile),
    Row::new("`tc` with a list, HTTP", AddressList(Tc), Http),
    Row::new("`tc` with a list, one HTTP request per connection", AddressList(Tc), Close),
    Row::new("`tc` with a list, the same in mode `nat`", AddressList(Tc), NatClose),
    Row::new("`xdp` with a list, HTTP", AddressList(Xdp), Http),
    Row::new("`xdp` with a list, one HTTP request per connection", AddressList(Xdp), Close),
    Row::new("`xdp` with a list, the same in mode `nat`", AddressList(Xdp), NatClose),
];

/// The value of `--rows` or `--row`.
pub enum RowFilter {
    Core,
    Containing(String),
    Named(String),
}

impl RowFilter {
    pub fn matches(&self, row: &Row) -> bool {
        match self {
            RowFilter::Core => row.is_core,
            RowFilter::Containing(text) => row.name.contains(text),
            RowFilter::Named(name) => row.name.replace('`', "") == name.replace('`', ""),
        }
    }
}

impl Comparison {
    /// Returns every system that a row may need.
    pub fn columns(self) -> &'static [Column] {
        match self {
            OneSite | ManySites => &[
                Column::Own,
                Column::Haproxy,
                Column::Baseline,
                Column::OwnWithoutRetries,
                Column::BaselineWithoutRetries,
                Column::HaproxyWithRetry,
                Column::Nginx,
                Column::Caddy,
                Column::Traefik,
            ],
            XdpWithTc => &[Column::Own, Column::Tc, Column::Baseline],
            AddressList(_) => &[Column::Own, Column::WithoutList],
        }
    }
}

impl Row {
    /// Returns whether this row measures a system of its comparison.
    pub fn includes(&self, column: Column) -> bool {
        let is_tcp_mode: bool = matches!(self.workload, Tcp | TcpClose | TcpFile);
        match column {
            Column::OwnWithoutRetries | Column::BaselineWithoutRetries => {
                self.is_core && self.comparison == OneSite && !is_tcp_mode
            }
            Column::HaproxyWithRetry | Column::Nginx | Column::Caddy | Column::Traefik => !is_tcp_mode,
            _ => true,
        }
    }

    const fn new(name: &'static str, comparison: Comparison, workload: Workload) -> Row {
        Row { name, comparison, workload, is_core: false }
    }

    const fn core(name: &'static str, comparison: Comparison, workload: Workload) -> Row {
        Row { name, comparison, workload, is_core: true }
    }
}
