//! VMs booted from the output of `make image`. cloud-init configures each on its first boot, and
//! the tests then administer it over SSH, as a user would.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use komainu_lab::cluster::wait_for;
use komainu_lab::topology::CLUSTER_SEGMENT;
use komainu_lab::{Host, Process, mac_string};
use serde_json::{Map, Value, json};

use super::machine::Disk;
use super::run_system_command;

/// Debian's default user, for whom cloud-init installs the SSH key and enables sudo.
const SSH_USER: &str = "debian";
/// File name of the administrator's SSH key.
const SSH_KEY_FILE: &str = "administrator";
/// Timeout for an emulated VM to boot and accept SSH logins.
const BOOT_TIMEOUT: Duration = Duration::from_secs(400);
/// Timeout in seconds for one command in a VM.
const COMMAND_TIMEOUT_SECONDS: &str = "300";
/// The text that `komainu setup` prints before each join code.
const JOIN_COMMAND_PREFIX: &str = "sudo komainu setup --join ";

/// The VM images, the package, and SSH access to the VMs.
#[derive(Debug)]
pub struct Appliance {
    /// The lab host from which SSH connections are made.
    ssh_host: Host,
    dir: PathBuf,
    package: PathBuf,
    /// Two disk images: the qcow2 image for KVM, and the OVA's VMDK image for VMware and
    /// VirtualBox.
    disk_images: [Disk; 2],
}

impl Appliance {
    /// Uses the output of `deploy/deb/build.sh` and `deploy/image/build.sh` in `build_dir`. The
    /// VMs' writable files go to `dir`.
    ///
    /// # Errors
    /// Fails if a file is missing or the OVF descriptor does not match its disk.
    pub fn new(build_dir: &Path, ssh_host: &Host, dir: &Path) -> Result<Appliance> {
        let build_dir =
            build_dir.canonicalize().with_context(|| format!("failed to find {}", build_dir.display()))?;
        let mut files = fs::read_dir(&build_dir)?.flatten().map(|entry| entry.path());
        let package = files.find(|path| path.extension().is_some_and(|end| end == "deb"));
        let package = package.with_context(|| format!("found no .deb package in {}", build_dir.display()))?;
        run_system_command(
            Command::new("tar").arg("-C").arg(dir).arg("-xf").arg(build_dir.join("komainu.ova")),
        )?;
        let disk = dir.join("komainu-disk1.vmdk");
        let size = format!("ovf:size=\"{}\"", fs::metadata(&disk)?.len());
        ensure!(
            fs::read_to_string(dir.join("komainu.ovf"))?.contains(&size),
            "komainu.ovf does not match its disk: expected {size}"
        );
        run_system_command(
            Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-f"])
                .arg(dir.join(SSH_KEY_FILE)),
        )?;
        let images = [
            Disk { file: build_dir.join("komainu.qcow2"), format: "qcow2" },
            Disk { file: disk, format: "vmdk" },
        ];
        Ok(Appliance { ssh_host: ssh_host.clone(), dir: dir.to_owned(), package, disk_images: images })
    }

    /// Creates two disks for the VM that replaces `host`: a copy-on-write root disk and a
    /// cloud-init seed disk. `image` is the index of the base disk image. cloud-init runs `command`
    /// on the first boot.
    ///
    /// # Errors
    /// Fails if a tool is missing or fails.
    pub fn create_disks(&self, host: &Host, image: usize, command: Option<&str>) -> Result<Vec<Disk>> {
        let of_host = |end: &str| self.dir.join(format!("{}.{end}", host.name()));
        let (disk, seed, files) = (of_host("disk"), of_host("seed"), of_host("files"));
        let image = &self.disk_images[image];
        let mut create = Command::new("qemu-img");
        create.args(["create", "-q", "-f", "qcow2", "-F", image.format, "-b"]);
        run_system_command(create.arg(&image.file).arg(&disk))?;

        let key = fs::read_to_string(self.dir.join(SSH_KEY_FILE).with_extension("pub"))?;
        let mut user = json!({ "hostname": host.name(), "ssh_authorized_keys": [key.trim()] });
        if let Some(command) = command {
            user["runcmd"] = json!([command]);
        }
        let links = host.interfaces().iter().map(|link| {
            let addresses: Vec<String> =
                link.addresses.iter().map(|(ip, len)| format!("{ip}/{len}")).collect();
            let card = json!({ "match": { "macaddress": mac_string(link.mac) }, "addresses": addresses });
            (link.name.clone(), card)
        });
        let network = json!({ "version": 2, "ethernets": Value::Object(links.collect::<Map<_, _>>()) });
        fs::create_dir_all(&files)?;
        // cloud-init expects YAML, and JSON is valid YAML.
        fs::write(files.join("user-data"), format!("#cloud-config\n{user}\n"))?;
        fs::write(files.join("meta-data"), json!({ "instance-id": host.name() }).to_string())?;
        fs::write(files.join("network-config"), network.to_string())?;
        // cloud-init finds its seed disk by the label CIDATA. The size is in KiB.
        let mut format = Command::new("mkfs.vfat");
        format.env("PATH", "/usr/sbin:/sbin").args(["-C", "-n", "CIDATA"]);
        run_system_command(format.arg(&seed).arg("1024"))?;
        let mut fill = Command::new("mcopy");
        fill.arg("-i").arg(&seed);
        run_system_command(
            fill.args(["user-data", "meta-data", "network-config"].map(|name| files.join(name))).arg("::"),
        )?;
        Ok(vec![Disk { file: disk, format: "qcow2" }, Disk { file: seed, format: "raw" }])
    }

