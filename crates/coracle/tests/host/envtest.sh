# $0 is the binary. $2 is the directory of this crate.
trap 'jobs -p | xargs -r kill; wait' EXIT
answers() { curl -sf --cacert apiserver.crt --retry 120 --retry-delay 1 --retry-all-errors "$1"; }
for name in apiserver signer admin; do
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout $name.key -out $name.crt \
    -subj /CN=$name -addext subjectAltName=IP:127.0.0.1
done
echo 'secret,admin,1,system:masters' >tokens
cat >kubeconfig <<END
{kind: Config, current-context: c, contexts: [{name: c, context: {cluster: c, user: c}}], users: [{name: c, user: {token: secret}}],
 clusters: [{name: c, cluster: {server: 'https://127.0.0.1:7001', certificate-authority: apiserver.crt}}]}
END
serve() {
  "$@" --allow-privileged=true --authorization-mode=RBAC --bind-address=127.0.0.1 --secure-port=7001 --cert-dir="$PWD" \
    --client-ca-file=admin.crt --disable-admission-plugins=ServiceAccount --service-account-issuer=https://127.0.0.1:7001/ \
    --service-account-key-file=signer.crt --service-account-signing-key-file=signer.key \
    --service-cluster-ip-range=10.0.0.0/24 --token-auth-file=tokens &
  answers https://127.0.0.1:7001/healthz
}

assets=$(XDG_CACHE_HOME="$PWD/a cache" "$0" envtest)
"$assets/etcd" --help
"$assets/kube-apiserver" --help
KUBEBUILDER_ASSETS=$assets XDG_CACHE_HOME=$PWD "$2/../../target/clients/envtest" -data-dir "$PWD/data" \
  -manifests "$2/tests/clients/go/kubernetes/envtest/manifests.yaml"

for name in kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy; do
  ln -s "$0" $name
  [[ $(./$name --version) == 'Kubernetes v1.37.'* && $(./$name --help) == *"Usage: coracle ${name#kube-} "* ]]
done
serve ./kube-apiserver --data-dir=data/coracle
"$assets/kubectl" --kubeconfig=kubeconfig get configmap kept
kill $!
wait $!

mkdir theirs
echo real >theirs/kubectl
if "$0" envtest --dir theirs; then exit 1; fi
[[ $(cat theirs/*) == real ]]

# Another user could replace the programs in each of these.
refused() { [[ $("$0" envtest --dir "$1" 2>&1) == *"$2"* && ! -e $1/etcd ]] || exit 1; }
mkdir -m 775 shared
mkdir -m 777 open
mkdir foreign own
chgrp 65534 shared
chown 65534 foreign
ln -s ../own open/link
ln -s open/link link
refused shared 'other users can write'
refused open/below 'other users can write'
refused link 'other users can write'
refused foreign/below 'belongs to another user'
chmod +t open
"$0" envtest --dir link
