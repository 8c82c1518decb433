# shellcheck shell=bash disable=SC2034 # The variables are used by the sourcing scripts.
# Sourced by the `test` script of each client: paths, counting, and the conformance vectors.

set -uo pipefail

clients=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cache=${DYNAMO_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/dynamo-kubernetes}/clients
# `clients/python/test install` creates this interpreter's virtual environment.
python=$cache/python/bin/python
scratch=$(mktemp -d)
passed=0 failed=0
background_names=() background_pids=()

clean_up() {
    # `kill` fails if there are no jobs, which would abort a script that uses `set -e`.
    # shellcheck disable=SC2046
    kill $(jobs -p) 2>/dev/null || true
    rm -rf "$scratch"
}
trap clean_up EXIT

# check NAME COMMAND...: counts the command as one test. Shows its output only if it fails.
check() {
    "${@:2}" >"$scratch/log" 2>&1
    record "$1" $? "$scratch/log"
}

# check_in_background NAME COMMAND...: like check, but `finish` collects the result.
check_in_background() {
    "${@:2}" >"$scratch/log.${#background_pids[@]}" 2>&1 &
    background_names+=("$1") background_pids+=($!)
}

record() { # NAME STATUS LOG
    if (($2 == 0)); then
        ((++passed))
    else
        cat "$3"
        printf '\n%s failed\n' "$1"
        ((++failed))
    fi
    return "$2"
}

# count_tests STATUS PASSED FAILED: adds the result of a test runner. A runner that crashed, or that ran no
# test, counts as one failure.
count_tests() {
    local status=$1 good=${2:-0} bad=${3:-0}
    ((bad > 0 || (status == 0 && good > 0))) || bad=1
    ((passed += good, failed += bad))
}

# Runs clients/conformance/run.py with these arguments, in place of the calling process.
exec_vectors() {
    # Otherwise gRPC logs a line whenever a mock node stops.
    export GRPC_VERBOSITY=ERROR
    "$clients/python/test" install && exec "$python" -B "$clients/conformance/run.py" "$@"
}

# Prints a digest of the names and contents of the files below these paths.
digest() {
    find "$@" -type f -not -path '*/__pycache__/*' -print0 | sort -z | xargs -0 sha256sum | sha256sum
}

# Waits for the background checks, prints the totals and exits.
finish() {
    local index
    for index in "${!background_pids[@]}"; do
        wait "${background_pids[index]}"
        record "${background_names[index]}" $? "$scratch/log.$index"
    done
    echo "$passed passed, $failed failed"
    exit $((failed > 0))
}
