//! A QEMU virtual machine. It is killed when it is dropped and when this process exits or crashes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use komainu_lab::{Host, Process};

use super::interfaces::{VmInterface, create_tap_bridges};
use super::qmp::QmpConnection;
use super::run_system_command;

/// QEMU arguments for a VM without any default devices.
const MINIMAL_VM_ARGS: [&str; 4] = ["-nodefaults", "-no-user-config", "-display", "none"];
/// Timeout in seconds for the trial boot under KVM, which normally takes about 1 s.
const KVM_TEST_BOOT_TIMEOUT_SECONDS: &str = "5";
/// Default VM memory size, the same as in `deploy/image/komainu.ovf`.
const MEMORY_MIB: u32 = 1024;
/// Nice value of the QEMU processes.
const QEMU_NICENESS: &str = "-15";
/// Number of console lines shown after a failure.
const CONSOLE_TAIL_LINES: usize = 40;

/// The CPU architecture of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    /// x86-64.
    Amd64,
    /// 64-bit Arm, which is always emulated.
    Arm64,
}

impl Architecture {
    /// Returns the name that Debian's tools use.
    pub fn debian_name(self) -> &'static str {
        match self {
            Architecture::Amd64 => "amd64",
            Architecture::Arm64 => "arm64",
        }
    }

    /// Returns the QEMU binary with its machine type.
    fn qemu_command(self) -> [&'static str; 3] {
        match self {
            Architecture::Amd64 => ["qemu-system-x86_64", "-machine", "q35"],
            Architecture::Arm64 => ["qemu-system-aarch64", "-machine", "virt"],
        }
    }

    fn serial_console(self) -> &'static str {
        match self {
            Architecture::Amd64 => "ttyS0",
            Architecture::Arm64 => "ttyAMA0",
        }
    }
}

/// How QEMU runs the VMs on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accelerator {
    /// Hardware virtualisation.
    Kvm,
    /// Software emulation, which is about ten times slower.
    Emulation,
}

impl Accelerator {
    /// Returns KVM if a trial boot of `kernel` succeeds, and software emulation otherwise. Opening
    /// `/dev/kvm` is not a sufficient test. Without the CPU flag `vmx` or `svm`, KVM runs only
    /// specially built kernels, and nested KVM may fail to run anything.
    pub fn detect(kernel: &Path) -> Accelerator {
        let flags = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let supported = flags.split_whitespace().any(|flag| flag == "vmx" || flag == "svm");
        let allowed = || File::options().read(true).write(true).open("/dev/kvm").is_ok();
        if supported && allowed() && Accelerator::Kvm.can_boot(kernel) {
            Accelerator::Kvm
        } else {
            Accelerator::Emulation
        }
    }

    /// Returns whether `kernel` boots far enough to look for its root file system. There is none,
    /// so the kernel panics and QEMU exits.
    fn can_boot(self, kernel: &Path) -> bool {
        let mut command = Command::new("timeout");
        command
            .args(["-k", "1", KVM_TEST_BOOT_TIMEOUT_SECONDS])
            .args(Architecture::Amd64.qemu_command())
            .args(MINIMAL_VM_ARGS)
            .args(self.qemu_arguments(Architecture::Amd64));
        command.arg("-kernel").arg(kernel).args(["-append", "panic=-1", "-no-reboot"]);
        run_system_command(&mut command).is_ok()
    }

    /// Returns the name shown in reports.
    pub fn as_str(self) -> &'static str {
        match self {
            Accelerator::Kvm => "KVM",
            Accelerator::Emulation => "emulation",
        }
    }

    fn qemu_arguments(self, architecture: Architecture) -> [&'static str; 4] {
        match (self, architecture) {
            (Accelerator::Kvm, _) => ["-accel", "kvm", "-cpu", "host"],
            (Accelerator::Emulation, Architecture::Amd64) => ["-accel", "tcg", "-cpu", "max"],
            // This CPU supports 16K pages and lacks pointer authentication, which is slow to emulate.
            (Accelerator::Emulation, Architecture::Arm64) => ["-accel", "tcg", "-cpu", "neoverse-n1"],
        }
    }
}

