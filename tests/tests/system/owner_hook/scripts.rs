//! Runs the owner hook scripts directly against the mock cloud providers, without a daemon.
//!
//! Each test has a network namespace with only a loopback interface, so a hook cannot reach a real
//! cloud provider. Set `KOMAINU_HOOKS` to test the hooks in another directory.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use komainu_tests::{TestCpuDemand, TestRunPermit};
use nix::sched::{CloneFlags, unshare};

use super::HOOKS_DIR;
use super::cloud::{CLOUD_API_TOKEN, InjectedFailure, SimulatedCloud, SimulatedCloudSettings};

struct CloudAccount {
    cloud: SimulatedCloud,
    dir: tempfile::TempDir,
    addresses: Vec<(IpAddr, String)>,
}

/// Runs `test` with the groups `g0`, `g1` and so on, which have `size` addresses each.
fn with_cloud_account(groups: u8, size: u8, test: impl FnOnce(&CloudAccount) + Send) {
    // The hooks start many processes, which would disturb the tests that measure time.
    let _permit = TestRunPermit::acquire(TestCpuDemand::Shared);
    let of_group = |g: u8| (1..=size).map(move |n| (IpAddr::from([10, 77, g, n]), format!("g{g}")));
    let addresses: Vec<_> = (0..groups).flat_map(of_group).collect();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
            let dir = tempfile::tempdir().unwrap();
            let account = CloudAccount {
                cloud: SimulatedCloud::start_on_loopback(dir.path(), addresses.clone()),
                dir,
                addresses,
            };
            account.write_cloud_env("");
            test(&account);
        });
    });
}

impl CloudAccount {
    /// Writes the `cloud.env` of `lb1`, followed by `extra` lines.
    fn write_cloud_env(&self, extra: &str) {
        std::fs::write(self.dir.path().join("cloud.env"), self.cloud.cloud_env_contents("lb1") + extra)
            .unwrap();
    }

    fn hook_command(&self, provider: &str, group: &str) -> Command {
        let hooks = std::env::var("KOMAINU_HOOKS").unwrap_or_else(|_| HOOKS_DIR.to_owned());
        let vips: Vec<_> =
            self.addresses.iter().filter(|(_, g)| g == group).map(|(a, _)| a.to_string()).collect();
        let mut hook = Command::new(format!("{hooks}/{provider}"));
        hook.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).stderr(Stdio::piped());
        hook.env("KOMAINU_CLOUD_ENV", self.dir.path().join("cloud.env"));
        hook.env("KOMAINU_GROUP", group).env("KOMAINU_EPOCH", "1");
        hook.env("KOMAINU_VIPS", vips.join(" ")).env("KOMAINU_SNAT", "");
        hook
    }
}

fn run_hook(hook: &mut Command) -> Result<(), String> {
    wait_for_hook(hook.spawn().unwrap())
}

/// Waits for an owner hook to exit. If it fails, returns the last line of its error output, which
/// `komainu status` would show.
fn wait_for_hook(hook: Child) -> Result<(), String> {
    let output = hook.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!text.contains(CLOUD_API_TOKEN) && !text.contains("a/b+c"), "the hook printed a secret: {text}");
    if output.status.success() { Ok(()) } else { Err(text.lines().last().unwrap_or_default().to_owned()) }
}

#[track_caller]
fn assert_fails_with(result: Result<(), String>, expected: &str) {
    assert!(
        result.as_ref().is_err_and(|line| line.contains(expected)),
        "expected {expected:?}, got {result:?}"
    );
}

#[test]
fn azure_hooks_of_all_groups_update_the_route_table_one_at_a_time() {
    with_cloud_account(3, 1, |account| {
        account.cloud.delay_calls_from("lb1", Duration::from_millis(900));
        let hooks = ["g0", "g1", "g2"].map(|group| account.hook_command("azure", group).spawn().unwrap());
        assert_eq!(hooks.map(wait_for_hook), [Ok(()), Ok(()), Ok(())]);
        assert_eq!(account.cloud.address_holder("g2").as_deref(), Some("lb1"));
        let log = account.cloud.take_log();
        assert!(log.iter().all(|request| request.status != Some(429)), "{log:#?}");
    });
}

