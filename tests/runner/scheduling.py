"""Decides in which order jobs run, and which of them run beside others."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from queue import SimpleQueue
from threading import Thread

from execution import IS_ROOT, Executor
from jobs import Job
from results import load_passed, result_file, save_passed
from table import OPTIMISED_DAEMON

IDLE_PRIORITY: list[str] = ["chrt", "--idle", "0"]


@contextmanager
def in_background(work: Callable[[], None]) -> Iterator[None]:
    # Ctrl-C ends the thread's current process, and a daemon thread does not outlive the runner.
    thread = Thread(target=work, daemon=True)
    thread.start()
    try:
        yield
    except Exception:
        thread.join()
        raise
    thread.join()


def run_in_order(executor: Executor, jobs: Iterable[Job]) -> None:
    for job in jobs:
        executor.run(job)


def run_as_produced(executor: Executor, jobs: Iterable[Job]) -> None:
    """Runs the jobs in order, while `jobs` produces the later ones."""
    waiting: SimpleQueue[Job | None] = SimpleQueue()
    with in_background(lambda: run_in_order(executor, iter(waiting.get, None))):
        try:
            for job in jobs:
                waiting.put(job)
        finally:
            waiting.put(None)


def run_overlapping(executor: Executor, jobs: list[Job]) -> None:
    """Gives the CPU time that waiting tests leave unused to the idle jobs, and to the needs of the last ones."""
    idle = [job for job in jobs if "idle" in job.row.flags]
    last = [job for job in jobs if "last" in job.row.flags]
    ordinary = [job for job in jobs if not job.row.flags & {"idle", "last"}]
    run_in_order(executor, [job for job in ordinary if job.row.when == "core"])
    rest = [job for job in ordinary if job.row.when != "core"]
    if not IS_ROOT:
        # sudo starts each test in a new session, and the idle priority counts only within one.
        run_in_order(executor, idle + rest + last)
        return
    idle_executor = replace(executor, shows_output=False, prefix=IDLE_PRIORITY)

    def run_idle_work() -> None:
        run_in_order(idle_executor, idle)
        for job in last:
            idle_executor.prepare(job)

    with in_background(run_idle_work):
        run_in_order(executor, rest)
    for job in idle + last:
        log = executor.log_path(job)
        if log.exists():
            print(log.read_text(errors="replace"))
    run_in_order(executor, last)


def chosen_daemon(executor: Executor, job: Job) -> str | None:
    """Returns the binary that the job tests instead of the debug build, and builds it if necessary."""
    variables = executor.variables_of(job, OPTIMISED_DAEMON) if OPTIMISED_DAEMON in job.row.needs else None
    return (variables or os.environ).get("KOMAINU_BIN")


def run_resuming(executor: Executor, jobs: list[Job]) -> None:
    """Runs only the tests that have not yet passed on this code."""
    paths = [result_file(job, executor.seed, chosen_daemon(executor, job)) for job in jobs]
    for job, path in zip(jobs, paths):
        job.passed = load_passed(path)
        if not job.remaining:
            job.result = "passed earlier"
            continue
        try:
            executor.run(job)
        finally:
            save_passed(path, job.passed)
