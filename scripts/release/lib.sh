# shellcheck shell=bash disable=SC2034
# lib.sh: shared helpers for building and testing a release. Source it from the project root.

version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
packages=$target/package
charts=(kvcluster kvcluster-cluster)
own_architecture=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
read -ra architectures <<<"${KV_ARCHITECTURES:-amd64 arm64}" # included in a release

die() {
  echo "${0##*/}: $*" >&2
  exit 1
}

# machine ARCHITECTURE: prints the name that uname and compilers use for ARCHITECTURE
machine() {
  case $1 in
  amd64) echo x86_64 ;;
  arm64) echo aarch64 ;;
  "$own_architecture") echo "$1" ;;
  *) die "cannot build for the architecture '$1': choose amd64 or arm64" ;;
  esac
}

# archive_name PACKAGE ARCHITECTURE: prints the archive name without .tar.gz
archive_name() {
  echo "$1-$version-linux-$(machine "$2")"
}
