# shellcheck shell=bash
# An ordinary user's registry, images and addresses. It leaves the cluster `dev` running.
coracle up --name dev --detach --registry-port 5001
says 'host: "localhost:5001"' kubectl get configmap -n kube-public local-registry-hosting -o 'jsonpath={.data.*}'

copy() { HOME=$PWD XDG_RUNTIME_DIR=$PWD skopeo --insecure-policy copy --src-tls-verify=false --dest-tls-verify=false "$@"; }
copy oci:../busybox docker://localhost:5001/base:1
copy docker://localhost:5001/base:1 dir:pulled
registry=localhost:5001/v2/base
says '["1"]' curl -s $registry/tags/list
says DIGEST_INVALID curl -s -d text "$registry/blobs/uploads/?digest=sha256:$(printf %064d 0)"
says MANIFEST_INVALID curl -s -X PUT -d '{' $registry/manifests/1
says DENIED curl -s -H 'Origin: http://page.test' $registry/tags/list
says DENIED curl -s -H 'Host: page.test:5001' $registry/tags/list

# The node asks the registry, which is on the host's loopback.
kubectl run pulled --image localhost:5001/base:1 --image-pull-policy Always -- sleep 999
kubectl wait --for condition=Ready pod/pulled --timeout 3m

mkdir app
printf '%s\n' 'FROM localhost:5001/base:1' 'COPY index.html /' 'CMD ["httpd", "-f", "-p", "8090"]' >app/Dockerfile
echo one >app/index.html
coracle build -t web:1 --iidfile id app
says BLOB_UNKNOWN curl -s "$registry/blobs/$(cat id)"
kubectl create deployment web --image web:1
kubectl expose deployment web --type LoadBalancer --port 8090
kubectl create ingress web --rule 'web.localhost/*=web:8090'
kubectl annotate ingress web nginx.ingress.kubernetes.io/force-ssl-redirect=true
call() { curl -sS -m 5 "${@:2}" "$(kubectl get "$1" web -o 'jsonpath={..ingress[0].ip}:{..ingress[0].ports[0].port}')"; }
eventually says one call service
eventually says https://web.localhost:20443/ call ingress -i -H 'Host: web.localhost:20080'

echo two >app/index.html
says 'coracle kubectl rollout restart deployment/web -n default' coracle build -t web:1 app
eventually says 'runs an earlier build of web:1' coracle why deployment/web
eventually says 'runs an earlier build of web:1' coracle why

busybox httpd -f -p 8000 -h app &
eventually says two kubectl exec pulled -- timeout 5 wget -qO- host.coracle.internal:8000
says two coracle run --rm --add-host laptop:host-gateway web:1 wget -qO- laptop:8000
kill $!

says 'only one at a time can serve Ingresses' coracle up --name second --detach
# The first cluster answers at that port, so the second must not show it.
kubectl create ingress other --rule 'other.localhost/*=web:8090'
eventually says 'cannot listen on port 80' kubectl get events
eventually says '<>' kubectl get ingress other -o 'jsonpath=<{.status.loadBalancer.ingress[*].ip}>'
coracle cluster rm second
