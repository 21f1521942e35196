# shellcheck shell=bash
# What the cases can use.
set -u
export KUBE_EDITOR='sed -i s/before/after/' IMAGE=registry.example/busybox:1

eventually() {
  for _ in $(seq 900); do
    if "$@" >/dev/null 2>&1; then return; fi
    sleep 0.1
  done
  exit 124
}

# Starts a command that ends with the script, and waits for a text in its output, tmp/out. usage: start TEXT COMMAND...
start() {
  "${@:2}" >tmp/out 2>tmp/err &
  trap 'jobs -p | xargs -r kill 2>/dev/null' EXIT
  eventually grep -q -- "$1" tmp/out tmp/err
}

# Waits for a text in tmp/out, and prints the file.
shows() { eventually grep -q -- "$1" tmp/out && cat tmp/out; }

# Requests a path from the address in the first line of tmp/out. usage: fetch PATH [FLAG OF CURL]...
fetch() { curl -s --noproxy '*' -w ' %{http_code}\n' "${@:2}" "http://$(address)$1"; }
address() { grep -om1 '127[0-9.:]*' tmp/out; }

# Writes the parts of the kubeconfig to tmp/ca, tmp/crt and tmp/key, and sets SERVER.
unpack() {
  value() { sed -n "s/^ *$1: //p" "$KUBECONFIG"; }
  value certificate-authority-data | base64 -d >tmp/ca
  value client-certificate-data | base64 -d >tmp/crt
  value client-key-data | base64 -d >tmp/key
  SERVER=$(value server)
  export SERVER
}

in_terminal() { python3 -c 'import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))' "$@"; }

# Starts a pod with an open input, which the script deletes. usage: interactive NAME SCRIPT
interactive() {
  kubectl run "$1" --image $IMAGE --restart Never -i --attach=false -- sh -c "$2" && kubectl wait "pod/$1" --for condition=Ready --timeout 2m
}

# usage: new_csr NAME [FLAG OF OPENSSL]...
new_csr() {
  openssl req -new -newkey ed25519 -nodes -keyout tmp/key -out tmp/csr "${@:2}" 2>/dev/null
  kubectl create -f - <<END
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: $1}
spec: {request: $(base64 -w0 tmp/csr), signerName: example.com/a, usages: [client auth], expirationSeconds: 86400}
END
}

start_pods() {
  eventually kubectl get serviceaccount default
  kubectl create -f pods.yaml && kubectl rollout status statefulset/web && kubectl wait pod/ended --for jsonpath=status.phase=Succeeded --timeout 2m &&
    eventually kubectl top pod web-0
}
