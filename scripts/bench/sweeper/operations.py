"""What the sweep runs, and what it leaves out.

A step is the command line of `coracle`, or a request to the Docker API. In it, `$n` is a new number for each sample.
The content that the steps use is in `engine.py` and `cluster.py`.
"""

import json
from dataclasses import dataclass


@dataclass(frozen=True)
class Operation:
    step: str
    # The inputs that it shows or changes. All others must cost it nothing.
    inputs: tuple[str, ...]
    before: tuple[str, ...]
    after: tuple[str, ...]
    codes: tuple[int, ...]
    has_peer: bool
    # It runs only on the small machine and where one of its inputs has grown.
    is_slow: bool

    @property
    def name(self) -> str:
        return " ".join(self.step.split()[:2]) if is_route(self.step) else self.step


def op(
    step: str,
    inputs: str = "",
    before: str | list[str] = "",
    after: str | list[str] = "",
    codes: tuple[int, ...] = (0,),
    has_peer: bool = True,
    is_slow: bool = False,
) -> Operation:
    def steps(given: str | list[str]) -> tuple[str, ...]:
        return tuple(filter(None, [given] if isinstance(given, str) else given))

    return Operation(step, tuple(inputs.split()), steps(before), steps(after), codes, has_peer, is_slow)


def own(step: str, inputs: str = "", before: str | list[str] = "", after: str = "", is_slow: bool = False) -> Operation:
    """Returns an operation that has no peer."""
    return op(step, inputs, before, after, has_peer=False, is_slow=is_slow)


def is_route(step: str) -> bool:
    return step.split()[0].isupper()


def create(name: str, **settings: object) -> str:
    defaults = {"Image": "base", "Cmd": ["sleep", "1000000"], "StopSignal": "SIGKILL"}
    body = defaults | {"HostConfig": {"NetworkMode": "none"}} | settings
    return f"POST /containers/create?name={name} {json.dumps(body)}"


NEW = create("new")
RUNNING = [NEW, "POST /containers/new/start"]
REMOVE = "DELETE /containers/new?force=1"
TAG = "POST /images/base/tag?repo=new"
REMOVE_IMAGE = "DELETE /images/new"
IMPORT = "POST /images/create?fromSrc=-&repo=new <tree.tar"
VOLUME = 'POST /volumes/create {"Name": "new"}'
NETWORK = 'POST /networks/create {"Name": "new"}'
CONNECT = 'POST /networks/net/connect {"Container": "box"}'
DISCONNECT = 'POST /networks/net/disconnect {"Container": "box"}'
PAUSE = "POST /containers/box/pause"
UNPAUSE = "POST /containers/box/unpause"
EXEC = 'POST /containers/box/exec {"Cmd": ["true"], "AttachStdout": true}'
TERMINAL = [
    create("new", Tty=True),
    "POST /containers/new/start",
    'POST /containers/new/exec {"Cmd": ["sleep", "1000"], "Tty": true}',
    'POST /exec/$id/start {"Detach": true, "Tty": true}',
]
JUNK = "filters=%7B%22label%22:%7B%22junk%22:true%7D%7D"
JUNK_CONTAINERS = "each containers: " + create("junk$i", Labels={"junk": ""})
JUNK_IMAGES = "each images: POST /images/create?fromSrc=-&changes=LABEL%20junk=$n-$i <one.tar"
JUNK_VOLUMES = 'each volumes: POST /volumes/create {"Labels": {"junk": ""}}'
JUNK_NETWORK = 'POST /networks/create {"Name": "new", "Labels": {"junk": ""}}'
ALL_OBJECTS = "containers images volumes"