#[test]
fn azure_hook_honours_retry_after_within_and_across_runs() {
    with_cloud_account(2, 1, |account| {
        let reject_once = |retry_after_s| {
            account
                .cloud
                .set_behaviour(SimulatedCloudSettings { retry_after_s, ..SimulatedCloudSettings::default() });
            account.cloud.queue_failures(&[InjectedFailure::Rejected(429)]);
        };
        reject_once(3);
        assert_eq!(run_hook(&mut account.hook_command("azure", "g0")), Ok(()));
        let log = account.cloud.take_log();
        let rejected = log.iter().position(|request| request.status == Some(429)).unwrap();
        assert!(
            log[rejected + 1].received_at - log[rejected].received_at >= Duration::from_secs(3),
            "{log:#?}"
        );

        reject_once(600);
        assert_fails_with(run_hook(&mut account.hook_command("azure", "g1")), "HTTP 429: RetryableError");
        account.cloud.take_log();
        assert_fails_with(run_hook(&mut account.hook_command("azure", "g1")), "rate limited for another");
        assert!(!account.cloud.take_log().iter().any(|request| request.head.contains("/routes/")));
    });
}

#[test]
fn azure_hook_selects_the_identity_by_client_id() {
    with_cloud_account(1, 1, |account| {
        account.cloud.set_behaviour(SimulatedCloudSettings {
            azure_identity_client_id: Some("0a1b-2c"),
            ..SimulatedCloudSettings::default()
        });
        let without_id = run_hook(&mut account.hook_command("azure", "g0"));
        account.write_cloud_env("CLIENT_ID=0a1b-2c\n");
        assert_eq!(run_hook(&mut account.hook_command("azure", "g0")), Ok(()));
        assert_fails_with(without_id, "Multiple user assigned identities");
    });
}

#[test]
fn hooks_report_the_error_text_of_the_provider() {
    with_cloud_account(1, 2, |account| {
        for (provider, expected) in [
            ("aws", "HTTP 403: UnauthorizedOperation: The role may not"),
            ("azure", "HTTP 403: AuthorizationFailed: The client may not"),
            ("hetzner", "HTTP 403: forbidden: the token is read-only"),
        ] {
            account.cloud.queue_failures(&[InjectedFailure::Rejected(403)]);
            assert_fails_with(run_hook(&mut account.hook_command(provider, "g0")), expected);
        }
        account.cloud.set_behaviour(SimulatedCloudSettings {
            aws_secondary_ip_limit: Some(1),
            ..SimulatedCloudSettings::default()
        });
        assert_fails_with(run_hook(&mut account.hook_command("aws", "g0")), "PrivateIpAddressLimitExceeded");
        account.write_cloud_env("API=http://127.0.0.1:1\n");
        assert_fails_with(
            run_hook(&mut account.hook_command("hetzner", "g0")),
            "failed to list the floating IPs: curl: (7)",
        );
    });
}

#[test]
fn hetzner_hook_reads_every_page_of_the_floating_ip_list() {
    with_cloud_account(1, 51, |account| {
        account.cloud.assign_addresses("g0", "lb1");
        assert_eq!(run_hook(&mut account.hook_command("hetzner", "g0")), Ok(()));
    });
}

