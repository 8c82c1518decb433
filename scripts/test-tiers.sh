# shellcheck shell=bash
# Sourced by scripts/test: the contents of each tier. scripts/test-steps.sh has the steps.

# nextest filters (https://nexte.st/docs/filtersets/) that assign each Rust test to exactly one tier.
# `make test` omits the tests that explore many states or seeds.
QUICK_TESTS='
    ((kind(lib) | kind(bin)) - (package(dynamo-core) & test(/::exhaustive_/)))
    | binary(=compatible) | binary(=generated) | binary(=power) | binary(=repository)
    | (binary(=protocol) - test(/^restore::exhaustive_/))
    | (binary(=operator) - test(/^simulated::(crash|events|faults|idle_load)::/))
    | (binary(=operator) & test(/^simulated::crash::scale_out_/))
    | (binary(=simulation) & test(/^(requests::|cluster::(conditional::|seeds::histories_))/) - test(/_random_/)
        - test(/^requests::ageing::.*_regions$/) - test(/^requests::single_faults::.*(_of_six::|_replaced$)/)
        - test(/^requests::late_attempts::.*long_/))
    | (binary(=processes) & test(/^(quick_start::|released::|rings::(data_survives_|zone_crash_))/))'
QUICK_TARGETS=(--lib --bins --test={compatible,generated,operator,power,processes,protocol,repository,simulation})
DETERMINISTIC_TESTS='
    package(dynamo-core) | package(dynamo-sim) | binary(=cost) | binary(=operator) | binary(=power)'
ROOT_TESTS='binary(=faults) & test(/^namespaces::/)'

# The nextest profile of timing-dependent tests.
TIMED=default
# The commit that the upgrade tests start from.
LAST_RELEASE=32d10815

tier_quick() {
    prepare "$KIND/build-tools" helm >/dev/null || return
    build "${RELEASE_BINARIES[@]}" || return
    nextest "Rust tests" "$TIMED" "${QUICK_TARGETS[@]}" --filterset "$QUICK_TESTS"
}

tier_lint() {
    step scripts/docs --check
    step scripts/version --check
    step scripts/test-setup
    step scripts/test-ci
    step "$KIND/test-preflight"
    step cargo fmt --all --check
    step check_shell_scripts
    # With tests, the node has its fault hooks. Cargo's --all-targets omits the targets with `test = false`.
    clippy --workspace --all-targets
    clippy --workspace --test={api_server,garage,garbage,kubernetes,languages,large_cluster,mutants,outside,soak}
    # The node as it is released.
    clippy --workspace --bin dynamo-node
    # Omits advisories (`make advisories`): they need GitHub, and a new one would fail an unrelated change.
    step "$TOOLS/cargo-deny" --workspace check bans licenses sources
    step "$TOOLS/actionlint" -shellcheck="$TOOLS/shellcheck" -pyflakes= .github/workflows/*.yml
}

check_shell_scripts() {
    # Scripts have a shebang, and sourced files a directive, in their first line.
    git grep --untracked -nE '^(#!.*\b(ba)?sh$|# shellcheck shell=)' | sed -n 's/:1:.*//p' |
        xargs "$TOOLS/shellcheck" --external-sources --source-path=SCRIPTDIR
}

tier_lint_clients() {
    local directory
    for directory in clients/{python,go,typescript,java} bench; do script_test "$directory/test" lint; done
    script_test testing/linearizability/test lint
    step check_go_format e2e/kind/tools
}

check_go_format() { gofmt -d "$1" | diff - /dev/null; }

tier_logic() {
    prepare "$KIND/build-tools" helm >/dev/null || return
    build "${RELEASE_BINARIES[@]}" || return
    # Timing-dependent tiers run concurrently, so these tests get only idle CPU time. The kernel divides CPU time
    # among sessions first (https://man7.org/linux/man-pages/man7/sched.7.html, "The autogroup feature").
    # shellcheck disable=SC2034 # Read by `nextest`.
    local PRIORITY=(setsid --wait bash -c '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec nice -n 19 "$@"' idle)
    nextest "Rust tests" untimed --lib --test={cost,operator,power,protocol,simulation} \
        --filterset "($DETERMINISTIC_TESTS) - ($QUICK_TESTS)"
}

tier_unit() {
    build "${RELEASE_BINARIES[@]}" || return
    nextest "Rust tests" "$TIMED" --filterset "not (($QUICK_TESTS) | ($DETERMINISTIC_TESTS) | ($ROOT_TESTS))"
    cargo_test 15m --doc
}

