"""Runs a job within its time limit, after preparing what it needs."""

import atexit
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from string import Template

from budgets import NEED_LIMIT_SECONDS, time_limit_seconds
from jobs import Job, failed_tests, passed_tests
from programs import Program

IS_ROOT: bool = os.geteuid() == 0
# Creating network namespaces requires root. sudo replaces PATH unless that variable is named.
AS_ROOT: list[str] = [] if IS_ROOT else ["sudo", "--preserve-env", "--preserve-env=PATH"]
# How long a job may take to remove its namespaces and files after its time limit.
CLEAN_UP_SECONDS: int = 30


def treat_sigterm_as_interrupt() -> None:
    """Lets the runner save its results and stop its jobs before it exits."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Keep the effect of nohup.
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.default_int_handler)


def with_time_limit(command: list[str], seconds: int, as_root: bool) -> list[str]:
    """`timeout` starts a process group. It signals all of that group at the limit, and when it gets a signal."""
    timeout = ["timeout", f"--kill-after={CLEAN_UP_SECONDS}"]
    if as_root:
        return [*AS_ROOT, *timeout, str(seconds), *command]
    if not IS_ROOT and sys.stdin.isatty():
        # The command may call sudo, which can prompt for a password only in the terminal's process group.
        timeout.append("--foreground")
    return [*timeout, str(seconds), *command]


@dataclass
class Executor:
    seed: int
    log_directory: Path
    # Whether the caller's environment overrides the settings of a row.
    allows_overrides: bool
    shows_output: bool
    # The time limit of every job, or 0 for the one that follows from the table.
    limit_seconds: int = 0
    prefix: list[str] = field(default_factory=list)
    # The variables of each need that was prepared, or None if that failed.
    prepared: dict[str, dict[str, str] | None] = field(default_factory=dict)

    def log_path(self, job: Job) -> Path:
        name = job.program.name.replace(":", "-") if job.program else job.row.suites[0]
        part = f"-{job.part}" if job.part else ""
        return self.log_directory / f"{job.row.line}-{name}{part}.log"

    def run(self, job: Job) -> None:
        print(f"== {job.title}: {self.log_path(job)}")
        start = time.monotonic()
        job.result = "FAILED"
        environment = self.prepare(job)
        if environment is None:
            unmet = next(need for need in job.row.needs if self.prepared[need] is None)
            job.obstacle = f"tests/prepare.sh failed to prepare {unmet}."
            print(f"{job.row.place}: {job.obstacle}")
        elif job.program:
            self.run_program(job, job.program, environment)
        else:
            self.run_command(job, environment)
        job.seconds = time.monotonic() - start
        if not job.remaining:
            job.result = "passed"
        print(f"== {job.title}: {job.result} after {job.seconds:.0f} s")

    def prepare(self, job: Job) -> dict[str, str] | None:
        """Returns the environment of the job, or None if a need is not met."""
        environment = dict(os.environ)
        for need in job.row.needs:
            variables = self.variables_of(job, need)
            if variables is None:
                return None
            environment.update(variables)
        return environment

    def variables_of(self, job: Job, need: str) -> dict[str, str] | None:
        """Prepares a need once, and returns its variables."""
        if need not in self.prepared:
            self.prepared[need] = self.prepare_need(job, need)
        return self.prepared[need]

    def prepare_need(self, job: Job, need: str) -> dict[str, str] | None:
        with tempfile.NamedTemporaryFile("r") as variables:
            command = ["tests/prepare.sh", need, variables.name]
            if self.call(job, command, dict(os.environ), NEED_LIMIT_SECONDS) != 0:
                return None
            return dict(line.split("=", 1) for line in variables.read().splitlines())

    def run_command(self, job: Job, environment: dict[str, str]) -> None:
        environment["SEED"] = str(self.seed)
        environment["AS_ROOT"] = "" if IS_ROOT else "sudo --preserve-env=PATH,HOME,RUST_LOG,CI,NODE_PATH,CHROMIUM"
        if not self.allows_overrides:
            environment.pop("ARGS", None)
        command = ["bash", "-eo", "pipefail", "-c", job.row.command]
        status = self.call(job, command, environment, self.limit_seconds or time_limit_seconds(job))
        if status == 0:
            job.passed.add(job.row.command)
        elif status is not None:
            job.failed.add(job.row.command)

    def run_program(self, job: Job, program: Program, environment: dict[str, str]) -> None:
        for setting in job.row.settings:
            name, value = setting.split("=", 1)
            if name not in environment or not self.allows_overrides:
                environment[name] = Template(value).substitute(SEED=self.seed)
        names = job.remaining
        command = [str(program.executable), "--include-ignored", "--exact", *names]
        if "serial" in job.row.flags:
            command += ["--nocapture", "--test-threads=1"]
        elif job.row.flags & {"ignored", "again"}:
            command.append("--show-output")
        status: int | None = None
        try:
            status = self.call(job, command, environment, self.limit_seconds or time_limit_seconds(job), program)
        finally:
            output = self.log_path(job).read_text(errors="replace")
            job.passed |= passed_tests(names, output, status)
            job.failed |= failed_tests(names, output)
        if status is not None:
            job.obstacle = f"The test program ended with status {status}, without a result for it."

    def call(
        self, job: Job, command: list[str], environment: dict[str, str], limit: int, program: Program | None = None
    ) -> int | None:
        """Returns the exit status, or None after the time limit. A test program runs as root, in its directory."""
        path = self.log_path(job)
        deadline = time.monotonic() + limit
        command = self.prefix + with_time_limit(command, limit, as_root=program is not None)
        directory = program.directory if program else None
        # A pipe would stay open as long as any leftover child process.
        with path.open("ab") as log, path.open("rb") as new_output:
            new_output.seek(0, os.SEEK_END)
            process = subprocess.Popen(
                command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
            # Neither Ctrl-C nor a signal to the runner reaches the job's process group.
            atexit.register(process.terminate)
            status: int | None = None
            while status is None:
                time.sleep(0.1)
                status = process.poll()
                if self.shows_output:
                    sys.stdout.buffer.write(new_output.read())
                    sys.stdout.buffer.flush()
        if status == 0 or time.monotonic() < deadline:
            return status
        # `timeout` waits only for its own child, and other members of the group may ignore SIGTERM.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        job.obstacle = f"The job was ended at its time limit of {limit / 60:.0f} minutes."
        print(f"== {job.title}: {job.obstacle} See {path} for the step that hung.")
        return None
