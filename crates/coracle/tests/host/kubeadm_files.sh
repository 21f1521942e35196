# $0 is the binary, and $1 the directory of upstream's programs.
trap 'jobs -p | xargs -r kill -KILL; wait' EXIT
eventually() {
  local deadline=$((SECONDS + 180))
  until "$@"; do
    [ $SECONDS -lt $deadline ]
    sleep 0.3
  done
}
k() { "$0" kubectl "$@"; }

mkdir /run/etc /run/work /run/audit
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
mkdir -p /etc/kubernetes
mount -t tmpfs tmpfs /etc/kubernetes
mount -t tmpfs -o size=64k tmpfs /run/audit
export HOME=$PWD KUBECONFIG=/etc/kubernetes/super-admin.conf

# Each of upstream's flags is implemented, or explained in the help.
ln -s "$1/etcd" etcd
for name in kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy; do
  ln -s "$0" $name
  ./$name --help >ours
  if [ $name = kube-apiserver ]; then "$0" up --help >>ours; fi
  "$1/$name" --help | grep -oP '^ {6}\K--[\w-]+' | sort -u >theirs
  [ -s theirs ]
  grep -oP -e '--[\w-]+' ours | sort -u | comm -13 - theirs | sed "/feature-gates/d; s/^/$name /" >>unknown
done
diff /dev/null unknown >&2

cat >kubeadm.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration: {name: first, criSocket: 'unix:///run/none.sock'}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $("$1/kubeadm" version -o short | grep -oP '^v[\d.]+')
encryptionAlgorithm: ECDSA-P256
networking: {podSubnet: 10.244.0.0/16}
END
"$1/kubeadm" init phase certs all --config kubeadm.yaml
"$1/kubeadm" init phase kubeconfig all --config kubeadm.yaml
"$1/kubeadm" init phase etcd local --config kubeadm.yaml
"$1/kubeadm" init phase control-plane all --config kubeadm.yaml
# Runs a program with the flags of its manifest, and further ones.
start() {
  mapfile -t flags < <(grep -oP '^    - \K--.*' "/etc/kubernetes/manifests/$1.yaml")
  "./$1" "${flags[@]}" "${@:2}" &
}

# This etcd is older than the one that kubeadm expects.
sed -i -E "/feature-gates|watch-progress/d" /etc/kubernetes/manifests/etcd.yaml
start etcd --log-level=error
eventually curl -sf http://127.0.0.1:2381/health
echo '{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata, verbs: [create], resources: [{resources: [secrets]}]}]}' >policy
start kube-apiserver --audit-log-mode=blocking-strict --audit-log-path=/run/audit/log --audit-policy-file=policy
eventually k get --raw /readyz
start kube-scheduler
start kube-controller-manager
eventually k get serviceaccount default
eventually k -n kube-system get lease kube-scheduler
kill $!
wait $!

# One signer has a CA of its own, and no other controller runs.
pki=/etc/kubernetes/pki
./kube-controller-manager --kubeconfig=$KUBECONFIG --leader-elect=False --controllers=csrsigning --cluster-signing-duration=3h \
  --cluster-signing-kube-apiserver-client-cert-file=$pki/etcd/ca.crt --cluster-signing-kube-apiserver-client-key-file=$pki/etcd/ca.key &
k create namespace unattended
k create -f - <<END
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: jane}
spec:
  signerName: kubernetes.io/kube-apiserver-client
  usages: [client auth]
  request: $(openssl req -new -key $pki/sa.key -subj /CN=jane | base64 -w0)
END
kubectl certificate approve jane
is_signed() { k get csr jane -o 'jsonpath={.status.certificate}' | base64 -d >jane.crt && [ -s jane.crt ]; }
eventually is_signed
openssl verify -CAfile $pki/etcd/ca.crt jane.crt
openssl x509 -in jane.crt -checkend 7200
if openssl x509 -in jane.crt -checkend 14400; then exit 1; fi
[[ $(k -n unattended get serviceaccounts -o name) == '' ]]

# The event is in the log before the response, and without it the request has no effect.
k create secret generic logged
grep -q ResponseComplete /run/audit/log
: >/run/audit/log
cat /dev/zero >/run/audit/filler || true
[[ $(k create secret generic unlogged 2>&1) == *'failed to store audit event'* ]]
[[ $(k get secrets -o name) == secret/logged ]]
jobs -p | xargs kill -KILL
wait

# `init` and `reset` leave kubeadm's admin.conf alone, and otherwise write and remove their own.
unset CORACLE_ADMIN_CONF KUBECONFIG
admin=/etc/kubernetes/admin.conf
init() {
  : >init.log
  "$0" init --foreground --no-node --data-dir data --kubernetes-version v1.36.0 --image-repository images.test "$@" >init.log &
  eventually grep -q 'Ready after' init.log
}
stop() {
  kill $!
  wait $!
}
cp $admin before
init
stop
"$0" reset --yes --data-dir data
cmp $admin before

rm $admin
init
stop
init --apiserver-bind-port 7443
grep -q https://192.0.2.10:7443 $admin
[[ $(stat -c %a $admin) == 600 ]]
k --kubeconfig $admin get namespace default
stop
"$0" reset --yes --data-dir data
[ ! -e $admin ]
