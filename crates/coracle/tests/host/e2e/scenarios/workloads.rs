//! Scenarios for Deployments, Services and owner references.

use coracle_testkit::{Kubectl, coracle_binary, isolated_command, wait_for};

use super::{SOON, World};

fn web(image: &str, replicas: u32) -> String {
    format!(
        "apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: {replicas}
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: web
        image: {image}
        command: [sh, -c, 'mkdir /www; hostname > /www/index.html; exec httpd -f -p 8080 -h /www']
        ports: [{{containerPort: 8080, name: http}}]
        readinessProbe: {{tcpSocket: {{port: http}}, periodSeconds: 1}}
"
    )
}

pub fn scale_rollout_and_rollback(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&web(&world.image, 2));
    let status = kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=90s"]);
    assert!(status.contains("successfully rolled out"), "{status}");
    let _ = kubectl.ok(&["scale", "deployment", "web", "--replicas=3"]);
    kubectl.wait("deployment/web", ".status.readyReplicas", "3", SOON);
    let pods = kubectl.ok(&["get", "pods", "-l", "app=web", "-o", "name"]);
    for use_coracle in [false, true] {
        let mut command = if use_coracle { coracle_kubectl(kubectl) } else { kubectl.command(&[]) };
        let output = command.args(["exec", "deployment/web", "--", "cat", "/www/index.html"]).output().expect("run");
        let host = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        assert!(pods.lines().any(|pod| pod == format!("pod/{host}")), "{output:?} {pods}");
    }
    let output = coracle_kubectl(kubectl).args(["logs", "deployment/web"]).output().expect("run");
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && message.starts_with("Found 3 pods, using pod/web-"), "{message}");
    let _ = kubectl.ok(&["set", "image", "deployment/web", &format!("web={}", world.other_image)]);
    let _ = kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=90s"]);
    let images = kubectl.ok(&[
        "get",
        "pods",
        "-l",
        "app=web",
        "--field-selector=status.phase=Running",
        "-o",
        "jsonpath={.items[*].spec.containers[0].image}",
    ]);
    assert!(images.split(' ').all(|image| image == world.other_image), "{images}");
    let history = kubectl.ok(&["rollout", "history", "deployment/web"]);
    assert!(history.contains('1') && history.contains('2'), "{history}");
    let _ = kubectl.ok(&["rollout", "undo", "deployment/web"]);
    let _ = kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=90s"]);
    kubectl.wait("deployment/web", ".spec.template.spec.containers[0].image", &world.image, SOON);
    let sets = kubectl.ok(&["get", "rs", "-o", "jsonpath={.items[*].spec.replicas}"]);
    let mut counts: Vec<&str> = sets.split(' ').collect();
    counts.sort_unstable();
    assert_eq!(counts, ["0", "3"]);
    let _ = kubectl.ok(&["scale", "deployment", "web", "--replicas=0"]);
    wait_for("the deletion of the pods", SOON, || kubectl.ok(&["get", "pods", "-o", "name"]).is_empty().then_some(()));
}

/// Builds a `coracle kubectl` command. A missing file in the `KUBECONFIG` list is skipped.
fn coracle_kubectl(kubectl: &Kubectl) -> std::process::Command {
    let mut command = isolated_command(coracle_binary());
    command.args(["kubectl", "--namespace", &kubectl.namespace]);
    command.env("KUBECONFIG", format!("/missing/kubeconfig:{}", kubectl.kubeconfig.display()));
    command
}

