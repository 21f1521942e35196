# $0 is the binary.
trap 'jobs -p | xargs -r kill; wait' EXIT
ip address add 192.0.2.1/24 dev lo
PATH=$1/../../etcd/usr/bin:$PATH
for name in server old new proxy; do
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout $name.key -out $name.crt \
    -subj /CN=$name -addext subjectAltName=DNS:kubernetes.default.svc
done
cp old.crt clients.crt
cp proxy.crt proxies.crt
printf '%s\n' admin,admin,1,system:masters jane,jane,2 >tokens
echo '{"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy",' \
  '"spec": {"user": "jane", "namespace": "*", "apiGroup": "batch", "resource": "jobs"}}' >abac
cat >kubeconfig <<END
{kind: Config, current-context: c, contexts: [{name: c, context: {cluster: c, user: c}}], users: [{name: c, user: {token: admin}}],
 clusters: [{name: c, cluster: {server: 'https://192.0.2.1:7001', insecure-skip-tls-verify: true}}]}
END

# get PORT/PATH ARGUMENTS... prints the body and the status.
get() { curl -sk --noproxy '*' -w ' status=%{http_code}' "https://192.0.2.1:$1" "${@:2}" || true; }
# shows TEXT PORT/PATH ARGUMENTS... waits for the text.
shows() {
  local deadline=$((SECONDS + 120))
  until get "${@:2}" | grep -qF -- "$1"; do
    ((SECONDS < deadline))
    sleep 0.5
  done
}
serve() {
  "$0" apiserver --data-dir="data$1" --advertise-address="192.0.2.$1" --secure-port="700$1" --etcd-servers=http://127.0.0.1:2379 \
    --tls-cert-file=server.crt --tls-private-key-file=server.key --service-account-signing-key-file=server.key \
    --client-ca-file=clients.crt --token-auth-file=tokens --authorization-mode=RBAC,ABAC --authorization-policy-file=abac \
    --requestheader-client-ca-file=proxies.crt --proxy-client-cert-file=proxy.crt --proxy-client-key-file=proxy.key "${@:2}" &
  shows status=200 "700$1/readyz"
}

: A scheduler is not ready before it has listed the cluster.
"$0" scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=7003 '--authorization-always-allow-paths=/readyz*' &
shows status=500 7003/readyz/sched-handler-sync
shows status=200 '7003/readyz?exclude=sched-handler-sync'
shows status=403 7003/healthz
etcd --data-dir=etcd --unsafe-no-fsync --log-level=error &
serve 1
shows '[+]sched-handler-sync ok' '7003/readyz?verbose'

"$0" controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=7004 --controllers=ttl &
shows 'informer_queued_items{group="",name="kube-controller-manager",resource="nodes"' 7004/metrics --oauth2-bearer admin

: ABAC
shows status=200 7001/apis/batch/v1/jobs --oauth2-bearer jane
shows status=403 7001/apis/batch/v1/cronjobs --oauth2-bearer jane

: A new client CA replaces the old one without a restart.
shows status=200 7001/api --cert old.crt --key old.key
shows status=401 7001/api --cert new.crt --key new.key
cp new.crt clients.crt
shows status=200 7001/api --cert new.crt --key new.key
shows status=401 7001/api --cert old.crt --key old.key

: A second server forwards what it lacks.
serve 2 --runtime-config=batch/v1=false --peer-ca-file=server.crt --tls-curve-preferences=25 \
  --allow-metric-labels=apiserver_request_total,code=200
shows JobList 7002/apis/batch/v1/jobs --oauth2-bearer jane
shows status=404 7002/apis/batch/v1/jobs --oauth2-bearer jane -H 'x-kubernetes-peer-proxied: true'
accept='Accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList'
shows cronjobs 7002/apis --oauth2-bearer jane -H "$accept"
[[ $(get 7002/apis --oauth2-bearer jane -H "$accept;profile=nopeer" | grep -o 'cronjobs\|status=.*') == status=200 ]]
shows 192.0.2.2 7001/api/v1/namespaces/default/endpoints/kubernetes --oauth2-bearer admin

shows 'code="unexpected"' 7002/metrics --oauth2-bearer admin
shows status=200 7002/readyz --curves P-521
shows status=000 7002/readyz --curves X25519:P-256

: No scheduler runs beside a separate API server.
shows '10259/healthz' 7002/api/v1/componentstatuses/scheduler --oauth2-bearer admin

: A whole cluster must admit its own clients.
dry_run() { "$0" up --dry-run --no-node --data-dir=whole --listen=127.0.0.1:0 "$@" 2>&1; }
dry_run --tls-curve-preferences=25,24
if dry_run --tls-curve-preferences=25 >refusal; then exit 1; fi
grep -q 'cannot connect' refusal

: The CA of proxies is reloaded too.
shows status=200 7001/api --cert proxy.crt --key proxy.key -H 'X-Remote-User: a'
cp old.crt proxies.crt
shows status=200 7001/api --cert old.crt --key old.key -H 'X-Remote-User: a'
shows status=401 7001/api --cert proxy.crt --key proxy.key -H 'X-Remote-User: a'
