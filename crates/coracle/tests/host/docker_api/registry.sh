# The cluster's registry with go-containerregistry, the library of ko, crane and cosign.
KUBECONFIG=$PWD/kubeconfig "$CORACLE" up --data-dir "$DATA" --resolv-conf= --registry-port 5001 &
cluster=$!
eventually 200 get -w '%{http_code}' http://localhost:5001/v2/

"$TOOLS/clients/images" registry localhost:5001
prints 1 c images --format '{{.Tag}}' localhost:5001/ko

kill $cluster
wait $cluster
