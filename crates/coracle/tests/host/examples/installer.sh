# What an installer expects of a separate API server and of kubectl.
# shellcheck source=examples/lib/example.sh
. "$(dirname "$0")/../../../../../examples/lib/example.sh"
begin git:git kubectl:kubectl openssl:openssl python3:python3
machine host 11
home=$work/host
admin="kubectl --server https://127.0.0.1:6443 --insecure-skip-tls-verify --token secret"

step "The API server tells systemd that it is ready"
run host "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ~/key -out ~/crt -subj /CN=a -addext subjectAltName=DNS:hook.test"
echo secret,admin,admin,system:masters >"$home/tokens"
start host servers "python3 servers.py" "listening"
start host apiserver "env NOTIFY_SOCKET=/run/notify HTTPS_PROXY=127.0.0.1:3128 coracle apiserver --token-auth-file ~/tokens \
  --client-ca-file ~/crt --tls-cert-file ~/crt --tls-private-key-file ~/key --service-account-signing-key-file ~/key"
await host "cat ~/servers.log" "READY=1"

step "It calls a webhook through the proxy, and again after Retry-After"
cat >"$home/hook.yaml" <<END
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: a}
webhooks:
- name: a.example.test
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {url: "https://hook.test/", caBundle: $(base64 -w0 "$home/crt")}
  rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]
END
run host "$admin create -f ~/hook.yaml"
await host "! $admin create secret generic a --dry-run=server" "second call"

step "kubectl takes GBK only in comments, and drops the last CR of an env file"
map='apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n'
run host "printf '# \xd6\xd0\xce\xc4\n$map' | $admin create -f -" "created"
run host "! printf '${map}data: {a: \xd6\xd0}' | $admin apply -f -" "line 4 is not valid UTF-8"
run host "printf 'a=b\r' >~/env; $admin create configmap b --from-env-file ~/env -o json" '"a": "b"'

step "kubectl -k takes a URL, and finds the stock kubectl behind a wrapper of itself"
mkdir "$home/repository" "$home/wrapper"
echo 'configMapGenerator: [{name: generated, literals: [a=b]}]' >"$home/repository/kustomization.yaml"
printf '#!/bin/sh\nexec coracle kubectl "$@"\n' >"$home/wrapper/kubectl"
chmod +x "$home/wrapper/kubectl"
run host "cd ~/repository; git init -q; git add .; git -c user.name=test -c user.email=test@example.test commit -qm test"
run host "PATH=~/wrapper:\$PATH $admin apply -k file://$home/repository" "configmap/generated-.* created"
run host "! PATH=~/wrapper:$work/bin $admin apply -k ~/repository" "or a stock kubectl on the PATH"
