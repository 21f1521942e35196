#!/usr/bin/env bash
# Fills a running cluster with what the upgrade tests check. Needs KUBECONFIG.
# usage: populate.sh CORACLE DATA_DIR
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

echo "from the image" >greeting
tar -cf layer.tar greeting
digest=$(sha256sum <layer.tar | cut -c1-64)
echo '{"architecture":"amd64","os":"linux","config":{},"rootfs":{"type":"layers","diff_ids":["sha256:'"$digest"'"]}}' >config.json
echo '[{"Config":"config.json","RepoTags":["example.test/greeting:1"],"Layers":["layer.tar"]}]' >manifest.json
tar -cf image.tar config.json manifest.json layer.tar
"$1" image load image.tar --data-dir "$2"

kubectl wait --for=create serviceaccount/default --timeout=180s
kubectl apply -f "$here/objects.yaml"
kubectl wait --for=condition=Established crd/boats.example.com --timeout=180s
echo '{"apiVersion":"example.com/v1","kind":"Boat","metadata":{"name":"small"},"spec":{"oars":2}}' | kubectl apply -f -
kubectl wait --for=condition=Ready pod/web --timeout=180s
kubectl exec web -- /busybox sh -c 'echo from the volume >/data/index.html; echo from the emptyDir >/scratch/note'
