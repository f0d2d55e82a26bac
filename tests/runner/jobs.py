"""Groups the tests that can share one process, and reads their results from its output."""

import math
import re
from dataclasses import dataclass, field

from matching import Test, total_seconds
from programs import Program
from table import Row

FAILURE_SUMMARY: re.Pattern[str] = re.compile(
    r"\nfailures:\n(?P<failed>(?: {4}\S+\n)+)\ntest result: FAILED\. (?P<passed>\d+) passed;"
)


@dataclass
class Job:
    row: Row
    program: Program | None
    tests: list[Test] = field(default_factory=list)
    passed: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)
    # Why the other tests have no result.
    obstacle: str = "The run was interrupted."
    result: str = "not run"
    seconds: float = 0
    # The number of earlier jobs that were split from the same group of tests.
    part: int = 0

    @property
    def title(self) -> str:
        suites = sorted({test.row.suites[0] for test in self.tests})
        title = ",".join(suites)
        return f"{title} ({self.program.name})" if self.program else title

    @property
    def remaining(self) -> list[str]:
        return [test.name for test in self.tests if test.name not in self.passed]


def group_into_jobs(tests: list[Test], max_seconds: float = math.inf) -> list[Job]:
    """A job takes no further test once its tests are expected to take `max_seconds`."""
    groups: dict[object, list[Job]] = {}
    for test in tests:
        row = test.row
        key = (test.program, row.command, row.flags, frozenset(row.needs), row.settings, row.when == "core")
        group = groups.setdefault(key, [])
        if not group or total_seconds(group[-1].tests) >= max_seconds:
            group.append(Job(row, test.program, part=len(group)))
        group[-1].tests.append(test)
    return [job for group in groups.values() for job in group]


def failed_tests(names: list[str], output: str) -> set[str]:
    """Returns the tests that a program has reported as failed."""
    reported = re.findall(r"^test (\S+) \.\.\. FAILED$", output, re.MULTILINE)
    summary = FAILURE_SUMMARY.search(output)
    return set(names).intersection(summary["failed"].split() if summary else reported)


def passed_tests(names: list[str], output: str, status: int | None) -> set[str]:
    """Returns the tests that a program has reported as passed. The status is None after an interruption."""
    if status == 0 and f"test result: ok. {len(names)} passed;" in output:
        return set(names)
    # The output of a serial test separates its name from its result, so prefer the summary.
    summary = FAILURE_SUMMARY.search(output)
    if summary:
        others = set(names).difference(summary["failed"].split())
        if len(others) == int(summary["passed"]) < len(names):
            return others
    reported = re.findall(r"^test (\S+) \.\.\. ok$", output, re.MULTILINE)
    passed = set(names).intersection(reported)
    # If a program fails although no test does, any of its tests may be the cause.
    return set() if len(passed) == len(names) else passed
