# Run `make` to list the targets.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help
.NOTPARALLEL:

SAMPLE ?= samples/kvcluster.yaml
# kv-backup is built only for a sample that has backups, a restore, sites or a source.
FOR_BACKUPS = $(shell grep -qsE '\b(backup|restore|sites|source)"?:' $(SAMPLE) && echo -p kv-backup)
export KV_KIND_NAME ?= kvcluster
# Shown by --version.
export KV_COMMIT := $(shell scripts/build/commit)
# The tools that the tests need, by Debian package name.
TOOLS := redis-tools redis-server curl e2fsprogs faketime openssl procps util-linux
# Only root can inject network faults.
TOOLS += $(if $(filter 0,$(shell id -u)),iproute2 iptables)
# Applies the environment settings that a command prints. Without the assignment, `eval` would hide the command's failure.
load_env = settings=$$($(1)); eval "$$settings"
# Puts the binaries of the given packages on PATH, installing them if necessary.
tools_env = $(call load_env,scripts/install/tools $(1))
TOOLS_ENV = $(call tools_env,$(TOOLS))
# The settings for the kind cluster: KUBECONFIG, and kubectl, helm and kind on PATH.
KIND_ENV = $(call load_env,e2e/kind/cluster env)
BIN = $${CARGO_TARGET_DIR:-target}/release

.PHONY: help
help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

##@ Run

.PHONY: programs
programs: toolchain # the binaries for a local sample; the operator is built without Kubernetes support
	@cargo build --release --locked -p kv-node -p kv-proxy -p kv-operator $(FOR_BACKUPS) --no-default-features --config .cargo/up.toml

.PHONY: build
build: toolchain ## Build release binaries
	cargo build --release --locked --bins

.PHONY: dist
dist: toolchain ## Build the shipped binaries in target/dist, with profile-guided optimization
	scripts/release/pgo --e2e

.PHONY: package
package: toolchain ## Build tarballs, a Debian package, the Helm charts and an OLM bundle in target/package
	@scripts/release/package

.PHONY: release
release: toolchain ## Build a release for amd64 and arm64, and push the images and charts (REGISTRY=HOST[/PATH])
	@scripts/release/publish "$${REGISTRY-}"

.PHONY: sign
sign: ## Sign the images, charts and checksums of `make release` with cosign
	@scripts/release/sign

.PHONY: up
up: programs ## Run the sample cluster as local processes, until Ctrl-C (DETACH=1: in the background)
	@command -v redis-cli >/dev/null || echo "To connect, install redis-cli (Debian package redis-tools)"
	@$(BIN)/kv-operator local up -f $(SAMPLE) $(if $(DETACH),--detach)

.PHONY: down
down: ## Stop the local cluster (PURGE=1: and delete its data)
	@[ -x $(BIN)/kv-operator ] || $(MAKE) programs # build only if the binary is missing
	@$(BIN)/kv-operator local down $(if $(PURGE),--purge)

.PHONY: kind-up
kind-up: ## Run the operator and the sample cluster on kind, creating the kind cluster if needed
	@e2e/kind/cluster up
	KV_PROFILE=release e2e/kind/images
	e2e/kind/deploy $(SAMPLE)

.PHONY: kind-down
kind-down: ## Delete the kind cluster
	@e2e/kind/cluster down

.PHONY: images
images: ## Build the images, and load them into the kind cluster if there is one
	@KV_PROFILE=$${KV_PROFILE:-dist} e2e/kind/images

##@ Check

.PHONY: test
test: toolchain ## Run the quick tests, before every commit (TIER=slow: also whole clusters under faults, as CI does)
	$(TOOLS_ENV)
	scripts/test/run $(or $(TIER),quick)

.PHONY: test-local
test-local: TIER = slow
test-local: test # former name of `make test TIER=slow`

.PHONY: deployed
deployed: toolchain # deploys this checkout's operator to a kind cluster
	e2e/kind/cluster up
	e2e/kind/images
	e2e/kind/deploy

