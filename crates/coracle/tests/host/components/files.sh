# Writes the certificates, kubeconfigs and configuration files of the deployment into the working directory.
# The API server is on 192.0.2.11; the nodes are b (192.0.2.12) and c.

# The profile `old` makes a certificate that is near the end of its lifetime.
usages='"usages": ["signing", "key encipherment", "server auth", "client auth"]'
cat >cfssl.json <<END
{"signing": {"default": {"expiry": "8760h", $usages},
  "profiles": {"old": {"expiry": "24h", $usages,
    "not_before": "2020-01-01T00:00:00Z", "not_after": "$(date -u -d tomorrow +%FT%TZ)"}}}}
END
rsa='{"algo": "rsa", "size": 2048}' ecdsa='{"algo": "ecdsa", "size": 256}'
echo "{\"CN\": \"kubernetes\", \"key\": $rsa}" | cfssl gencert -initca - | cfssljson -bare ca

# usage: kubeconfig NAME CREDENTIALS
kubeconfig() {
  cat >"$1.conf" <<END
clusters: [{name: test, cluster: {server: 'https://192.0.2.11:6443', certificate-authority: ca.pem}}]
users: [{name: test, user: {$2}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
END
}

# usage: issue NAME USER GROUP KEY [FLAG...]
issue() {
  echo "{\"CN\": \"$2\", \"names\": [{\"O\": \"$3\"}], \"key\": $4}" |
    cfssl gencert -ca ca.pem -ca-key ca-key.pem -config cfssl.json "${@:5}" - | cfssljson -bare "$1"
  kubeconfig "$1" "client-certificate: $1.pem, client-key: $1-key.pem"
}

issue apiserver kube-apiserver test "$rsa" -hostname 192.0.2.11,10.32.0.1,kubernetes.default
issue accounts service-accounts test "$rsa"
issue admin admin system:masters "$ecdsa"
for name in controller-manager scheduler proxy; do issue $name system:kube-$name test "$ecdsa"; done
for name in dns network; do issue $name coracle:$name test "$ecdsa"; done
issue b system:node:b system:nodes "$rsa" -hostname b,192.0.2.12 -profile old
kubeconfig bootstrap 'token: abcdef.0123456789abcdef'

cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: false}, webhook: {enabled: true}, x509: {clientCAFile: ca.pem}}
authorization: {mode: Webhook}
cgroupDriver: systemd
clusterDNS: [10.32.0.10]
maxPods: 16
resolvConf: ''
rotateCertificates: true
END
cat >proxy.yaml <<END
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: $PWD/proxy.conf}
clusterCIDR: 10.200.0.0/16
mode: nftables
END
cat >scheduler.yaml <<END
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
clientConnection: {kubeconfig: $PWD/scheduler.conf}
leaderElection: {leaderElect: true, leaseDuration: 8s, renewDeadline: 6s, retryPeriod: 500ms}
END
