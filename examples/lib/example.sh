# What the examples share: they find their programs, print their commands, and check the results.
set -euo pipefail
umask 022
PATH=$PATH:/usr/sbin:/sbin
binary=${1:-${CORACLE:-}}
WAIT_SECONDS=${WAIT_SECONDS:-180}

# shellcheck source=examples/lib/machines.sh
. "$(dirname "${BASH_SOURCE[0]}")/machines.sh"

# Checks the host, and moves to the example's directory.
# usage: begin [PROGRAM:PACKAGE]...
begin() {
  local built
  for built in "$(dirname "$0")"/../../target/*/release/coracle; do
    if [ -z "$binary" ] && [ -x "$built" ]; then binary=$built; fi
  done
  binary=$(type -P -- "${binary:-coracle}") || fail "no binary: run \`cargo build --release\`, or $0 PATH-OF-CORACLE"
  binary=$(realpath "$binary")

  need busybox:busybox-static curl:curl ip:iproute2 pgrep:procps setpriv:util-linux "$@"
  [ "$EUID" = 0 ] || fail "the machines of this example need root: run \`sudo $0 $binary\`"
  cd "$(dirname "$0")"
  create_site "$binary"
}

# usage: need PROGRAM-OR-FILE:PACKAGE...
need() {
  local item programs=() packages=()
  for item in "$@"; do
    if ! type -P "${item%:*}" >/dev/null && [[ $item != /* || ! -e ${item%:*} ]]; then
      programs+=("${item%:*}")
      packages+=("${item#*:}")
    fi
  done
  [ ${#programs[@]} = 0 ] || fail "missing: ${programs[*]}. On Debian and Ubuntu, run: sudo apt install ${packages[*]}"
}

step() { printf '\n== %s\n' "$*"; }

# Runs a line once. It must succeed, and a line of its output must match the regular expression, if there is one.
# usage: run MACHINE LINE [PATTERN]
run() { show attempt "$@"; }

# Like `run`, but repeats the line until the cluster has caught up.
await() { show retry_attempt "$@"; }

# Starts a daemon, with ~/NAME.log and ~/NAME.pid. With a pattern, it prints the daemon's output once a line of it matches.
# usage: start MACHINE NAME LINE [PATTERN]
start() {
  local log=$work/$1/$2.log deadline=$((SECONDS + WAIT_SECONDS))
  echo "$1# $3 &"
  on "$1" "echo \$\$ >~/$2.pid; exec $3" &>"$log" &
  [ $# = 4 ] || return 0

  until grep -qsE -- "$4" "$log"; do
    if ! kill -0 $! 2>/dev/null || ((SECONDS > deadline)); then fail "$2 has not started on $1"; fi
    sleep 0.2
  done
  cat "$log"
}

fail() {
  if [ -n "${ports:-}" ]; then find "$work" -maxdepth 2 -name '*.log' -size +0 -exec tail -v -n 5 {} + >&2; fi
  echo "error: $*" >&2
  exit 1
}

retry() {
  local deadline=$((SECONDS + WAIT_SECONDS))
  until "$@"; do
    ((SECONDS < deadline)) || return 1
    sleep 1
  done
}

attempt() { output=$(on "$1" "$2" 2>&1) && grep -qE -- "${3:-}" <<<"$output"; }
retry_attempt() { retry attempt "$@"; }

show() {
  local output status=0
  echo "$2# $3"
  "$@" || status=$?
  if [ -n "$output" ]; then echo "$output"; fi
  [ $status = 0 ] || fail "expected \`$3\` to succeed${4:+ and print /$4/}"
}
