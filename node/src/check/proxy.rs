//! Checks that HAProxy is installed and recent enough, and that the daemon can start it. Services
//! in mode `http` need HAProxy.

use komainu_http::proxy::confinement;
use komainu_http::proxy::process;
use komainu_http::proxy::version::{ProblemAndRemedy, install_advice, installed_version};
use komainu_packet::lane::probe_proxy_reachability;
use komainu_packet::lane::user_space::has_capability;
use komainu_proto::domain::Document;
use komainu_system::distribution::firewalld_is_running;

use super::Finding;
use super::systemd_unit::SystemdUnit;

const HAPROXY_CHECK_LABEL: &str = "haproxy";
/// `CAP_KILL`, `CAP_SETGID` and `CAP_SETUID` (capabilities(7)). Root needs these capabilities to
/// start HAProxy as another user and to stop it.
const REQUIRED_CAPABILITIES: [u32; 3] = [5, 6, 7];
const FIREWALL_ADVICE: &str = "allow incoming traffic to 240.0.0.0/8 and fd6b:6f6d:6169::/48; with nftables, \
    add the rules `ip daddr 240.0.0.0/8 accept` and `ip6 daddr fd6b:6f6d:6169::/48 accept` to the input \
    chain";

/// Checks HAProxy on a balancer. A problem is reported as a warning only if `needed` is true, which
/// means that the cluster has services in mode `http`.
pub(super) fn check_haproxy(unit: Option<&SystemdUnit>, needed: bool) -> Finding {
    match installed_version()
        .and_then(|version| check_privileges(unit).and_then(|()| check_firewall()).map(|()| version))
    {
        Ok(version) => match confinement::unavailable_reason().filter(|_| needed) {
            Some(reason) => Finding::warn(HAPROXY_CHECK_LABEL, format!("{version}; {reason}"), ""),
            None => Finding::ok(
                HAPROXY_CHECK_LABEL,
                format!("{version} is available for services in mode \"http\""),
            ),
        },
        Err((text, action)) if needed => Finding::warn(
            HAPROXY_CHECK_LABEL,
            format!(
                "{text}, so this node cannot serve services in mode \
             \"http\""
            ),
            action,
        ),
        Err((text, _)) => {
            Finding::ok(HAPROXY_CHECK_LABEL, format!("{text}; only services in mode \"http\" need HAProxy"))
        }
    }
}

/// Warns if a configuration needs HAProxy and this machine has no suitable version. The
/// configuration may be meant for other machines.
pub(super) fn check_haproxy_for_config(document: &Document) -> Option<Finding> {
    document.services.iter().find(|service| service.mode.is_proxied())?;
    let (text, action) = installed_version().err()?;
    let text =
        format!("{text} on this machine, and the balancers need HAProxy for services in mode \"http\"");
    Some(Finding::warn(HAPROXY_CHECK_LABEL, text, action))
}

/// Checks that this machine's firewall lets client packets reach HAProxy.
fn check_firewall() -> Result<(), ProblemAndRemedy> {
    // firewalld has a check of its own.
    if firewalld_is_running() {
        return Ok(());
    }
    match probe_proxy_reachability() {
        Ok(Some(false)) => {
            let text = "this machine's firewall drops client traffic to HAProxy";
            Err((text.to_owned(), FIREWALL_ADVICE))
        }
        // The firewall test is skipped if this process lacks the privileges. It is also skipped
        // while a daemon runs, because `komainu status` then reports the problem.
        _ => Ok(()),
    }
}

/// Checks that the daemon has the privileges to start HAProxy.
fn check_privileges(unit: Option<&SystemdUnit>) -> Result<(), ProblemAndRemedy> {
    // If the daemon is not root, HAProxy runs as the same user as the daemon.
    if !unit.map_or_else(|| nix::unistd::geteuid().is_root(), SystemdUnit::is_root) {
        return Ok(());
    }
    if !REQUIRED_CAPABILITIES.iter().all(|bit| has_capability(*bit)) {
        let action = "add CAP_SETUID, CAP_SETGID and CAP_KILL to CapabilityBoundingSet= in the systemd unit; \
            the unit file of this release already lists them";
        return Err((
            "the daemon lacks the capabilities to run HAProxy as a separate user".to_owned(),
            action,
        ));
    }
    process::haproxy_uid_and_gid().map(drop).map_err(|error| (error.to_string(), install_advice()))
}
