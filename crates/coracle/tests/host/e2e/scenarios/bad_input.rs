//! Scenarios for invalid input: each gives one clear message that names the object and the field.

use coracle_testkit::{Kubectl, busybox_files, wait_for, write_layout};

use super::{SOON, World};

pub fn manifests(_: &World, kubectl: &Kubectl) {
    let cases = [
        ("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndatum: {a: b}\n", r#"unknown field "datum""#),
        (
            "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: [{name: a, image: b, ports: [{containerPort: abc}]}]}\n",
            "containerPort",
        ),
        (
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: A_b}\n",
            r#"metadata.name: Invalid value: "A_b": a lowercase RFC 1123 subdomain must consist of"#,
        ),
        ("apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: []}\n", "spec.containers: Required value"),
        (
            "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: a}\nspec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: c}}, spec: {containers: [{name: a, image: b}]}}}\n",
            "`selector` does not match template `labels`",
        ),
        (
            "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 70000}]}\n",
            "must be between 1 and 65535, inclusive",
        ),
        (
            "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: [{name: a, image: b, resources: {limits: {memory: lots}}}]}\n",
            "cannot be handled as a Pod: spec.containers[0].resources.limits.memory: quantities must match the regular expression",
        ),
        (
            "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: [{name: a, image: b, resources: {limits: {memory: 1Gq}}}]}\n",
            "cannot be handled as a Pod: spec.containers[0].resources.limits.memory: quantities must match the regular expression",
        ),
        ("apiVersion: nope/v1\nkind: Nope\nmetadata: {name: a}\n", "no matches for kind"),
    ];
    for (manifest, expected) in cases {
        let (good, text) = kubectl.with_input(&["create", "-f", "-"], manifest);
        assert!(!good && text.contains(expected), "expected {expected:?} for\n{manifest}\ngot {text}");
    }
    assert_eq!(kubectl.ok(&["get", "pods,deployments,services", "-o", "name"]), "");
    kubectl.apply("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: fixed}\nimmutable: true\ndata: {a: b}\n");
    let text = kubectl.fails(&["patch", "cm", "fixed", "-p", r#"{"data":{"a":"c"}}"#]);
    assert!(text.contains("data: Forbidden: field is immutable when `immutable` is set"), "{text}");
    let text = kubectl.fails(&["get", "pods", "--field-selector", "spec.nope=1"]);
    assert!(text.contains("field label not supported: spec.nope"), "{text}");
}

pub fn images(world: &World, kubectl: &Kubectl) {
    let missing = world.image.replace("busybox:1.0", "nothing:1.0");
    kubectl.apply(&format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: lost}}\nspec:\n  terminationGracePeriodSeconds: 0\n  containers: [{{name: main, image: '{missing}'}}]\n"));
    wait_for("ImagePullBackOff", SOON, || {
        (kubectl.value("pod/lost", ".status.containerStatuses[0].state.waiting.reason") == "ImagePullBackOff")
            .then_some(())
    });
    let failed = format!("Failed to pull image \"{missing}\"");
    let backed_off = format!("Back-off pulling image \"{missing}\"");
    kubectl.wait_described("pod/lost", &[&failed, "not found", "Error: ErrImagePull", &backed_off], SOON);
    kubectl.apply(&format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: big}}\nspec:\n  containers: [{{name: main, image: '{}', resources: {{requests: {{cpu: '1000'}}}}}}]\n", world.image));
    kubectl.wait_described("pod/big", &["0/1 nodes are available: 1 Insufficient cpu."], SOON);
    kubectl.apply(&format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: typo}}\nspec:\n  restartPolicy: Never\n  containers: [{{name: main, image: '{}', command: [no-such-program]}}]\n", world.image));
    kubectl.wait_described("pod/typo", &["executable file not found in $PATH"], SOON);
    kubectl.apply(&format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: no-proc}}\nspec:\n  volumes: [{{name: v, emptyDir: {{}}}}]\n  containers: [{{name: main, image: '{}', volumeMounts: [{{name: v, mountPath: /proc}}]}}]\n", world.image));
    kubectl.wait_described("pod/no-proc", &["cannot be mounted because it is inside /proc"], SOON);
    let _ = kubectl.ok(&["delete", "pods", "--all"]);
}

/// An image that a pod uses is not removed, unless the removal is forced.
pub fn images_in_use(world: &World, kubectl: &Kubectl) {
    let layout = world.cluster.scratch().join("in-use");
    let mut spec = busybox_files().expect("busybox");
    spec.files.push(("in-use".to_owned(), b"yes".to_vec(), 0o644));
    write_layout(&layout, "in-use.test/web:1", &spec).expect("layout");
    world.cluster.load_image(&layout).expect("load");
    kubectl.apply("apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec:\n  terminationGracePeriodSeconds: 0\n  containers: [{name: main, image: 'in-use.test/web:1', command: [sleep, '3600']}]\n");
    let _ = kubectl.ok(&["wait", "--for=condition=Ready", "pod/web", "--timeout=60s"]);
    let remove = |arguments: &[&str]| {
        let output = world.cluster.coracle(&[&["image", "rm"], arguments].concat()).expect("run");
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let listed = String::from_utf8(world.cluster.coracle(&["image", "ls"]).expect("run").stdout).expect("text");
    let row = listed.lines().find(|line| line.starts_with("in-use.test/web:1")).expect("the image");
    let short_id = row.split_whitespace().nth(2).expect("an id");
    for image in ["in-use.test/web:1", short_id] {
        let (removed, message) = remove(&[image]);
        assert!(!removed && message.contains("is used by pod images-in-use/web: delete it first"), "{message}");
    }
    assert_eq!(remove(&["--force", short_id]), (true, String::new()));
    assert_eq!(kubectl.ok(&["exec", "web", "--", "cat", "/in-use"]), "yes", "the pod keeps running");
    let _ = kubectl.ok(&["delete", "pods", "--all"]);
}
