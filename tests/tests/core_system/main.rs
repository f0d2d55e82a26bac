//! The system tests of `make test`. They have their own program, so that a first run need not compile
//! the others. The modules continue in the program `system`.

// A failed setup step should fail the test, so helpers may call `unwrap`.
#![allow(clippy::unwrap_used)]

mod backends;
mod failover;
mod pair;
mod proxy;
mod setup;
mod traffic;
mod tunnel;

komainu_tests::use_test_scheduler!();
