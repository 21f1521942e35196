# shellcheck shell=bash
# The image of `cargo xtask dist`, with Coracle's own engine in Docker's place.
docker() { coracle "$1" --data-dir ../data "${@:2}"; }
docker load -i ../coracle-test-image-*.tar

exits 1 'privileged container' docker run --rm coracle:test doctor
says default docker run --rm coracle:test cluster run --no-node -- coracle kubectl get namespaces

docker run -d --name box --privileged -m 2g --cpus 1.5 --pids-limit 1000 -p 127.0.0.1:7443:6443 -p 127.0.0.1:8080:80 coracle:test up --listen 0.0.0.0:6443 --demo
eventually says 'answers: Hello from' docker logs box
docker exec box coracle doctor
docker exec box coracle kubeconfig --server 127.0.0.1:7443 >kubeconfig
says '1500m 2Gi' kubectl --kubeconfig kubeconfig get nodes -o jsonpath='{..capacity.cpu} {..capacity.memory}'
# The cgroups of other tests vanish during the search, which fails it.
limit=$(find /sys/fs/cgroup -path "*$(docker inspect -f '{{.Id}}' box)*/kubepods/pids.max" 2>/dev/null || true)
says 744 cat "$limit"
kubectl --kubeconfig kubeconfig create ingress demo --rule 'demo.localhost/*=demo:80'
eventually says 'Hello from demo-' curl -sS -m 5 demo.localhost:8080

docker stop -t 180 box
[[ $(docker wait box) == 0 ]]
docker start box
eventually says 'Hello from demo-' curl -sS -m 5 demo.localhost:8080
coracle reset --keep-engine=false --yes --data-dir ../data

# With a volume only for named clusters, each has its own engine.
mkdir -p lower upper scratch /var/lib/coracle
mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=scratch overlay /var/lib/coracle
coracle cluster run --no-node -- coracle load -i ../busybox
[[ -z $(ls upper) ]]
