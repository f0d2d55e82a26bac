#!/usr/bin/env bash
# Runs a part of the test suite. `core` and `rest` together run every test once.
#
#   tests/run.sh unit    unit and property tests
#   tests/run.sh core    unit and property tests, and the system tests in tests/core.txt
#   tests/run.sh rest    all other tests, including the simulator
#   tests/run.sh build   only compiles the tests of `core` and `rest`
#
# With TEST_SCOPE=ci, the rest leaves out the system tests that tests/system-tests.tsv keeps for a release.
#
# TEST_PROFILE selects the cargo profile. The rest needs the optimised crates of `dev`, the default.
#
# Every cargo command selects the whole workspace. A subset would enable different features of the
# dependencies and compile a third of them twice.
set -euo pipefail
cd "$(dirname "$0")/.."

mapfile -t core < <(grep -v '^#' tests/core.txt)
# Test programs that belong to the core. Any other program belongs to the rest.
core_programs=(golden surface examples manual)
# Unit tests that belong to the rest, because each fills the whole range of SNAT ports.
slow_unit_tests=(
    closed_flows_are_evicted_when_snat_ports_run_out
    new_owner_reuses_the_oldest_ports_if_nearly_all_are_marked
    snat_port_is_not_reused_during_time_wait
    snat_port_shortage_removes_only_flows_that_are_closed_and_quiet
)
cargo_test_with_tools=(cargo test --workspace --profile "${TEST_PROFILE:-dev}")
cargo_test=("${cargo_test_with_tools[@]}" --exclude komainu-tools)
system=("${cargo_test[@]}" --test system -- --exact)
unit=("${cargo_test[@]}" --no-fail-fast --lib "${core_programs[@]/#/--test=}" -- "${slow_unit_tests[@]/#/--skip=}")
# The most CPU seconds that the system tests of CI may have in tests/system-tests.tsv.
ci_budget_seconds=900
# A system test that is not listed there counts with this time.
unlisted_test_seconds=20
skipped=("${core[@]}")
status=0

# Leaves out the system tests for a release. Fails if the others exceed their budget.
limit_to_ci_budget() {
    local tests seconds
    mapfile -t -O "${#skipped[@]}" skipped < <(awk '$1 == "release" { print $3 }' tests/system-tests.tsv)
    tests=$(comm -23 <(list_system_tests) <(list_system_tests --ignored))
    seconds=$(awk -v unlisted="$unlisted_test_seconds" '
        NR == FNR { seconds[$3] = $1 == "ci" ? $2 : 0; next }
        { sum += $1 in seconds ? seconds[$1] : unlisted }
        END { print sum }' tests/system-tests.tsv - <<<"$tests")
    echo "run.sh: the system tests of CI take $seconds of at most $ci_budget_seconds CPU seconds"
    if [ "$seconds" -gt "$ci_budget_seconds" ]; then
        echo "run.sh: record new tests with \"make test-times\", and mark some as \"release\" in tests/system-tests.tsv" >&2
        return 1
    fi
}

list_system_tests() {
    "${system[@]}" --list "$@" 2>/dev/null | sed -n 's/: test$//p' | sort
}

# Compiles all tests, and lists the test programs of the rest in `programs`.
build_all() {
    mapfile -t programs < <(
        cargo metadata --no-deps --format-version 1 |
            jq -r '.packages[].targets[] | select(.kind == ["test"]) | .name' |
            grep -vxFf <(printf '%s\n' system compat linux_tunnels "${core_programs[@]}")
    )
    "${cargo_test_with_tools[@]}" --no-run --lib --bin sim "${core_programs[@]/#/--test=}" "${programs[@]/#/--test=}" \
        --test system --test compat
}

# Runs the simulator and the slow unit tests, and builds the previous release. All need only CPU time.
# The build comes last, because it holds the lock that cargo needs to start the system tests.
run_untimed_work() {
    local status=0
    "${cargo_test[@]}" --bin sim || status=$?
    "${cargo_test[@]}" --lib -- "${slow_unit_tests[@]}" || status=$?
    tests/golden/build.sh newest || status=$?
    return "$status"
}

# Runs the test programs and the system tests that the core leaves out. Some of them measure time.
run_timed_work() {
    local status=0
    "${cargo_test[@]}" --no-fail-fast "${programs[@]/#/--test=}" || status=$?
    "${system[@]}" "${skipped[@]/#/--skip=}" || status=$?
    return "$status"
}

case "${1:-}" in
    unit)
        "${unit[@]}" || status=$?
        ;;
    core)
        "${cargo_test[@]}" --no-run --lib "${core_programs[@]/#/--test=}" --test system
        listed=$("${system[@]}" --list "${core[@]}" 2>/dev/null | grep -c ': test$' || true)
        if [ "$listed" != "${#core[@]}" ]; then
            echo "run.sh: tests/core.txt names ${#core[@]} tests, but only $listed exist" >&2
            exit 1
        fi
        "${unit[@]}" || status=$?
        "${system[@]}" "${core[@]}" || status=$?
        ;;
    build)
        build_all
        ;;
    rest)
        build_all
        [ "${TEST_SCOPE:-all}" = all ] || limit_to_ci_budget || status=$?
        if [ "$(id -u)" = 0 ]; then
            # The tests leave part of the CPU time unused. Unlike `&`, a pipeline lets
            # Ctrl-C stop both sides.
            log=$(mktemp)
            trap 'rm -f "$log"' EXIT
            { chrt --idle --pid 0 "$BASHPID" && run_untimed_work; } >"$log" 2>&1 | run_timed_work </dev/null || status=$?
            cat "$log"
        else
            # sudo starts each test in a new session, and the idle priority counts only within one.
            run_untimed_work || status=$?
            run_timed_work || status=$?
        fi
        "${cargo_test[@]}" --lib -- --ignored priority_mutex:: || status=$?
        "${cargo_test[@]}" --test compat || status=$?
        "${cargo_test_with_tools[@]}" --lib -- bench:: soak:: vm:: || status=$?
        ;;
    *)
        echo "usage: tests/run.sh unit|core|rest|build" >&2
        status=2
        ;;
esac
exit "$status"
