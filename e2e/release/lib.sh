# shellcheck shell=bash disable=SC2034
# lib.sh: shared helpers for the scripts in this directory. Source it from the project root.

# shellcheck source=../../scripts/release/lib.sh
. scripts/release/lib.sh
commit=$(scripts/build/commit)
work=$(mktemp -d)
started=() # processes to stop on exit

finish() {
  if [ ${#started[@]} -gt 0 ]; then
    kill "${started[@]}" 2>/dev/null || true
    wait "${started[@]}" || true
  fi
  rm -rf "$work"
}
trap finish EXIT
trap 'exit 143' INT TERM

# expect WHAT PATTERN TEXT: fails unless TEXT matches the glob PATTERN
expect() {
  # shellcheck disable=SC2053
  [[ $3 = $2 ]] || die "$1: expected '$2', found '$3'"
  echo "ok: $1"
}

# eventually COMMAND...: retries COMMAND until it succeeds. Fails if a background process exits.
eventually() {
  local process deadline=$((SECONDS + 300))
  until "$@" >"$work/attempt" 2>&1; do
    [ $SECONDS -lt $deadline ] || die "timed out waiting for '$*': $(<"$work/attempt")"
    for process in "${started[@]}"; do kill -0 "$process" 2>/dev/null || die "a server exited before '$*' succeeded"; done
    sleep 0.5
  done
}

# free_port: prints a free loopback port below the ephemeral range
free_port() {
  local port
  while port=$((20000 + RANDOM % 1000)) && (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do :; done
  echo "$port"
}

# in_container IMAGE SCRIPT [OPTION...]: runs SCRIPT in a container that has /local-cluster and no network
in_container() {
  install -m 755 e2e/release/local-cluster "$work"
  docker run --rm --network none --volume "$work/local-cluster:/local-cluster:ro" --entrypoint bash "${@:3}" "$1" -euc "$2"
}
