"""Parses tests/table.txt, whose header describes the format."""

from dataclasses import dataclass
from pathlib import Path

TABLE_PATH: Path = Path("tests/table.txt")
FLAGS: frozenset[str] = frozenset({"ignored", "again", "serial", "early", "idle", "last", "debug"})
OCCASIONS: tuple[str, ...] = ("core", "ci", "release", "long")
EXEMPTION_KEYWORD: str = "no-ci"
REASON_SEPARATOR: str = " # "
# The need that makes a test use the release build of the daemon.
OPTIMISED_DAEMON: str = "optimised"


class RunnerError(Exception):
    """An error that ends the run with a message."""


@dataclass(frozen=True)
class Row:
    line: int
    when: str
    suites: tuple[str, ...]
    seconds: int
    flags: frozenset[str]
    needs: tuple[str, ...]
    settings: tuple[str, ...] = ()
    program: str = ""
    patterns: tuple[str, ...] = ()
    command: str = ""
    # Why the release test leaves out a long run.
    reason: str = ""

    @property
    def runs_in_ci(self) -> bool:
        return self.when in ("core", "ci")

    @property
    def place(self) -> str:
        return f"{TABLE_PATH}:{self.line}"


@dataclass(frozen=True)
class Exemption:
    """A module that has no test in CI, for a reason that the table states."""

    line: int
    program: str
    module: str


@dataclass(frozen=True)
class Table:
    rows: list[Row]
    exemptions: list[Exemption]


def parse_table(text: str) -> Table:
    table = Table([], [])
    for number, line in enumerate(text.splitlines(), start=1):
        if not line.strip() or line.startswith("#"):
            continue
        try:
            if line.split()[0] == EXEMPTION_KEYWORD:
                table.exemptions.extend(parse_exemptions(number, line))
            else:
                table.rows.append(parse_row(number, line))
        except ValueError as error:
            raise RunnerError(f"{TABLE_PATH}:{number}: invalid row: {error}") from error
    return table


def split_reason(line: str) -> tuple[str, str]:
    columns, _, reason = line.partition(REASON_SEPARATOR)
    return columns.rstrip(), reason.strip()


def parse_exemptions(number: int, line: str) -> list[Exemption]:
    text, reason = split_reason(line)
    words = text.split()
    if len(words) < 3 or not reason:
        raise ValueError(f"expected {EXEMPTION_KEYWORD} PROGRAM MODULE... # REASON")
    return [Exemption(number, words[1], module) for module in words[2:]]


def parse_row(number: int, line: str) -> Row:
    text, reason = split_reason(line)
    columns = text.split(maxsplit=4)
    if len(columns) != 5:
        raise ValueError("expected five columns")
    when, suite_list, time, option_list, tests = columns
    if when not in OCCASIONS:
        raise ValueError(f'expected {", ".join(OCCASIONS)} or {EXEMPTION_KEYWORD} instead of "{when}"')
    if when == "long" and not reason:
        raise ValueError("expected # and the reason why the release test leaves this run out")
    suites = tuple(suite_list.split(","))
    seconds = 0 if time == "-" else int(time)
    if seconds <= 0 and (when == "release" or "system" in suites):
        raise ValueError("expected the seconds of one test")
    options = [] if option_list == "-" else option_list.split(",")
    flags = FLAGS.intersection(options)
    needs = tuple(option for option in options if option not in FLAGS)
    if tests.startswith("$ "):
        return Row(number, when, suites, seconds, flags, needs, command=tests.removeprefix("$ "), reason=reason)
    settings = tuple(word for word in tests.split() if "=" in word)
    names = tuple(word for word in tests.split() if "=" not in word)
    if len(names) < 2:
        raise ValueError("expected a test program and a pattern")
    return Row(number, when, suites, seconds, flags, needs, settings, names[0], names[1:], reason=reason)
