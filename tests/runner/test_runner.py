"""Tests the rules that keep the runner from losing a test or a failure."""

import os
import select
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from budgets import check_ci_budget, check_release_budget
from jobs import passed_tests
from matching import Test, assign_tests, check_programs
from programs import Program, Target
from rotation import release_tests
from table import RunnerError, parse_table

RUN_ONE_ROW: str = """
import pathlib, sys, execution, jobs, table
execution.treat_sigterm_as_interrupt()
executor = execution.Executor(0, pathlib.Path(sys.argv[1]), False, False)
executor.run(jobs.Job(table.parse_row(1, sys.argv[2]), None))
"""


def assign(table: str) -> tuple[list[Test], list[str]]:
    program = Program("system", Path(), Path(), ("a::one", "a::two", "b::one", "b::long"), frozenset({"b::long"}))
    return assign_tests(parse_table(table), [program])


class RunnerTests(unittest.TestCase):
    def test_first_matching_row_gets_a_test(self) -> None:
        tests, errors = assign("ci s 1 - system a::two\nrelease s 1 - system *\nnamed s - ignored system *")
        self.assertEqual(errors, [])
        found = [f"{test.row.when} {test.name}" for test in tests]
        self.assertEqual(found, ["ci a::two", "release a::one", "release b::one", "named b::long"])

    def test_unmatched_patterns_and_tests_are_errors(self) -> None:
        _, errors = assign("ci s 1 - system a::* a::one\nrelease s 1 again system b::*")
        self.assertRegex("\n".join(errors), r"a::one matches no test.*\n.*ignored test system b::long\n.*b::one$")

    def test_unknown_and_unlisted_programs_are_errors(self) -> None:
        errors = check_programs(parse_table("ci s - - old *"), [Target("new", "", Path(), "")])
        self.assertRegex("\n".join(errors), r"no test program old\n.*no row has the test program new")

    def test_invalid_rows_are_rejected(self) -> None:
        for row in ["weekly s 1 - p *", "1/0 s 1 - p *", "release s - - p *", "ci s 1 - p", "ci s 1"]:
            self.assertRaises(RunnerError, parse_table, row)

    def test_consecutive_seeds_run_each_rotating_test_once(self) -> None:
        tests, _ = assign("1/3 s 7 - system *\n1/3 s 1 ignored system *\n1/3 s 9 - $ true")
        selected = [test for seed in (10, 11, 12) for test in release_tests(tests, seed)]
        self.assertCountEqual(selected, tests)

    def test_exceeded_budgets_are_errors(self) -> None:
        tests, _ = assign("ci s 301 - system *\n1/4 s 6000 ignored system *")
        self.assertTrue(check_ci_budget(tests))
        self.assertTrue(check_release_budget(tests))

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
