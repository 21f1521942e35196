#!/usr/bin/env bash
# Runs steps of the soak on the control plane. Every name is new in each pass, so that whatever is kept by name grows.
# usage: steps.sh PASS BASE-IMAGE STEP...
set -euo pipefail
pass=$1
base=$2
servers=192.0.2.11
control_plane=192.0.2.12
name=pass-$pass
image=$servers:5000/$name:1

k() { coracle kubectl --namespace "$name" "$@"; }
c() { coracle "$1" --data-dir data "${@:2}"; }

# usage: soon EXPECTED-OUTPUT COMMAND...
soon() {
  local deadline=$((SECONDS + 180)) output
  until output=$("${@:2}" 2>&1) && [ "$output" = "$1" ]; do
    if [ $SECONDS -ge $deadline ]; then
      echo "${*:2} prints: $output"
      k get pods --all-namespaces -o wide
      k get events --all-namespaces | tail
      return 1
    fi
    sleep 2
  done
}

for part in workloads api disk; do
  # shellcheck source=/dev/null
  . "$(dirname "$0")/$part.sh"
done
for step in "${@:3}"; do
  "$step"
done
