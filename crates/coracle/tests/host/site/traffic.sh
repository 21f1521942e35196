#!/bin/bash
# Usage: traffic.sh ROUNDS NODE...
# Calls each node's server from this machine, and prints a line for each wrong result. The file `stop` ends it early.
rounds=$1
shift
pod=$(pgrep --oldest -f '^httpd -f') || exit

expect() {
  local wanted=$1 found
  shift
  found=$("$@" 2>&1)
  [ "$found" = "$wanted" ] || echo "$(date +%T) $*: got '$found'"
}

for _ in $(seq "$rounds"); do
  for node in "$@"; do
    expect "$node" curl -sS -m "$PATIENCE" -H "Host: $node.test" "http://$ADDRESS"
    expect "$node" timeout "$PATIENCE" nsenter --net --mount --target "$pod" /bin/wget -qO- "http://$node.default.svc.cluster.local"
  done
  # The policy shuts this machine out of another's pod. Waiting for that also paces the rounds.
  expect "" curl -s -m "${PAUSE:-0.5}" "http://$FORBIDDEN:8080"
  [ ! -e stop ] || exit 0
done
