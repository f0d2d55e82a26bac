#!/usr/bin/env bash
# Runs one of the two parts of the test suite. Together they run every test once.
#
#   tests/run.sh core    unit and property tests, and the system tests in tests/core.txt
#   tests/run.sh rest    all other tests
#
# Every cargo command selects the whole workspace. A subset would enable different features of the
# dependencies and compile a third of them twice.
set -euo pipefail
cd "$(dirname "$0")/.."

mapfile -t core < <(grep -v '^#' tests/core.txt)
# Test programs that belong to the core. Any other program belongs to the rest.
core_programs=(golden surface examples manual)
# System tests mostly wait, so they get many threads. tests/src/test_scheduler.rs limits the real load.
system=(cargo test --workspace --test system -- --test-threads 12 --exact)
status=0

case "${1:-}" in
    core)
        cargo test --workspace --no-run --lib "${core_programs[@]/#/--test=}" --test system
        listed=$("${system[@]}" --list "${core[@]}" 2>/dev/null | grep -c ': test$' || true)
        if [ "$listed" != "${#core[@]}" ]; then
            echo "run.sh: tests/core.txt names ${#core[@]} tests, but only $listed exist" >&2
            exit 1
        fi
        cargo test --workspace --no-fail-fast --lib "${core_programs[@]/#/--test=}" || status=$?
        "${system[@]}" "${core[@]}" || status=$?
        ;;
    rest)
        mapfile -t programs < <(
            cargo metadata --no-deps --format-version 1 |
                jq -r '.packages[].targets[] | select(.kind == ["test"]) | .name' |
                grep -vxFf <(printf '%s\n' system "${core_programs[@]}")
        )
        cargo test --workspace --no-fail-fast "${programs[@]/#/--test=}" || status=$?
        "${system[@]}" "${core[@]/#/--skip=}" || status=$?
        ;;
    *)
        echo "usage: tests/run.sh core|rest" >&2
        status=2
        ;;
esac
exit "$status"
