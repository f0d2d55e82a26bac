# Every check is a make target, and CI runs the same targets. `make help-all` lists them.
SHELL := /bin/bash
.DEFAULT_GOAL := help

# Creating the lab's network namespaces requires root. For other users, the tests and the demo run
# through sudo.
ifneq ($(shell id -u),0)
  # sudo gets the user's PATH, which on Debian lacks programs such as nft and haproxy.
  export PATH := $(PATH):/usr/local/sbin:/usr/sbin:/sbin
  AS_ROOT := sudo --preserve-env=PATH,HOME,RUST_LOG,CI
  export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER := sudo --preserve-env
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER := sudo --preserve-env
endif

QUICK ?=
SEEDS ?= 10000
# These select tests. Only the command line sets them, because the environment may use such common names.
NAME :=
ONLY :=
LIST :=
# The time limit of each job of the tests, in minutes. By default, it follows from tests/table.txt.
LIMIT :=
RUNNER := python3 -B -u tests/runner
SELECTION = $(NAME) $(if $(ONLY),--only '$(ONLY)') $(if $(SEED),--seed $(SEED)) $(if $(LIST),--list) $(if $(LIMIT),--limit $(LIMIT))
# The cargo profile of `make test`. All other tests use `dev`.
TEST_PROFILE ?= quick
# Cargo builds the workspace again if its wrapper changes, so every build of the profile `quick` needs this.
FAST_FIRST_BUILD := RUSTC_WORKSPACE_WRAPPER="$(CURDIR)/tests/rustc-first-build.sh"
MUTATE ?=
FUZZ_SECONDS ?= 600
FUZZ_TARGETS ?= $(basename $(notdir $(wildcard tests/fuzz/fuzz_targets/*.rs)))
DESTDIR ?=
BINARY ?= target/release/komainu
# The long runs select the same packages, so that they share one release build.
BUILD_RELEASE := cargo build --release --package komainu-node --package komainu-tools --bin komainu
ARM64 := aarch64-unknown-linux-gnu
FOR_ARM64 := --target $(ARM64) --config 'target.$(ARM64).linker="aarch64-linux-gnu-gcc"'
BUILD_ARM64 := cargo build --package komainu-node $(FOR_ARM64)
# The Kubernetes controller is a workspace of its own. Its binary lands beside the daemon's.
CONTROLLER := --manifest-path node/kubernetes/Cargo.toml --target-dir $(or $(CARGO_TARGET_DIR),target)
# So is the program that contains the clients of the DNS providers. It links the system's OpenSSL.
DNS := --manifest-path node/dns/Cargo.toml --target-dir $(or $(CARGO_TARGET_DIR),target)
OPENSSL_FOR_ARM64 := AARCH64_UNKNOWN_LINUX_GNU_OPENSSL_LIB_DIR=/usr/lib/aarch64-linux-gnu \
    AARCH64_UNKNOWN_LINUX_GNU_OPENSSL_INCLUDE_DIR=/usr/include

.PHONY: help help-all setup demo docs build controller install deb dist image test test-ci release-test suite lint deny bench vm-bench http-bench size chaos soak sim model fuzz lines clean

define HELP
Try and install
  make demo           run a cluster on this machine and measure its failovers; ARGS=--keep leaves it running
  make build          build target/release/komainu and komainu-dns
  make install        install those binaries and the systemd unit
  make dist           build the packages and the witness image in target/dist
  make image          build a VM image in target/image
  make docs           build the manual as a site in target/site

Test
  make test           run the unit tests and the core system tests
  make test-ci        run what CI runs
  make suite NAME=…   run a suite of tests/table.txt in full
  make lint           check formatting, clippy and licences

Long runs
  make release-test   run every test except the long runs, on the optimised daemon
  make chaos          inject failures, and compare with keepalived
  make sim            simulate thousands of clusters
  make soak           look for failovers and leaks under load
  make bench          compare throughput with kernel forwarding

`make help-all` lists every target with its options.
endef

help: ## list the main targets
	@:$(info $(HELP))

help-all: ## list every target
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /  make \1\t/' | expand -t 25

setup: ## install missing packages needed to build Komainu and run the demo
	@deploy/setup.sh build

# The demo shares its build with `make test`. Selecting the workspace and one test gives the
# dependencies the same features. Install and benchmark the binary from `make build` instead.
demo: ## run a whole cluster on this machine and measure its failovers; ARGS=--keep leaves it running with its console
	@deploy/setup.sh demo
	$(FAST_FIRST_BUILD) cargo build --profile quick --workspace --bin komainu --test golden
	$(AS_ROOT) target/quick/komainu demo $(ARGS)

docs: ## build the manual as a searchable site in target/site
	@deploy/setup.sh docs
	PATH="$(CURDIR)/target/mdbook/bin:$$PATH" docs/build-site.sh target/site

build: ## build the release binaries, target/release/komainu and komainu-dns
	@deploy/setup.sh dns
	cargo build --locked --release --package komainu-node
	cargo build --locked --release $(DNS)

controller: setup ## build the Kubernetes controller, target/release/komainu-kubernetes
	cargo build --locked --release $(CONTROLLER)

install: ## install the result of `make build` and its systemd unit (honours DESTDIR; starts or restarts nothing)
	@test -x $(BINARY) || { echo "install: $(BINARY) does not exist: run \"make build\" first"; exit 1; }
	install -D -m 755 $(BINARY) $(DESTDIR)/usr/local/bin/komainu
	install -D -m 644 deploy/komainu.service $(DESTDIR)/usr/local/lib/systemd/system/komainu.service
	@if [ -x $(BINARY)-dns ]; then install -v -m 755 $(BINARY)-dns $(DESTDIR)/usr/local/bin/komainu-dns; \
	else echo "install: $(BINARY)-dns does not exist, so this node cannot use a DNS provider: run \"make build\""; fi
	@if [ -x $(BINARY)-kubernetes ]; then \
	    install -v -m 755 $(BINARY)-kubernetes $(DESTDIR)/usr/local/bin/komainu-kubernetes; \
	    install -v -m 644 deploy/komainu-kubernetes@.service $(DESTDIR)/usr/local/lib/systemd/system; \
	    install -v -D -m 644 -t $(DESTDIR)/usr/local/share/doc/komainu/examples deploy/examples/kubernetes-rbac.yml; \
	fi
	install -D -m 644 deploy/needrestart.conf $(DESTDIR)/etc/needrestart/conf.d/komainu.conf
	install -D -m 644 -t $(DESTDIR)/usr/local/share/doc/komainu/prometheus deploy/prometheus/*.yml
	install -D -m 644 -t $(DESTDIR)/usr/local/share/doc/komainu/grafana deploy/grafana/*.json
	install -D -m 755 -t $(DESTDIR)/usr/local/share/komainu/hooks deploy/hooks/*
	install -d -m 755 $(DESTDIR)/etc/komainu
	@if [ -z "$(DESTDIR)" ] && [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
	@if [ -e $(DESTDIR)/etc/systemd/system/komainu.service ]; then \
	    echo "install: $(DESTDIR)/etc/systemd/system/komainu.service overrides the new unit file: move your changes to a drop-in" \
	      "(\"systemctl edit komainu\") and remove the file"; \
	fi

deb: build controller ## build a package for Debian 12, 13 and derivatives in target/debian
	@deploy/setup.sh deb
	@package=$$(deploy/deb/build.sh $(BINARY) target/debian) || exit 1; \
	if command -v lintian >/dev/null 2>&1; then lintian --fail-on error,warning --suppress-tags initial-upload-closes-no-bugs,bogus-mail-host,bogus-mail-host-in-debian-changelog "$$package" || exit 1; fi; \
	echo "built $$package; install it with: sudo apt install $$package"

dist: build controller ## build a deb, an RPM, a tarball and a witness image for x86-64 and arm64 in target/dist, with checksums (on Debian 12 for x86-64); NATIVE=1 builds only for this machine
ifdef NATIVE
	@deploy/setup.sh packages
	deploy/package/dist.sh target/dist target/release/komainu
else
	@deploy/setup.sh dist
	$(BUILD_ARM64) --locked --release
	cargo build --locked --release $(CONTROLLER) $(FOR_ARM64)
	$(OPENSSL_FOR_ARM64) cargo build --locked --release $(DNS) $(FOR_ARM64)
	deploy/package/dist.sh target/dist target/release/komainu target/$(ARM64)/release/komainu
endif

image: deb ## build a Debian 13 VM image with the package: target/image/komainu.qcow2 and .ova (needs root or sudo)
	@deploy/setup.sh image
	$(AS_ROOT) deploy/image/build.sh target/debian/komainu_*.deb target/image

test: ## run the unit and property tests and the core system tests; NAME=unit runs only the former (needs root or sudo)
	@deploy/setup.sh core
	$(if $(filter quick,$(TEST_PROFILE)),$(FAST_FIRST_BUILD)) $(RUNNER) core $(SELECTION) --profile $(TEST_PROFILE)

test-ci: ## run what CI runs (needs root or sudo)
	@deploy/setup.sh test
	$(RUNNER) ci $(SELECTION)

release-test: ## run every test except the long runs, on the optimised daemon or KOMAINU_BIN; a repeated run resumes; SEED selects the samples; LIST=1 only checks the table and lists the tests (needs root or sudo)
	@deploy/setup.sh test
	$(RUNNER) release $(SELECTION)

suite: ## run the suites NAME='console login' of tests/table.txt in full, or list their names; ONLY=text selects tests (needs root or sudo)
	@deploy/setup.sh test
	$(RUNNER) suite $(SELECTION)

lint: ## check formatting, run clippy, mypy and shellcheck, and run cargo-deny if it is installed
	@deploy/setup.sh lint
	cargo fmt --all --check
	cargo fmt --manifest-path node/kubernetes/Cargo.toml --check
	cargo fmt --manifest-path node/dns/Cargo.toml --check
	clang-format --dry-run --Werror packet/bpf/*.[ch] tests/bpf/*.c
	mypy --strict --cache-dir target/mypy tests/runner
	shellcheck .ci/run .ci/controller tests/*.sh
	tests/same-features.sh
	cargo clippy --workspace --all-targets -- -D warnings
	.ci/controller cargo clippy $(CONTROLLER) --all-targets -- -D warnings
	cargo clippy $(DNS) --all-targets -- -D warnings
	@if command -v cargo-deny >/dev/null 2>&1; then cargo deny check bans licenses sources && \
	    cargo deny --manifest-path node/kubernetes/Cargo.toml check bans licenses sources && \
	    cargo deny --manifest-path node/dns/Cargo.toml check bans licenses sources; \
	else echo "lint: cargo-deny is not installed, licences not checked: cargo install --locked cargo-deny"; fi

deny: ## check licences, sources and known vulnerabilities (needs cargo-deny and its advisory database)
	cargo deny check
	cargo deny --manifest-path node/kubernetes/Cargo.toml check
	cargo deny --manifest-path node/dns/Cargo.toml check

bench: ## compare throughput with kernel forwarding and write target/bench/results.json; QUICK=1 makes fewer runs; ARGS='--only idle --baseline PATH'
	@deploy/setup.sh bench
	$(BUILD_RELEASE) --bin bench
	$(AS_ROOT) target/release/bench $(if $(QUICK),--quick) $(ARGS)

vm-bench: ## compare throughput with IPVS and an nftables flowtable inside a QEMU VM and write target/vm/bench.md; ARGS='--rounds 5'
	@deploy/setup.sh vm-bench
	cargo build --release --package komainu-node --package komainu-tools --bin bench --bin vm
	$(AS_ROOT) target/release/vm --bench target/release/bench --rounds 3 $(ARGS)

http-bench: ## compare websites with HAProxy, nginx, Caddy and Traefik; test 1000 open connections and 1000 host names; ARGS='--only speed --baseline PATH', ARGS='--rows HTTP/2 --rows xdp', ARGS='--only browser'
	@deploy/setup.sh bench
	$(BUILD_RELEASE) --bin http_bench
	$(AS_ROOT) $(if $(KOMAINU_BIN),env KOMAINU_BIN=$(KOMAINU_BIN)) target/release/http_bench $(ARGS)

size: ## add 60, 2000 and 20,000 backends under CPU load and measure the time and the effect on clients; ARGS='--servers 2000'
	@deploy/setup.sh bench
	$(BUILD_RELEASE) --bin size
	$(AS_ROOT) target/release/size $(ARGS)

chaos: ## inject machine, network, memory and disk failures and compare with keepalived; adds to target/chaos/results.json; CASES=… ROUNDS=N LANES=… CLUSTERS=… PROFILE=… PEERS=… JOBS=N ARGS=--missing|--docs
	@deploy/setup.sh chaos
	$(BUILD_RELEASE) --bin chaos
	$(AS_ROOT) $(if $(KOMAINU_BIN),env KOMAINU_BIN=$(KOMAINU_BIN)) target/release/chaos \
	    $(if $(CASES),--cases $(CASES)) $(if $(ROUNDS),--rounds $(ROUNDS)) \
	    $(if $(LANES),--lanes $(LANES)) $(if $(CLUSTERS),--clusters $(CLUSTERS)) $(if $(PROFILE),--profile $(PROFILE)) \
	    $(if $(PEERS),--peers $(PEERS)) $(if $(JOBS),--jobs $(JOBS)) $(ARGS)
	$(if $(CASES)$(ARGS),,$(MAKE) suite NAME='random-faults fault-matrix network-cuts')

soak: ## run a cluster under traffic and CPU load for MINUTES (10) and check for failovers, errors and leaks; PROFILE=… LANE=… CLUSTER=…
	@deploy/setup.sh test
	$(BUILD_RELEASE) --bin soak
	$(AS_ROOT) target/release/soak $(if $(MINUTES),--minutes $(MINUTES)) $(if $(PROFILE),--profile $(PROFILE)) \
	    $(if $(LANE),--lane $(LANE)) $(if $(CLUSTER),--cluster $(CLUSTER)) $(ARGS)

sim: setup ## run SEEDS (10000) cluster simulations from SEED (1), further runs of pairs, diverging histories, second faults and cut networks, and every ordered pair of faults; MUTATE=1 also checks that breaking each safety rule is detected
	cargo run --release --package komainu-cluster-sim -- \
	  --seeds $(SEEDS) --first $(or $(SEED),1) --cells --shutdowns --reboots --networks $(if $(MUTATE),--mutate) $(ARGS)

model: ## check the model of standalone mode with Spin, with and without each rule
	@deploy/setup.sh model
	cluster/model/check.sh

fuzz: setup ## run every fuzz target for FUZZ_SECONDS (600) each (needs a nightly toolchain)
	@rustup toolchain list | grep -q '^nightly' || { echo "fuzz: needs a nightly compiler: rustup toolchain install nightly"; exit 1; }
	@cargo fuzz --version >/dev/null 2>&1 || cargo install --locked cargo-fuzz
	@set -e; for target in $(FUZZ_TARGETS); do \
	    echo "== $$target: $(FUZZ_SECONDS) s"; \
	    cargo +nightly fuzz run --fuzz-dir tests/fuzz $$target -- -max_total_time=$(FUZZ_SECONDS) -verbosity=0 -print_final_stats=1; \
	done

lines: ## count lines of product code, excluding comments, tests, the simulator and the lab
	@git ls-files proto packet cluster node deploy | grep -E '\.(rs|c|h)$$' | grep -vE '/(tests|sim|lab)/|/tests\.rs$$|_tests\.rs$$' | xargs awk \
	    'FNR == 1 { test = 0 } /^mod tests \{/ { test = 1 } !test && !/^[ \t]*(\/\/|\/\*|\*|$$)/ { n++ } END { print n }'

clean: ## remove all build output
	cargo clean
