//! Tests that `coracle kubectl` and stock kubectl print the same output for the same objects.
//!
//! The tests here have controllers and their results. Those of `oracle` cover every flag.

mod cases;
mod objects;
mod oracle;

use std::io::Write as _;
use std::process::{Output, Stdio};
use std::time::Duration;

use coracle_testkit::{coracle_binary, isolated_command};

use crate::no_node::TestDir;

/// The newest kubectl, because messages and generated objects differ between releases.
const STOCK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/debian/usr/bin/kubectl");

/// What `describe statefulset` prints from 1.37 on. The stock kubectl may be older.
const NEW_IN_1_37: [&str; 6] = [
    "Service Name:",
    "Pod Management Policy:",
    "MaxUnavailable:",
    "Persistent Volume Claim Retention Policy:",
    "WhenDeleted:",
    "WhenScaled:",
];

const OBJECTS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: fence}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Ingress, Egress]
  ingress:
  - from: [{podSelector: {}}, {ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}]
    ports: [{port: 80}, {port: 8000, endPort: 8080, protocol: TCP}]
  - {}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {tier: front}}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: main
        image: registry.example/web:1
        command: [sh, -c, sleep 1]
        resources: {requests: {cpu: 50m, memory: 16Mi}, limits: {cpu: 200m}}
        livenessProbe: {httpGet: {path: /ok, port: 80}}
        env:
        - {name: PLAIN, value: "1"}
        - {name: FIELD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: SECRET, valueFrom: {secretKeyRef: {name: hidden, key: word, optional: true}}}
        envFrom: [{configMapRef: {name: settings, optional: true}}]
        volumeMounts: [{name: scratch, mountPath: /scratch}, {name: settings, mountPath: /settings, readOnly: true}]
      volumes: [{name: scratch, emptyDir: {}}, {name: settings, configMap: {name: settings}}, {name: host, hostPath: {path: /tmp}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: 8080, name: http, nodePort: 30080}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, annotations: {note: "a: b"}}
data: {"a": "two\nlines\n", "b": "50", "c": "true", "d": " led by a space", "e": ""}
---
apiVersion: v1
kind: Secret
metadata: {name: hidden}
stringData: {word: secret}
---
apiVersion: batch/v1
kind: Job
metadata: {name: work}
spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: registry.example/work:1}]}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ordered}
spec: {serviceName: web, selector: {matchLabels: {app: ordered}}, template: {metadata: {labels: {app: ordered}}, spec: {containers: [{name: main, image: registry.example/web:1}]}}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: few}
spec: {hard: {pods: "20", configmaps: "9"}}
---
apiVersion: v1
kind: LimitRange
metadata: {name: range}
spec: {limits: [{type: Container, max: {memory: 1Gi}}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], storageClassName: none, resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /tmp/none}, storageClassName: other}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: way}
spec: {rules: [{host: a.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: first}
value: 5
---
apiVersion: v1
kind: Pod
metadata: {name: alone}
spec: {containers: [{name: main, image: registry.example/web:1}]}
"#;

struct Clients<'a>(&'a TestDir);

impl Clients<'_> {
    fn stock(&self, arguments: &[&str]) -> Output {
        let kubeconfig = self.0.path("kubeconfig");
        isolated_command(STOCK).arg("--kubeconfig").arg(kubeconfig).args(arguments).output().expect("kubectl")
    }

    fn coracle(&self, arguments: &[&str]) -> Output {
        let mut command = isolated_command(coracle_binary());
        let _ = command.arg("kubectl").args(arguments).arg("--kubeconfig").arg(self.0.path("kubeconfig"));
        command.output().expect("coracle")
    }

    /// Returns both outputs if they differ, ignoring ages and changes caused by the commands themselves.
    fn difference(&self, line: &str) -> Option<String> {
        let arguments: Vec<&str> = line.split(' ').collect();
        let comparable = |output: Output| {
            let mut lines: Vec<String> = normalize(&output.stdout).lines().map(str::to_owned).collect();
            // kubectl prints ConfigMap data in an unspecified order.
            if line.starts_with("describe cm") {
                lines.sort();
            }
            lines.retain(|line| !NEW_IN_1_37.iter().any(|title| line.trim_start().starts_with(title)));
            format!("{}\n{}\n{}", output.status, lines.join("\n"), normalize(&output.stderr))
        };
        // Controllers change objects too. A difference counts if kubectl saw the same before and after Coracle's turn.
        let (stock, coracle) = coracle_testkit::wait_for("the objects to settle", Duration::from_secs(60), || {
            let stock = comparable(self.stock(&arguments));
            let coracle = comparable(self.coracle(&arguments));
            (stock == coracle || stock == comparable(self.stock(&arguments))).then_some((stock, coracle))
        });
        (stock != coracle)
            .then(|| format!("== {line}\n{}", similar::TextDiff::from_lines(&stock, &coracle).unified_diff()))
    }
}

