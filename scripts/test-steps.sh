# shellcheck shell=bash
# Sourced by scripts/test: the steps that tiers consist of.
#
# A tier's function is called twice: with PHASE=compile to install tools and build, and then with PHASE=run.
# Each step acts in its own phase, and records its time, its test counts and its failure in $RUN/$TIER.*. A tier
# therefore continues after a failed step, unless it checks the status.

# TMPDIR and TEST_RUN let cleanup find the temporary files and leaked processes of tests.
TEST_ENV=(env "TMPDIR=$RUN/tmp" "TEST_RUN=$RUN" "DYNAMO_BINARIES=$BIN_DIR")
# A command that wraps nextest.
PRIORITY=()
# Not the cluster of `make kube-up`, which may be in use.
CLUSTER=dynamo-test

is_compiling() { [[ $PHASE == compile ]]; }

# timed NAME COMMAND...: runs a command as the step NAME, and fails the tier if the command fails.
timed() {
    local name=${1//"$ROOT/"/} start=$SECONDS status=0
    run_group "${@:2}" || status=$?
    printf '%s\t%s\t%s\n' "${name//"$TOOLS/"/}" "$PHASE" $((SECONDS - start)) >>"$RUN/$TIER.steps"
    ((status == 0)) || echo "$name" >>"$RUN/$TIER.errors"
    return "$status"
}

# prepare COMMAND...: installs or builds something.
prepare() { ! is_compiling || timed "$*" "$@"; }

# build BINARY...: builds binaries into $BIN_DIR.
build() { ! is_compiling || timed scripts/build scripts/build "$@"; }

# step COMMAND...: runs a check.
step() { is_compiling || timed "$*" "$@"; }

# clippy ARGUMENT...: lints Rust code. It counts as compile time, but a finding does not stop the tier. Clippy
# does not run through .cargo/rustc-wrapper, but checks everything again when CLIPPY_CONF_DIR names another
# checkout.
clippy() {
    is_compiling || PHASE=compile timed "cargo clippy $*" env CLIPPY_CONF_DIR="$ROOT" \
        cargo clippy --profile "$PROFILE" --keep-going "$@" -- -D warnings
}

# logged COMMAND...: runs a test command, and copies its output to $RUN/$TIER.log. The command does not write to
# a pipe, which a leaked child would keep open.
logged() {
    : >"$RUN/$TIER.log"
    (
        pid=$BASHPID
        tail --pid="$pid" --follow --sleep-interval=0.1 --lines=+1 "$RUN/$TIER.log" &
        exec "${TEST_ENV[@]}" "$@" >>"$RUN/$TIER.log" 2>&1
    ) | cat
}

# nextest NAME PROFILE ARGUMENT...: builds or runs Rust tests, with a profile of .config/nextest.toml.
nextest() {
    local report=target/nextest/$2/junit.xml tests=0 failures=0 errors=0
    local command=("$TOOLS/cargo-nextest" nextest run --profile "$2" --color never --cargo-profile "$PROFILE" "${@:3}")
    if is_compiling; then
        timed "$1" "${TEST_BUILD_ENV[@]}" "${command[@]}" --no-run
        return
    fi
    rm -f "$report"
    timed "$1" "${TEST_ENV[@]}" "${TEST_BUILD_ENV[@]}" "${PRIORITY[@]}" "${command[@]}" --test-threads $((2 * $(nproc)))
    [[ -f $report ]] || return
    read -r tests failures errors < <(sed -n 's/^<testsuites .* tests="\([0-9]*\)" failures="\([0-9]*\)" errors="\([0-9]*\)".*/\1 \2 \3/p' "$report")
    echo "$((tests - failures - errors)) $((failures + errors))" >>"$RUN/$TIER.counts"
}

# cargo_test TIMEOUT ARGUMENT...: builds or runs tests that nextest cannot run: doctests, or a binary whose
# tests share a server or cluster within one process.
cargo_test() {
    local timeout=$1 runner=CARGO_TARGET_${HOST^^}_RUNNER name="cargo test ${*:2}"
    if is_compiling; then
        # Doctests are compiled when they run.
        [[ $2 == --doc ]] || timed "$name" "${TEST_BUILD_ENV[@]}" cargo test --profile "$PROFILE" --no-run "${@:2}"
        return
    fi
    [[ -z ${DYNAMO_TEST_FULL:-} ]] || timeout=0
    # As cargo's runner, the timeout excludes build time. --foreground keeps the test in the process group.
    timed "$name" logged "${TEST_BUILD_ENV[@]}" "${runner//-/_}=timeout --verbose --foreground --kill-after=5 $timeout" \
        cargo test --profile "$PROFILE" --no-fail-fast "${@:2}"
    awk '/^test result: / {print $4, $6}' "$RUN/$TIER.log" >>"$RUN/$TIER.counts"
}

# script_test COMMAND...: runs a script whose last line starts with `N passed, M failed`.
script_test() {
    ! is_compiling || return 0
    timed "$*" logged env PATH="$BIN_DIR:$PATH" "$@"
    sed -n '$s/^\([0-9]*\) passed, \([0-9]*\) failed\(,.*\)\?$/\1 \2/p' "$RUN/$TIER.log" >>"$RUN/$TIER.counts"
}

# Prepares the tools and the node image of the kind cluster, or creates the cluster.
create_cluster() {
    touch "$RUN/cluster-created"
    prepare "$KIND/engine" start && prepare "$KIND/build-tools" kind kubectl helm >/dev/null &&
        prepare "$KIND/node-image" >/dev/null && step "$KIND/up" "$CLUSTER" >"$RUN/kubeconfig"
}

# Also stops the private container engine.
delete_cluster() {
    [[ -e $RUN/cluster-created ]] || return 0
    "$KIND/down" "$CLUSTER" || log "could not delete the cluster $CLUSTER; try $KIND/down $CLUSTER"
    rm -f "$RUN/cluster-created"
}

# Starts an empty registry for the kind cluster. Sets DYNAMO_REGISTRY, and adds its certificate to SSL_CERT_FILE.
start_registry() {
    ! is_compiling || return 0
    step "$KIND/registry" "$CLUSTER" "$RUN/registry.pem" >"$RUN/registry" || return
    # Builds also download from public servers.
    cat "$SSL_CERT_FILE" >>"$RUN/registry.pem"
    # shellcheck disable=SC2034 # The tier exports it.
    DYNAMO_REGISTRY=$(<"$RUN/registry")/dynamo
    SSL_CERT_FILE=$RUN/registry.pem
}

# on_kind TEST [FILTER]: like kind_test, but first builds the development images and loads them onto the cluster.
on_kind() {
    if is_compiling; then
        prepare scripts/images --quick --faults || return
    else
        # An earlier step may have built other images with the same tags.
        step scripts/images --quick --faults || return
        timed "load the images" "$KIND/load" "$CLUSTER" "$CACHE"/images/{dynamo-node,dynamo-node-faults,dynamo-operator,dynamoctl}.tar || return
    fi
    kind_test "$@"
}

# kind_test TEST [FILTER]: builds or runs a test binary from e2e/tests on the kind cluster.
kind_test() {
    if is_compiling; then
        cargo_test 40m --test "$@"
        return
    fi
    step "$KIND/engine" env >"$RUN/engine.env" || return
    local -x KUBECONFIG DYNAMO_CLUSTER=$CLUSTER PATH=$PATH
    KUBECONFIG=$(tail -n 1 "$RUN/kubeconfig")
    # shellcheck disable=SC1091
    source "$RUN/engine.env"
    PATH=$CACHE/kube/bin:$BIN_DIR:$PATH
    cargo_test 40m --test "$@"
}
