name: release-test
on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:
  # For a tag, the release workflow calls this one.
  workflow_call:
permissions:
  contents: read
defaults:
  run:
    shell: bash
jobs:
  release-test:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    # The tests need Debian's server packages, and create namespaces and containers.
    container:
      image: rust:1-bookworm
      options: --privileged --init
    env:
      CARGO_INCREMENTAL: "0"
      CARGO_PROFILE_DEV_DEBUG: "false"
      # Each scheduled run draws other samples.
      SEED: ${{ github.event_name == 'schedule' && github.run_number || '' }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - name: Let git read a checkout that belongs to another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-node@v6
        with:
          node-version-file: .node-version
      - name: Resume an earlier attempt of this run
        uses: actions/cache/restore@v4
        with:
          path: target/test-results
          key: test-results-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: test-results-${{ github.run_id }}-
      # This limit leaves time to keep the results and the logs.
      - run: make release-test
        timeout-minutes: 345
      - uses: actions/cache/save@v4
        if: always()
        with:
          path: target/test-results
          key: test-results-${{ github.run_id }}-${{ github.run_attempt }}
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: test-logs-${{ github.run_attempt }}
          path: target/test-logs
