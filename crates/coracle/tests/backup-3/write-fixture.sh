#!/usr/bin/env bash
# Wrote the backups in this directory. They must never be written again: a new format gets a new directory.
# usage, as root: scripts/private-host crates/coracle/tests/backup-3/write-fixture.sh PATH-OF-CORACLE
set -euo pipefail
here=$(realpath "$(dirname "$0")")
coracle=$(realpath "$1")
export KUBECONFIG=/run/kubeconfig
data=--data-dir=/var/lib/fixture
"$coracle" up $data --node-name node-1 --resolv-conf= >/run/log &
trap 'kill $!; wait; "$coracle" reset $data --yes' EXIT
timeout 180 sh -c 'until grep -q "Ready after" /run/log; do sleep 0.2; done'
objects=$here/../backup-1/objects.yaml
"$coracle" kubectl apply -f "$objects" || { sleep 2 && "$coracle" kubectl apply -f "$objects"; }
"$coracle" kubectl -n files wait --timeout=180s '--for=jsonpath={.status.phase}=Bound' pvc/data

cd /var/lib/fixture/volumes/pvc-*
echo kept >file
ln file second
cd /
"$coracle" volume create $data notes
echo noted >/var/lib/fixture/engine/volumes/notes/_data/file
"$coracle" backup $data --volumes "$here/whole.backup"
"$coracle" backup $data --volumes - >"$here/whole.stream"