    /// Waits until cloud-init has finished on `host`.
    ///
    /// # Errors
    /// Fails if cloud-init fails or SSH login is not possible within 400 s.
    pub fn wait_for_cloud_init(&self, host: &Host) -> Result<()> {
        let name = host.name();
        wait_for(&format!("{name} to accept SSH logins"), BOOT_TIMEOUT, || {
            self.run_shell(host, "true").map_err(|error| format!("{error:#}"))
        })?;
        self.run_shell(host, "cloud-init status --wait --long").map(drop)
    }

    /// Returns the join codes that `komainu setup` printed on the first boot of `host`.
    ///
    /// # Errors
    /// Fails if it printed none. The error includes its output.
    pub fn join_codes(&self, host: &Host) -> Result<Vec<String>> {
        let setup_output = self.run_shell(host, "sudo cat /var/log/cloud-init-output.log")?;
        let codes = setup_output.lines().filter_map(|line| line.trim().strip_prefix(JOIN_COMMAND_PREFIX));
        let codes: Vec<String> = codes.map(str::to_owned).collect();
        ensure!(!codes.is_empty(), "komainu setup on {} printed no join code: {setup_output}", host.name());
        Ok(codes)
    }

    /// Returns the last lines that the daemon and systemd have logged for the unit on `host`, or why
    /// they cannot be read.
    pub fn journal_tail(&self, host: &Host) -> String {
        let journal = self.run_shell(host, "sudo journalctl --unit komainu --lines 60 --no-pager");
        journal.unwrap_or_else(|error| format!("{error:#}"))
    }

    /// Runs a shell command on `host` over SSH and returns its standard output.
    ///
    /// # Errors
    /// Fails if the command fails or times out.
    pub fn run_shell(&self, host: &Host, line: &str) -> Result<String> {
        self.run_shell_with_stdin(host, line, Stdio::null())
    }

    fn run_shell_with_stdin(&self, host: &Host, line: &str, input: Stdio) -> Result<String> {
        let mut command = self.ssh_command(host, line);
        command.stdin(input);
        let output = self
            .ssh_host
            .run_in_namespace(|| run_system_command(&mut command))
            .with_context(|| format!("failed to run a command on {}", host.name()))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Reinstalls the package and starts `komainu upgrade`.
    ///
    /// # Errors
    /// Fails if apt fails.
    pub fn start_upgrade(&self, host: &Host) -> Result<Process> {
        let package = File::open(&self.package)?;
        self.run_shell_with_stdin(host, "cat >/tmp/komainu.deb", package.into())?;
        self.run_shell(host, "sudo apt-get install --yes --reinstall /tmp/komainu.deb")?;
        let log = self.dir.join(format!("{}.upgrade", host.name()));
        Ok(self.ssh_host.start_process("upgrade", self.ssh_command(host, "sudo komainu upgrade"), &log)?)
    }

    fn ssh_command(&self, host: &Host, line: &str) -> Command {
        let mut command = Command::new("timeout");
        command.args([
            COMMAND_TIMEOUT_SECONDS,
            "ssh",
            "-o",
            "StrictHostKeyChecking=no",
            "-o",
            "UserKnownHostsFile=/dev/null",
        ]);
        command
            .args(["-o", "LogLevel=ERROR", "-o", "ConnectTimeout=30", "-i"])
            .arg(self.dir.join(SSH_KEY_FILE));
        command.arg(format!("{SSH_USER}@{}", host.ipv4_address(CLUSTER_SEGMENT))).arg(line);
        command
    }
}
