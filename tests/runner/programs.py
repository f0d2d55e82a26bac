"""Finds, builds and lists the test programs of the workspace."""

import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from table import RunnerError

# Only the long runs need this package, so other runs do not compile it.
TOOLS_PACKAGE: str = "komainu-tools"
# Cargo builds the binary `komainu` along with any test program of its package. This one is small.
BUILD_DAEMON: str = "--test=examples"


@dataclass(frozen=True)
class Target:
    name: str
    package: str
    directory: Path
    cargo_option: str

    @property
    def is_library(self) -> bool:
        return self.cargo_option == "--lib"


@dataclass(frozen=True)
class Program:
    name: str
    directory: Path
    executable: Path
    tests: tuple[str, ...]
    ignored: frozenset[str]

    @property
    def daemon(self) -> Path:
        """The `komainu` of the same build. A test program is in PROFILE/build/PACKAGE/HASH/out."""
        return self.executable.parents[4] / "komainu"


def find_targets() -> list[Target]:
    """Returns every library, every test program, and the binaries that have tests."""
    metadata = json.loads(output_of(["cargo", "metadata", "--no-deps", "--format-version=1"]))
    targets: list[Target] = []
    for package in metadata["packages"]:
        directory = Path(package["manifest_path"]).parent
        for target in package["targets"]:
            kind = target["kind"][0]
            if not target["test"] or kind == "bin" and not binary_has_tests(Path(target["src_path"])):
                continue
            option = "--lib" if kind == "lib" else f"--{kind}={target['name']}"
            targets.append(Target(name_in_table(target), package["name"], directory, option))
    return targets


def binary_has_tests(main: Path) -> bool:
    has_own_directory = main.name == "main.rs" and not main.with_name("lib.rs").exists()
    sources = list(main.parent.rglob("*.rs")) if has_own_directory else [main]
    return any("test]" in source.read_text(encoding="utf-8") for source in sources)


def name_in_table(target: dict[str, Any]) -> str:
    kind: str = target["kind"][0]
    name: str = target["name"]
    return name if kind == "test" else f"{kind}:{name}"


def build(targets: list[Target], profile: str, prefix: list[str]) -> list[Program]:
    programs = {(program.directory, program.name): program for program in build_each(targets, profile, prefix)}
    return [programs[target.directory, target.name] for target in targets]


def build_each(targets: list[Target], profile: str, prefix: list[str]) -> Iterator[Program]:
    """Yields each program as soon as it is linked, while cargo builds the others."""
    if not targets:
        return
    # A subset of the workspace would enable other features, and compile a third of the dependencies twice.
    command = ["cargo", "test", "--workspace", "--no-run", f"--profile={profile}"]
    command.append("--message-format=json-render-diagnostics")
    if all(target.package != TOOLS_PACKAGE for target in targets):
        command.append(f"--exclude={TOOLS_PACKAGE}")
    options = {target.cargo_option for target in targets}
    command += sorted(options | {BUILD_DAEMON})
    unbuilt = {(target.directory, target.name): target for target in targets}
    for line in lines_of(prefix + command):
        if not line.startswith("{"):
            continue
        message = json.loads(line)
        if not message.get("executable") or not message["profile"]["test"]:
            continue
        directory = Path(message["manifest_path"]).parent
        target = unbuilt.pop((directory, name_in_table(message["target"])), None)
        if target:
            yield load_program(target, Path(message["executable"]))
    if unbuilt:
        names = " ".join(target.name for target in unbuilt.values())
        raise RunnerError(f"cargo did not build these test programs: {names}")


def load_program(target: Target, executable: Path) -> Program:
    tests = list_tests(executable)
    ignored = list_tests(executable, "--ignored")
    return Program(target.name, target.directory, executable, tuple(tests), frozenset(ignored))


def list_tests(executable: Path, *options: str) -> list[str]:
    lines = output_of([str(executable), "--list", *options]).splitlines()
    return [line.removesuffix(": test") for line in lines if line.endswith(": test")]


def output_of(command: list[str]) -> str:
    return "".join(lines_of(command))


def lines_of(command: list[str]) -> Iterator[str]:
    """Yields the output of a command while it runs."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, encoding="utf-8") as process:
        try:
            yield from process.stdout or ()
        except BaseException:
            process.kill()
            raise
    if process.returncode != 0:
        raise RunnerError(f"failed to run {' '.join(command)}")
