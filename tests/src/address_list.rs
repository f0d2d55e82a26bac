//! Address lists for tests and benchmarks.

use std::borrow::Borrow;
use std::net::Ipv4Addr;

use crate::TestBed;

/// Creates or replaces the list `name` through the witness, whatever it held before.
pub fn load(bed: &TestBed, name: &str, networks: &[impl Borrow<str>]) {
    let file = bed.cluster.lab.dir().join(format!("{name}.txt"));
    std::fs::write(&file, networks.join("\n")).unwrap();
    let command = ["address-list", "load", name, &file.display().to_string(), "--force", "--yes"];
    bed.cluster.cli_expect_success("wit", &command).unwrap();
}

/// Returns `count` networks that are not adjacent and contain no host of the lab.
pub fn unrelated_networks(count: u32) -> Vec<String> {
    let first: u32 = Ipv4Addr::new(100, 64, 0, 0).to_bits();
    (0..count).map(|n| format!("{}/30", Ipv4Addr::from_bits(first + 8 * n))).collect()
}
