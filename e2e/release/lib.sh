# shellcheck shell=bash disable=SC2034
# lib.sh: what the scripts of this folder share; they source it in the root of the project.

# shellcheck source=../../scripts/release/lib.sh
. scripts/release/lib.sh
commit=$(scripts/build/commit)
work=$(mktemp -d)
started=() # processes that end with the script

finish() {
  if [ ${#started[@]} -gt 0 ]; then
    kill "${started[@]}" 2>/dev/null || true
    wait "${started[@]}" || true
  fi
  rm -rf "$work"
}
trap finish EXIT
trap 'exit 143' INT TERM

# expect WHAT PATTERN TEXT: TEXT must match this pattern of the shell
expect() {
  # shellcheck disable=SC2053
  [[ $3 = $2 ]] || die "$1: expected '$2', found '$3'"
  echo "ok: $1"
}

# eventually COMMAND...: waits until it succeeds, while what was started runs
eventually() {
  local process deadline=$((SECONDS + 300))
  until "$@" >"$work/attempt" 2>&1; do
    [ $SECONDS -lt $deadline ] || die "'$*' does not succeed: $(<"$work/attempt")"
    for process in "${started[@]}"; do kill -0 "$process" 2>/dev/null || die "a server has ended before '$*' succeeded"; done
    sleep 0.5
  done
}

# free_port: of loopback, below those that the system gives to connections
free_port() {
  local port
  while port=$((20000 + RANDOM % 1000)) && (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do :; done
  echo "$port"
}
