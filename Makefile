# What a user or developer of this project calls. `make help` lists it; .ci/ has what a line of make cannot hold.
# Everything compiled goes to ~/.cache/dynamo-kubernetes (or DYNAMO_CACHE, or CARGO_TARGET_DIR for the programs).

CACHE := $(or $(DYNAMO_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/dynamo-kubernetes)
export CARGO_TARGET_DIR ?= $(CACHE)/target

# Variables of `make run` and the flags that they become; what is not given is left to the program, or to the stored ring.
FLAGS = $(if $(NODES),--nodes $(NODES)) $(if $(ZONES),--zones $(ZONES)) $(if $(N),--factor $(N)) \
	$(if $(R),--read-quorum $(R)) $(if $(W),--write-quorum $(W)) $(if $(PARTITIONS),--partitions $(PARTITIONS)) \
	$(if $(DURABILITY),--durability $(DURABILITY)) $(if $(PORT),--port-base $(PORT)) $(if $(TLS),--tls)

.DEFAULT_GOAL := help
.PHONY: help build run tour bench bench-lite profile test test-unit test-clients test-processes test-api test-e2e test-monitoring test-outside soak sim lint crates images kube-up kube-down crds protos clean
# One recipe at a time: they use all processors themselves.
.NOTPARALLEL:

help: ## print this list
	@echo 'make TARGET [VARIABLE=VALUE...]'; echo
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / {printf "  %-14s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@echo
	@echo 'Variables of run, tour and bench-lite, with their defaults: NODES=6 ZONES=3 N=3 R= W= PARTITIONS=256 PORT=7700'
	@echo 'DURABILITY=every (or interval, one-of-n, buffered). TLS=1 gives the nodes certificates, and lets in only you.'
	@echo 'Only for run: DATA=<directory>. By default the data are in'
	@echo '~/.local/share/dynamo-kubernetes/local, where each combination of NODES and ZONES has a directory of its own.'

build: ## build all programs; first install what the build needs
	@.ci/build

run: ## start 6 nodes in 3 zones on this machine, with a prompt; Ctrl-C stops them, their data stay
	@.ci/start dynamo-local $(FLAGS) $(if $(DATA),--data "$(DATA)")

tour: ## run the guided tour without questions, on a cluster of its own that is removed afterwards
	@.ci/start dynamo-local --temporary --tour $(FLAGS)

bench: ## measure what an operation costs, here and in other stores; alone, it lists the choices for PEER=, BAR= and BENCH=
	@.ci/bench $(or $(BAR),$(PEER)) $(if $(BAR)$(PEER),$(BENCH))

bench-lite: ## measure puts and gets per second, and latencies, on a cluster of its own that is removed afterwards
	@.ci/start dynamo-local --temporary --log-level warn $(FLAGS) -- dynamoctl bench-lite $(BENCH)

profile: ## make a flame graph of one node under load, with perf; PUTS=100 (percent) TASKS=64 DURATION=20 (seconds)
	@PUTS=$(PUTS) TASKS=$(TASKS) DURATION=$(DURATION) .ci/profile $(if $(NODES),,--nodes 3) $(FLAGS)

test: ## run the tests that CI runs, from lint to Kubernetes in containers; allow 30 minutes, or 75 on a new machine
	@.ci/test

test-unit: ## run the tests that need only this machine: units, properties, real processes on loopback
	@.ci/test unit logic

test-clients: ## test the clients in Python, Go, TypeScript and Java on real nodes
	@.ci/test clients

test-processes: ## test node processes that are killed, cut off from the network, or lose their disks; needs root
	@.ci/test processes

test-api: ## test the operator against a real kube-apiserver
	@.ci/test api

test-e2e: ## test installation, scaling, outages, drains, access and backups on a temporary Kubernetes in containers (kind)
	@.ci/test e2e

test-monitoring: ## test the chart's alerts with recorded outages; builds Prometheus' promtool once
	@.ci/monitoring

test-outside: ## test what users build without a checkout: dynamoctl, a Rust client, and clients in other languages
	@.ci/test outside

soak: ## run long random tests, then check the history: seeds, MINUTES=30 of faults, CHANGES=40 of size; SEED=n repeats them
	@.ci/test soak

sim: ## run the simulator on new seeds for MINUTES=10; it prints a seed that fails, and shows its run
	@.ci/start dynamo-sim --minutes $(or $(MINUTES),10)

lint: ## check formatting and clippy; with cargo-deny installed, also licences, bans and sources
	@.ci/test lint

crates: ## pack dynamoctl and its crates into one archive, from which cargo installs it anywhere
	@.ci/crates

images: ## build container images of node, operator, dynamoctl and dynamo-local, with RocksDB compiled for speed
	@.ci/images

kube-up: ## create a Kubernetes cluster of three zones in containers (kind), with the operator installed
	@.ci/kube-up

kube-down: ## remove the cluster of kube-up, volumes included
	@e2e/kind/down dynamo

crds: ## rewrite crds/ and the chart's copy from the Rust types
	@.ci/start dynamo-operator crd --write

protos: ## rewrite proto/src/generated from the .proto files
	UPDATE_GENERATED=1 cargo test --release --workspace --test generated

clean: ## remove compiled programs and images from the cache; tools, clusters and the data of `make run` stay
	cargo clean
	rm -rf "$(CACHE)/images"
