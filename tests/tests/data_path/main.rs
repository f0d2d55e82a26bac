//! Tests of the data path in the lab, without a daemon. They need root.

// A failed setup step should fail the test, so helpers may call `unwrap`.
#![allow(clippy::unwrap_used)]

mod interfaces;
mod lease;
mod routes;
mod traffic;