/// A VM's disk.
#[derive(Clone, Debug)]
pub struct Disk {
    /// Path of the disk image.
    pub file: PathBuf,
    /// QEMU's name for the image format.
    pub format: &'static str,
}

/// The kernel, disks and working directory of a VM.
#[derive(Clone, Debug)]
pub struct VmFiles {
    /// The kernel and initramfs. If `None`, the firmware boots from the first disk.
    pub kernel: Option<(PathBuf, PathBuf)>,
    /// The disks, which appear in the VM as `/dev/vda` and so on.
    pub disks: Vec<Disk>,
    /// Directory for the console log, QEMU's log and the QMP socket. The socket's path must fit
    /// into 108 bytes.
    pub dir: PathBuf,
}

/// A VM that replaces a lab host.
#[derive(Debug)]
pub struct VirtualMachine {
    host: Host,
    interfaces: Vec<VmInterface>,
    files: VmFiles,
    accelerator: Accelerator,
    architecture: Architecture,
    kernel_arguments: &'static str,
    cpu_count: u32,
    memory_mib: u32,
    has_instruction_clock: bool,
    running_qemu: Option<(Process, QmpConnection)>,
}

impl VirtualMachine {
    /// Replaces `host` with a VM, without starting it.
    ///
    /// # Errors
    /// Fails if the VM's network interfaces cannot be created.
    pub fn new(host: &Host, parts: VmFiles, accelerator: Accelerator) -> Result<VirtualMachine> {
        Ok(VirtualMachine {
            host: host.clone(),
            interfaces: create_tap_bridges(host)?,
            files: parts,
            accelerator,
            architecture: Architecture::Amd64,
            kernel_arguments: "",
            cpu_count: 1,
            memory_mib: MEMORY_MIB,
            has_instruction_clock: false,
            running_qemu: None,
        })
    }

    /// Sets the number of CPUs and the memory size for the VM's next start.
    pub fn set_cpus_and_memory(&mut self, cpu_count: u32, memory_mib: u32) {
        (self.cpu_count, self.memory_mib) = (cpu_count, memory_mib);
    }

    /// Makes the clock of an emulated CPU advance with its instructions, from the VM's next start.
    ///
    /// The guest then has the same speed by its own clock on every host. Otherwise its periodic work
    /// takes the whole CPU on a slow host, and its timeouts expire.
    pub fn use_instruction_clock(&mut self) {
        self.has_instruction_clock = matches!(self.accelerator, Accelerator::Emulation);
    }

    /// Sets the architecture and additional kernel arguments for the VM's next start.
    pub fn set_system(&mut self, architecture: Architecture, kernel_arguments: &'static str) {
        (self.architecture, self.kernel_arguments) = (architecture, kernel_arguments);
    }

    /// Starts the VM. Does nothing if it is already running.
    ///
    /// # Errors
    /// Fails if QEMU is missing or does not start.
    pub fn start(&mut self) -> Result<()> {
        if self.running_qemu.is_some() {
            return Ok(());
        }
        let socket = self.files.dir.join(format!("{}.qmp", self.host.name()));
        // Remove the stale socket of a killed QEMU, because connecting to it would fail.
        let _ = fs::remove_file(&socket);
        let process =
            self.host.start_process(self.host.name(), self.qemu_command(&socket), &self.qemu_log_path())?;
        let qmp = QmpConnection::connect(&socket).with_context(|| {
            format!(
                "failed to start the VM {}: {}",
                self.host.name(),
                fs::read_to_string(self.qemu_log_path()).unwrap_or_default()
            )
        })?;
        raise_process_priority(process.pid());
        self.running_qemu = Some((process, qmp));
        Ok(())
    }

