# The cluster's registry with go-containerregistry, the library of ko, crane and cosign.
KUBECONFIG=$PWD/kubeconfig "$CORACLE" up --data-dir "$DATA" --resolv-conf= --registry-port 5001 &
cluster=$!
eventually 200 get -w '%{http_code}' http://localhost:5001/v2/

"$TOOLS/clients/images" registry localhost:5001
prints 1 c images --format '{{.Tag}}' localhost:5001/ko
c rmi localhost:5001/both:1
exits 0 MANIFEST_UNKNOWN get http://localhost:5001/v2/both/manifests/1

kill $cluster
wait $cluster

# A pull tries again after a reset, instead of dying of SIGPIPE.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt -subj /CN=registry
python3 -B "$FILES/resetting_registry.py" > resetting.log &
registry=$!
eventually listening cat resetting.log
exits 1 'not found' c pull 127.0.0.1:5443/app:1
kill $registry
