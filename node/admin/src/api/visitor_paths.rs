//! Hides the tokens in visitors' paths from callers below the role `operator`.

use komainu_proto::admin::{ClientFailure, RecentRequest};
use komainu_proto::domain::UserRole;
use komainu_proto::request_path::hide_tokens;

use crate::identity::Caller;

pub(super) fn hide_in_requests(requests: &mut [RecentRequest], caller: &Caller) {
    hide(requests.iter_mut().map(|request| &mut request.path), caller);
}

pub(super) fn hide_in_failures(failures: &mut [ClientFailure], caller: &Caller) {
    hide(failures.iter_mut().map(|failure| &mut failure.request), caller);
}

fn hide<'a>(paths: impl Iterator<Item = &'a mut String>, caller: &Caller) {
    if caller.role < UserRole::Operator {
        paths.for_each(|path| *path = hide_tokens(path));
    }
}