/// Strips ages and the column widths that depend on them.
fn normalize(bytes: &[u8]) -> String {
    let is_age = |word: &str| {
        let word = word.trim_end_matches(')');
        word.len() > 1
            && word.starts_with(|c: char| c.is_ascii_digit())
            && word.ends_with(['s', 'm', 'h', 'd'])
            && word.chars().all(|c| c.is_ascii_digit() || "smhd".contains(c))
    };
    let word = |word: &str| if is_age(word) { "AGE".to_owned() } else { word.to_owned() };
    let text = String::from_utf8_lossy(bytes);
    let line = |line: &str| {
        let indent = line.len() - line.trim_start().len();
        let words: Vec<String> = line.split_whitespace().map(word).collect();
        format!("{}{}", " ".repeat(indent), words.join(" "))
    };
    text.lines().map(line).collect::<Vec<_>>().join("\n")
}

#[test]
fn output_matches_stock_kubectl() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let running = dir.start(&data);
    let clients = Clients(&dir);
    apply(&dir);
    let mut differences = Vec::new();
    for line in [
        "get all",
        "get pods,deploy -o wide",
        "get configmaps -A",
        "get cm settings -o yaml",
        "get cm settings -o json",
        "get deploy web -o yaml",
        "get secrets,pvc,pv,quota,limitrange,ingress,priorityclass",
        "get pods --show-labels",
        "get pods -l app=web -L app --no-headers",
        "get pods --sort-by=.metadata.name -o name",
        "get pods -o jsonpath={range.items[*]}{.metadata.name},{end}",
        "get svc -o custom-columns=NAME:.metadata.name,PORT:.spec.ports[0].port",
        "get deploy/web svc/web",
        "get pods -l app=none",
        "get pod missing",
        "get nothing",
        "get",
        "get pods --nothing",
        "get clusterrole view -o yaml",
        "describe deploy web",
        "describe svc web",
        "describe cm settings",
        "describe secret hidden",
        "describe job work",
        "describe sts ordered",
        "describe quota few",
        "describe limitrange range",
        "describe pvc data",
        "describe pv disk",
        "describe ingress way",
        "describe priorityclass first",
        "describe pod alone",
        "describe ns default",
        "describe clusterrole view",
        "describe clusterrolebinding cluster-admin",
        "describe sa default",
        "describe deploy missing",
        "describe networkpolicies",
        "describe endpointslices",
        "describe apiservice v1.apps",
        "scale deploy missing --replicas=1",
        "delete pod missing",
        // The last argument is empty.
        "delete pod ",
        "get pod ",
        "delete pod alone -l app=web",
        "delete pods --all -l app=web",
        "delete pod alone --all",
        "delete pod/alone -l app=web",
        "delete pod alone --force --grace-period=5",
        "delete pods -l app=none",
        "get pod alone -l app=web",
        "get pod alone -A",
        "logs missing",
        "logs -l app=none",
        "logs",
        "create -f /no/such/file",
        "explain pods",
        "explain pod.spec.containers",
        "explain pods.spec.restartPolicy",
        "explain pods.metadata.creationTimestamp",
        "explain pods.spec.containers.resources.limits",
        "explain pods.spec.volumes --recursive",
        "explain cm.data",
        "explain svc.spec.ports",
        "explain deploy.spec.template --recursive",
        "explain hpa --api-version=autoscaling/v2",
        "explain crd.spec.versions.schema --recursive",
        "explain pods.spec.nothing",
        "explain nothing",
    ] {
        differences.extend(clients.difference(line));
    }
    assert!(differences.is_empty(), "- is stock kubectl, + is ours\n{}", differences.concat());

    let described = String::from_utf8_lossy(&clients.coracle(&["describe", "sts", "ordered"]).stdout).into_owned();
    assert!(NEW_IN_1_37.iter().all(|title| described.contains(title)), "{described}");
    for (line, expected) in [
        ("get things.example.com", r#"resource type "things" in group "example.com""#),
        ("get pods -L app -o custom-columns=A:.kind", "--label-columns option cannot be used"),
    ] {
        let report = clients.coracle(&Vec::from_iter(line.split(' '))).stderr;
        assert!(String::from_utf8_lossy(&report).contains(expected), "{line}");
    }

    let raw = clients.coracle(&["get", "--raw", "/api/v1/namespaces/default/pods/alone/log?tailLines=-1&limitBytes=0"]);
    let report = String::from_utf8_lossy(&raw.stderr).into_owned();
    let expected = "\n* tailLines: Invalid value: -1: must be greater than or equal to 0\n* limitBytes: Invalid value: 0: must be greater than 0";
    assert!(report.starts_with("The PodLogOptions \"alone\" is invalid") && report.contains(expected), "{report}");
    drop(running);
}

