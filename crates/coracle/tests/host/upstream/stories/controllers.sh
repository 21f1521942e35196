#!/usr/bin/env bash
# Compares Coracle's controllers and scheduler with those of Kubernetes 1.34. The arguments go to judge.py.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
source "$here/../cluster.sh"
trap '[ $? = 0 ] || tail -n 4 ./*.log | cut -c -400' EXIT

for user in tester controllers; do echo "$user,$user,$user,system:masters"; done >tokens.csv
openssl ecparam -name prime256v1 -genkey -noout -out serving.key
openssl req -x509 -key serving.key -subj /CN=stories -out serving.crt

"$PROGRAMS/python/bin/python" -B "$here/controllers.py" "$@"
