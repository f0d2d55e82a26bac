"""Remembers which tests have passed on which code, so that a repeated release test resumes."""

import hashlib
import os
from functools import cache
from pathlib import Path

from jobs import Job
from programs import output_of

RESULTS_DIRECTORY: Path = Path("target/test-results")
# These files cannot change the result of most tests.
UNRELATED: tuple[str, ...] = (":!*.md", ":!docs", ":!.github", ":!tests/table.txt", ":!tests/runner")
# These suites check the manual and the runner, so any file can change their results.
SUITES_THAT_READ_ALL: frozenset[str] = frozenset({"unit", "programs", "runner"})


def result_file(job: Job, seed: int, daemon: str | None) -> Path:
    """Returns the list of passed tests. Its name is a hash of what their results depend on."""
    row = job.row
    inputs = [row.command, *row.settings, *row.needs, *sorted(row.flags)]
    if any("SEED" in text for text in inputs):
        inputs.append(str(seed))
    inputs += sorted(f"{name}={value}" for name, value in os.environ.items() if name.startswith("KOMAINU_"))
    if daemon:
        inputs.append(file_hash(Path(daemon)))
    if SUITES_THAT_READ_ALL.intersection(suite for test in job.tests for suite in test.row.suites):
        inputs.append(source_hash())
    if job.program:
        inputs.append(file_hash(job.program.executable))
        inputs.append(file_hash(job.program.daemon))
        inputs.append(source_hash("tests", "deploy", ":!*.rs", *UNRELATED))
    else:
        # A command builds its own programs, so their sources stand in for them.
        inputs.append(source_hash(":!tests/tests", *UNRELATED))
    if "kubernetes" in row.needs:
        inputs.append(source_hash("node/kubernetes"))
    if "dns-servers" in row.needs:
        inputs.append(source_hash("node/dns"))
    return RESULTS_DIRECTORY / text_hash(inputs)


def load_passed(path: Path) -> set[str]:
    return set(path.read_text().splitlines()) if path.exists() else set()


def save_passed(path: Path, names: set[str]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(sorted(names)))


@cache
def source_hash(*pathspecs: str) -> str:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *pathspecs]
    paths = sorted(Path(name) for name in output_of(command).split("\0"))
    return text_hash([f"{path} {file_hash(path)}" for path in paths if path.is_file()])


@cache
def file_hash(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def text_hash(lines: list[str]) -> str:
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()
