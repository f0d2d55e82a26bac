//! Tests of the API and the commands that need neither packets nor HAProxy. The nodes run in this
//! process, so the tests need no root.
#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]

mod address_lists;
mod api;
mod certificates;
mod commands;
mod downgrade;
mod edits;
mod every_change;
mod first_site;
mod grpc;
mod invalid_config;
mod lost_node;
mod maintenance;
mod managed;
mod many_services;
mod nodes;
mod older_clients;
mod previous_release;
mod site;
mod typed_backends;
