//! A booted platform, with a shell that the test reaches over the lab's cluster network.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use komainu_lab::cluster::wait_for;
use komainu_lab::topology::CLUSTER_SEGMENT;
use komainu_lab::{Host, Lab};

use super::Platform;
use crate::vm::machine::{Accelerator, Architecture, Disk, VirtualMachine};
use crate::vm::{disk, interfaces};

/// The lab host that the VM replaces.
pub const BALANCER_NAME: &str = "lb1";
/// The lab host from which the test sends its commands.
const ADMIN_HOST_NAME: &str = "wit";
const SHELL_PORT: u16 = 2323;
/// Time limit for booting and for one command, in an emulated VM on a busy host.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(400);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interfaces keep the kernel's names, which the start script expects. The other arguments save
/// time under emulation, where CPU mitigations and AVX are slow.
const KERNEL_ARGUMENTS: &str = "root=/dev/vda rw net.ifnames=0 no_timer_check fsck.mode=skip \
    mitigations=off noxsave cryptomgr.notests systemd.mask=e2scrub_reap.service systemd.mask=getty.target";

/// A running VM. Dropping it kills the VM.
#[derive(Debug)]
pub struct Guest {
    machine: VirtualMachine,
    admin_host: Host,
    shell: SocketAddr,
}

impl Guest {
    /// Boots `platform` with `package` installed. The contents of the directory `files` appear in the VM as `/machine`.
    ///
    /// # Errors
    /// Fails if the VM cannot be built, or its shell does not respond in time.
    pub fn boot(lab: &Lab, platform: &Platform, package: &Path, files: &Path) -> Result<Guest> {
        let host = lab.host(BALANCER_NAME);
        let shell = SocketAddr::new(host.ipv4_address(CLUSTER_SEGMENT), SHELL_PORT);
        let start = format!(
            "hostname {BALANCER_NAME}\n{}exec systemd-socket-activate --listen {shell} --accept --inetd /bin/sh 2>/dev/null\n",
            interfaces::render_setup_script(host)
        );
        fs::write(files.join("start"), start)?;
        let files_disk = Disk { file: lab.dir().join("files.disk"), format: "raw" };
        disk::create_image(&files_disk.file, files)?;
        let vm_files = platform.vm_files(package, lab.dir(), files_disk)?;
        let accelerator = match &vm_files.kernel {
            Some((kernel, _)) if platform.architecture == Architecture::Amd64 => Accelerator::detect(kernel),
            _ => Accelerator::Emulation,
        };
        let mut machine = VirtualMachine::new(host, vm_files, accelerator)?;
        machine.set_system(platform.architecture, KERNEL_ARGUMENTS);
        machine.use_instruction_clock();
        machine.start()?;
        let guest = Guest { machine, admin_host: lab.host(ADMIN_HOST_NAME).clone(), shell };
        wait_for("the VM to boot", COMMAND_TIMEOUT, || guest.run("true").map_err(|e| format!("{e:#}")))
            .with_context(|| guest.console_tail())?;
        Ok(guest)
    }

    /// Runs a shell script as root, and returns its standard output and standard error.
    ///
    /// # Errors
    /// Fails if the script fails. The error includes its output.
    pub fn run(&self, script: &str) -> Result<String> {
        let mut stream =
            self.admin_host.run_in_namespace(|| TcpStream::connect_timeout(&self.shell, CONNECT_TIMEOUT))?;
        stream.set_read_timeout(Some(COMMAND_TIMEOUT))?;
        stream.write_all(
            format!("(set -e\n{script}\n) </dev/null 2>&1; printf '\\n%s' $?; exit\n").as_bytes(),
        )?;
        let mut response = String::new();
        stream.read_to_string(&mut response).with_context(|| format!("`{script}` did not finish"))?;
        let (output, status) = response.rsplit_once('\n').unwrap_or_default();
        ensure!(status == "0", "`{script}` failed with status {status}: {output}");
        Ok(output.to_owned())
    }

    /// Returns the last lines of the VM's console.
    pub fn console_tail(&self) -> String {
        self.machine.console_tail()
    }
}
