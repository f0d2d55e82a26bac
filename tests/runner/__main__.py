"""Runs the tests that tests/table.txt selects. The Makefile has a target for each mode."""

import argparse
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import mkdtemp

from budgets import check_ci_budget
from execution import IS_ROOT, Executor, treat_sigterm_as_interrupt
from jobs import Job, group_into_jobs
from matching import Test, assign_tests, check_programs, names_program
from modules import check_modules
from programs import Program, Target, build, build_each, find_targets
from report import format_coverage, print_release_plan, print_results, print_tests
from scheduling import IDLE_PRIORITY, in_background, run_as_produced, run_in_order, run_overlapping, run_resuming
from table import OPTIMISED_DAEMON, TABLE_PATH, Row, RunnerError, parse_table

LOG_DIRECTORY: Path = Path("target/test-logs")
# Short jobs limit what the release test loses if a test hangs or the machine fails.
RELEASE_JOB_SECONDS: int = 600
NO_TEST: str = "no test is selected"


@dataclass
class Plan:
    jobs: list[Job] = field(default_factory=list)
    # The tests that the release test leaves out.
    long_runs: list[Test] = field(default_factory=list)


def default_seed() -> int:
    """Counts the releases, so that the seed stays the same until the next one."""
    return len(Path("tests/golden/releases.txt").read_text().splitlines())


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/runner", description=__doc__)
    parser.add_argument("mode", choices=["core", "ci", "release", "suite"])
    parser.add_argument("suites", nargs="*", help="run only these suites")
    parser.add_argument("--only", default="", help="run only the tests whose names contain this text")
    parser.add_argument("--seed", type=int, default=default_seed())
    parser.add_argument("--profile", default="dev", help="the cargo profile")
    parser.add_argument("--limit", type=int, default=0, help="the time limit of each job in minutes")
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
        return [row for row in rows if row.runs_in_ci]
    return rows


def select_tests(tests: list[Test], rows: list[Row], text: str) -> list[Test]:
    lines = {row.line for row in rows}
    return [test for test in tests if test.row.line in lines and text in test.name]


def with_optimised_daemon(row: Row) -> Row:
    """A command names the programs that it runs, so it stays as it is."""
    if row.command or "debug" in row.flags or OPTIMISED_DAEMON in row.needs:
        return row
    return replace(row, needs=(*row.needs, OPTIMISED_DAEMON))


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


def run_core(
    arguments: argparse.Namespace, executor: Executor, plan: Plan, all_rows: list[Row], targets: list[Target]
) -> list[str]:
    """Compiles the libraries' unit tests with the CPU time that the running tests leave unused."""
    rows = select_rows(all_rows, arguments.mode, arguments.suites)
    libraries = [target for target in targets if target.is_library]
    others = [target for target in targets if not target.is_library]
    programs: list[Program] = []

    def jobs_of(built: list[Program]) -> list[Job]:
        programs.extend(built)
        tests, _ = assign_tests(all_rows, built)
        jobs = group_into_jobs(select_tests(tests, rows, arguments.only))
        plan.jobs += jobs
        return jobs

    def produce_jobs() -> Iterator[Job]:
        yield from jobs_of(build(others, arguments.profile, []))
        for library in build_each(libraries, arguments.profile, IDLE_PRIORITY):
            yield from jobs_of([library])

    run_as_produced(executor, produce_jobs())
    # A row can name several programs, so only all of them together show whether its patterns match.
    _, errors = assign_tests(all_rows, programs)
    return errors if plan.jobs else [*errors, NO_TEST]


def run(arguments: argparse.Namespace, executor: Executor, plan: Plan) -> list[str]:
    """Fills the plan and runs its jobs. Returns the errors in the table."""
    table = parse_table(TABLE_PATH.read_text())
    is_release = arguments.mode == "release"
    all_rows = [with_optimised_daemon(row) for row in table.rows] if is_release else table.rows
    rows = select_rows(all_rows, arguments.mode, arguments.suites)
    all_targets = find_targets()
    errors = check_programs(all_rows, all_targets)
    targets = [target for target in all_targets if any(names_program(row, all_rows, target.name) for row in rows)]
    # sudo starts each test in a new session, and the idle priority counts only within one.
    if arguments.mode == "core" and IS_ROOT and not arguments.list:
        return errors + run_core(arguments, executor, plan, all_rows, targets)
    if arguments.mode == "ci" and not arguments.list:
        early_rows = [row for row in rows if row.command and "early" in row.flags]
        plan.jobs += group_into_jobs([Test(row, None, row.command) for row in early_rows])
        rows = [row for row in rows if row not in early_rows]
        programs = build_beside(plan.jobs, targets, rows, executor)
    else:
        programs = build(targets, arguments.profile, [])

    tests, mismatches = assign_tests(all_rows, programs)
    errors += mismatches + check_ci_budget(tests)
    if arguments.mode in ("ci", "release") and not arguments.suites:
        errors += check_modules(all_rows, table.exemptions, all_targets, tests)
    selected = select_tests(tests, rows, arguments.only)
    if is_release:
        plan.long_runs = [test for test in selected if test.row.when == "long"]
        selected = [test for test in selected if test.row.when != "long"]
        print_release_plan(selected, arguments.seed)
    if not selected and not plan.jobs:
        return [*errors, NO_TEST]
    if arguments.list:
        print_tests(selected)
    if arguments.list or is_release and errors:
        return errors

    new_jobs = group_into_jobs(selected, RELEASE_JOB_SECONDS) if is_release else group_into_jobs(selected)
    plan.jobs += new_jobs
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
    is_release = arguments.mode == "release"
    executor = Executor(
        arguments.seed, logs, allows_overrides=is_suite, shows_output=not is_release, limit_seconds=arguments.limit * 60
    )
    plan = Plan()
    start = time.monotonic()
    try:
        errors = run(arguments, executor, plan)
    except RunnerError as error:
        errors = [str(error)]
    except KeyboardInterrupt:
        errors = ["the run was interrupted"]
    if plan.jobs:
        print_results(plan.jobs, time.monotonic() - start)
    if plan.jobs and is_release:
        print(format_coverage(plan.jobs, plan.long_runs))
        if arguments.suites or arguments.only:
            print("These numbers cover only the tests that NAME and ONLY select.")
    for message in errors:
        print(f"error: {message}", file=sys.stderr)
    return 1 if errors or any(job.remaining for job in plan.jobs) else 0


if __name__ == "__main__":
    sys.exit(main())