pub fn service_types(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&web(&world.image, 2));
    kubectl.apply(
        "apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: headless}
spec: {clusterIP: None, selector: {app: web}, ports: [{name: http, port: 80, targetPort: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: outside}
spec: {type: ExternalName, externalName: web.services.svc.cluster.local}
",
    );
    kubectl.apply(&format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: client}}\nspec:\n  terminationGracePeriodSeconds: 0\n  containers: [{{name: main, image: '{}', command: [sleep, '3600']}}]\n", world.image));
    kubectl.wait("deployment/web", ".status.readyReplicas", "2", SOON);
    kubectl.wait("pod/client", ".status.phase", "Running", SOON);
    // The image's programs are statically linked, so only nslookup can resolve names.
    const FETCH: &str = "fetch() { a=$(nslookup $1 | sed -n '/^Name/,$s/^Address: //p' | head -1); printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 3 $a ${2:-80} 2>&1 | tail -1; }; ";
    let inside = |command: &str| {
        let command = &format!("{FETCH}{command}");
        let output = kubectl.command(&["exec", "client", "--", "sh", "-c", command]).output().expect("kubectl");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    let mut seen = std::collections::BTreeSet::new();
    wait_for("both pods behind the Service", SOON, || {
        let response = inside("fetch web.services.svc.cluster.local");
        if response.starts_with("web-") {
            seen.insert(response);
        }
        (seen.len() == 2).then_some(())
    });
    assert!(inside("fetch web").starts_with("web-"));
    wait_for("the headless Service", SOON, || {
        let response = inside("nslookup headless.services.svc.cluster.local");
        (response.matches("10.241.0.").count() >= 2).then_some(())
    });
    let response = inside("nslookup outside.services.svc.cluster.local 2>&1");
    assert!(response.contains("web.services.svc.cluster.local"), "{response:?}");
    let port = kubectl.value("service/web", ".spec.ports[0].nodePort");
    let gateway = inside("ip route | grep default | cut -d' ' -f3");
    assert!(
        inside(&format!("printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 3 {gateway} {port} | tail -1"))
            .starts_with("web-")
    );
    let slices = kubectl.ok(&[
        "get",
        "endpointslices",
        "-l",
        "kubernetes.io/service-name=web",
        "-o",
        "jsonpath={.items[*].endpoints[*].conditions.ready}",
    ]);
    assert_eq!(slices, "true true");
    assert!(kubectl.ok(&["get", "endpoints", "web"]).contains(":8080"));
    let _ = kubectl.ok(&["scale", "deployment", "web", "--replicas=0"]);
    wait_for("a refused connection", SOON, || inside("fetch web").contains("refused").then_some(()));
}

pub fn garbage_collection(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&web(&world.image, 1));
    kubectl.wait("deployment/web", ".status.readyReplicas", "1", SOON);
    let _ = kubectl.ok(&["delete", "deployment", "web", "--cascade=orphan"]);
    let set = kubectl.ok(&["get", "rs", "-o", "name"]).trim().to_owned();
    assert!(set.starts_with("replicaset.apps/web-"), "{set}");
    kubectl.wait(&set, ".metadata.ownerReferences", "", SOON);
    let _ = kubectl.ok(&["delete", &set, "--cascade=foreground", "--timeout=60s"]);
    wait_for("the deletion of the pods", SOON, || {
        kubectl.ok(&["get", "rs,pods", "-o", "name"]).is_empty().then_some(())
    });
    // The garbage collector cannot determine whether an owner with an unserved API version is gone.
    for (name, version) in [("left", "apps/v9"), ("lost", "apps/v1")] {
        let owner = format!("{{apiVersion: {version}, kind: Deployment, name: gone, uid: {name}}}");
        let metadata = format!("{{name: {name}, ownerReferences: [{owner}]}}");
        kubectl.apply(&format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {metadata}\n"));
    }
    // A cluster-scoped object cannot have a namespaced owner.
    let class = format!("{}-kept", kubectl.namespace);
    let owner = "{apiVersion: v1, kind: ConfigMap, name: gone, uid: kept}";
    let metadata = format!("{{name: {class}, ownerReferences: [{owner}]}}");
    kubectl.apply(&format!("apiVersion: scheduling.k8s.io/v1\nkind: PriorityClass\nmetadata: {metadata}\nvalue: 1\n"));
    let maps = || kubectl.ok(&["get", "configmap", "-o", "name"]);
    wait_for("the deletion of the orphaned ConfigMap", SOON, || (!maps().contains("/lost")).then_some(()));
    assert!(maps().contains("/left"));
    let _ = kubectl.ok(&["delete", "priorityclass", &class]);
    invalid_owner_references(world, kubectl);
    let _ = kubectl.ok(&["delete", "namespace", &kubectl.namespace, "--timeout=60s"]);
    assert!(kubectl.fails(&["get", "namespace", &kubectl.namespace]).contains("NotFound"));
}

/// An owner reference is valid only if its kind and name resolve in the dependent's namespace.
fn invalid_owner_references(world: &World, kubectl: &Kubectl) {
    let other = world.namespace("garbage_elsewhere");
    let owner = |kubectl: &Kubectl| {
        kubectl.apply("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: own}\n");
        kubectl.value("configmap/own", ".metadata.uid")
    };
    let near = owner(kubectl);
    let far = owner(&other);
    let reference = |kind, name, uid: &str| format!("{{apiVersion: v1, kind: {kind}, name: {name}, uid: {uid}}}");
    let good = reference("ConfigMap", "own", &near);
    let wrong = [
        ("namespace", reference("ConfigMap", "own", &far)),
        ("kind", reference("Secret", "own", &near)),
        ("name", reference("ConfigMap", "owner", &near)),
    ];
    for (what, bad) in &wrong {
        for (how, owners) in [("wrong", bad.clone()), ("half", format!("{good}, {bad}"))] {
            let metadata = format!("{{name: {how}-{what}, ownerReferences: [{owners}]}}");
            kubectl.apply(&format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {metadata}\n"));
        }
    }
    let left = format!("ConfigMap own {near}");
    for (what, _) in &wrong {
        let half = format!("configmap/half-{what}");
        kubectl.wait(&half, ".metadata.ownerReferences[*]['kind','name','uid']", &left, SOON);
        kubectl.wait(&format!("configmap/wrong-{what}"), ".metadata.name", "", SOON);
    }
    let warned = ".items[?(@.reason=='OwnerRefInvalidNamespace')].involvedObject.name";
    kubectl.wait("events", warned, "half-namespace wrong-namespace", SOON);
    let _ = kubectl.ok(&["delete", "namespace", &other.namespace, "--wait=false"]);
}

/// Quotas are enforced even when pods are created faster than the controllers' caches update.
pub fn quota_under_rapid_creation(_: &World, kubectl: &Kubectl) {
    kubectl.apply("apiVersion: v1\nkind: ResourceQuota\nmetadata: {name: few}\nspec: {hard: {pods: '3'}}\n");
    kubectl.wait("resourcequota/few", ".status.used.pods", "0", SOON);
    let pods: Vec<String> = (0..8)
        .map(|number| {
            format!(
                "apiVersion: v1\nkind: Pod\nmetadata: {{name: p{number}}}\nspec: {{schedulingGates: [{{name: x.io/wait}}], \
                 containers: [{{name: c, image: none}}]}}\n"
            )
        })
        .collect();
    for _ in 0..5 {
        let (good, _) = kubectl.with_input(&["create", "-f", "-"], &pods.join("---\n"));
        assert!(!good, "the quota rejects some pods");
        assert_eq!(kubectl.ok(&["get", "pods", "-o", "name"]).lines().count(), 3);
        kubectl.wait("resourcequota/few", ".status.used.pods", "3", SOON);
        let deleted = kubectl.ok(&["delete", "pods", "--all", "--force", "--grace-period=0"]);
        assert_eq!(deleted.lines().count(), 3, "{deleted}");
        kubectl.wait("resourcequota/few", ".status.used.pods", "0", SOON);
    }
}

pub fn autoscaling(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&format!(
        "apiVersion: apps/v1
kind: Deployment
metadata: {{name: busy}}
spec:
  selector: {{matchLabels: {{app: busy}}}}
  template:
    metadata: {{labels: {{app: busy}}}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: {}
        command: [sh, -c, 'while :; do :; done']
        resources: {{requests: {{cpu: 10m}}, limits: {{cpu: 60m}}}}
",
        world.image
    ));
    let _ = kubectl.ok(&["autoscale", "deployment", "busy", "--cpu-percent=80", "--min=2", "--max=3"]);
    // The HPA first scales up to the minimum, then by pod usage once there are two samples.
    kubectl.wait("deployment/busy", ".spec.replicas", "3", 3 * SOON);
    let parts =
        ["resource cpu on pods  (as a percentage of request):", "SuccessfulRescale", "ValidMetricFound", "New size: 3"];
    kubectl.wait_described("hpa/busy", &parts, SOON);
    let used = wait_for("usage of the pods", 2 * SOON, || {
        let output = kubectl.command(&["top", "pods", "--no-headers"]).output().expect("kubectl");
        (output.status.success()).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    });
    assert!(used.starts_with("busy-") && used.contains('m') && used.contains("Mi"), "{used}");
    assert!(kubectl.ok(&["top", "node"]).contains("node-1"));
    let _ = kubectl.ok(&["delete", "hpa/busy", "deployment/busy"]);
}
