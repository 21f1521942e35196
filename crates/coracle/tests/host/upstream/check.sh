#!/usr/bin/env bash
# Tests upstream's scheduler, controller manager, kubelet, kube-proxy and an aggregated server against our API server. Run it with isolated.sh.
set -Eeuo pipefail
source "$(dirname "$0")/cluster.sh"
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || { tail -n 8 kubelet.log ./*.log | cut -c -400; kubectl get nodes,csr,pods,events --request-timeout 10s; }' EXIT

step 'a node joins'
start_api_server
start_control_plane
start_runtime
start_node
soon prints True value node/theirs '.status.conditions[?(@.type=="Ready")].status'

step 'workloads run'
pod="terminationGracePeriodSeconds: 1, containers: [{name: main, image: $image"
kubectl create secret generic pages --from-literal first=one --from-literal second=two
kubectl create secret generic unused
kubectl apply --server-side -f - <<END
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {$pod,
      command: [sh, -c, 'cp /pages/\$PAGE /tmp/index.html; exec httpd -f -h /tmp'], env: [{name: PAGE, value: first}],
      volumeMounts: [{name: pages, mountPath: /pages}]}], volumes: [{name: pages, secret: {secretName: pages}}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: kept}
spec: {selector: {matchLabels: {app: kept}}, template: {metadata: {labels: {app: kept}}, spec: {$pod}]}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: each}
spec: {selector: {matchLabels: {app: each}}, template: {metadata: {labels: {app: each}}, spec: {$pod}]}}}
END
kubectl create job once --image $image -- echo finished
kubectl expose deployment web --port 80
kubectl create poddisruptionbudget kept --selector app=kept --min-available 1
for workload in deployment/web statefulset/kept daemonset/each; do kubectl rollout status $workload --timeout 180s; done
kubectl wait --for condition=Complete job/once --timeout 180s
service=$(value service/web .spec.clusterIP)
soon prints one page "$service"

step 'streams reach the kubelet'
prints finished kubectl logs job/once
for websockets in true false; do
  export KUBECTL_REMOTE_COMMAND_WEBSOCKETS=$websockets KUBECTL_PORT_FORWARD_WEBSOCKETS=$websockets
  start kubectl port-forward -v=4 deployment/web 8080:80
  soon prints one page 127.0.0.1:8080
  kill $!
  wait $! || true
  # kubectl hides a WebSocket that fails, by trying SPDY.
  prints '' grep -i fallback kubectl.log
  head -c 1000000 /dev/zero | prints '1000000*exit code 3' timeout 60 kubectl exec -i kept-0 -- sh -c 'wc -c; exit 3'
done
# Our kubectl supports only WebSocket.
echo typed | prints typed timeout 60 "$CORACLE" kubectl exec -i kept-0 -- cat

step 'authorization is enforced'
kubectl --kubeconfig kubelet.conf get secret pages
prints '*no relationship found*' kubectl --kubeconfig kubelet.conf get secret unused
token=$(kubectl exec kept-0 -- cat /var/run/secrets/kubernetes.io/serviceaccount/token)
# The scheduler delegates authentication and authorization with the same library as an aggregated API server.
metrics() { curl --silent --insecure --header "Authorization: Bearer $token" https://127.0.0.1:10259/metrics; }
soon prints '*system:serviceaccount:default:default*cannot get path*' metrics
prints '*disruption budget*' kubectl create --raw /api/v1/namespaces/default/pods/kept-0/eviction -f - \
  <<<'{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "kept-0"}}'

step 'an aggregated API server registers and serves'
start_extension
extension create -f - <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: nets.boats.example.com}
spec: {group: boats.example.com, scope: Cluster, names: {plural: nets, kind: Net}, versions: [{name: v1, served: true, storage: true,
  schema: {openAPIV3Schema: {type: object, properties: {mesh: {type: integer, description: In millimetres.}}}}}]}
END
kubectl create -f - <<END
{apiVersion: v1, kind: Service, metadata: {name: extension}, spec: {ports: [{port: 443, targetPort: 8443}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: extension, labels: {kubernetes.io/service-name: extension}}
addressType: IPv4
ports: [{name: '', port: 8443}]
endpoints: [{addresses: [$ADDRESS]}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.boats.example.com}
spec: {group: boats.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 1,
  service: {name: extension, namespace: default}, caBundle: $(base64 -w0 extension.crt)}
END
kubectl wait --for condition=Available apiservice/v1.boats.example.com --timeout 180s
echo '{"apiVersion": "boats.example.com/v1", "kind": "Net", "metadata": {"name": "fine"}, "mesh": 4}' >net.json
soon kubectl apply --server-side -f net.json
prints 4 extension get net/fine -o 'jsonpath={.mesh}'
soon prints '*In millimetres*' kubectl explain nets.mesh
kubectl wait --for 'jsonpath={.mesh}=4' net/fine --timeout 180s
# Both servers authorize the original user.
kubectl create clusterrole fisher --verb list --resource nets.boats.example.com
kubectl create clusterrolebinding fisher --clusterrole fisher --user ann
soon prints '*User "ann" cannot list*' kubectl get nets --as ann
extension create clusterrolebinding fisher --clusterrole cluster-admin --user ann
soon prints '*fine*' kubectl get nets --as ann
prints '*User "ann" cannot delete*' kubectl delete net/fine --as ann
kill -KILL $!
kubectl delete endpointslice/extension
kubectl wait --for condition=Available=false apiservice/v1.boats.example.com --timeout 180s
kubectl delete apiservice/v1.boats.example.com

step 'components recover from a crash of the API server'
kill -KILL "$api_server"
wait "$api_server" || true
start_api_server
kubectl set env deployment/web PAGE=second
kubectl rollout status deployment/web --timeout 180s
soon prints two page "$service"
prints 0 value pod/kept-0 '.status.containerStatuses[0].restartCount'

step 'dependents are garbage-collected'
kubectl delete deployment/web --cascade=foreground --timeout 180s
kubectl delete statefulset/kept daemonset/each job/once
soon prints '' kubectl get pods,replicasets,controllerrevisions -o name
step 'passed'
