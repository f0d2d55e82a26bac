#!/usr/bin/env bash
# Fails if the test tools enable a feature in one of the daemon's dependencies that `make build` does not.
#
# Cargo unifies the features of all selected packages. The release test and the long runs build the daemon
# together with the tools, so they would test another binary than the released one, and compile it twice.
set -euo pipefail
cd "$(dirname "$0")/.."

print_features() {
    cargo tree --locked --edges normal,build --prefix none --format '{p} {f}' "$@" | sed 's/ (\*)$//' | sort -u
}

released=$(print_features --package komainu-node)
tested=$(print_features --package komainu-node --package komainu-tools)
different=$(comm -23 <(echo "$released") <(echo "$tested"))
if [ -n "$different" ]; then
    echo "same-features.sh: the tests enable further features in these packages. Move the features to the workspace's Cargo.toml:" >&2
    echo "$different" >&2
    exit 1
fi