.PHONY: test-kind
test-kind: deployed ## Run the short end-to-end tests on kind, creating the kind cluster if needed
	$(KIND_ENV)
	scripts/nextest kind

.PHONY: test-monitoring
test-monitoring: deployed ## Test the chart's alerts and dashboards with a Prometheus, on a kind cluster
	$(call tools_env,prometheus)
	$(KIND_ENV)
	scripts/nextest long-kind monitoring::

.PHONY: test-long
test-long: export KV_TEST_LONG = 1
test-long: toolchain ## Run every test at full size, including those on kind (STAGES=PATTERN, RESUME=1)
	$(call tools_env,$(TOOLS) lua5.1 nutcracker prometheus php-cli php-laravel-framework php-redis ruby-sidekiq)
	$(MAKE) micromamba
	scripts/release/stages test-long

.PHONY: stages
stages: ## Show the last result of each stage of test-long, test-release, soak and bench
	@scripts/release/stages

.PHONY: test-first-steps
test-first-steps: ## Run the commands of the README and the quickstart in a fresh clone; needs root
	$(TOOLS_ENV)
	scripts/test/first-steps local
	scripts/test/first-steps kind

.PHONY: test-ip-families
test-ip-families: toolchain ## Test failover, resharding and backups on temporary IPv6-only and dual-stack kind clusters
	scripts/test/ip-families ipv6 long::families:: long::reshard:: long::backup::backups_
	scripts/test/ip-families dual long::families::

.PHONY: test-release
test-release: export KV_PROFILE ?= dev
test-release: toolchain ## Push a trial release to a local registry, and test every installation method; needs root
	scripts/release/stages test-release

.PHONY: test-all
test-all: test-long # former name

.PHONY: lint
lint: lint-workspace lint-local lint-cli ## Check formatting, clippy, dependencies, scripts, charts and documentation

.PHONY: lint-local
lint-local: # the operator as `make up` builds it
	cargo clippy --locked -p kv-operator --no-default-features -- -D warnings

.PHONY: lint-portability
lint-portability: toolchain ## Check that kubectl-kv compiles for macOS and Windows
	scripts/lint/portability

.PHONY: lint-docs
lint-docs: ## Check the manual's links, and validate its manifests against the CRDs
	scripts/lint/docs

.PHONY: lint-cli
lint-cli: # separate from lint-docs because it needs the binaries
	scripts/docs/cli-reference --check

.PHONY: lint-workspace
lint-workspace: lint-docs
	cargo fmt --all --check
	cargo fmt --manifest-path fuzz/Cargo.toml --check
	cargo tree --locked --quiet --manifest-path fuzz/Cargo.toml >/dev/null # checks that the lock file is up to date
	scripts/lint/layers.py
	scripts/lint/clippy
	scripts/api-check
	scripts/lint/deny
	scripts/lint/shell
	scripts/lint/workflows
	scripts/lint/charts
	scripts/test/prerequisites
	scripts/lint/python
	scripts/lint/go
	scripts/lint/clients
	scripts/lint/dashboard
	scripts/test/mistakes --check
	scripts/test/swarm-mistakes --check

.PHONY: explore
explore: toolchain ## Run the randomised tests of the node with a new seed (SEED=N: use seed N)
	$(TOOLS_ENV)
	export SEED=$${SEED:-$$(od -An -N4 -tu4 /dev/urandom | tr -d ' ')}
	echo "SEED=$$SEED"
	KV_TEST_LONG=1 PROPTEST_RNG_SEED=$$SEED cargo test --locked --workspace --lib
	PROPTEST_RNG_SEED=$$SEED cargo test --locked --workspace --test node -- differential:: fuzz:: crash:: peers:: transactions:: partitions::

