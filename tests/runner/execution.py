"""Runs a job after preparing what it needs."""

import atexit
import os
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from string import Template

from jobs import Job, passed_tests
from programs import Program

IS_ROOT: bool = os.geteuid() == 0
# Creating network namespaces requires root. sudo replaces PATH unless that variable is named.
AS_ROOT: list[str] = [] if IS_ROOT else ["sudo", "--preserve-env", "--preserve-env=PATH"]


def treat_sigterm_as_interrupt() -> None:
    """Lets the runner save its results and stop its jobs before it exits."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@dataclass
class Executor:
    seed: int
    log_directory: Path
    # Whether the caller's environment overrides the settings of a row.
    allows_overrides: bool
    shows_output: bool
    prefix: list[str] = field(default_factory=list)
    # The variables of each need that was prepared, or None if that failed.
    prepared: dict[str, dict[str, str] | None] = field(default_factory=dict)

    def log_path(self, job: Job) -> Path:
        name = job.program.name.replace(":", "-") if job.program else job.row.suites[0]
        return self.log_directory / f"{job.row.line}-{name}.log"

    def run(self, job: Job) -> None:
        print(f"== {job.title}: {self.log_path(job)}")
        start = time.monotonic()
        job.result = "FAILED"
        environment = self.prepare(job)
        if environment is None:
            print(f"{job.row.place}: failed to prepare {','.join(job.row.needs)}")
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
            if need not in self.prepared:
                self.prepared[need] = self.prepare_need(job, need)
            variables = self.prepared[need]
            if variables is None:
                return None
            environment.update(variables)
        return environment

    def prepare_need(self, job: Job, need: str) -> dict[str, str] | None:
        with tempfile.NamedTemporaryFile("r") as variables:
            if self.call(job, ["tests/prepare.sh", need, variables.name], dict(os.environ)) != 0:
                return None
            return dict(line.split("=", 1) for line in variables.read().splitlines())

    def run_command(self, job: Job, environment: dict[str, str]) -> None:
        environment["SEED"] = str(self.seed)
        environment["AS_ROOT"] = "" if IS_ROOT else "sudo --preserve-env=PATH,HOME,RUST_LOG,CI,NODE_PATH,CHROMIUM"
        if not self.allows_overrides:
            environment.pop("ARGS", None)
        if self.call(job, ["bash", "-eo", "pipefail", "-c", job.row.command], environment) == 0:
            job.passed.add(job.row.command)

    def run_program(self, job: Job, program: Program, environment: dict[str, str]) -> None:
        for setting in job.row.settings:
            name, value = setting.split("=", 1)
            if name not in environment or not self.allows_overrides:
                environment[name] = Template(value).substitute(SEED=self.seed)
        names = job.remaining
        command = [*AS_ROOT, str(program.executable), "--include-ignored", "--exact", *names]
        if "serial" in job.row.flags:
            command += ["--nocapture", "--test-threads=1"]
        elif job.row.flags & {"ignored", "again"}:
            command.append("--show-output")
        status: int | None = None
        try:
            status = self.call(job, command, environment, program.directory)
        finally:
            output = self.log_path(job).read_text(errors="replace")
            job.passed |= passed_tests(names, output, status)

    def call(self, job: Job, command: list[str], environment: dict[str, str], directory: Path | None = None) -> int:
        """Writes the output to the job's log. A pipe would stay open as long as any leftover child process."""
        path = self.log_path(job)
        with path.open("ab") as log, path.open("rb") as new_output:
            new_output.seek(0, os.SEEK_END)
            process = subprocess.Popen(
                self.prefix + command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
            # Unlike Ctrl-C, a signal to the runner does not reach the process.
            atexit.register(process.terminate)
            status: int | None = None
            while status is None:
                time.sleep(0.1)
                status = process.poll()
                if self.shows_output:
                    sys.stdout.buffer.write(new_output.read())
                    sys.stdout.buffer.flush()
            return status