ENGINE = [
    *(op(step) for step in ["GET /_ping", "HEAD /_ping", "GET /version", "GET /plugins", "logout registry.test"]),
    *(op(step, "containers images") for step in ["GET /info", "info", "system info"]),
    *(op(step, f"{ALL_OBJECTS} written") for step in ["GET /system/df", "system df"]),
    *(op(f"{command} --since 1 --until 2") for command in ["events", "system events"]),
    op("GET /events?since=1&until=2"),
    own("system restore", "containers"),
    op("system prune -f --filter label=junk", ALL_OBJECTS, JUNK_NETWORK),
    # Containers.
    *(op(step) for step in ["GET /containers/json", "ps"]),
    *(op(step, "containers") for step in ["GET /containers/json?all=1", "ps -a"]),
    *(op(step, "containers written") for step in ["GET /containers/json?all=1&size=1", "ps -a -s"]),
    *(op(step) for step in ["GET /containers/box/json", "inspect box", "port box"]),
    *(op(step) for step in ["GET /containers/box/top", "top box"]),
    op("GET /containers/box/stats?stream=0&one-shot=1"),
    op("stats --no-stream box", is_slow=True),
    *(op(step, "written") for step in ["GET /containers/box/changes", "diff box"]),
    *(op(step, "lines") for step in ["GET /containers/talker/logs?stdout=1", "logs talker"]),
    *(op(step) for step in ["GET /containers/talker/logs?stdout=1&tail=10", "logs --tail 10 talker"]),
    op("POST /containers/talker/attach?logs=1&stdout=1", "lines"),
    *(op(step, "files written") for step in ["GET /containers/box/export", "export box"]),
    op("HEAD /containers/box/archive?path=/bin/tree"),
    *(op(step, "written") for step in ["GET /containers/box/archive?path=/bin/tree", "cp box:/bin/tree -"]),
    *(op(step, "written") for step in ["PUT /containers/box/archive?path=/bin <written.tar", "cp tree box:/bin"]),
    *(op(step, after=REMOVE) for step in [NEW, "create --name new --network none tree true"]),
    op("run --rm --network none tree true"),
    *(op(step, before=NEW, after=REMOVE) for step in ["POST /containers/new/start", "start new"]),
    *(op(f"POST /containers/new/{verb}", before=RUNNING, after=REMOVE) for verb in ["stop", "restart", "kill"]),
    *(op(f"{verb} new", before=RUNNING, after=REMOVE) for verb in ["stop", "restart", "kill"]),
    *(op(step, before=NEW) for step in [REMOVE, "rm new"]),
    *(op(step, after=UNPAUSE) for step in [PAUSE, "pause box"]),
    *(op(step, before=PAUSE) for step in [UNPAUSE, "unpause box"]),
    *(op(step) for step in ["POST /containers/talker/wait", "wait talker", "POST /containers/box/resize?h=9&w=9"]),
    op("POST /containers/idle0/rename?name=new", after="POST /containers/new/rename?name=idle0"),
    op("rename idle0 new", after="POST /containers/new/rename?name=idle0"),
    *(op(step) for step in ['POST /containers/box/update {"CpuShares": 512}', "update --cpu-shares 512 box"]),
    *(op(step) for step in [EXEC, "exec box true"]),
    op("exec -i box cat < lines", "lines"),
    *(op(step, before=EXEC) for step in ["POST /exec/$id/start {}", "GET /exec/$id/json"]),
    op("POST /exec/$id/resize?h=9&w=9", before=TERMINAL, after=REMOVE),
    op(f"POST /containers/prune?{JUNK}", "containers", JUNK_CONTAINERS),
    op("container prune -f --filter label=junk", "containers", JUNK_CONTAINERS),
    # Images.
    *(op(step, "images") for step in ["GET /images/json", "images", "image ls"]),
    *(op(step) for step in ["GET /images/tree/json", "image inspect tree"]),
    *(op(step) for step in ["GET /images/tree/history", "image history tree"]),
    *(op(step, after=REMOVE_IMAGE) for step in [TAG, "tag base new", "image tag base new"]),
    *(op(step, "files", before=IMPORT) for step in [REMOVE_IMAGE, "rmi new"]),
    op("image rm new", before=TAG),
    *(op(step, "files", after=REMOVE_IMAGE) for step in [IMPORT, "import tree.tar new"]),
    op("POST /commit?container=box&repo=new", "written", after=REMOVE_IMAGE),
    op("commit box new", "written", after=REMOVE_IMAGE),
    *(op(step, "files") for step in ["GET /images/tree/get", "save tree"]),
    *(op(step) for step in ["GET /images/get?names=base", "image save base"]),
    *(op(step, "files") for step in ["POST /images/load <saved.tar", "load -i saved.tar", "image load -i saved.tar"]),
    op("POST /build?t=new&nocache=1 <context.tar", after=REMOVE_IMAGE),
    *(op(f"{command} --no-cache -t new context", after=REMOVE_IMAGE) for command in ["build", "image build"]),
    *(op(step) for step in ["POST /build/prune", "builder prune -f"]),
    *(op(step, "images", JUNK_IMAGES) for step in [f"POST /images/prune?{JUNK}", "image prune -f --filter label=junk"]),
    # Networks and volumes.
    *(op(step) for step in ["GET /networks", "GET /networks/", "network ls"]),
    *(op(step) for step in ["GET /networks/net", "network inspect net"]),
    *(op(step, after="DELETE /networks/new") for step in [NETWORK, "network create new"]),
    *(op(step, before=NETWORK) for step in ["DELETE /networks/new", "network rm new"]),
    *(op(step, after=DISCONNECT) for step in [CONNECT, "network connect net box"]),
    *(op(step, before=CONNECT) for step in [DISCONNECT, "network disconnect net box"]),
    *(op(step, "", JUNK_NETWORK) for step in [f"POST /networks/prune?{JUNK}", "network prune -f --filter label=junk"]),
    *(op(step, "volumes") for step in ["GET /volumes", "volume ls"]),
    *(op(step) for step in ["GET /volumes/volume0", "volume inspect volume0"]),
    *(op(step, after="DELETE /volumes/new") for step in [VOLUME, "volume create new"]),
    *(op(step, before=VOLUME) for step in ["DELETE /volumes/new", "volume rm new"]),
    op(f"POST /volumes/prune?{JUNK}", "volumes", JUNK_VOLUMES),
    op("volume prune -f --filter label=junk", "volumes", JUNK_VOLUMES),
]