.PHONY: swarm
swarm: $(if $(KV_BIN_DIR),,build) ## Test random combinations of features and faults on local clusters (SEED=1 SEEDS=1 JOBS=3 WITHOUT=FEATURE,... UPGRADE_FROM=COMMIT)
	$(or $(KV_BIN_DIR),$(BIN))/kv-e2e swarm --logs $${CARGO_TARGET_DIR:-target}/swarm \
	  $(SEED:%=--seed %) $(SEEDS:%=--seeds %) $(JOBS:%=--jobs %) $(WITHOUT:%=--without %) $(UPGRADE_FROM:%=--upgrade-from %)

.PHONY: soak
soak: export KV_PROFILE ?= dist
soak: export KV_E2E_PACE_MS ?= 10
soak: toolchain micromamba ## Run the shipped binaries on kind under faults, and check for leaks (KV_E2E_SOAK_MINUTES=90)
	scripts/release/stages soak

.PHONY: fuzz
fuzz: ## Run each fuzzer for FUZZ_SECONDS (600); needs a nightly toolchain
	scripts/test/fuzz

.PHONY: bench
bench: BIN = $${CARGO_TARGET_DIR:-target}/dist
bench: tools micromamba dist ## Compare with Valkey and Redis, and write docs/reference/benchmarks.md (QUICK=1: short run, print only)
	$(call tools_env,$(TOOLS) jq nutcracker)
	[ -n "$(QUICK)" ] || exec scripts/release/stages bench
	KV_PEER=$$(scripts/install/peer)
	KV_PEER_REDIS=$$(scripts/install/peer redis)
	export KV_PEER KV_PEER_REDIS
	$(BIN)/kv-e2e bench peer --quick

.PHONY: bench-proxy
bench-proxy: tools build ## Compare the proxy with Twemproxy, Envoy (KV_ENVOY) and predixy (KV_PREDIXY)
	$(call tools_env,$(TOOLS) jq nutcracker)
	scripts/bench/proxy $(BIN)

.PHONY: bench-tls
bench-tls: tools build ## Compare TLS throughput with Debian's redis-server
	$(TOOLS_ENV)
	scripts/bench/tls $(BIN)/kv-node

.PHONY: bench-faults
bench-faults: tools build ## Measure write outages during failures in a local cluster
	$(TOOLS_ENV)
	$(BIN)/kv-e2e bench local

.PHONY: bench-failovers
bench-failovers: tools build ## Measure write outages over 500 failovers (COUNT=N)
	$(TOOLS_ENV)
	$(BIN)/kv-e2e bench failovers --count $(or $(COUNT),500)

.PHONY: bench-history
bench-history: build ## Check that a million operations on a local cluster are linearizable, through 200 faults; needs Go
	$(BIN)/kv-e2e bench history

.PHONY: bench-detection
bench-detection: tools build ## With downAfter 500ms: time to replace a master, and false failovers (SHARDS=20 MINUTES=60); needs root
	$(TOOLS_ENV)
	$(BIN)/kv-e2e bench detection --minutes 0 --moves 0
	$(BIN)/kv-e2e bench detection --packet-loss 1 --shards $(or $(SHARDS),20) --minutes $(or $(MINUTES),60)

.PHONY: bench-sentinel
bench-sentinel: tools build ## Compare failovers and partial failures with Valkey under three Sentinels (ROWS=NAME,...); needs root
	$(TOOLS_ENV)
	KV_PEER=$$(scripts/install/peer)
	export KV_PEER
	$(BIN)/kv-e2e bench sentinel $(if $(ROWS),--rows $(ROWS))

.PHONY: bench-backup
bench-backup: tools micromamba build ## Compare backup and restore with BGSAVE and an upload on Valkey (MEGABYTES=1000,5000)
	$(TOOLS_ENV)
	KV_PEER=$$(scripts/install/peer)
	export KV_PEER
	$(BIN)/kv-e2e bench backup $(if $(MEGABYTES),--megabytes $(MEGABYTES))

.PHONY: bench-migration
bench-migration: tools build ## Measure a scan and its cutover, and compare with RedisShake if KV_REDIS_SHAKE names its binary
	$(call tools_env,$(TOOLS) jq)
	redis=$$(scripts/install/peer redis)
	scripts/bench/migration $(BIN) "$$redis"

