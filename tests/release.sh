#!/usr/bin/env bash
# Runs the tests that CI leaves out, and prints one table of their results.
#
#   tests/release.sh [STEP...]    runs these steps, or all of them
#
# A step that has passed is not repeated until a file other than documentation changes, so an
# interrupted run continues where it stopped. The exit status is 0 only if every step has passed.
set -euo pipefail
cd "$(dirname "$0")/.."

# The name of each step, and its arguments for make.
steps=$(
    cat <<'TXT'
system test-all
data-paths test-lanes
upgrades upgrade-test
simulator sim MUTATE=1
diagnosis diagnosis-test
verdicts verdict-test
healthy-sites healthy-sites
backend-faults backend-faults
second-faults second-faults
chaos chaos ROUNDS=1 PEERS=none ARGS=--fresh
random-faults random-faults
fault-matrix fault-matrix
differential differential
old-kernel platform-test PLATFORMS=debian12
soak soak
overload overload
console console-test
login login-test
browser http-test
servers recipes-test
applications applications-test
ansible ansible-test
kubernetes kubernetes-test
packages service-test
TXT
)
for step in "$@"; do
    grep -qxF -- "$step" <(cut -d ' ' -f 1 <<<"$steps") ||
        { echo "release.sh: unknown step \"$step\": expected one of $(cut -d ' ' -f 1 <<<"$steps" | xargs)" >&2; exit 2; }
done

code=$(git ls-files -z --cached --others --exclude-standard --deduplicate -- ':!*.md' ':!docs' | sort -z |
    { xargs -0 sha256sum 2>/dev/null || true; } | sha256sum | cut -c 1-12)
results=target/release-test/$code
mkdir -p "$results"

print_table() {
    local name result seconds status=0
    printf '\n%-16s %-8s %8s  %s\n' STEP RESULT MINUTES LOG
    while read -r name _; do
        if [ -e "$results/$name.result" ]; then
            read -r result seconds <"$results/$name.result"
            printf '%-16s %-8s %8d  %s\n' "$name" "$result" $(((seconds + 59) / 60)) "$results/$name.log"
        else
            result="not run"
            printf '%-16s %s\n' "$name" "$result"
        fi
        [ "$result" = passed ] || status=1
    done <<<"$steps"
    return "$status"
}
trap 'print_table; exit 130' INT TERM

while read -r name arguments; do
    [ $# = 0 ] || [[ " $* " = *" $name "* ]] || continue
    ! grep -qs '^passed' "$results/$name.result" || continue
    echo "== $name: make $arguments"
    rm -f "$results/$name.result"
    began=$SECONDS result=passed
    # shellcheck disable=SC2086  # word splitting is intended
    make --keep-going $arguments >"$results/$name.log" 2>&1 </dev/null || result=failed
    echo "$result $((SECONDS - began))" >"$results/$name.result"
done <<<"$steps"
print_table
