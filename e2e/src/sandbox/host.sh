#!/bin/sh
# Stands in for a binary in a sandbox, and runs that binary as a host that faults can target.
# mod.rs installs this script under the binary's name, with a link to the binary in NAME.target.
# A link named after a node takes precedence for that node.
#
# A host's ID is its --port. The operator, which has no port, is host 1. The ID becomes the process's group, and the mark of every
# connection that the process opens.
set -eu
sandbox=${0%/*}
id=1 binary=$0.target directory='' previous=''
for argument; do
  case $previous in
    --port) id=$argument ;;
    --dir) directory=$argument ;;
    --kv-node-name) [ ! -e "$sandbox/$argument.target" ] || binary=$sandbox/$argument.target ;;
  esac
  previous=$argument
done

if [ ! -e "$sandbox/$id.started" ]; then
  iptables -w -t mangle -A OUTPUT -p tcp --syn -m owner --gid-owner "$id" -j CONNMARK --set-mark "$id"
  if [ -e "$sandbox/has-volumes" ] && [ "$id" != 1 ] && [ -n "$directory" ]; then
    volume=$sandbox/$id.volume
    mkdir "$volume"
    truncate -s 1G "$volume.image"
    mkfs.ext4 -q -E lazy_journal_init=1,nodiscard "$volume.image"
    mount -o loop,noinit_itable "$volume.image" "$volume"
    # Unlike a mount point, a link does not prevent the cluster's directory from being deleted.
    rmdir "$directory"
    ln -s "$volume" "$directory"
  fi
  : >"$sandbox/$id.started"
fi
exec setpriv --regid "$id" --clear-groups "$(readlink "$binary")" "$@"
