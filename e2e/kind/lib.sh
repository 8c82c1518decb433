# shellcheck shell=bash
# Sourced by every script in this directory: cache layout, logging, locks, the container engine, cluster
# names.

set -euo pipefail

HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
CACHE=${DYNAMO_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/dynamo-kubernetes}
KUBE=$CACHE/kube
BIN=$KUBE/bin # symlink to the current set of tools

BASE_IMAGE=dynamo-base:debian12

say() { printf '%s: %s\n' "${0##*/}" "$*" >&2; }
die() {
    say "error: $*"
    exit 1
}

# need COMMAND PACKAGE: exits with an installation hint if the command is missing.
need() { command -v "$1" >/dev/null || die "needs the command '$1'; install it (Debian: apt-get install $2)"; }

# step DESCRIPTION COMMAND...: runs the command and prints its duration. Shows its output only on failure.
step() {
    local what=$1 began=$SECONDS log status
    shift
    log=$(mktemp)
    # Not `|| status=$?`, which would disable errexit in the subshell.
    set +e
    (
        set -e
        "$@"
    ) >"$log" 2>&1 </dev/null
    status=$?
    set -e
    if ((status)); then
        tail -n 40 "$log" >&2
        rm -f "$log"
        die "step failed: '$what' (status $status after $((SECONDS - began)) s); see the output above"
    fi
    rm -f "$log"
    say "$what ($((SECONDS - began)) s)"
}

# --foreground lets Ctrl-C reach the command.
timeout() { command timeout --foreground "$@"; }

# lock NAME SECONDS: takes an exclusive lock per name and user, held until this process exits.
lock() {
    need flock util-linux
    mkdir -p "$KUBE"
    exec {LOCK_FD}>"$KUBE/$1.lock"
    flock -n "$LOCK_FD" && return
    say "another process holds $KUBE/$1.lock, waiting for it (at most $2 s)"
    flock -w "$2" "$LOCK_FD" || die "waited $2 s for $KUBE/$1.lock; see who holds it with 'fuser -v $KUBE/$1.lock'"
}

digest() { sha256sum | cut -c1-16; }

# The cache key of the tools: a hash of their dependencies, the build script and the architecture.
tools_key() { cat "$HERE"/tools/go.{mod,sum} "$HERE/tools/coredns/main.go" "$HERE/build-tools" <(uname -sm) | digest; }

# ---- Packages and privileges

# packages COMMAND=PACKAGE...: installs the packages of missing commands, or exits if it cannot.
packages() {
    local pair missing=()
    for pair in "$@"; do command -v "${pair%%=*}" >/dev/null || missing+=("${pair#*=}"); done
    ((${#missing[@]})) || return 0
    [[ $(id -u) == 0 ]] && command -v apt-get >/dev/null ||
        die "needs the Debian packages ${missing[*]}; install them, or run this as root on Debian, or start a Docker engine that can pull images"
    step "installed ${missing[*]}" apt_install "${missing[@]}"
}

apt_install() {
    export DEBIAN_FRONTEND=noninteractive
    timeout 600 apt-get install -y --no-install-recommends "$@" && return
    timeout 300 apt-get update
    timeout 600 apt-get install -y --no-install-recommends "$@"
}

# Succeeds if this process lacks CAP_SYS_RESOURCE (24), which sandboxes commonly drop. Such a process cannot
# start containers that request all capabilities.
lacks_sys_resource() {
    local bounding
    bounding=$(awk '/^CapBnd/ {print $2}' /proc/self/status)
    ((((0x$bounding >> 24) & 1) == 0))
}

# ---- The container engine

ENGINE_RUN=/run/dynamo-kind # socket, pid, scratch of the private engine
ENGINE_SOCKET=$ENGINE_RUN/docker.sock

# Prints the PID of the private engine, if it is running.
engine_pid() {
    local pid
    pid=$(cat "$ENGINE_RUN/dockerd.pid" 2>/dev/null) || return 1
    [[ $(tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline") == *dockerd*"$ENGINE_SOCKET"* ]] && echo "$pid"
}

engine_answers() { [[ -n $(timeout 10 docker version --format '{{.Server.Version}}' 2>/dev/null) ]]; }

# Points `docker` and kind to the private engine if it is running, otherwise to the user's engine. Fails if
# the engine does not respond.
engine_find() {
    local folder
    # Prefer the distribution's client, whose version matches the engine's.
    for folder in /usr/bin "$(dirname "$(command -v docker || echo /usr/bin/docker)")"; do
        [[ -x $folder/docker ]] && PATH=$folder:$PATH && break
    done
    command -v docker >/dev/null || return 1
    if engine_pid >/dev/null; then
        export DOCKER_HOST=unix://$ENGINE_SOCKET
        unset DOCKER_CONTEXT
    fi
    engine_answers
}

engine_need() { engine_find || die "no container engine is reachable; start one, or run $HERE/engine start as root"; }

# ---- Clusters

NAME_LABEL=io.x-k8s.kind.cluster

kubeconfig() { echo "$KUBE/$1.kubeconfig"; }
k() { "$BIN/kubectl" --kubeconfig "$KUBECONFIG" --request-timeout=10s "$@"; }

# cluster NAME: selects the cluster for subsequent commands by exporting KUBECONFIG.
cluster() {
    [[ $1 =~ ^[a-z0-9][a-z0-9-]*$ ]] || die "invalid cluster name '$1': use lowercase letters, digits and dashes"
    KUBECONFIG=$(kubeconfig "$1")
    export KUBECONFIG
}
cluster_need() {
    engine_need
    cluster "$1"
    [[ -s $KUBECONFIG && -n $(nodes "$1") ]] || die "cluster '$1' not found; create it with $HERE/up $1"
}

nodes() { docker ps -a --filter "label=$NAME_LABEL=$1" --format '{{.Names}}' | sort; }

# Prints one line per Kubernetes node: name, address, pod CIDR, zone (or -).
topology() {
    k get nodes -o go-template='{{range .items}}{{.metadata.name}}{{range .status.addresses}}{{if eq .type "InternalIP"}} {{.address}}{{end}}{{end}} {{or .spec.podCIDR "-"}} {{or (index .metadata.labels "topology.kubernetes.io/zone") "-"}}{{"\n"}}{{end}}'
}

# eventually SECONDS DESCRIPTION COMMAND...: retries the command until it succeeds or SECONDS have passed.
eventually() {
    local limit=$1 what=$2 began=$SECONDS
    shift 2
    until "$@" >/dev/null 2>&1; do
        ((SECONDS - began < limit)) || die "waited $limit s until $what; tried: $*"
        sleep 0.5
    done
}
