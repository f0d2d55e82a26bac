"""Prints what a run will do, and what it has done."""

from jobs import Job
from matching import Test, total_seconds

MAX_LISTED_FAILURES: int = 20


def print_tests(tests: list[Test]) -> None:
    for test in tests:
        program = test.program.name if test.program else "$"
        print(test.row.when, test.row.suites[0], program, test.name, sep="\t")


def print_release_plan(selected: list[Test], seed: int) -> None:
    minutes = total_seconds(selected) // 60
    print(f"The release test runs {len(selected)} tests with SEED={seed}, for about {minutes} minutes.")


def print_results(jobs: list[Job], seconds: float) -> None:
    print("\n== results")
    print(f"{'RESULT':<14} {'TESTS':>5} {'SECONDS':>7} {'EXPECTED':>8}  SUITE")
    for job in jobs:
        expected = total_seconds(job.tests) or "-"
        print(f"{job.result:<14} {len(job.tests):>5} {job.seconds:>7.0f} {expected:>8}  {job.title}")
        if job.result == "FAILED":
            for name in job.remaining[:MAX_LISTED_FAILURES]:
                print(f"    not passed: {name}" + ("" if name in job.failed else f" ({job.obstacle})"))
    print(f"This run took {seconds / 60:.1f} minutes.")


def format_coverage(jobs: list[Job], long_runs: list[Test]) -> str:
    """Says how many tests have a result, and why each other one has none. A test counts once for each of its rows."""
    passed = 0
    failed: list[str] = []
    not_run: list[str] = []
    for job in jobs:
        for test in job.tests:
            if test.name in job.passed:
                passed += 1
            elif test.name in job.failed:
                failed.append(f"failed: {test.label}")
            else:
                not_run.append(f"did not run: {test.label}\n    {job.obstacle}")
    for test in long_runs:
        not_run.append(f"did not run: {test.label}\n    Long run, suite {test.row.suites[0]}. {test.row.reason}")
    ran = passed + len(failed)
    total = f"{ran} of {ran + len(not_run)} tests ran: {passed} passed and {len(failed)} failed."
    return "\n".join(["\n== coverage", *not_run, *failed, total])
