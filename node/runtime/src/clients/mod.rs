//! Observes what clients get. The rules that judge it are in [`komainu_diagnosis`].
//!
//! | module | purpose |
//! |---|---|
//! | [`vip_probe`] | tests each service by connecting to its VIP |
//! | [`outcomes`] | counts what real clients get from each backend |
//! | [`passive_checks`] | excludes backends that fail real clients |

pub mod outcomes;
pub mod passive_checks;
pub mod vip_probe;