const OBJECTS_TO_CHANGE: &str = r#"
---
{apiVersion: batch/v1, kind: CronJob, metadata: {name: nightly, labels: {tier: batch}}, spec: {suspend: true, schedule: "@daily", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}}}}
---
{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {name: one}, spec: {request: REQUEST, signerName: example.com/a, usages: [client auth]}}
---
{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {name: two}, spec: {request: REQUEST, signerName: example.com/a, usages: [client auth]}}
"#;

/// Commands that change things, in order. `DIR` is a directory of the test.
const WRITES: &str = r#"
create namespace team --dry-run=client -o yaml
create namespace team
create deployment web --image=registry.example/team/app:1 --replicas=2 --port=80 --dry-run=client -o yaml -- sleep 9
create deployment web --image=registry.example/web:1 --replicas=2 --port=80
create configmap settings -n team --from-literal=a=b=c --from-file=DIR/file --from-file=other=DIR/file --dry-run=client -o yaml
create configmap settings --from-env-file=DIR/file --dry-run=client -o yaml
create configmap settings --from-literal=a=b
create secret generic word --from-literal=a=b --type=example.com/word --dry-run=client -o yaml
create secret docker-registry pull --docker-server=registry.example --docker-username=u --docker-password=p --dry-run=client -o yaml
create serviceaccount robot --dry-run=server
create role reader --verb=get,list --resource=pods,deploy,pods/log --resource-name=web --dry-run=client -o yaml
create clusterrole health --verb=get --non-resource-url=/healthz --dry-run=client -o yaml
create rolebinding read --role=reader --user=ann --group=dev --serviceaccount=team:robot --dry-run=client -o yaml
create clusterrolebinding read --clusterrole=view --user=ann
create service clusterip plain --tcp=80:8080,443:https --tcp=9 --dry-run=client -o yaml
create service clusterip headless --clusterip=None --dry-run=client -o yaml
create service nodeport open --tcp=80 --node-port=30099
create service loadbalancer far --tcp=80 --dry-run=client -o yaml
create service externalname alias --external-name=db.example --dry-run=client -o yaml
create service clusterip portless
create ingress way --class=a --rule=a.example/*=web:80,tls=one --rule=a.example/x=web:http --rule=b.example/y*=b:1,tls=one --rule=/=c:2 --default-backend=d:3 --annotation=a=b=c --dry-run=client -o yaml
create ingress way --rule=a.example/*=web:80,tls
create ingress wrong --rule=a.example=web
create job work --image=registry.example/work:1 --dry-run=client -o yaml -- sh -c true
create job work
create -f DIR/objects
create job now --from=cronjob/nightly --dry-run=server -o jsonpath={.metadata.annotations}{.metadata.ownerReferences[0].name}{.spec.template.spec.containers}
create serviceaccount holder
create token holder --audience=a --duration=20m -o jsonpath={.spec}
create token absent
certificate approve one
certificate approve one
certificate deny one
certificate deny two
get csr -o jsonpath={.items[*].status.conditions[*].reason}
delete -f DIR/objects -l tier=none
label -f DIR/objects -l tier=batch seen=yes
get -f DIR/objects -l tier=batch -o name
delete -f DIR/objects -l tier=batch
get csr -o name
auth can-i create deploy
auth can-i get /healthz
auth can-i delete pods --as=nobody
auth can-i list pods --subresource=log --as=ann -A
auth can-i get secret/word --as=ann --quiet
create configmap edited --from-literal=a=before
edit configmap edited
edit configmap edited
get configmap edited -o jsonpath={.data}
run one --image=registry.example/web:1 --env=A=b --port=80 --restart=Never --dry-run=client -o yaml --command -- sh -c true
run one --image=registry.example/web:1 -l a=b,c=d
run one --image=registry.example/web:1
wait --for=condition=Ready pod/one --timeout=2m
wait --for=jsonpath={.status.phase}=Running pod one
wait --for=condition=Unheard pod/one --timeout=1s
wait --for=delete pod/missing
wait --for=condition=Available deployment/web --timeout=2m
expose deployment web --type=NodePort --target-port=8080 --dry-run=client -o yaml
expose deployment web
expose pod one
autoscale deployment web --min=2 --max=5 --cpu=70% --dry-run=client -o yaml
autoscale deployment web --min=2 --max=5
label pod one tier=front
label pod one tier=back
label pod one tier=back --overwrite
label pod one tier=back
label pod one tier- absent-
label pod one x=y x-
scale deployment web --replicas=7 --dry-run=server
delete pod one --dry-run=client
delete pod one --dry-run=server
patch deployment web -p {"spec":{"replica":3}}
create role odd --verb=gte --resource=pods
label pods -l a=b seen=yes --dry-run=client
annotate configmap settings note=one
annotate configmap settings note=two
annotate configmap settings note-
patch configmap settings -p {"data":{"a":"c"}}
patch configmap settings --type=merge -p {"data":{"a":"c"}}
patch configmap settings --type=json -p [{"op":"add","path":"/data/z","value":"1"}] -o jsonpath={.data}
set image deployment/web web=registry.example/web:2
set image deployment/web missing=registry.example/web:2
SETTLE
rollout status deployment/web
rollout history deployment/web
rollout undo deployment/web
SETTLE
rollout undo deployment/web --to-revision=9
get deployment web -o jsonpath={.spec.template}
rollout pause deployment/web
rollout pause deployment/web
rollout resume deployment/web
rollout restart deployment/web
taint nodes sim-00001 gpu=true:NoSchedule
taint nodes sim-00001 gpu=false:NoSchedule
taint nodes sim-00001 gpu=false:NoSchedule --overwrite
get node sim-00001 -o jsonpath={.spec.taints}
taint nodes sim-00001 gpu-
cordon sim-00001
cordon sim-00001
uncordon sim-00001
drain sim-00001 --pod-selector=a=b --force
get pods -l a=b
api-versions
api-resources
api-resources --api-group=apps -o wide
api-resources --namespaced=false --verbs=create -o name
config set-cluster other --server=https://other.example --certificate-authority=DIR/file --embed-certs
config set-credentials ann --token=secret
config set-context work --cluster=other --user=ann
config set-context work --namespace=team
config use-context missing
config use-context work
config current-context
config get-contexts
config view --minify
config view --minify --raw
"#;

#[test]
fn writes_match_stock_kubectl() {
    let (request, _) = coracle_pki::new_request("ann", &[], &[]).expect("a request");
    let request = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, request);
    let objects = OBJECTS_TO_CHANGE.replace("REQUEST", &request);
    let transcript = |program: &[&str]| {
        let dir = TestDir::new();
        let _running = dir.start_with(&dir.path("data"), &["--simulated-nodes", "1"]);
        std::fs::write(dir.path("file"), "# comment\nKEY=value\n").expect("write");
        std::fs::write(dir.path("objects"), &objects).expect("write");
        let run = |line: &str| {
            let line = line.replace("DIR/", &dir.path("").to_string_lossy());
            let mut command = isolated_command(program[0]);
            command.args(&program[1..]).args(line.split(' ')).env("KUBECONFIG", dir.path("kubeconfig"));
            command.env("KUBE_EDITOR", "sed -i s/before/after/");
            let output = command.env("KUBECACHEDIR", dir.path("cache")).output().expect("run");
            format!("{:?}\n{}\n{}", output.status.code(), normalize(&output.stdout), normalize(&output.stderr))
        };
        let step = |line: &str| match line {
            "SETTLE" => run("rollout status deployment/web --timeout=2m").lines().take(1).collect(),
            line => run(line),
        };
        WRITES.trim().lines().map(step).collect::<Vec<String>>()
    };
    let stock = transcript(&[STOCK]);
    let coracle = transcript(&[coracle_binary(), "kubectl"]);
    let steps = WRITES.trim().lines().zip(stock.iter().zip(&coracle)).filter(|(_, (stock, coracle))| stock != coracle);
    let report: Vec<String> = steps
        .map(|(line, (stock, coracle))| format!("== {line}\n--- kubectl\n{stock}\n--- coracle\n{coracle}"))
        .collect();
    assert!(report.is_empty(), "{}", report.join("\n"));
}

#[test]
fn reads_a_manifest_from_a_url() {
    use std::io::BufRead as _;
    let dir = TestDir::new();
    let _running = dir.start(&dir.path("data"));
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
    let url = format!("http://{}/latest", listener.local_addr().expect("an address"));
    let manifest = "200 OK\r\n\r\n{apiVersion: v1, kind: ConfigMap, metadata: {name: fetched}}";
    std::thread::spawn(move || {
        for response in ["302 Found\r\nLocation: /a.yaml\r\n\r\n", manifest, "404 Not Found\r\n\r\n"] {
            let (mut socket, _) = listener.accept().expect("accept");
            std::io::BufReader::new(&socket).lines().map_while(Result::ok).find(String::is_empty);
            write!(socket, "HTTP/1.0 {response}").expect("respond");
        }
    });
    let created = Clients(&dir).coracle(&["create", "-f", &url]);
    let missing = Clients(&dir).coracle(&["apply", "-f", &url]);
    assert_eq!(created.stdout, b"configmap/fetched created\n", "{created:?}");
    assert!(!missing.status.success() && String::from_utf8_lossy(&missing.stderr).contains("404"), "{missing:?}");
}

fn apply(dir: &TestDir) {
    let mut coracle = isolated_command(coracle_binary());
    let _ = coracle.args(["kubectl", "apply", "-f", "-", "--kubeconfig"]).arg(dir.path("kubeconfig"));
    let mut child = coracle.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run");
    child.stdin.take().expect("piped").write_all(OBJECTS.as_bytes()).expect("written");
    let output = child.wait_with_output().expect("run");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().filter(|line| line.ends_with(" created")).count(), 14);
}
