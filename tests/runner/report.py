"""Prints what a run will do, and what it has done."""

from jobs import Job
from matching import Test
from rotation import total_seconds
from table import Row

MAX_LISTED_FAILURES: int = 20


def print_tests(tests: list[Test]) -> None:
    for test in tests:
        program = test.program.name if test.program else "$"
        print(test.row.when, test.row.suites[0], program, test.name, sep="\t")


def print_release_plan(rows: list[Row], tests: list[Test], selected: list[Test], seed: int) -> None:
    minutes = total_seconds(selected) // 60
    rotating_count = sum(1 for test in tests if test.row.period)
    print(f"SEED={seed} selects {len(selected)} of {rotating_count} tests, for about {minutes} minutes.")
    suites = {row.suites[0] for row in rows if row.when not in ("core", "ci")}
    omitted = suites - {test.row.suites[0] for test in selected}
    print("It runs nothing of these suites:", *sorted(omitted))


def print_results(jobs: list[Job], seconds: float) -> None:
    print("\n== results")
    print(f"{'RESULT':<14} {'TESTS':>5} {'SECONDS':>7} {'EXPECTED':>8}  SUITE")
    for job in jobs:
        expected = total_seconds(job.tests) or "-"
        print(f"{job.result:<14} {len(job.tests):>5} {job.seconds:>7.0f} {expected:>8}  {job.title}")
        if job.result == "FAILED":
            for name in job.remaining[:MAX_LISTED_FAILURES]:
                print(f"    not passed: {name}")
    print(f"This run took {seconds / 60:.1f} minutes.")
