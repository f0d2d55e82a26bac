name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
defaults:
  run:
    shell: bash
jobs:
  version:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - name: Check that the tag names the version of every workspace
        run: |
          grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -xF "version = \"${GITHUB_REF_NAME#v}\"" node/dns/Cargo.toml
          grep -xF "version = \"${GITHUB_REF_NAME#v}\"" node/kubernetes/Cargo.toml
  ci:
    needs: version
    uses: ./.github/workflows/ci.yml
  release-test:
    needs: version
    uses: ./.github/workflows/release-test.yml
  packages:
    needs: version
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # Binaries that are linked on Debian 12 run on glibc 2.34.
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v5
      - name: Let git read a checkout that belongs to another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make dist NATIVE=1
      - name: Check that the packages have the version of the tag
        run: test -e "target/dist/komainu_${GITHUB_REF_NAME#v}-1_${{ matrix.architecture }}.deb"
      - uses: actions/upload-artifact@v6
        with:
          name: release-${{ matrix.architecture }}
          path: target/dist/komainu*
          if-no-files-found: error
  install:
    needs: packages
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    container: debian:12
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v7
        with:
          name: release-${{ matrix.architecture }}
          path: dist
      - run: apt-get update -qq
      - run: tests/dist-install.sh dist "${GITHUB_REF_NAME#v}"
  image:
    needs: packages
    runs-on: ubuntu-latest
    timeout-minutes: 45
    # mmdebstrap mounts /proc and /sys in the new system.
    container:
      image: rust:1-bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v7
        with:
          name: release-amd64
          path: target/dist
      - name: Build the VM images from the released package
        run: |
          deploy/setup.sh image
          deploy/image/build.sh target/dist/komainu_*.deb target/image
      - uses: actions/upload-artifact@v6
        with:
          name: release-image
          path: target/image/komainu.*
          if-no-files-found: error
  manual:
    needs: version
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: make docs
      - run: tar -czf "komainu-${GITHUB_REF_NAME#v}-manual.tar.gz" -C target site
      - uses: actions/upload-artifact@v6
        with:
          name: release-manual
          path: komainu-*-manual.tar.gz
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/site
          retention-days: 30
  publish:
    needs: [ci, release-test, install, image, manual]
    runs-on: ubuntu-latest
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: release-*
          merge-multiple: true
      - run: sha256sum komainu* >SHA256SUMS
      - uses: actions/attest-build-provenance@v3
        with:
          subject-checksums: SHA256SUMS
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "Komainu ${GITHUB_REF_NAME#v}" \
            --notes "See CHANGELOG.md for the changes, and docs/upgrading.md before you upgrade." \
            komainu* SHA256SUMS
  site:
    needs: publish
    runs-on: ubuntu-latest
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
