"""Tests the rules that keep the runner from losing a test or a failure."""

import io
import os
import select
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path

from budgets import CI_SYSTEM_TEST_SECONDS, check_ci_budget, time_limit_seconds
from execution import Executor
from jobs import Job, failed_tests, group_into_jobs, passed_tests
from matching import Test, assign_tests, check_programs
from modules import check_modules
from programs import Program, Target
from report import format_coverage
from scheduling import run_as_produced
from table import RunnerError, parse_table

RUN_ONE_ROW: str = """
import pathlib, sys, execution, jobs, table
execution.treat_sigterm_as_interrupt()
executor = execution.Executor(0, pathlib.Path(sys.argv[1]), False, False)
executor.run(jobs.Job(table.parse_row(1, sys.argv[2]), None))
"""


def assign(table: str) -> tuple[list[Test], list[str]]:
    program = Program("system", Path(), Path(), ("a::one", "a::two", "b::one", "b::long"), frozenset({"b::long"}))
    return assign_tests(parse_table(table).rows, [program])


def module_errors(text: str) -> str:
    """Checks a workspace with the programs `system` and `other`, of which only the first is built."""
    table = parse_table(text)
    targets = [Target(name, "", Path(), "") for name in ("system", "other")]
    return "\n".join(check_modules(table.rows, table.exemptions, targets, assign(text)[0]))


