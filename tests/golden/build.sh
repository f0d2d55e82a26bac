#!/usr/bin/env bash
# Builds earlier releases from git, once: target/released/FORMAT/komainu. Tests of a rolling upgrade run them beside today's.
# The argument is a version, `newest` or `all` (the default). Status 3: this clone lacks the history.
# The binaries are also kept in $KOMAINU_CACHE, by commit, so they survive `make clean`.
set -euo pipefail
cd "$(dirname "$0")/../.."
# The wrapper of CI would optimise these builds for a simulator that they do not run.
unset RUSTC_WORKSPACE_WRAPPER
cache=${KOMAINU_CACHE:-${XDG_CACHE_HOME:-${HOME:-/var/tmp}/.cache}/komainu-ci}
case ${1:-all} in
  all) releases=$(cat tests/golden/releases.txt) ;;
  newest) releases=$(tail -n 1 tests/golden/releases.txt) ;;
  *) releases=$(grep -F " $1 " tests/golden/releases.txt) || { echo "build.sh: $1 is not in releases.txt" >&2; exit 2; } ;;
esac
while read -r format version commit; do
  out=target/released/$format
  [ -x "$out/komainu" ] && continue
  cached=$cache/release-$commit
  if [ -x "$cached" ]; then
    install -D "$cached" "$out/komainu"
    continue
  fi
  if ! git cat-file -e "$commit^{commit}" 2>/dev/null && ! git fetch --quiet --depth 1 origin "$commit"; then
    echo "build.sh: commit $commit ($version) is not in this clone: git fetch --unshallow" >&2
    exit 3
  fi
  rm -rf "$out"
  mkdir -p "$out/source"
  # With new times, or cargo would take what it has built of another commit of this version for up to date.
  git archive "$commit" | tar -x --touch -C "$out/source"
  # Share the compiled dependencies with today's build. They need the same profiles, and the same
  # features, which they get if a test is built too.
  sed -n '/^\[profile\.dev\.package/,$p' Cargo.toml >"$out/source/profiles.toml"
  test=()
  if [ -e "$out/source/cluster/tests/golden.rs" ] || [ -d "$out/source/cluster/driver" ]; then test=(--test golden); fi
  # A separate target directory keeps today's binary in place for tests that are running.
  CARGO_BUILD_BUILD_DIR=$PWD/target cargo build --locked --manifest-path "$out/source/Cargo.toml" \
    --target-dir "$out/source/target" --workspace --bin komainu "${test[@]}" \
    --config "$out/source/profiles.toml" --config=profile.dev.package.komainu-{cluster,lab,packet}.opt-level=0
  mv "$out/source/target/debug/komainu" "$out/komainu"
  rm -rf "$out/source"
  if install -D "$out/komainu" "$cached.$$"; then mv "$cached.$$" "$cached"; fi
done <<<"$releases"
