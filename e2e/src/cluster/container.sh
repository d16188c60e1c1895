#!/bin/sh
# Stands in for a binary of a local test cluster, and runs that binary in a new memory cgroup.
# containers.rs installs this script under the binary's name, with its settings in NAME.settings.
set -eu
{
  read -r binary
  read -r limit
  read -r parent
  read -r limit_file
  read -r swap_file
} <"$0.settings"

# As in a pod, child processes share their parent's container.
if [ -z "${KV_E2E_CONTAINER-}" ]; then
  export KV_E2E_CONTAINER=$$
  if [ -n "$parent" ]; then
    mkdir -p "$parent/$$"
    echo "$limit" >"$parent/$$/$limit_file"
    [ ! -e "$parent/$$/$swap_file" ] || echo 0 >"$parent/$$/$swap_file"
    echo $$ >"$parent/$$/cgroup.procs"
  fi
  echo "$$ $limit ${0##*/} $*" >>"${0%/*}/started"
fi
exec "$binary" "$@"
