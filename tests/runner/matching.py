"""Assigns each test to its row, and reports where the table and the tests disagree."""

from dataclasses import dataclass
from fnmatch import fnmatchcase

from programs import Program, Target
from table import TABLE_PATH, Row


@dataclass(frozen=True)
class Test:
    """A test of a program, or the command of a row."""

    row: Row
    program: Program | None
    name: str

    @property
    def label(self) -> str:
        return f"{self.program.name if self.program else '$'} {self.name}"


def total_seconds(tests: list[Test]) -> int:
    return sum(test.row.seconds for test in tests)


def names_program(row: Row, rows: list[Row], name: str) -> bool:
    """A wildcard leaves out the programs that another row takes whole, so that they need no build."""
    if row.program == name:
        return True
    if not fnmatchcase(name, row.program):
        return False
    return not any(other.program == name and other.patterns == ("*",) for other in rows)


def check_programs(rows: list[Row], targets: list[Target]) -> list[str]:
    errors: list[str] = []
    for row in rows:
        if row.program and not any(fnmatchcase(target.name, row.program) for target in targets):
            errors.append(f"{row.place}: there is no test program {row.program}")
    for target in targets:
        if not any(fnmatchcase(target.name, row.program) for row in rows):
            errors.append(f"{TABLE_PATH}: no row has the test program {target.name}")
    return errors


def assign_tests(rows: list[Row], programs: list[Program]) -> tuple[list[Test], list[str]]:
    """Returns the tests in the order of the table, and the errors. Rows of other programs are left out."""
    tests: list[Test] = []
    errors: list[str] = []
    unassigned = {program: set(program.tests) for program in programs}
    for row in rows:
        if row.command:
            tests.append(Test(row, None, row.command))
        named = [program for program in programs if names_program(row, rows, program.name)]
        for pattern in row.patterns:
            count_before = len(tests)
            for program in named:
                candidates = set(program.tests) if "again" in row.flags else unassigned[program]
                names = matching_names(row, pattern, candidates, program)
                candidates.difference_update(names)
                tests += [Test(row, program, name) for name in names]
            if named and len(tests) == count_before:
                errors.append(f"{row.place}: {pattern} matches no test, or only tests of earlier rows")
    for program, remaining in unassigned.items():
        for name in sorted(remaining):
            kind = "ignored test" if name in program.ignored else "test"
            errors.append(f"{TABLE_PATH}: no row has the {kind} {program.name} {name}")
    return tests, errors


def matching_names(row: Row, pattern: str, candidates: set[str], program: Program) -> list[str]:
    names = candidates & program.ignored if "ignored" in row.flags else candidates - program.ignored
    return sorted(name for name in names if fnmatchcase(name, pattern))