CREATIONS = [
    "deployment new$n --image app --replicas 0",
    "namespace new$n",
    "secret generic new$n --from-literal a=b",
    "secret tls new$n --cert data/pki/ca.crt --key data/pki/ca.key",
    "secret docker-registry new$n --docker-username a --docker-password b",
    "serviceaccount new$n",
    *(f"{kind} new$n --verb get --resource pods" for kind in ["role", "clusterrole"]),
    *(f"{kind} new$n --clusterrole view --user a" for kind in ["rolebinding", "clusterrolebinding"]),
    *(f"service {kind} new$n --tcp 80" for kind in ["clusterip", "nodeport"]),
    "service loadbalancer new$n --tcp 80 --dry-run=server",
    "service externalname new$n --external-name a.test",
    "ingress new$n --rule a.test/=web:80 --dry-run=server",
    "job new$n --image app --dry-run=server",
    "cronjob new$n --image app --schedule @yearly",
    "poddisruptionbudget new$n --selector a=b --min-available 1",
    "priorityclass new$n --value 1",
    "quota new$n --hard pods=1 --dry-run=server",
    "token default",
]
CONFIG = "kubectl config {} --kubeconfig other"
OTHER_CONFIG = [CONFIG.format(f"set-{part} new") for part in ["context", "cluster", "credentials"]]
REQUEST = "kubectl create -f request.json"
REMOVE_REQUEST = "kubectl delete -f request.json"
METRICS = "kubectl get --raw /api/v1/nodes/real/proxy/"
BINDING = "kubectl create rolebinding new$n --clusterrole view --user a"
# kubectl refuses a second restart within a second.
NOT_RESTARTED = '{"spec": {"template": {"metadata": {"annotations": null}}}}'
TOKEN = "abcdef.0123456789abcdef"

