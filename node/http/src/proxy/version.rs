//! The version of the installed HAProxy.

use std::process::{Command, Stdio};

use komainu_system::distribution::Distribution;

use super::process;

/// The oldest release that supports the generated configuration. Debian 12 ships it.
const MIN_VERSION: (u32, u32) = (2, 6);
/// With compression, earlier releases hold back the end of a streamed line until more data arrives. They also end an
/// HTTP/2 response normally if the backend dies, which a client cannot notice without the `Content-Length`.
pub const FIRST_VERSION_WITH_SAFE_COMPRESSION: (u32, u32) = (3, 0);

/// A problem and its remedy.
pub type ProblemAndRemedy = (String, &'static str);

/// Returns how to install HAProxy on this distribution.
pub fn install_advice() -> &'static str {
    match Distribution::detect() {
        Distribution::Debian | Distribution::Ubuntu => "run `apt-get install haproxy`",
        Distribution::RedHat => "run `dnf install haproxy`",
        Distribution::Suse => "run `zypper install haproxy`",
        Distribution::Other => "install your distribution's package haproxy",
    }
}

/// Returns where this distribution gets a supported HAProxy.
fn upgrade_advice() -> &'static str {
    match Distribution::detect() {
        Distribution::Debian => "install HAProxy from Debian 12 or later, or from haproxy.debian.net",
        Distribution::Ubuntu => "install HAProxy from Ubuntu 24.04 or later, or from haproxy.debian.net",
        Distribution::RedHat => "upgrade to release 9.7 or later, and run `dnf upgrade haproxy`",
        Distribution::Suse | Distribution::Other => "install a newer package of HAProxy",
    }
}

/// Returns the version for display, or the reason why HAProxy cannot be used.
pub fn describe_version() -> String {
    installed_version().unwrap_or_else(|(text, _)| text)
}

/// Returns whether a result of [`describe_version`] names a release before [`FIRST_VERSION_WITH_SAFE_COMPRESSION`].
pub fn has_unsafe_compression(description: &str) -> bool {
    let release: Option<(u32, u32)> = description.strip_prefix("HAProxy ").and_then(parse_release);
    release.is_some_and(|release| release < FIRST_VERSION_WITH_SAFE_COMPRESSION)
}

/// Returns the numbers of the installed version, such as `[2, 6, 12]`. Blocks while it runs HAProxy.
pub(super) fn installed_version_numbers() -> Option<Vec<u32>> {
    installed_version().ok()?.rsplit(' ').next()?.split('.').map(|part| part.parse().ok()).collect()
}

/// Returns the name and version, such as `HAProxy 2.6.12`, if a supported release is installed.
pub fn installed_version() -> Result<String, ProblemAndRemedy> {
    let program = process::find_haproxy_binary()
        .ok_or_else(|| ("HAProxy is not installed".to_owned(), install_advice()))?;
    let output = Command::new(&program).arg("-v").stdin(Stdio::null()).output();
    let unusable = |why: String| (format!("{} does not run: {why}", program.display()), install_advice());
    let output = output.map_err(|error| unusable(error.to_string()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let (version, is_supported) =
        parse_version(&text).ok_or_else(|| unusable("`haproxy -v` prints no version".to_owned()))?;
    if is_supported {
        return Ok(format!("HAProxy {version}"));
    }
    let (major, minor) = MIN_VERSION;
    let text = format!("HAProxy {version} is too old ({major}.{minor} or later is required)");
    Err((text, upgrade_advice()))
}

/// Returns the version in the output of `haproxy -v`, and whether it is supported.
fn parse_version(output: &str) -> Option<(&str, bool)> {
    let version = output.split_once("version ")?.1.split([' ', '-', '\n']).next()?;
    Some((version, parse_release(version)? >= MIN_VERSION))
}

/// Returns the first two numbers of a version.
fn parse_release(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(|part| part.parse::<u32>().ok());
    Some((numbers.next()??, numbers.next()??))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        for (output, expected) in [
            ("HAProxy version 2.6.12-1+deb12u4 2026/10/17 - https://haproxy.org/\n", Some(("2.6.12", true))),
            ("HA-Proxy version 2.2.9-2+deb11u6 2023/08/18\n", Some(("2.2.9", false))),
            ("HAProxy version 3.0.11 2025/01/01\n", Some(("3.0.11", true))),
            ("HAProxy version 2.10.1\n", Some(("2.10.1", true))),
            ("bash: no such command\n", None),
        ] {
            assert_eq!(parse_version(output), expected, "{output}");
        }
        let descriptions = ["HAProxy 2.10.1", "HAProxy 3.0.11", "HAProxy is not installed"];
        assert_eq!(descriptions.map(has_unsafe_compression), [true, false, false]);
    }
}
