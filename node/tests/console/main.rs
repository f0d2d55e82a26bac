//! Tests the console of the real binary with plain HTTPS requests, like a browser without scripts.
//! It also tests the commands that need no packets.
//! The node is a single witness, which needs neither root nor a network interface.
//! `make suite NAME=console` runs a real browser.
#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]

mod actions;
mod address_lists;
mod alerts;
mod backup;
mod certificates;
mod cli;
mod document;
mod first_site;
mod forms;
mod login;
mod maintenance;
mod many_services;
mod misplaced_secrets;
mod node;
mod pages;
mod request_security;
mod service_settings;
mod signing_requests;
mod site_limits;
mod site_settings;
mod users;
