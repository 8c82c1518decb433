# Entry points for users and developers; `make help` lists them. Longer recipes are scripts in scripts/.
# Binaries and tools go to ~/.cache/dynamo-kubernetes, and Cargo's intermediate artifacts to
# ~/.cargo/build/dynamo-kubernetes. DYNAMO_CACHE overrides both, and CARGO_TARGET_DIR the place of the binaries.

CACHE := $(or $(DYNAMO_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/dynamo-kubernetes)
ifdef DYNAMO_CACHE
export CARGO_BUILD_BUILD_DIR ?= $(DYNAMO_CACHE)/build
endif

# Maps the variables of `make run` to flags. Unset variables use the binary's default or the stored ring.
FLAGS = $(if $(NODES),--nodes $(NODES)) $(if $(ZONES),--zones $(ZONES)) $(if $(N),--factor $(N)) \
	$(if $(R),--read-quorum $(R)) $(if $(W),--write-quorum $(W)) $(if $(PARTITIONS),--partitions $(PARTITIONS)) \
	$(if $(DURABILITY),--durability $(DURABILITY)) $(if $(PORT),--port-base $(PORT)) $(if $(TLS),--tls) \
	$(if $(REGIONS),--regions $(REGIONS))

.DEFAULT_GOAL := help
.PHONY: help build run tour bench bench-lite profile check test test-all test-unit test-clients test-processes test-api test-e2e test-monitoring test-mutants test-ui test-outside soak sim lint lint-clients advisories docs crates images release release-build release-publish compat cross-check test-release kube-up kube-down crds reference protos clean
# Run one recipe at a time, because each already uses all cores.
.NOTPARALLEL:

help: ## print this list
	@echo 'make TARGET [VARIABLE=VALUE...]'; echo
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / {printf "  %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@echo
	@echo 'Variables of run, tour and bench-lite, with their defaults: NODES=6 ZONES=3 N=3 R= W= PARTITIONS=256 PORT=7700'
	@echo 'DURABILITY=every (or interval, one-of-n, buffered). TLS=1 enables TLS and restricts access to you.'
	@echo 'REGIONS=2 (up to 5) starts linked regions with TLS; NODES then defaults to 3 in each region.'
	@echo 'Only for run: DATA=<directory>. By default, data is stored in'
	@echo '~/.local/share/dynamo-kubernetes/local, where each combination of NODES, ZONES and REGIONS has its own directory.'

build: ## install build dependencies and build all binaries except the benchmarks
	@scripts/build

run: ## start 6 local nodes in 3 zones, with a prompt; Ctrl-C stops them and keeps their data
	@scripts/start dynamo-local $(FLAGS) $(if $(DATA),--data "$(DATA)")

tour: ## run the guided tour non-interactively on a temporary cluster
	@scripts/start dynamo-local --temporary --tour $(FLAGS)

bench: ## run benchmarks; without CASE= or PEER=, list the choices (flags: BENCH=)
	@scripts/bench $(or $(CASE),$(BAR),$(PEER)) $(if $(CASE)$(BAR)$(PEER),$(BENCH))

bench-lite: ## measure put and get throughput and latency on a temporary cluster
	@scripts/start dynamo-local --temporary --log-level warn $(FLAGS) -- dynamoctl bench-lite $(BENCH)

profile: ## record a perf flame graph of a node under load; PUTS=100 (%) TASKS=64 DURATION=20 (seconds)
	@PUTS=$(PUTS) TASKS=$(TASKS) DURATION=$(DURATION) scripts/profile $(if $(NODES),,--nodes 3) $(FLAGS)

check: ## check formatting, and run the unit and deterministic tests of crates changed since BASE=
	@scripts/check $(BASE)

test: ## test every part of the product; needs only what `make run` needs
	@scripts/test quick

test-all: ## run the whole suite, from lint to a kind cluster; needs root and other languages (docs/testing.md)
	@scripts/test

test-unit: ## run unit tests, property tests, simulations and multi-process tests on loopback
	@scripts/test quick logic unit

test-clients: ## test the Python, Go, TypeScript and Java clients against real nodes
	@scripts/test clients

test-processes: ## test crashes, network partitions, disk loss and linearizability on node processes; needs root
	@scripts/test processes

test-api: ## test the operator against a real kube-apiserver
	@scripts/test api

test-e2e: ## test installation, scaling, outages, drains, access and backups on a kind cluster
	@scripts/test e2e

test-release: ## publish an optimized release to a local registry, install it on kind, and upgrade to it
	@scripts/test release

test-monitoring: ## test the chart's alerts with recorded outages; builds Prometheus' promtool once
	@scripts/monitoring

test-mutants: ## run the mutation tests: check that the tests detect each injected bug
	@scripts/test mutants

test-ui: ## test the node's web page in Chromium
	@scripts/test ui

test-outside: ## test installing the binaries and building client applications without a checkout
	@scripts/test outside

soak: ## run soak tests with history checks: MINUTES=30 of faults, CHANGES=40 resizes; SEED=n replays
	@scripts/test soak

sim: ## run the simulator on new seeds for MINUTES=10; prints any failing seed and its run
	@scripts/setup && cargo run --profile simulation --bin dynamo-sim -- --minutes $(or $(MINUTES),10)

lint: ## check formatting, clippy, the scripts, the manual, the workflows, and the licences of crates
	@scripts/test lint

lint-clients: ## run the linters and type checkers of the Go, Python, TypeScript and Java code
	@scripts/test lint-clients

advisories: ## check the Rust dependencies against the RustSec advisory database; needs access to GitHub
	@scripts/setup advisories
	@"$(CACHE)/tools/bin/cargo-deny" --workspace check advisories

docs: ## build the manual as a searchable site in the cache, and check its links
	@scripts/docs

crates: ## package dynamoctl and its crates as an archive for `cargo install`
	@scripts/crates

images: ## build optimized container images of the node, operator, dynamoctl and dynamo-local
	@scripts/images

release: ## build, push and sign a release: REGISTRY=HOST/PATH; QUICK=1 skips optimization (docs/release.md)
	@scripts/release-publish --check
	@scripts/release-build
	@scripts/release-publish

release-build: ## first half of release: build the binaries and images for this machine's architecture
	@scripts/release-build

release-publish: ## second half of release: publish the builds of all architectures to REGISTRY
	@scripts/release-publish

compat: ## check the APIs of the clients and the .proto files against the last release
	@scripts/compat

cross-check: ## type-check the binaries for macOS
	@scripts/cross-check

kube-up: ## create a three-zone kind cluster with the operator installed
	@scripts/kube-up

kube-down: ## delete the kube-up cluster, including its volumes
	@e2e/kind/down dynamo

crds: ## regenerate crds/ and the chart's copy from the Rust types
	@scripts/start dynamo-operator crd --write

reference: ## regenerate docs/reference from the source
	@scripts/setup
	cargo build --bins --test compatible
	UPDATE_GENERATED=1 cargo test --test repository reference::

protos: ## regenerate proto/src/generated from the .proto files
	UPDATE_GENERATED=1 cargo test --test generated

clean: ## remove cached binaries and images; keep tools, clusters and the data of `make run`
	@scripts/clean
