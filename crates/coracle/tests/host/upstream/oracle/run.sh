#!/usr/bin/env bash
# Starts kube-apiserver 1.34 and Coracle at that version, and compares them. The arguments go to main.py.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
source "$here/../cluster.sh"
trap '[ $? = 0 ] || tail -n 8 ./*.log | cut -c -400' EXIT

echo 'oracle,oracle,oracle,system:masters' >tokens.csv
openssl ecparam -name prime256v1 -genkey -noout -out accounts.key
shared=(--token-auth-file tokens.csv --service-cluster-ip-range 10.96.0.0/16 --allow-privileged=true
  --service-account-issuer https://oracle --service-account-{signing-,}key-file=accounts.key)

version=1.34
gates=()
if [[ " $* " == *' --policies '* ]]; then
  # Coracle has mutating policies from 1.36, so upstream gets the gates that 1.36 turns on for the generated kinds.
  version=1.36
  gates=(--runtime-config admissionregistration.k8s.io/v1beta1=true)
  for gate in MutatingAdmissionPolicy ClearingNominatedNodeNameAfterBinding ContainerRestartRules DRAExtendedResource \
    DeploymentReplicaSetTerminatingReplicas EnvFiles HostnameOverride ImageVolume RelaxedServiceNameValidation \
    ResourceHealthStatus StrictIPCIDRValidation; do
    gates+=(--feature-gates "$gate=true")
  done
fi

start etcd --data-dir /run/etcd --unsafe-no-fsync
start kube-apiserver "${shared[@]}" "${gates[@]}" --secure-port 6444 --cert-dir /run/upstream --etcd-servers http://127.0.0.1:2379
soon test -s /run/upstream/apiserver.key
start "$CORACLE" apiserver "${shared[@]}" --emulated-version "$version" --data-dir /run/coracle \
  --cert-dir /run/upstream --client-ca-file /run/upstream/apiserver.crt
for port in 6444 6443; do
  soon curl --fail --silent --insecure --header 'Authorization: Bearer oracle' "https://127.0.0.1:$port/readyz"
done

"$PROGRAMS/python/bin/python" -B "$here/main.py" 6444 6443 oracle "$@"