CLUSTER = [
    *(op(f"kubectl get -n shop {what}", "objects") for what in ["pods", "all", "configmaps -o yaml", "pods -o json"]),
    *(op(f"kubectl {verb} -n shop -f shop.json", "objects") for verb in ["apply", "diff"]),
    *(op(f"kubectl {step}", "objects") for step in ["describe -n shop deployments", "events -n shop", "top node"]),
    op("kubectl get configmap large -o yaml", "bytes"),
    op("kubectl describe configmap large", "bytes"),
    *(op(f"kubectl {verb} -f large.json", "bytes") for verb in ["apply", "apply set-last-applied"]),
    op("kubectl apply view-last-applied configmap/large", "bytes"),
    op("kubectl replace --save-config -f large.json", "bytes"),
    op("kubectl edit configmap large", "bytes"),
    *(op(f"kubectl {verb} --overwrite configmap large n=$n", "bytes") for verb in ["label", "annotate"]),
    op("""kubectl patch configmap large -p '{"data": {"n": "$n"}}'""", "bytes"),
    own("history configmap/large", "bytes"),
    own("undo configmap/large", "bytes", "kubectl label --overwrite configmap large n=$n"),
    op("kubectl create configmap new$n -n scratch --from-file large.txt", "bytes"),
    *(op(f"kubectl create {creation} -n scratch") for creation in CREATIONS),
    op("kubectl create -n scratch -f maps.json", "objects", after="kubectl delete -n scratch -f maps.json"),
    op("kubectl delete -n scratch -f maps.json", "objects", "kubectl create -n scratch -f maps.json"),
    own(
        "kubectl delete namespace new$n",
        "objects",
        ["kubectl create namespace new$n", "kubectl create -n new$n -f maps.json"],
        is_slow=True,
    ),
    # One pod.
    op("kubectl logs box", "lines"),
    op("kubectl logs box --tail 10"),
    op("kubectl exec box -- true"),
    op("kubectl exec -i box -- sh -c 'cat >/dev/null' < lines", "lines"),
    op("kubectl cp tree box:/bin", "written"),
    op("kubectl cp box:/bin/tree copy$n", "written"),
    op("kubectl debug box --image app --copy-to new$n --profile general", after="kubectl delete pod new$n --force"),
    op("kubectl run new$n --image app --dry-run=server"),
    op("kubectl wait --for=condition=Ready pod/box"),
    op("kubectl top pod"),
    *(own(METRICS + path) for path in ["metrics/resource", "stats/summary?only_cpu_and_memory=true"]),
    *(own(METRICS + path, "written") for path in ["metrics/cadvisor", "stats/summary"]),
    # One application.
    op("kubectl scale deployment/web --replicas 1"),
    op("kubectl expose deployment/web --name new --port 80 --dry-run=server"),
    op("kubectl autoscale deployment/web --max 2 --dry-run=server"),
    op("kubectl set image deployment/web app=app:$n"),
    op("kubectl set env deployment/web N=$n"),
    op("kubectl set resources deployment/web --limits cpu=1"),
    op("kubectl set selector service/web app=web"),
    op("kubectl set serviceaccount deployment/web default"),
    op("kubectl set subject rolebinding/new$n --user b", before=BINDING),
    *(op(f"kubectl rollout {verb} deployment/web") for verb in ["status", "history", "undo"]),
    op("kubectl rollout restart deployment/web", before=f"kubectl patch deployment/web -p '{NOT_RESTARTED}'"),
    op("kubectl rollout pause deployment/web", after="kubectl rollout resume deployment/web"),
    op("kubectl rollout resume deployment/web", before="kubectl rollout pause deployment/web"),
    # Nodes and the cluster.
    op("kubectl taint node real a=b:PreferNoSchedule", after="kubectl taint node real a-"),
    op("kubectl cordon real", after="kubectl uncordon real"),
    op("kubectl uncordon real", before="kubectl cordon real"),
    op("kubectl drain sim-00001 --dry-run=server", "objects"),
    own("node drain sim-00001 --dry-run", "objects"),
    *(op(f"kubectl certificate {verb} new", before=REQUEST, after=REMOVE_REQUEST) for verb in ["approve", "deny"]),
    *(op(f"kubectl {step}") for step in ["auth can-i get pods", "auth whoami", "explain pod.spec", "cluster-info"]),
    op("kubectl auth reconcile -f role.json"),
    op("kubectl cluster-info dump --namespaces shop", "objects", is_slow=True),
    *(op(f"kubectl {step}") for step in ["api-versions", "api-resources", "version", "completion bash", "options"]),
    op("kubectl plugin list", codes=(0, 1)),
    *(op(f"kubectl config {verb}") for verb in ["view", "current-context"]),
    *(op(f"kubectl config get-{part}") for part in ["contexts", "clusters", "users"]),
    *(op(step) for step in OTHER_CONFIG),
    *(op(CONFIG.format(verb)) for verb in ["use-context new", "set current-context new", "unset current-context"]),
    op(CONFIG.format("rename-context new new$n"), before=OTHER_CONFIG[0]),
    *(
        op(CONFIG.format(f"delete-{part} new"), before=before)
        for part, before in zip(["context", "cluster", "user"], OTHER_CONFIG, strict=True)
    ),
    # Coracle's own commands.
    *(own(step) for step in ["version", "completion bash", "config schema", "envtest --dir envtest", "cluster ls"]),
    own("man-pages pages", is_slow=True),
    *(own(step) for step in ["config show --data-dir data", "kubeconfig", "certs check-expiration"]),
    *(op(step, codes=(0, 1, 3), has_peer=False) for step in ["status", "doctor --data-dir data", "net status"]),
    op("net trace box svc/kubernetes:443", codes=(0, 1), has_peer=False),
    own("why deployment/web"),
    *(own(step, "objects") for step in ["why -n shop", "what-if --drain sim-00001", "what-if -n shop -f shop.json"]),
    own(f"token create {TOKEN}", after=f"token delete {TOKEN}"),
    own(f"token delete {TOKEN}", before=f"token create {TOKEN}"),
    *(own(step) for step in ["token list", "unretain"]),
    own("backup --file backup$n", "objects bytes"),
    own(
        "restore --namespace shop --replace backup$n",
        "objects",
        ["backup --file backup$n", "kubectl label -n shop --overwrite configmap map0 n=$n"],
        "kubectl wait -n shop --for=condition=Available deployment --all --timeout=10m",
        is_slow=True,
    ),
]