tier_clients() {
    build dynamo-node dynamo-local dynamoctl dynamo-vectors || return
    script_test scripts/clients
    script_test bench/test go
}

tier_processes() {
    build dynamo-local dynamo-node dynamoctl || return
    nextest "Rust tests" "$TIMED" --test faults --filterset "$ROOT_TESTS"
    script_test e2e/quickstart local
    script_test e2e/quickstart guides
    script_test testing/linearizability/test
}

tier_api() { prepare "$KIND/build-tools" api >/dev/null && cargo_test 15m --test api_server; }

tier_e2e() {
    create_cluster || return
    script_test e2e/quickstart kubernetes "$CLUSTER"
    [[ -z ${DYNAMO_TEST_FULL:-} ]] || script_test e2e/quickstart production "$CLUSTER"
    on_kind kubernetes
    # Even an idle cluster takes CPU time from the later tiers.
    is_compiling || delete_cluster
}

tier_bench() {
    build dynamo-node dynamo-local dynamoctl || return
    # kvbench shares no build with the other tests, and its tests measure nothing.
    local PROFILE=${PROFILE/dev/unoptimized}
    prepare "${TEST_BUILD_ENV[@]}" cargo build --profile "$PROFILE" --package dynamo-benches || return
    nextest kvbench "$TIMED" --package dynamo-benches
    KVBENCH=$ROOT/target/$PROFILE/kvbench script_test bench/test ycsb
}

tier_seeds() {
    build dynamo-sim || return
    script_test scripts/seeds
}

tier_mutants() {
    build dynamo-node || return
    # Builds the plans and the other tests. scripts/mutants runs them.
    ! is_compiling || { cargo_test 0 --tests && cargo_test 0 --test mutants; }
    script_test scripts/mutants
}

tier_ui() { script_test node node/ui/test/run.mjs "$RUN/screenshots"; }

tier_outside() {
    build "${RELEASE_BINARIES[@]}" || return
    # No timeout, because one test compiles RocksDB.
    nextest "Rust tests" untimed --test outside --test languages
}

tier_release() {
    local -x DYNAMO_RELEASED_COMMIT=$LAST_RELEASE DYNAMO_RELEASED=$CACHE/releases/$LAST_RELEASE
    local -x DYNAMO_REGISTRY DYNAMO_BASE_IMAGE SSL_CERT_FILE=${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt}
    # Only a quick release builds the base image with this machine's libraries.
    [[ -n ${QUICK:-} ]] || DYNAMO_BASE_IMAGE=dynamo-base:debian13
    prepare testing/linearizability/build-release "$LAST_RELEASE" "$DYNAMO_RELEASED" || return
    create_cluster && start_registry && script_test e2e/quickstart release "$CLUSTER" || return
    kind_test kubernetes older_release_is_upgraded
    is_compiling || delete_cluster
}

tier_upgrade() {
    local -x DYNAMO_RELEASED_COMMIT=$LAST_RELEASE DYNAMO_RELEASED=$CACHE/releases/$LAST_RELEASE
    prepare testing/linearizability/build-release "$LAST_RELEASE" "$DYNAMO_RELEASED" || return
    create_cluster && on_kind kubernetes older_release_is_upgraded
    is_compiling || delete_cluster
}

tier_soak() {
    export SOAK_MINUTES=${MINUTES:-30} SOAK_CHANGES=${CHANGES:-40} SOAK_SEED=${SEED:-}
    [[ $SOAK_MINUTES =~ ^[0-9]+$ ]] || die "MINUTES is '$SOAK_MINUTES' but must be a number"
    [[ $SOAK_CHANGES =~ ^[0-9]+$ ]] || die "CHANGES is '$SOAK_CHANGES' but must be a number"
    local -x DYNAMO_TEST_FULL=1
    local TIMED=untimed
    tier_quick
    tier_logic
    tier_unit
    tier_mutants
    script_test clients/python/test -m long
    script_test clients/go/test long
    script_test bench/test
    PUTS=200000 tier_processes
    script_test testing/linearizability/test soak
    tier_api
    tier_bench
    OVERLOAD_S=60 nextest overload untimed --test processes overload::
    nextest garbage untimed --test garbage
    nextest large_cluster untimed --test large_cluster --no-capture
    # With an empty target directory, `make tour` uses the unoptimized binaries of a first `make run`.
    step env CARGO_TARGET_DIR="$RUN/first-run" make tour
    tier_upgrade
    create_cluster || return
    script_test e2e/quickstart production "$CLUSTER"
    on_kind kubernetes
    on_kind soak
}