#[test]
fn hetzner_hooks_cache_the_floating_ip_list_except_during_a_takeover() {
    with_cloud_account(30, 1, |account| {
        let groups: Vec<String> = (0..30).map(|g| format!("g{g}")).collect();
        let run_all = || {
            for group in &groups {
                assert_eq!(run_hook(&mut account.hook_command("hetzner", group)), Ok(()), "{group}");
            }
        };
        groups.iter().for_each(|group| account.cloud.assign_addresses(group, "lb1"));
        run_all();
        // The hooks of all VIP groups share a cached list of floating IPs, so they need only one
        // API request. On a very busy test machine, the cache may expire and cause more requests.
        account.cloud.set_behaviour(SimulatedCloudSettings {
            rate_limit_remaining: Some(5),
            ..SimulatedCloudSettings::default()
        });
        run_all();
        account.cloud.set_behaviour(SimulatedCloudSettings::default());

        // A periodic run of the hook must not reuse the cached list of floating IPs from its
        // previous run. It must notice that an address has been reassigned.
        assert_eq!(run_hook(&mut account.hook_command("hetzner", "g0")), Ok(()));
        account.cloud.assign_addresses("g0", "lb2");
        assert_eq!(run_hook(&mut account.hook_command("hetzner", "g0")), Ok(()));
        assert_eq!(account.cloud.address_holder("g0").as_deref(), Some("lb1"));
        // The cached list of floating IPs still shows the group `g1` on this server. A hook that
        // runs for a takeover must ignore the cache.
        account.cloud.assign_addresses("g1", "lb2");
        assert_eq!(run_hook(account.hook_command("hetzner", "g1").env("KOMAINU_EPOCH", "3")), Ok(()));
        assert_eq!(account.cloud.address_holder("g1").as_deref(), Some("lb1"));
    });
}

#[test]
fn aws_hook_derives_the_endpoint_from_the_metadata() {
    with_cloud_account(1, 1, |account| {
        // This wrapper reports the URL of an HTTPS request instead of sending the request.
        let curl = account.dir.path().join("curl");
        let wrapper = "#!/bin/sh\nfor word; do case $word in https://*) echo \"curl: $word\"; exit 7 ;; esac; done\n\
                       PATH=${PATH#*:} exec curl \"$@\"\n";
        std::fs::write(&curl, wrapper).unwrap();
        std::fs::set_permissions(&curl, std::fs::Permissions::from_mode(0o755)).unwrap();
        account.write_cloud_env(&format!("unset API\nPATH={}:$PATH\n", account.dir.path().display()));
        assert_fails_with(
            run_hook(&mut account.hook_command("aws", "g0")),
            "https://ec2.eu-test-1.partition.test/",
        );
    });
}

#[test]
fn hooks_reject_malformed_values_before_using_them() {
    with_cloud_account(1, 1, |account| {
        let mut failed_rows = Vec::new();
        let mut check = |row: &str, result: Result<(), String>| {
            let log = account.cloud.take_log();
            let was_used = log.iter().any(|r| r.head.contains("MALFORMED") || r.body.contains("MALFORMED"));
            if was_used || !result.as_ref().is_err_and(|line| line.starts_with("invalid or missing")) {
                failed_rows.push(format!("{row}: used: {was_used}, result: {result:?}"));
            }
        };
        for (provider, from, to) in [
            ("aws", "session", "session\nX-Extra: MALFORMED"),
            ("aws", "balancer", "../MALFORMED"),
            ("aws", "eu-test-1", "eu-test-1/MALFORMED"),
            ("aws", "eni-lb1", "eni-lb1&MALFORMED=1"),
            ("aws", "x==", "x==\\r\\nX-Extra: MALFORMED"),
            ("azure", CLOUD_API_TOKEN, "token\\nX-Extra: MALFORMED"),
            ("hetzner", "\"id\":0", "\"id\":\"../MALFORMED\""),
            ("hetzner", "\"next_page\":null", "\"next_page\":\"2&MALFORMED\""),
        ] {
            account.cloud.assign_addresses("g0", "lb2");
            account.cloud.set_behaviour(SimulatedCloudSettings {
                response_text_replacement: Some((from, to)),
                ..SimulatedCloudSettings::default()
            });
            check(&format!("{provider} with {to:?}"), run_hook(&mut account.hook_command(provider, "g0")));
        }
        account.cloud.set_behaviour(SimulatedCloudSettings::default());
        for provider in ["aws", "azure", "hetzner"] {
            for (variable, value) in
                [("KOMAINU_GROUP", "g0&MALFORMED"), ("KOMAINU_SNAT", "10.77.0.1&MALFORMED")]
            {
                check(
                    &format!("{provider} with {value}"),
                    run_hook(account.hook_command(provider, "g0").env(variable, value)),
                );
            }
        }
        assert!(failed_rows.is_empty(), "{failed_rows:#?}");
    });
}
