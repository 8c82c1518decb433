# shellcheck shell=bash disable=SC2034 # The variables are used by the sourcing scripts.
# Sourced by every script in this directory: cache layout, logging, locks, the container engine, cluster
# names.

set -euo pipefail

SCRIPT_DIR=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
CACHE=${DYNAMO_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/dynamo-kubernetes}
KUBE_CACHE=$CACHE/kube
BIN=$KUBE_CACHE/bin # symlink to the tools of scripts/tools

# The tools that a composed node image contains.
NODE_TOOLS=(kubectl kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubeadm kubelet etcd
    coredns local-path-provisioner)

# The base of the project's images, and the versions of its glibc and libstdc++.
BASE_IMAGE=dynamo-base:debian13
BASE_GLIBC=2.41
BASE_LIBSTDCXX=6.0.33

log() { printf '%s: %s\n' "${0##*/}" "$*" >&2; }
die() {
    log "error: $*"
    exit 1
}

# require_command COMMAND PACKAGE: exits with an installation hint if the command is missing.
require_command() { command -v "$1" >/dev/null || die "command '$1' not found; install it (Debian: apt-get install $2)"; }

# step DESCRIPTION COMMAND...: runs the command and prints its duration. Shows its output only on failure.
step() {
    local description=$1 started=$SECONDS output status
    shift
    output=$(mktemp)
    # Not `|| status=$?`, which would disable errexit in the subshell.
    set +e
    (
        set -e
        "$@"
    ) >"$output" 2>&1 </dev/null
    status=$?
    set -e
    if ((status)); then
        tail -n 40 "$output" >&2
        rm -f "$output"
        die "step failed: '$description' (status $status after $((SECONDS - started)) s); see the output above"
    fi
    rm -f "$output"
    log "$description ($((SECONDS - started)) s)"
}

# --foreground lets Ctrl-C reach the command.
timeout() { command timeout --foreground "$@"; }

# lock NAME SECONDS: takes an exclusive lock per name and user, held until this process exits.
lock() {
    require_command flock util-linux
    mkdir -p "$KUBE_CACHE"
    exec {LOCK_FD}>"$KUBE_CACHE/$1.lock"
    flock -n "$LOCK_FD" && return
    log "another process holds $KUBE_CACHE/$1.lock, waiting for it (at most $2 s)"
    flock -w "$2" "$LOCK_FD" || die "waited $2 s for $KUBE_CACHE/$1.lock; find the holder with 'fuser -v $KUBE_CACHE/$1.lock'"
}

digest() { sha256sum | cut -c1-16; }

# ---- Packages and privileges

# openSUSE has an apt-get that wraps zypper.
has_apt() { command -v apt-get >/dev/null && command -v dpkg >/dev/null; }
can_install_packages() { [[ $(id -u) == 0 ]] && has_apt; }

