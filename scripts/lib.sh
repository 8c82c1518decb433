# shellcheck shell=bash disable=SC2034 # The variables are used by the sourcing scripts.
# Sourced by every script in this directory: paths, logging, and cleanup of child processes on exit.

set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
CACHE=${DYNAMO_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/dynamo-kubernetes}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$CACHE/target}
# Overrides .cargo/config.toml, so that DYNAMO_CACHE moves all build output.
[[ -z ${DYNAMO_CACHE:-} ]] || export CARGO_BUILD_BUILD_DIR=${CARGO_BUILD_BUILD_DIR:-$DYNAMO_CACHE/build}
cd "$ROOT"

# If rustup does not have the toolchain of rust-toolchain.toml and cannot install it, use rustup's default.
# scripts/setup checks that the default is recent enough.
if [[ -z ${RUSTUP_TOOLCHAIN:-} ]] && ! rustc -V >/dev/null 2>&1 && DEFAULT_TOOLCHAIN=$(rustup default 2>/dev/null); then
    export RUSTUP_TOOLCHAIN=${DEFAULT_TOOLCHAIN%% *}
fi
# The host's Rust target triple. Empty if Rust is not installed yet.
HOST=$(rustc -vV 2>/dev/null | sed -n 's/^host: //p') || true
# Link the prebuilt RocksDB, or compile it if there is no prebuilt library for this target.
if [[ -z ${ROCKSDB_COMPILE:-} && -n $HOST ]] && ! grep -q "^$HOST"$'\t' storage/rocksdb/releases.tsv; then
    # This is a development build, and link-time optimization would add minutes to every binary and test.
    export ROCKSDB_COMPILE=1 CARGO_PROFILE_DIST_LTO=off
fi
# Optimized builds use a separate profile (Cargo.toml), so that switching does not invalidate the other build.
# PROFILE_DIR is Cargo's output directory for the profile, and BIN_DIR holds the binaries of scripts/build.
PROFILE=dev PROFILE_DIR=debug BIN_DIR=$CARGO_TARGET_DIR/release
[[ ${ROCKSDB_COMPILE:-} != 1 ]] || PROFILE=dist PROFILE_DIR=dist BIN_DIR=$CARGO_TARGET_DIR/dist
# The binaries that users receive. Each is also the name of its package and of an image.
RELEASE_BINARIES=(dynamo-node dynamo-operator dynamoctl dynamo-local)
KIND=$ROOT/e2e/kind
# The pinned tools that scripts/tools has installed.
TOOLS=$CACHE/tools/bin
# The environment of test builds. Test executables contain the paths of the binaries that they run, so these
# builds use the same target directory as a plain `cargo test`.
TEST_BUILD_ENV=(env -u CARGO_TARGET_DIR)

log() { printf '%s: %s\n' "${0##*/}" "$*" >&2; }
die() {
    log "error: $*"
    exit 1
}

# format_duration SECONDS: formats a duration as 1:05.
format_duration() { printf '%d:%02d' $(($1 / 60)) $(($1 % 60)); }

# Prints the script's leading comment as its usage text.
usage() { sed -n '2,/^[^#]/{/^# shellcheck/!s/^# \{0,1\}//p;}' "$0"; }

# Prints the workspace version.
version() { sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml; }

# copy_sources DIR [ARGUMENT...]: copies the working tree's tracked files into DIR, skipping deleted files.
# The arguments are passed to `git ls-files`.
copy_sources() {
    mkdir -p "$1"
    git ls-files -z "${@:2}" | tar -c --null --ignore-failed-read --warning=no-failed-read -T - | tar -x -C "$1"
}

# Prints the directory of Cargo's intermediate artifacts.
build_dir() { echo "${CARGO_BUILD_BUILD_DIR:-${CARGO_HOME:-$HOME/.cargo}/build/dynamo-kubernetes}"; }

# run_group COMMAND...: runs a long command in its own process group, so that a signal to this script can stop
# the whole group immediately. Bash would otherwise wait for the command before running the trap. stdin is
# /dev/null because a background group must not read from the terminal.
GROUP=
run_group() {
    local status=0
    set -m
    "$@" </dev/null &
    GROUP=$!
    set +m
    wait "$GROUP" || status=$?
    GROUP=
    return "$status"
}

# run_quietly COMMAND...: like run_group, but shows the output only if the command fails, and then exits.
run_quietly() {
    local output status=0
    output=$(mktemp)
    run_group "$@" >"$output" 2>&1 || status=$?
    ((status == 0)) || cat "$output" >&2
    rm -f "$output"
    ((status == 0)) || die "command failed: $*"
}

# stop_group [SECONDS]: sends SIGTERM to the group started by run_group, if any, and SIGKILL after SECONDS.
stop_group() {
    local group=$GROUP limit=${1:-5} start=$SECONDS
    [[ -n $group ]] || return 0
    GROUP=
    kill -TERM -- "-$group" 2>/dev/null || return 0
    while kill -0 -- "-$group" 2>/dev/null; do
        ((SECONDS - start < limit)) || {
            kill -KILL -- "-$group" 2>/dev/null || true
            return 0
        }
        sleep 0.1
    done
}

# Scripts that need more cleanup replace the EXIT trap.
trap 'stop_group 5' EXIT
# A signal can arrive twice, via the group and from the parent. Ignore the second so that cleanup completes.
trap 'trap "" INT TERM HUP; exit 130' INT
trap 'trap "" INT TERM HUP; exit 143' TERM HUP
