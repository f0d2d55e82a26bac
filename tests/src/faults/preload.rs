//! Simulates slow disks and wrong clocks in an unmodified binary with `LD_PRELOAD` libraries
//! (ld.so(8)).

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};

/// Name of the file in a node's data directory that contains the delay for each fsync, in
/// milliseconds.
pub const FSYNC_DELAY_FILE: &str = "sync-delay-ms";
/// Environment variable with the path of the [`WallClockControl`] control file.
pub const CLOCK_FILE_ENV_VAR: &str = "KOMAINU_CHAOS_CLOCK";
/// Name of the [`WallClockControl`] control file in the lab's directory.
const CLOCK_CONTROL_FILE: &str = "wall-clock";

/// A library to load with `LD_PRELOAD`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreloadLibrary {
    /// Delays `fsync`, `fdatasync` and `sync_file_range`. The library reads the delay from the
    /// nearest [`FSYNC_DELAY_FILE`] in the parent directories of the synced file. Without such a
    /// file, there is no delay.
    SlowFsync,
    /// Lets a [`WallClockControl`] shift `CLOCK_REALTIME`. Other clocks are unaffected.
    WallClock,
}

impl PreloadLibrary {
    /// Compiles the library into `dir` and returns its path.
    ///
    /// # Errors
    /// Fails if there is no C compiler or the compilation fails.
    pub fn build(self, dir: &Path) -> Result<PathBuf> {
        let (name, text) = match self {
            PreloadLibrary::SlowFsync => ("slow_sync", SLOW_FSYNC_SOURCE),
            PreloadLibrary::WallClock => ("wall_clock", WALL_CLOCK_SOURCE),
        };
        let dir = std::path::absolute(dir)?;
        let source = dir.join(name).with_extension("c");
        let library = source.with_extension("so");
        fs::write(&source, text)?;
        let status = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-o"])
            .arg(&library)
            .arg(&source)
            .arg("-ldl")
            .status()
            .context("failed to run cc")?;
        if !status.success() {
            bail!("cc failed to compile {}: {status}", source.display());
        }
        Ok(library)
    }
}

/// Shifts the wall clock of one process. The process must have loaded
/// [`PreloadLibrary::WallClock`].
#[derive(Debug)]
pub struct WallClockControl {
    file: fs::File,
}

impl WallClockControl {
    /// Creates the control file, with no clock shifted. Call this before starting any process that
    /// reads it.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn create(dir: &Path) -> Result<PathBuf> {
        let file = std::path::absolute(dir)?.join(CLOCK_CONTROL_FILE);
        fs::write(&file, [0; 24]).with_context(|| format!("failed to write {}", file.display()))?;
        Ok(file)
    }

    /// Opens the control file in `dir`.
    ///
    /// # Errors
    /// Fails if [`WallClockControl::create`] was not called for that directory.
    pub fn open(dir: &Path) -> Result<WallClockControl> {
        let path = dir.join(CLOCK_CONTROL_FILE);
        let file = fs::File::options().read(true).write(true).open(&path);
        Ok(WallClockControl { file: file.with_context(|| format!("failed to open {}", path.display()))? })
    }

    /// Sets the clock of `pid` back.
    ///
    /// # Errors
    /// Fails if the control file cannot be written.
    pub fn set_back(&self, pid: i32, by: Duration) -> Result<()> {
        let mut words = [0; 24];
        words[8..16].copy_from_slice(&(-(by.as_secs() as i64)).to_ne_bytes());
        self.file.write_all_at(&words, 0)?;
        // Write the PID last, because the clock offset takes effect as soon as the PID is in the
        // control file.
        Ok(self.file.write_all_at(&i64::from(pid).to_ne_bytes(), 0)?)
    }

    /// Corrects the wall clock. Returns how many times the process read the clock while it was set
    /// back.
    ///
    /// # Errors
    /// Fails if the control file cannot be read or written.
    pub fn restore(&self) -> Result<u64> {
        self.file.write_all_at(&[0; 8], 0)?;
        let mut asked = [0; 8];
        self.file.read_exact_at(&mut asked, 16)?;
        Ok(u64::from_ne_bytes(asked))
    }
}

/// C source of the slow fsync library. It rereads the delay on every call, because the test changes
/// it while the node runs.
const SLOW_FSYNC_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

static void wait_for_disk(int fd) {
    char link[64], path[PATH_MAX], number[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t n = readlink(link, path, sizeof path - 32);
    if (n <= 0) return;
    path[n] = 0;
    for (char *slash; (slash = strrchr(path, '/')) && slash != path;) {
        strcpy(slash, "/sync-delay-ms");
        int file = open(path, O_RDONLY | O_CLOEXEC);
        if (file >= 0) {
            n = read(file, number, sizeof number - 1);
            close(file);
            if (n <= 0) return;
            number[n] = 0;
            long ms = atol(number);
            struct timespec t = {ms / 1000, ms % 1000 * 1000000};
            nanosleep(&t, NULL);
            return;
        }
        *slash = 0;
    }
}

int fsync(int fd) {
    wait_for_disk(fd);
    return ((int (*)(int))dlsym(RTLD_NEXT, "fsync"))(fd);
}
int fdatasync(int fd) {
    wait_for_disk(fd);
    return ((int (*)(int))dlsym(RTLD_NEXT, "fdatasync"))(fd);
}
int sync_file_range(int fd, off64_t offset, off64_t length, unsigned flags) {
    wait_for_disk(fd);
    return ((int (*)(int, off64_t, off64_t, unsigned))dlsym(RTLD_NEXT, "sync_file_range"))(fd, offset, length, flags);
}
"#;

/// C source of the wall clock library. The control file has three 64-bit words: the PID, the offset
/// in seconds, and the number of clock reads.
const WALL_CLOCK_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

struct wall { int64_t pid, seconds, asked; };
static volatile struct wall *wall;
static int (*real_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("KOMAINU_CHAOS_CLOCK");
    int fd = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *at = mmap(NULL, sizeof *wall, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    real_gettime = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    if (at != MAP_FAILED) wall = at;
}

static int64_t wrong_by(void) {
    if (!wall || wall->pid == 0 || wall->pid != getpid()) return 0;
    __sync_fetch_and_add(&wall->asked, 1);
    return wall->seconds;
}

int clock_gettime(clockid_t id, struct timespec *t) {
    int failed = real_gettime ? real_gettime(id, t) : (int)syscall(SYS_clock_gettime, id, t);
    if (!failed && (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)) t->tv_sec += wrong_by();
    return failed;
}
int gettimeofday(struct timeval *restrict t, void *restrict zone) {
    struct timespec now;
    (void)zone;
    if (clock_gettime(CLOCK_REALTIME, &now)) return -1;
    t->tv_sec = now.tv_sec;
    t->tv_usec = now.tv_nsec / 1000;
    return 0;
}
time_t time(time_t *t) {
    struct timespec now;
    if (clock_gettime(CLOCK_REALTIME, &now)) return -1;
    if (t) *t = now.tv_sec;
    return now.tv_sec;
}
"#;
