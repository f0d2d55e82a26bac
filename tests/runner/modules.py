"""Checks that every test module has a test in CI, or a stated reason for having none."""

from fnmatch import fnmatchcase

from matching import Test, names_program
from programs import Target
from table import TABLE_PATH, Exemption, Row

# The tests of `make test` have their own program, but belong to the modules of another one.
MAIN_PROGRAMS: dict[str, str] = {"core_system": "system"}


def check_modules(rows: list[Row], exemptions: list[Exemption], targets: list[Target], tests: list[Test]) -> list[str]:
    """`tests` must include every test of the programs that CI builds."""
    has_ci_test: dict[tuple[str, str], bool] = {}
    for target in targets:
        # CI does not build such a program, so its modules are unknown.
        if not any(row.runs_in_ci and names_program(row, rows, target.name) for row in rows):
            has_ci_test[target.name, "*"] = False
    for test in tests:
        if test.program and (test.program.name, "*") not in has_ci_test:
            key = (MAIN_PROGRAMS.get(test.program.name, test.program.name), module_of(test.name))
            has_ci_test[key] = has_ci_test.get(key, False) or test.row.runs_in_ci
    left_out = sorted(key for key, is_in_ci in has_ci_test.items() if not is_in_ci)

    errors: list[str] = []
    for program, module in left_out:
        if not any(covers(exemption, program, module) for exemption in exemptions):
            errors.append(
                f"{TABLE_PATH}: {program} {module} has no test in CI: add a ci row, or a no-ci row with the reason"
            )
    for exemption in exemptions:
        if not any(covers(exemption, program, module) for program, module in left_out):
            errors.append(
                f"{TABLE_PATH}:{exemption.line}: {exemption.program} {exemption.module} "
                "has a test in CI, or does not exist"
            )
    return errors


def module_of(test_name: str) -> str:
    """Returns the top-level module. The tests outside any module count as the module `main`."""
    module, separator, _ = test_name.partition("::")
    return module if separator else "main"


def covers(exemption: Exemption, program: str, module: str) -> bool:
    return exemption.program == program and fnmatchcase(module, exemption.module)