class RunnerTests(unittest.TestCase):
    def test_first_matching_row_gets_a_test(self) -> None:
        tests, errors = assign("ci s 1 - system a::two\nrelease s 1 - system *\nlong s - ignored system * # x")
        self.assertEqual(errors, [])
        found = [f"{test.row.when} {test.name}" for test in tests]
        self.assertEqual(found, ["ci a::two", "release a::one", "release b::one", "long b::long"])

    def test_unmatched_patterns_and_tests_are_errors(self) -> None:
        _, errors = assign("ci s 1 - system a::* a::one\nrelease s 1 again system b::*")
        self.assertRegex("\n".join(errors), r"a::one matches no test.*\n.*ignored test system b::long\n.*b::one$")

    def test_unknown_and_unlisted_programs_are_errors(self) -> None:
        errors = check_programs(parse_table("ci s - - old *").rows, [Target("new", "", Path(), "")])
        self.assertRegex("\n".join(errors), r"no test program old\n.*no row has the test program new")

    def test_invalid_rows_are_rejected(self) -> None:
        for row in ["weekly s 1 - p *", "release s - - p *", "ci s 1 - p", "ci s 1"]:
            self.assertRaises(RunnerError, parse_table, row)

    def test_long_runs_and_exemptions_need_a_reason(self) -> None:
        for row in ["long s - - p *", "long s - - $ true # ", "no-ci p m", "no-ci p # why"]:
            self.assertRaises(RunnerError, parse_table, row)
        soak = parse_table("long s - - $ make soak  # It is slow.").rows[0]
        self.assertEqual((soak.command, soak.reason), ("make soak", "It is slow."))

    def test_module_needs_a_test_in_ci_or_a_reason(self) -> None:
        table = "ci s 1 - system a::one\nrelease s 1 - system *\nrelease s 1 - other *\n"
        self.assertRegex(module_errors(table), r"^.*other \* has no test in CI.*\n.*system b has no test in CI.*$")
        table += "no-ci system b # why\nno-ci other * # why\n"
        self.assertEqual(module_errors(table), "")
        self.assertRegex(module_errors(table + "no-ci system a # why"), r"^.*:6: system a has a test in CI.*$")

    def test_exceeded_budget_is_an_error(self) -> None:
        third = CI_SYSTEM_TEST_SECONDS // 3
        self.assertFalse(check_ci_budget(assign(f"ci system {third} - system *")[0]))
        self.assertTrue(check_ci_budget(assign(f"ci system {third + 1} - system *")[0]))

    def test_split_jobs_keep_every_test_and_have_their_own_logs(self) -> None:
        tests, _ = assign("release s 300 - system *")
        jobs = group_into_jobs(tests, 600)
        self.assertEqual([job.remaining for job in jobs], [["a::one", "a::two"], ["b::one"]])
        executor = Executor(0, Path(), False, False)
        self.assertNotEqual(executor.log_path(jobs[0]), executor.log_path(jobs[1]))
        self.assertGreater(time_limit_seconds(jobs[0]), time_limit_seconds(jobs[1]))

    def test_coverage_names_each_test_without_a_result(self) -> None:
        tests, _ = assign("release s 1 - system *\nlong s - ignored system * # It is slow.")
        [job] = group_into_jobs(tests[:3])
        job.passed = {"a::one", "test_of_another_job"}
        job.failed = failed_tests(job.remaining, "test a::two ... FAILED\n")
        job.obstacle = "It hung."
        report = format_coverage([job], tests[3:])
        self.assertRegex(report, r"system b::one\n +It hung\.\n.*system b::long\n.*It is slow\.\nfailed: system a::two\n")
        self.assertTrue(report.endswith("\n2 of 4 tests ran: 1 passed and 1 failed."), report)

    def test_time_limit_ends_the_whole_process_group(self) -> None:
        if os.geteuid() != 0 and sys.stdin.isatty():
            self.skipTest("a command that may prompt for a password has no process group of its own")
        with tempfile.TemporaryDirectory() as directory:
            fifo = f"{directory}/fifo"
            os.mkfifo(fifo)
            tests, _ = assign(f"ci s - - $ exec >{fifo}; trap '' TERM; sleep 60 & trap - TERM; echo started; wait")
            [job] = group_into_jobs(tests)
            with open(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as job_output:
                with redirect_stdout(io.StringIO()):
                    Executor(0, Path(directory), False, False, limit_seconds=3).run(job)
                job_output.read()
                closed, _, _ = select.select([job_output], [], [], 20)
                self.assertTrue(closed, "a child of the job is still running")
            self.assertEqual(job.result, "FAILED")
            self.assertIn("time limit", job.obstacle)

    def test_jobs_run_during_a_build_that_fails_later(self) -> None:
        first, second = group_into_jobs(assign("ci s - - $ true\nci s - - $ sleep 0.3")[0])

        def produce() -> Iterator[Job]:
            yield first
            deadline = time.monotonic() + 20
            while first.remaining and time.monotonic() < deadline:
                time.sleep(0.05)
            self.assertFalse(first.remaining, "the first job waits for the end of the build")
            yield second
            raise RunnerError("the build failed")

        with tempfile.TemporaryDirectory() as directory, redirect_stdout(io.StringIO()):
            executor = Executor(0, Path(directory), False, False)
            self.assertRaises(RunnerError, run_as_produced, executor, produce())
        self.assertEqual(second.result, "passed")

    def test_only_reported_tests_pass(self) -> None:
        self.assertEqual(passed_tests(["a", "b"], "test result: ok. 2 passed;", 0), {"a", "b"})
        self.assertEqual(passed_tests(["a", "b"], "test result: ok. 0 passed;", 0), set())
        self.assertEqual(passed_tests(["a", "b"], "test a ... ok\ntest b ... FAILED", 101), {"a"})
        self.assertEqual(passed_tests(["a"], "test a ... ok\ntest result: ok. 1 passed;", -6), set())

    def test_serial_test_passes_beside_a_failed_one(self) -> None:
        output = "test a ... text\nok\ntest b ... text\nFAILED\n\nfailures:\n    b\n\ntest result: FAILED. 1 passed; 1 failed;"
        self.assertEqual(passed_tests(["a", "b"], output, 101), {"a"})
        self.assertEqual(passed_tests(["a", "b", "not_run"], output, 101), set())

    def test_job_ends_with_the_runner(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            fifo = f"{directory}/fifo"
            os.mkfifo(fifo)
            row = f"ci s - - $ sleep 1; exec sleep 60 >{fifo}"
            command = [sys.executable, "-B", "-c", RUN_ONE_ROW, directory, row]
            output = subprocess.DEVNULL
            runner = subprocess.Popen(command, cwd=Path(__file__).parent, stdout=output, stderr=output)
            with runner, open(fifo, "rb") as job_output:
                runner.terminate()
                closed, _, _ = select.select([job_output], [], [], 20)
                self.assertTrue(closed, "the job is still running")
