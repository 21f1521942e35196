#!/usr/bin/env bash
# Wrote directory.tar.gz with release 0.8.0, the last that writes backup directories. It must never be written again.
# The keys in it were generated for this fixture and protect nothing.
# usage, as root: scripts/private-host crates/coracle/tests/backup-directory/write-fixture.sh PATH-OF-CORACLE
set -euo pipefail
here=$(realpath "$(dirname "$0")")
coracle=$(realpath "$1")
mkdir /run/fixture
cd /run/fixture
export KUBECONFIG=$PWD/kubeconfig

cat >admission.yaml <<END
{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [
  {name: PodNodeSelector, path: selector.yaml}, {name: PodSecurity, configuration: {defaults: {enforce: baseline},
    apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration}}]}
END
echo 'PodNodeSelectorPluginConfig: {clusterDefaultNodeSelector: pool=tenants}' >selector.yaml
"$coracle" up --no-node --data-dir data --node-name node-1 --backup-to "$PWD/elsewhere" \
  --admission-control-config-file "$PWD/admission.yaml" --enable-admission-plugins PodNodeSelector >log &
trap 'kill $!' EXIT
timeout 180 sh -c 'until grep -q "Ready after" log; do sleep 0.2; done'

"$coracle" kubectl create namespace shop
"$coracle" kubectl -n shop create secret generic password --from-literal value=sesame
"$coracle" backup --data-dir data directory
tar -czf "$here/directory.tar.gz" -C directory .
