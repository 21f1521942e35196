#!/usr/bin/env bash
# Issues the cluster's certificates with cfssl, and writes a kubeconfig for each client.
# usage: certificates.sh NEW-DIRECTORY
set -euo pipefail
profile=$(realpath "$(dirname "$0")/config/cfssl.json")
umask 077
mkdir "${1:?usage: certificates.sh NEW-DIRECTORY}"
cd "$1"

# usage: request USER GROUP
request() { printf '{"CN": "%s", "names": [{"O": "%s"}], "key": {"algo": "ecdsa", "size": 256}}' "$1" "$2"; }

# usage: issue CA FILE USER GROUP [HOSTS]
issue() {
  request "$3" "$4" |
    cfssl gencert -loglevel 3 -config "$profile" -ca "$1.pem" -ca-key "$1-key.pem" -hostname "${5:-}" - |
    cfssljson -bare "$2"
}

# usage: kubeconfig FILE CREDENTIALS
kubeconfig() {
  cat >"$1.conf" <<END
apiVersion: v1
kind: Config
clusters: [{name: example, cluster: {server: "https://192.0.2.100:16443", certificate-authority: ca.pem}}]
users: [{name: $1, user: {$2}}]
contexts: [{name: example, context: {cluster: example, user: $1}}]
current-context: example
END
}

# usage: client FILE USER [GROUP]
client() {
  issue ca "$1" "$2" "${3:-}"
  kubeconfig "$1" "client-certificate: $1.pem, client-key: $1-key.pem"
}

# etcd has its own CA, because it gives all data to any client with a valid certificate.
for ca in ca etcd-ca; do request $ca "" | cfssl gencert -loglevel 3 -initca - | cfssljson -bare $ca; done
issue etcd-ca etcd etcd "" 192.0.2.11,192.0.2.12,192.0.2.21
issue ca apiserver kube-apiserver "" 127.0.0.1,192.0.2.11,192.0.2.12,192.0.2.100,10.32.0.1,kubernetes.default.svc
issue ca accounts service-accounts ""

client admin admin system:masters
for name in controller-manager scheduler proxy; do client $name system:kube-$name; done
for name in network dns; do client $name coracle:$name; done
rm ./*.csr

# With this token, each kubelet requests its own certificate.
secret=$(od -An -N8 -tx8 /dev/urandom | tr -d ' ')
kubeconfig bootstrap "token: nodes1.$secret"
cat >token.yaml <<END
apiVersion: v1
kind: Secret
metadata: {name: bootstrap-token-nodes1, namespace: kube-system}
type: bootstrap.kubernetes.io/token
stringData:
  token-id: nodes1
  token-secret: "$secret"
  expiration: "$(date -u -d tomorrow +%FT%TZ)"
  usage-bootstrap-authentication: "true"
END
