#!/usr/bin/env bash
# Runs each system test in its own process, and records its CPU time in tests/system-tests.tsv.
#
#   tests/measure.sh [FILTER...]    measures the tests whose names contain a filter, or all tests
#
# A new test is recorded as one that CI runs. The output of each test is in target/measure. A run that
# was interrupted continues with the tests that have not passed. JOBS sets the tests at a time.
set -euo pipefail
cd "$(dirname "$0")/.."
table=tests/system-tests.tsv
export RESULTS=$PWD/target/measure
PROGRAM=$(cargo test --workspace --test system --no-run --message-format json |
    jq -r 'select(.target.name == "system") | .executable // empty')
export PROGRAM
mkdir -p "$RESULTS"

# Runs the test $1. Its file in $RESULTS ends in .cpu only if it has passed.
measure() {
    local result=$RESULTS/${1//::/.} status=0 TIMEFORMAT='%U %S'
    [ ! -e "$result.cpu" ] || return 0
    { time (cd tests && KOMAINU_TEST_PLACES=1 "$PROGRAM" --exact "$1" >"$result.log" 2>&1); } 2>"$result.time" || status=$?
    case $status in
        0) awk -v test="$1" '{ printf "%s\t%d\n", test, $1 + $2 + 1 }' "$result.time" >"$result.cpu" ;;
        # The test needs the whole machine (`EXCLUSIVE_TEST_EXIT_STATUS`).
        75) echo "$1" ;;
        *) echo "measure.sh: $1 failed: see $result.log" >&2 ;;
    esac
}
export -f measure

list() { "$PROGRAM" --list "$@" 2>/dev/null | sed -n 's/: test$//p' | sort; }
unignored() { comm -23 <(list "$@") <(list --ignored); }
exclusive=$(unignored "$@" |
    KOMAINU_TEST_SHARES_MACHINE=1 xargs -r -n 1 -P "${JOBS:-$(($(nproc) * 3 / 2))}" bash -c 'measure "$1"' -)
for test in $exclusive; do measure "$test"; done

new_table=$(
    grep '^#' "$table"
    unignored | awk -F '\t' -v OFS='\t' '
        FILENAME == ARGV[1] { when[$3] = $1; seconds[$3] = $2; next }
        FILENAME == ARGV[2] { seconds[$1] = $2; next }
        $1 in seconds { print ($1 in when ? when[$1] : "ci"), seconds[$1], $1 }
    ' "$table" <(find "$RESULTS" -name '*.cpu' -exec cat {} +) -
)
echo "$new_table" >"$table"
for test in $(unignored "$@"); do [ -e "$RESULTS/${test//::/.}.cpu" ] || exit 1; done
rm -r "$RESULTS"
