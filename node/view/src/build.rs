//! The version and build ID of this binary. Nodes exchange them, and `komainu upgrade` compares
//! them.

use std::borrow::Cow;
use std::sync::OnceLock;

/// The version of this release.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static BUILD_ID: OnceLock<&str> = OnceLock::new();

/// Sets the build ID, which is a hash of all sources (see `node/build.rs`). The binary passes the
/// ID in at startup. A constant in this crate would force every crate to recompile after each
/// change.
pub fn set_build_id(id: &'static str) {
    let _ = BUILD_ID.set(id);
}

/// Returns the ID that distinguishes builds of the same version.
pub fn build_id() -> &'static str {
    BUILD_ID.get().copied().unwrap_or_default()
}

/// Returns `VERSION+BUILD`, as sent in heartbeats. This is a valid semantic version, which earlier
/// releases display unchanged.
pub fn full_version() -> String {
    format!("{VERSION}+{}", build_id())
}

/// Splits a [`full_version`] into version and build ID. The build ID is empty for earlier releases.
pub fn split_full_version(full: &str) -> (&str, &str) {
    full.split_once('+').unwrap_or((full, ""))
}

/// Formats a version for display. Appends the build ID only if `others` contains a different build
/// of the same version.
pub fn format_version<'a>(
    version: &'a str,
    build: &str,
    mut others: impl Iterator<Item = (&'a str, &'a str)>,
) -> Cow<'a, str> {
    if !others.any(|(other, its)| other == version && its != build) {
        return Cow::Borrowed(version);
    }
    Cow::Owned(match build {
        "" => format!("{version} (an older build)"),
        build => format!("{version} (build {build})"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_id_is_shown_only_if_a_version_has_several_builds() {
        let all = [("0.3.0", "01234567"), ("0.3.0", "fedcba98"), ("0.2.0", "")];
        let shown = |(version, build)| format_version(version, build, all.into_iter());
        assert_eq!(all.map(shown), ["0.3.0 (build 01234567)", "0.3.0 (build fedcba98)", "0.2.0"]);
        assert_eq!(split_full_version(&full_version()), (VERSION, build_id()));
        assert_eq!(split_full_version("0.1.0"), ("0.1.0", ""));
    }
}