# ensure_packages COMMAND=PACKAGE...: installs the packages of missing commands, or exits if it cannot. An
# absolute path in place of COMMAND can name any file.
ensure_packages() {
    local pair missing=()
    for pair in "$@"; do
        [[ $pair == /* && -e ${pair%%=*} ]] || command -v "${pair%%=*}" >/dev/null || missing+=("${pair#*=}")
    done
    ((${#missing[@]})) || return 0
    if ! can_install_packages; then
        die "missing Debian packages: ${missing[*]}; install them, or run this as root on Debian, or start a Docker engine that can pull images"
    fi
    step "installed ${missing[*]}" apt_install "${missing[@]}"
}

apt_install() {
    export DEBIAN_FRONTEND=noninteractive
    # Another test tier may be installing packages too.
    local arguments=(-o DPkg::Lock::Timeout=300 install -y --no-install-recommends "$@")
    timeout 600 apt-get "${arguments[@]}" && return
    # An interrupted installation blocks all later ones.
    timeout 300 dpkg --configure --pending || true
    timeout 300 apt-get update
    timeout 600 apt-get "${arguments[@]}"
}

# Succeeds if this process lacks CAP_SYS_RESOURCE (24), which sandboxes commonly drop. Such a process cannot
# start containers that request all capabilities.
lacks_sys_resource() {
    local bounding
    bounding=$(awk '/^CapBnd/ {print $2}' /proc/self/status)
    ((((0x$bounding >> 24) & 1) == 0))
}

# ---- The container engine

ENGINE_RUN=/run/dynamo-kind # the private engine's socket, PID file and runtime state
ENGINE_SOCKET=$ENGINE_RUN/docker.sock

# Prints the PID of the private engine, if it is running.
engine_pid() {
    local pid
    pid=$(cat "$ENGINE_RUN/dockerd.pid" 2>/dev/null) || return 1
    [[ $(tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline") == *dockerd*"$ENGINE_SOCKET"* ]] && echo "$pid"
}

is_engine_responding() { [[ -n $(timeout 10 docker version --format '{{.Server.Version}}' 2>/dev/null) ]]; }

# Points `docker` and kind to the private engine if it is running, otherwise to the user's engine. Fails if
# the engine does not respond.
connect_engine() {
    # Prefer the distribution's client, whose version matches the engine's.
    [[ ! -x /usr/bin/docker || :$PATH: != *:/usr/bin:* ]] || PATH=/usr/bin:$PATH
    command -v docker >/dev/null || return 1
    if engine_pid >/dev/null; then
        export DOCKER_HOST=unix://$ENGINE_SOCKET
        unset DOCKER_CONTEXT
    fi
    is_engine_responding
}

require_engine() { connect_engine || die "no container engine is reachable; start one, or run $SCRIPT_DIR/engine start as root"; }

# ---- Clusters

CLUSTER_LABEL=io.x-k8s.kind.cluster

kubeconfig() { echo "$KUBE_CACHE/$1.kubeconfig"; }
k() { "$BIN/kubectl" --kubeconfig "$KUBECONFIG" --request-timeout=10s "$@"; }

# select_cluster NAME: selects the cluster for subsequent commands by exporting KUBECONFIG.
select_cluster() {
    [[ $1 =~ ^[a-z0-9][a-z0-9-]*$ ]] || die "invalid cluster name '$1': use lowercase letters, digits and dashes"
    KUBECONFIG=$(kubeconfig "$1")
    export KUBECONFIG
}
require_cluster() {
    require_engine
    select_cluster "$1"
    [[ -s $KUBECONFIG && -n $(list_nodes "$1") ]] || die "cluster '$1' not found; create it with $SCRIPT_DIR/up $1"
}

registry_container() { echo "$1-registry"; }
list_nodes() { docker ps -a --filter "label=$CLUSTER_LABEL=$1" --format '{{.Names}}' | sort; }

# Prints one line per Kubernetes node: name, address, pod CIDR, zone (or -).
topology() {
    k get nodes -o go-template='{{range .items}}{{.metadata.name}}{{range .status.addresses}}{{if eq .type "InternalIP"}} {{.address}}{{end}}{{end}} {{or .spec.podCIDR "-"}} {{or (index .metadata.labels "topology.kubernetes.io/zone") "-"}}{{"\n"}}{{end}}'
}

# eventually SECONDS DESCRIPTION COMMAND...: retries the command until it succeeds or SECONDS have passed.
eventually() {
    local timeout_s=$1 description=$2 started=$SECONDS
    shift 2
    until "$@" >/dev/null 2>&1; do
        ((SECONDS - started < timeout_s)) || die "timed out after $timeout_s s waiting until $description; command: $*"
        sleep 0.5
    done
}

# The tests run about 50 pods on four nodes, and each pod and node daemon uses inotify instances. kind
# recommends this limit (https://kind.sigs.k8s.io/docs/user/known-issues/).
INOTIFY_INSTANCES=512