    fn qemu_command(&self, socket: &Path) -> Command {
        // Start QEMU in its own session, so that it gets its own scheduler autogroup.
        let mut command = Command::new("setsid");
        command.args(self.architecture.qemu_command()).args(MINIMAL_VM_ARGS);
        command.args(self.accelerator.qemu_arguments(self.architecture)).args([
            "-smp",
            &self.cpu_count.to_string(),
            "-m",
            &self.memory_mib.to_string(),
        ]);
        if self.has_instruction_clock {
            // An instruction takes 2 ns. The clock follows the real time while the CPU is idle.
            command.args(["-icount", "shift=1,sleep=on"]);
        }
        if let Some((kernel, initramfs)) = &self.files.kernel {
            command.arg("-kernel").arg(kernel).arg("-initrd").arg(initramfs);
            // Do not reboot after a kernel panic, so that the console log ends with the reason.
            let mut arguments = format!(
                "console={} loglevel=4 panic=0 {}",
                self.architecture.serial_console(),
                self.kernel_arguments
            );
            if self.cpu_count > 1 {
                // Declare the TSC reliable. With several emulated CPUs, the guest kernel may
                // otherwise reject the TSC and read an emulated timer device for every timestamp.
                arguments += " tsc=reliable";
            }
            command.args(["-append", &arguments]);
        }
        for Disk { file, format } in &self.files.disks {
            // `cache=unsafe` loses nothing here, because the host's page cache outlives QEMU.
            let drive = format!("file={},format={format},if=virtio,cache=unsafe", file.display());
            command.args(["-drive", &drive]);
        }
        let console = self.console_log_path().display().to_string();
        command.args([
            "-chardev",
            &format!("file,id=console,path={console},append=on"),
            "-serial",
            "chardev:console",
        ]);
        command.args(["-qmp", &format!("unix:{},server=on,wait=off", socket.display())]);
        for (number, card) in self.interfaces.iter().enumerate() {
            let (tap, mac) = (&card.tap_device, &card.mac);
            command.args(["-netdev", &format!("tap,id=net{number},ifname={tap},script=no,downscript=no")]);
            // An empty `romfile` disables network boot.
            command.args(["-device", &format!("virtio-net-pci,netdev=net{number},mac={mac},romfile=")]);
        }
        command
    }

    /// Pauses the VM's CPUs and clocks, as a hypervisor does for a snapshot. Returns the time just
    /// before the command.
    ///
    /// # Errors
    /// Fails if the VM is not running or QEMU rejects the command.
    pub fn pause(&mut self) -> Result<Instant> {
        self.qmp_command("stop")
    }

    /// Resumes the VM after [`VirtualMachine::pause`]. Returns the time just before the command.
    ///
    /// # Errors
    /// Fails if the VM is not running or QEMU rejects the command.
    pub fn resume(&mut self) -> Result<Instant> {
        self.qmp_command("cont")
    }

    /// Resets the VM. Returns the time just before the command.
    ///
    /// # Errors
    /// Fails if the VM is not running or QEMU rejects the command.
    pub fn reset(&mut self) -> Result<Instant> {
        self.qmp_command("system_reset")
    }

    fn qmp_command(&mut self, qmp_command: &str) -> Result<Instant> {
        let name = self.host.name();
        let (_, qmp) = self.running_qemu.as_mut().with_context(|| format!("the VM {name} is not running"))?;
        let at = Instant::now();
        qmp.execute(qmp_command).with_context(|| name.to_owned())?;
        Ok(at)
    }

    /// Kills QEMU with SIGKILL to simulate a power failure. Returns the time just before the
    /// signal.
    pub fn kill(&mut self) -> Instant {
        self.running_qemu.take().map_or_else(Instant::now, |(process, _)| process.sigkill())
    }

    /// Returns the path of the VM's console log.
    pub fn console_log_path(&self) -> PathBuf {
        self.files.dir.join(format!("{}.console", self.host.name()))
    }

    /// Returns the path of QEMU's own log.
    fn qemu_log_path(&self) -> PathBuf {
        self.files.dir.join(format!("{}.qemu", self.host.name()))
    }

    /// Returns the last lines of the VM's console log.
    pub fn console_tail(&self) -> String {
        let text = fs::read(self.console_log_path()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(CONSOLE_TAIL_LINES)..].join("\n")
    }
}

/// Raises a process's scheduling priority. Otherwise, other work on the host could delay an
/// emulated CPU for longer than a lease. The process's own nice value is not enough, because Linux
/// first divides CPU time between sessions (sched(7), autogroup).
fn raise_process_priority(pid: i32) {
    // Without the privilege or autogroup support, the process keeps its normal priority.
    let _ = fs::write(format!("/proc/{pid}/autogroup"), QEMU_NICENESS);
}