.PHONY: bench-active-active
bench-active-active: tools build ## Compare SET throughput and memory use of active-active and ordinary clusters
	$(TOOLS_ENV)
	$(BIN)/kv-e2e bench active-active

.PHONY: bench-tiering
bench-tiering: micromamba build ## Compare tiered storage with Kvrocks (MEGABYTES=10000); needs root and micromamba
	KV_PEER=$$(scripts/install/peer)
	export KV_PEER
	kvrocks=$$(scripts/install/conda kvrocks=2.14.0)/kvrocks
	$(BIN)/kv-e2e bench tiering --kvrocks "$$kvrocks" $(if $(MEGABYTES),--megabytes $(MEGABYTES))

.PHONY: bench-kind
bench-kind: build ## Measure write outages during failures on kind
	e2e/kind/cluster up
	KV_PROFILE=release e2e/kind/images
	e2e/kind/deploy
	$(KIND_ENV)
	$(BIN)/kv-e2e bench kind

.PHONY: bench-fleet
bench-fleet: build ## Measure the operator's resource use with 500 clusters (COUNT=N); needs root and e2e/kind/build-node-image
	e2e/kind/fleet $(COUNT) </dev/null

.PHONY: bench-dashboard
bench-dashboard: build ## Measure how soon the dashboard shows a new master, and 1,000 shards; needs what bench-fleet needs, and Node.js
	e2e/browser/install --browser
	KV_BIN_DIR=$(BIN) node e2e/browser/bench.js failover
	DASHBOARD=1 e2e/kind/fleet 1 1000 1 </dev/null

.PHONY: screenshots
screenshots: tools build ## Regenerate docs/dashboard.png, and save every view in target/screenshots; needs Node.js
	$(TOOLS_ENV)
	e2e/browser/install --browser
	KV_BIN_DIR=$(BIN) node e2e/browser/screenshots.js $${CARGO_TARGET_DIR:-target}/screenshots docs/dashboard.png

.PHONY: crd
crd: ## Generate crds/, the chart's CRDs and docs/reference/{spec,delegation,status}.md from the Rust types
	cargo build --locked -p kv-operator
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd >crds/kvclusters.yaml
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd --template >charts/kvcluster/templates/crd.yaml
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd kvbackups >crds/kvbackups.yaml
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd kvbackups --template >charts/kvcluster/templates/crd-kvbackups.yaml
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd kvusers >crds/kvusers.yaml
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd kvusers --template >charts/kvcluster/templates/crd-kvusers.yaml
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd kvoperations >crds/kvoperations.yaml
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd kvoperations --template >charts/kvcluster/templates/crd-kvoperations.yaml
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd --delegation-reference >docs/reference/delegation.md
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd --reference >docs/reference/spec.md
	$${CARGO_TARGET_DIR:-target}/debug/kv-operator crd --status-reference >docs/reference/status.md

.PHONY: cli
cli: ## Generate docs/reference/cli.md from --help (KV_BIN_DIR=DIR: use existing binaries)
	scripts/docs/cli-reference

.PHONY: directives
directives: ## Generate docs/reference/directives.md from the table of directives
	cargo run --locked --quiet -p kv-types --example directives >docs/reference/directives.md.new
	mv docs/reference/directives.md.new docs/reference/directives.md

.PHONY: commands
commands: ## Generate docs/reference/commands.md and the routes of the proxy and the CLI from the command table
	UPDATE_COMMANDS=1 cargo test --locked --quiet -p kv-node --lib command::reference

.PHONY: toolchain
toolchain:
	@scripts/build/check-toolchain

.PHONY: micromamba
micromamba:
	@[ "$${KV_CONDA-}" != no ] && command -v micromamba >/dev/null ||
	  { echo "this target needs servers from conda-forge: install micromamba, and do not set KV_CONDA=no" >&2; exit 1; }

.PHONY: tools
tools:
	@scripts/install/tools $(TOOLS) >/dev/null
