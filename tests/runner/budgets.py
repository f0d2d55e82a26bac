"""Limits the time of CI's system tests, and the time of each job."""

from jobs import Job
from matching import Test, total_seconds

CI_SYSTEM_TEST_SECONDS: int = 1060
HOUR_SECONDS: int = 3600
# A need may build every earlier release, at idle priority.
NEED_LIMIT_SECONDS: int = 3 * HOUR_SECONDS


def check_ci_budget(tests: list[Test]) -> list[str]:
    seconds = total_seconds([test for test in tests if test.row.runs_in_ci and "system" in test.row.suites])
    if seconds <= CI_SYSTEM_TEST_SECONDS:
        return []
    return [f"the system tests of CI take {seconds} s, but at most {CI_SYSTEM_TEST_SECONDS} s are allowed"]


def time_limit_seconds(job: Job) -> int:
    """The limit ends a job that hangs. A slow and busy machine must stay far below it."""
    if any(test.row.when == "long" for test in job.tests):
        return 24 * HOUR_SECONDS
    expected = total_seconds(job.tests)
    return HOUR_SECONDS // 2 + 4 * expected if expected else HOUR_SECONDS
