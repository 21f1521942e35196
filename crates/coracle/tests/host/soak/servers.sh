#!/usr/bin/env bash
# Serves a registry and an admission webhook, outside of the cluster. Writes the webhook's CA to CA-FILE.
# usage: servers.sh CA-FILE
set -euo pipefail
request=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
"${request[@]}" -subj /CN=ca -keyout ca.key -out "$1"
"${request[@]}" -subj /CN=webhook -keyout webhook.key -out webhook.crt -CA "$1" -CAkey ca.key \
  -addext subjectAltName=IP:192.0.2.11 -addext basicConstraints=CA:FALSE
cat webhook.crt webhook.key >tls.pem
cp "$(dirname "$0")/../full/webhook.py" .
python3 webhook.py &

echo "{version: 0.1, log: {level: error, accesslog: {disabled: true}},
  storage: {filesystem: {rootdirectory: $PWD/images}}, http: {addr: ':5000'}}" >registry.yml
exec docker-registry serve registry.yml
