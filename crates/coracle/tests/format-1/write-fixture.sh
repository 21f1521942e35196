#!/usr/bin/env bash
# Wrote data.tar.gz. The fixture never changes; copy this directory for a new data format.
# The keys in it were generated for this fixture and protect nothing.
# usage: write-fixture.sh CORACLE, with the binary of commit 250214d
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=/tmp/coracle-format-1
mkdir "$root"
export KUBECONFIG=$root/kubeconfig

"$1" up --data-dir "$root/data" --node-name node-1 --pod-cidr 10.231.0.0/24 --service-cidr 10.131.0.0/16 >"$root/output" &
server=$!
until grep -q 'Ready after' "$root/output"; do kill -0 "$server" && sleep 0.1; done
"$here/populate.sh" "$1" "$root/data"
kill "$server"
wait "$server"
"$1" reset --keep-data --yes --data-dir "$root/data"
tar -C "$root" --sparse --xattrs -czf "$here/data.tar.gz" data
rm -r "$root"
