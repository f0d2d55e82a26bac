//! Test cases for systems other than Debian: the RPM, the tarball, a bare binary and firewalld.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::traffic::http::get;
use komainu_tests::{RESPONSE_TIMEOUT, http_address, vip};

use super::environment::{NODE_CONFIG_PATH, NODE_NAME, ServiceTestEnv};
use super::package::{PackageFormat, build_package};
use super::release::CACHE_DIR;

/// Removes the Debian package and the node file, and copies `file` to `/srv/new`.
fn replace_debian_package(test_env: &ServiceTestEnv, file: &Path) -> Result<()> {
    test_env.container.run_shell("apt-get purge --yes komainu && rm -rf /etc/komainu && groupdel komainu")?;
    fs::copy(file, test_env.container.host_path("/srv/new"))?;
    Ok(())
}

fn replace_debian_package_with(test_env: &ServiceTestEnv, format: PackageFormat) -> Result<()> {
    let binary = test_env.cluster.binary();
    replace_debian_package(test_env, &build_package(format, binary, binary, Path::new(CACHE_DIR))?)
}

fn set_up_and_serve(test_env: &ServiceTestEnv) -> Result<()> {
    test_env.container.run_shell(&format!("komainu setup --yes --name {NODE_NAME}"))?;
    test_env.apply_default_config()?;
    test_env.wait_until_served().map(drop)
}

pub(super) fn check_rpm(test_env: &mut ServiceTestEnv) -> Result<()> {
    let container = &test_env.container;
    replace_debian_package_with(test_env, PackageFormat::OlderRpm)?;
    // Debian 12's rpm needs this option, and Debian 13's rejects it.
    let has_option = container.run_shell("rpm --force-debian --version").is_ok();
    let force = if has_option { "--force-debian" } else { "" };
    // Debian's RPM database does not list the libraries that the package requires.
    let rpm = |arguments: &str| container.run_shell(&format!("rpm --nodeps {force} {arguments} 2>&1"));
    let output = rpm("--install /srv/new")?;
    ensure!(output.contains("run \"komainu setup\""), "unexpected output of the installation: {output}");
    set_up_and_serve(test_env)?;
    let socket_group = container.run_shell("stat --format %G /run/komainu/admin.sock")?;
    ensure!(socket_group.trim() == "komainu", "the admin socket belongs to the group {socket_group}");

    let user_files = || container.run_shell("sha256sum /etc/komainu/*.* && ls /var/lib/komainu");
    let (files, running) = (user_files()?, container.service_property("MainPID")?);
    let binary = test_env.cluster.binary();
    let newer = build_package(PackageFormat::Rpm, binary, binary, Path::new(CACHE_DIR))?;
    fs::copy(newer, container.host_path("/srv/new"))?;
    let output = rpm("--upgrade /srv/new")?;
    let releases = container.run_shell("rpm --query --queryformat '%{RELEASE}' komainu")?;
    ensure!(releases == "1", "the installed releases after the upgrade are: {releases}");
    ensure!(output.contains("was not restarted"), "unexpected output of the upgrade: {output}");
    ensure!(container.service_property("MainPID")? == running, "the upgrade restarted the daemon");
    ensure!(container.service_property("UnitFileState")? == "enabled", "the upgrade disabled the service");
    container.run_shell("systemctl restart komainu")?;
    test_env.wait_until_served()?;

    rpm("--erase komainu")?;
    let left = container.run_shell("ls /sys/fs/bpf /usr/bin /usr/share/doc; cat /proc/[0-9]*/comm")?;
    ensure!(!left.contains("komainu"), "something remains after the removal: {left}");
    ensure!(user_files()? == files, "the package changed the user's files, which were: {files}");
    Ok(())
}

pub(super) fn check_tarball(test_env: &mut ServiceTestEnv) -> Result<()> {
    replace_debian_package_with(test_env, PackageFormat::Tarball)?;
    test_env.container.run_shell("tar -C /usr/local -xzf /srv/new && systemctl daemon-reload")?;
    set_up_and_serve(test_env)
}

/// `cargo install` leaves only the binary, so `setup` must write the unit.
pub(super) fn check_bare_binary(test_env: &mut ServiceTestEnv) -> Result<()> {
    replace_debian_package(test_env, test_env.cluster.binary())?;
    test_env.container.run_shell("install /srv/new /usr/local/bin/komainu && systemctl daemon-reload")?;
    set_up_and_serve(test_env)
}

pub(super) fn check_firewalld(test_env: &mut ServiceTestEnv) -> Result<()> {
    let container = &test_env.container;
    container.run_shell(&format!("rm {NODE_CONFIG_PATH}; komainu setup --yes --name {NODE_NAME}"))?;
    let lab = &test_env.cluster.lab;
    let service = standard::standard_service(lab, "web", vip(0), HTTP_PORT, "tcp", "http", BACKEND_HTTP_PORT);
    let config = ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(service);
    container.write_file("/etc/komainu/services.toml", &config.to_toml())?;
    test_env.wait_for_status("a leader", |s| s.cluster.leader.is_some())?;
    container.run_shell("komainu apply -f /etc/komainu/services.toml")?;
    test_env.wait_until_served()?;

    container.run_shell("systemctl start firewalld")?;
    let outcome = (|| {
        wait_for("firewalld to reject the client", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let response =
                lab.host("client").run_in_namespace(|| get(http_address(0), "/", RESPONSE_TIMEOUT));
            response.err().ok_or_else(|| "the client is served".to_owned())
        })?;
        let (_, report) = test_env.run_komainu_check()?;
        let report = report.split_whitespace().collect::<Vec<_>>().join(" ");
        let advice = report.split_once("run: firewall-cmd").and_then(|(_, rest)| rest.split_once("--reload"));
        let (advice, _) = advice.ok_or_else(|| anyhow::anyhow!("check gives no advice: {report}"))?;
        container.run_shell(&format!("firewall-cmd{advice}--reload"))?;
        test_env.wait_until_served()?;
        let (_, report) = test_env.run_komainu_check()?;
        ensure!(report.contains("is in the zone trusted"), "check: {report}");
        Ok(())
    })();
    container.run_shell("systemctl stop firewalld; rm -f /etc/firewalld/zones/*")?;
    outcome
}
