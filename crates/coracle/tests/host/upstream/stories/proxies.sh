#!/usr/bin/env bash
# Compares Coracle's proxy and host ports with kube-proxy 1.34 and the plugin portmap. The arguments go to judge.py.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
source "$here/../cluster.sh"
trap '[ $? = 0 ] || tail -n 4 ./*.log | cut -c -400' EXIT

echo 'tester,tester,tester,system:masters' >tokens.csv
openssl ecparam -name prime256v1 -genkey -noout -out serving.key
openssl req -x509 -key serving.key -subj /CN=stories -out serving.crt
cat >nodes.conf <<END
clusters: [{name: test, cluster: {server: 'https://$ADDRESS:6443', insecure-skip-tls-verify: true}}]
users: [{name: test, user: {token: tester}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
END
start "$CORACLE" apiserver --data-dir /run/apiserver --emulated-version 1.34 --token-auth-file tokens.csv \
  --service-cluster-ip-range 10.96.0.0/16,fd00:10:96::/112 \
  --tls-cert-file serving.crt --tls-private-key-file serving.key --client-ca-file serving.crt \
  --service-account-issuer https://stories --service-account-{signing-,}key-file=serving.key

# Each probe is a socket, and they are sent together.
ulimit -n "$(ulimit -Hn)"
"$PROGRAMS/python/bin/python" -B "$here/proxies.py" "$@"
