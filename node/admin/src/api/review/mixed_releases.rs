//! Gives a change the [former defaults](former_defaults) while a member cannot read the current ones.

use komainu_proto::diagnostics::FieldWarning;
use komainu_proto::domain::{Group, Service};
use komainu_proto::former_defaults;
use komainu_state::Change;

use crate::api::context::Context;

/// Adapts the defaults in a change to the oldest member. Returns a warning if it has replaced any.
pub(super) fn adapt_change(context: &Context, change: &mut Change) -> Option<FieldWarning> {
    match change {
        Change::Apply { document, .. } => {
            adapt_defaults(context, &mut document.groups, &mut document.services)
        }
        Change::ServiceAdd { service } => {
            adapt_defaults(context, &mut [], std::slice::from_mut(&mut **service))
        }
        _ => None,
    }
}

/// Like [`adapt_change`], for parts of a configuration.
pub(super) fn adapt_defaults(
    context: &Context,
    groups: &mut [Group],
    services: &mut [Service],
) -> Option<FieldWarning> {
    if context.all_members_read_current_defaults() {
        return None;
    }
    former_defaults::substitute(groups, services)
}
