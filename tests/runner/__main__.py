"""Runs the tests that tests/table.txt selects. The Makefile has a target for each mode."""

import argparse
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp

from budgets import check_ci_budget, check_release_budget
from execution import Executor, treat_sigterm_as_interrupt
from jobs import Job, group_into_jobs
from matching import Test, assign_tests, check_programs, names_program
from programs import Program, Target, build, find_targets
from report import print_release_plan, print_results, print_tests
from rotation import default_seed, release_tests
from scheduling import in_background, run_in_order, run_overlapping, run_resuming
from table import TABLE_PATH, Row, RunnerError, parse_table

LOG_DIRECTORY: Path = Path("target/test-logs")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/runner", description=__doc__)
    parser.add_argument("mode", choices=["core", "ci", "release", "suite"])
    parser.add_argument("suites", nargs="*", help="run only these suites")
    parser.add_argument("--only", default="", help="run only the tests whose names contain this text")
    parser.add_argument("--seed", type=int, default=default_seed())
    parser.add_argument("--profile", default="dev", help="the cargo profile")
    parser.add_argument("--list", action="store_true", help="check the table, and list the selected tests")
    return parser.parse_args()


def select_rows(rows: list[Row], mode: str, suites: list[str]) -> list[Row]:
    known = {suite for row in rows for suite in row.suites}
    if not known.issuperset(suites) or mode == "suite" and not suites:
        raise RunnerError(f"expected NAME to be among these suites: {' '.join(sorted(known))}")
    if suites:
        rows = [row for row in rows if set(row.suites).intersection(suites)]
    if mode == "core":
        return [row for row in rows if row.when == "core"]
    if mode == "ci":
        return [row for row in rows if row.when in ("core", "ci")]
    return rows


def build_beside(early: list[Job], targets: list[Target], rows: list[Row], executor: Executor) -> list[Program]:
    """Compiles the tests while the early jobs run, because those occupy only one CPU."""
    for job in early:
        executor.prepare(job)
    builder = replace(executor, prefix=["nice"])
    with in_background(lambda: run_in_order(executor, early)):
        programs = build(targets, "dev", builder.prefix)
        for row in rows:
            if not row.flags:
                builder.prepare(Job(row, None))
    return programs


def run(arguments: argparse.Namespace, executor: Executor, jobs: list[Job]) -> list[str]:
    """Adds the jobs to `jobs` and runs them. Returns the errors in the table."""
    table = parse_table(TABLE_PATH.read_text())
    rows = select_rows(table, arguments.mode, arguments.suites)
    targets = find_targets()
    errors = check_programs(table, targets)
    is_release = arguments.mode == "release"
    # The rotation depends on the tests of all suites.
    built_rows = [row for row in table if row.period] if is_release else rows
    targets = [target for target in targets if any(names_program(row, table, target.name) for row in built_rows)]
    if arguments.mode == "ci" and not arguments.list:
        early_rows = [row for row in rows if row.command and "early" in row.flags]
        jobs += group_into_jobs([Test(row, None, row.command) for row in early_rows])
        rows = [row for row in rows if row not in early_rows]
        programs = build_beside(jobs, targets, rows, executor)
    else:
        programs = build(targets, arguments.profile, [])

    tests, mismatches = assign_tests(table, programs)
    errors += mismatches + check_ci_budget(tests)
    candidates = release_tests(tests, arguments.seed) if is_release else tests
    lines = {row.line for row in rows}
    selected = [test for test in candidates if test.row.line in lines and arguments.only in test.name]
    if not selected and not jobs:
        return [*errors, "no test is selected"]
    if is_release:
        errors += check_release_budget(tests)
        print_release_plan(table, tests, selected, arguments.seed)
    if arguments.list:
        print_tests(selected)
    if arguments.list or is_release and errors:
        return errors

    new_jobs = group_into_jobs(selected)
    jobs += new_jobs
    schedules = {"core": run_in_order, "ci": run_overlapping, "release": run_resuming, "suite": run_in_order}
    schedules[arguments.mode](executor, new_jobs)
    return errors


def main() -> int:
    os.chdir(Path(__file__).resolve().parents[2])
    # Cargo would look for the job server of make.
    os.environ.pop("MAKEFLAGS", None)
    treat_sigterm_as_interrupt()
    arguments = parse_arguments()
    LOG_DIRECTORY.mkdir(parents=True, exist_ok=True)
    logs = Path(mkdtemp(prefix=time.strftime("%Y%m%d-%H%M-"), dir=LOG_DIRECTORY))
    is_suite = arguments.mode == "suite"
    executor = Executor(arguments.seed, logs, allows_overrides=is_suite, shows_output=arguments.mode != "release")
    jobs: list[Job] = []
    start = time.monotonic()
    try:
        errors = run(arguments, executor, jobs)
    except RunnerError as error:
        errors = [str(error)]
    except KeyboardInterrupt:
        errors = ["the run was interrupted"]
    if jobs:
        print_results(jobs, time.monotonic() - start)
    for message in errors:
        print(f"error: {message}", file=sys.stderr)
    return 1 if errors or any(job.remaining for job in jobs) else 0


if __name__ == "__main__":
    sys.exit(main())
