//! `komainu import`, and the keys that imported configurations need.

mod command;
mod cutover;
mod generated;
mod generator;
mod haproxy;
mod keepalived;
mod keys;
mod probe;

use std::process::{Command, Output};

use komainu_lab::cluster::find_binary_under_test;
use komainu_tests::TestBed;
use serde_json::Value;

/// Runs the binary without a node.
fn komainu(args: &[&str]) -> Output {
    Command::new(find_binary_under_test().unwrap()).args(args).output().unwrap()
}

/// Runs `komainu import --json`, and returns its report or its error.
fn try_import(args: &[&str]) -> Result<Value, String> {
    let output = komainu(&[&["import", "--json"], args].concat());
    serde_json::from_slice(&output.stdout).map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
}

fn configuration(report: &Value) -> &str {
    report["configuration"].as_str().unwrap()
}

/// Returns the codes of the differences that the report states for the selected lines.
fn difference_codes(report: &Value, is_selected: impl Fn(usize) -> bool) -> Vec<&str> {
    let statements = report["statements"].as_array().unwrap().iter();
    let selected = statements.filter(|statement| is_selected(statement["line"].as_u64().unwrap() as usize));
    selected
        .flat_map(|statement| statement["reasons"].as_array().unwrap())
        .filter_map(|reason| reason["code"].as_str())
        .collect()
}

fn apply(bed: &TestBed, configuration: &str) {
    let output = bed.cluster.try_apply_config("lb1", configuration).unwrap();
    assert!(output.status.success(), "{}\n{configuration}", output.stderr);
}
