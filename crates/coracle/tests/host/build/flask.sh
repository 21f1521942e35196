[ -e "$FLASK/python.tar" ] || { echo "run scripts/setup first"; exit 1; }
mkdir python app
cp "$FLASK/python.tar" python/
printf 'FROM scratch\nADD python.tar /\nCMD ["python3"]\n' >python/Dockerfile
coracle build -t localhost/python:3 python

cp -r "$FLASK/wheels" app/
printf -- '--no-index\n--find-links wheels\nFlask\n' >app/requirements.txt
cat >app/app.py <<'END'
import os
from flask import Flask

app = Flask(__name__)

@app.route("/")
def hello():
    return f"Hello {os.environ['NAME']}!"

app.run(host="0.0.0.0", port=80)
END
cat >app/Dockerfile <<'END'
FROM localhost/python:3
WORKDIR /app
ADD . /app
RUN pip install --break-system-packages --no-cache-dir -r requirements.txt
EXPOSE 80
ENV NAME World
CMD ["python3", "app.py"]
END
coracle build -t helloworld app
equal "$(coracle image inspect -f '{{len .RootFS.Layers}}' helloworld)" 4
compare_with_buildah localhost/python:3 helloworld app

coracle run -d --name hello -p 8080:80 helloworld
eventually curl -fsm 5 -o page http://127.0.0.1:8080/
equal "$(cat page)" 'Hello World!'
fails_with 'image is being used by container' coracle rmi helloworld
coracle rm -f hello

start_registry
coracle tag helloworld $REGISTRY/helloworld:v1
digest=$(coracle push $REGISTRY/helloworld:v1 | awk '$2 == "digest:" { print $3 }')
equal "$(skopeo inspect --tls-verify=false --format '{{.Digest}}' docker://$REGISTRY/helloworld:v1)" "$digest"
# The kubelet must download the application's layers.
coracle rmi helloworld $REGISTRY/helloworld:v1
coracle builder prune -f

coracle up >up.log 2>&1 &
cluster=$!
trap 'status=$?; [ $status = 0 ] || { kubectl get pods; tail -n 5 up.log; }; kill $cluster; wait $cluster; coracle reset --keep-engine=false --yes >/dev/null; exit $status' EXIT
eventually grep -q 'Ready after' up.log
kubectl create deployment hello --image "$REGISTRY/helloworld@$digest"
kubectl rollout status deployment/hello --timeout 120s
eventually curl -fsm 5 -o page "http://$(kubectl get pods -o 'jsonpath={.items[0].status.podIP}')/"
equal "$(cat page)" 'Hello World!'

# An image that is built while the cluster runs needs no registry, unless its tag is latest.
printf 'FROM localhost/python:3\nCOPY <<EOF /note\nlocal\nEOF\nCMD ["sleep", "1000"]\n' >local.Dockerfile
contains "$(coracle build -t 127.0.0.1:1/local - <local.Dockerfile 2>&1)" 'imagePullPolicy: IfNotPresent'
coracle tag 127.0.0.1:1/local 127.0.0.1:1/local:v1
kubectl run tagged --image 127.0.0.1:1/local:v1
kubectl run latest --image 127.0.0.1:1/local
kubectl wait --for condition=Ready pod/tagged --timeout 120s
explains_latest() { [[ $(kubectl get pod latest -o yaml) == *'the image was built on this node'* ]]; }
eventually explains_latest

# The pod keeps its layers when its image is removed by force.
coracle rmi 127.0.0.1:1/local
fails_with 'image is being used by pod default/tagged' coracle rmi 127.0.0.1:1/local:v1
coracle rmi -f 127.0.0.1:1/local:v1
coracle builder prune -f
equal "$(kubectl exec tagged -- cat /note)" local
