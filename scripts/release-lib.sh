# shellcheck shell=bash disable=SC2034 # The variables are used by the sourcing scripts.
# Sourced by scripts/release-build and scripts/release-publish.

[[ ${QUICK:-} == @(|1) ]] || { echo "${0##*/}: error: QUICK must be 1 or unset" >&2 && exit 2; }
[[ -n ${QUICK:-} ]] || export ROCKSDB_COMPILE=1
# shellcheck source=lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

VERSION=$(version)
RELEASES=$(realpath --canonicalize-missing "${RELEASES:-$CACHE/release}")
# Has one subdirectory per architecture.
BUILDS=$RELEASES/build

# Prints what the builds of all architectures in one release must have in common.
build_id() { echo "$VERSION $(git rev-parse HEAD) $([[ -n ${QUICK:-} ]] && echo quick || echo optimized)"; }

# Fails unless the checkout can be released. Only a quick release may contain uncommitted changes.
check_checkout() {
    scripts/version --check
    [[ -z ${TAG:-} || $TAG == "v$VERSION" ]] || die "the tag is $TAG, but the version in Cargo.toml is $VERSION"
    [[ -n ${QUICK:-} || -z $(git status --porcelain --untracked-files=no) ]] ||
        die "the checkout has uncommitted changes; commit them, or make a trial release with QUICK=1"
}