# The commands and routes that do not run, by the reason.
EXCUSED = {
    "It serves until it is stopped. The other benchmarks measure the servers.": [
        *("up", "init", "join", "apiserver", "controller-manager", "cloud-controller-manager", "scheduler", "kubelet"),
        *("runtime", "proxy", "dns", "system service", "dashboard", "kubectl proxy", "kubectl port-forward"),
    ],
    "It lasts as long as its container, and copies its streams as `exec` does.": ["attach", "kubectl attach"],
    "It needs a registry. The benchmarks `pull` and `large-layer` measure pulls.": [
        *("pull", "image pull", "push", "image push", "login"),
        *("POST /auth", "GET /distribution/*/json", "POST /images/*/push"),
    ],
    "It needs BuildKit's client. The benchmark `docker` measures it.": ["POST /grpc", "POST /session"],
    "It runs another program.": ["compose", "kubectl kustomize"],
    "It needs a named cluster. The benchmark `cluster-run` measures its start and its removal.": [
        *(f"cluster {verb}" for verb in ["start", "stop", "logs", "rm", "run"]),
        *(f"node {verb}" for verb in ["ls", "add", "stop", "start", "rm"]),
    ],
    "It needs a second node or etcd.": ["volume move", "image fetch", "recover", "move-to-etcd"],
    "It restarts or removes the cluster.": ["upgrade", "reset", "certs renew", "certs rotate-ca"],
    "It needs systemd.": [f"service {verb}{what}" for verb in ["install", "uninstall"] for what in ["", "-restarts"]],
    "It is a benchmark.": [f"bench {name}" for name in ["api", "pods", "scheduler", "cluster"]],
}
