#!/usr/bin/env bash
# Builds earlier releases from git, once: target/released/FORMAT/komainu. Tests of a rolling upgrade run them beside today's.
# `build.sh` makes all, `build.sh newest` the neighbour alone. Status 3: this clone lacks the history.
# If KOMAINU_CACHE names a directory, the binaries are also kept there, by commit.
set -euo pipefail
cd "$(dirname "$0")/../.."
releases=$(case "${1:-}" in newest) tail -n 1 ;; *) cat ;; esac <tests/golden/releases.txt)
while read -r format version commit; do
  out=target/released/$format
  [ -x "$out/komainu" ] && continue
  cached=${KOMAINU_CACHE:+$KOMAINU_CACHE/release-$commit}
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
  if [ -n "$cached" ]; then install -D "$out/komainu" "$cached.$$" && mv "$cached.$$" "$cached"; fi
done <<<"$releases"
