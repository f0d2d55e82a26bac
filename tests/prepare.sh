#!/usr/bin/env bash
# Installs or builds what a row of tests/table.txt needs, and writes the variables for its tests to FILE.
#
#   tests/prepare.sh NEED FILE
#
# A need that is not listed here is a mode of deploy/setup.sh.
set -euo pipefail
cd "$(dirname "$0")/.."
need=$1
variables=$2
controller=(--locked --manifest-path node/kubernetes/Cargo.toml --target-dir "${CARGO_TARGET_DIR:-target}")
dns=(--locked --manifest-path node/dns/Cargo.toml --target-dir "${CARGO_TARGET_DIR:-target}")
# Selecting the workspace and one test gives the dependencies the same features as in the tests.
build=(cargo build --workspace --bin komainu --test golden)

set_variable() {
    echo "$1=$2" >>"$variables"
}

# Installs Playwright and further packages from npm into target/$1.
install_browser_driver() {
    npm install --silent --no-save --prefix "target/$1" playwright-core@1 "${@:2}"
    set_variable NODE_PATH "$PWD/target/$1/node_modules"
    set_variable CHROMIUM "$(command -v chromium)"
}

case $need in
    bin:*) "${build[@]}" --bin "${need#bin:}" ;;
    release:*) tests/golden/build.sh "${need#release:}" ;;
    controller) cargo build "${controller[@]}" ;;
    controller-tests) .ci/controller cargo test --no-run "${controller[@]}" ;;
    dns-servers)
        deploy/setup.sh dns-servers
        cargo build "${dns[@]}"
        ;;
    optimised)
        [ -n "${KOMAINU_BIN:-}" ] || cargo build --release --package komainu-node --package komainu-tools --bin komainu
        set_variable KOMAINU_BIN "$(realpath "${KOMAINU_BIN:-${CARGO_TARGET_DIR:-target}/release/komainu}")"
        ;;
    arm64)
        deploy/setup.sh platforms
        CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
            cargo build --package komainu-node --target aarch64-unknown-linux-gnu
        ;;
    browser)
        deploy/setup.sh browser
        install_browser_driver browser axe-core@4
        ;;
    login)
        deploy/setup.sh login
        install_browser_driver login oidc-provider@9
        "${build[@]}"
        ;;
    clients)
        deploy/setup.sh clients
        python3 -m venv target/api-clients
        target/api-clients/bin/pip install --quiet openapi-generator-cli urllib3 pydantic python-dateutil typing-extensions
        set_variable PATH "$PWD/target/api-clients/bin:$PATH"
        ;;
    haproxy-3.0)
        deploy/setup.sh haproxy-3.0
        set_variable PATH "/usr/local/lib/komainu-tests/haproxy-3.0/bin:$PATH"
        ;;
    kubernetes)
        deploy/setup.sh kubernetes
        cargo build "${controller[@]}"
        rustc --edition 2024 -C target-feature=+crt-static -C strip=symbols -o target/kubernetes/pod tests/tests/kubernetes/pod.rs
        set_variable KOMAINU_KUBERNETES_PATH "$PWD/target/kubernetes/bin"
        set_variable KOMAINU_POD_PROGRAM "$PWD/target/kubernetes/pod"
        set_variable KOMAINU_CONTROLLER "$PWD/target/debug/komainu-kubernetes"
        ;;
    appliance)
        deploy/setup.sh appliance
        "${build[@]}" --bin vm
        # The nodes join with the default timing, and an emulated CPU can be too slow for that with a debug build.
        cargo build --release --package komainu-node --package komainu-tools --bin komainu
        package=$(deploy/deb/build.sh target/release/komainu target/appliance)
        sudo=$([ "$(id -u)" = 0 ] || echo sudo)
        $sudo deploy/image/build.sh "$package" target/appliance bookworm
        ;;
    *) deploy/setup.sh "$need" ;;
esac
