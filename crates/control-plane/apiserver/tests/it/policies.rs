//! Tests of CEL admission policies and validation rules against a running server.

use coracle_client::{Client, Error};
use coracle_json::{Value, json};
use http::Method;

use crate::common::{Cluster, default_account, found};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

async fn post(client: &Client, path: &str, body: Value) -> Result<Value, (u16, String, String)> {
    match client.call(Method::POST, path, "application/json", body.to_string().into_bytes()).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).unwrap_or(Value::Null)),
        Err(Error::Api(status)) => Err((status.code, status.reason.clone(), status.message.clone())),
        Err(other) => panic!("{other:?}"),
    }
}

fn deployment(name: &str, replicas: u32) -> Value {
    json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name }, "spec": {
        "replicas": replicas, "selector": { "matchLabels": { "a": "b" } },
        "template": { "metadata": { "labels": { "a": "b" } }, "spec": { "containers": [{ "name": "c", "image": "i" }] } } } })
}

fn policy(kind: &str, spec: Value) -> Value {
    let mut policy = json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": { "name": "p" }, "spec": {
        "matchConstraints": { "resourceRules": [{ "operations": ["CREATE"], "apiGroups": ["apps"], "apiVersions": ["v1"],
            "resources": ["deployments"] }] } } });
    for (key, value) in spec.as_object().into_iter().flatten() {
        policy["spec"][key] = value.clone();
    }
    policy
}

fn binding(kind: &str, spec: Value) -> Value {
    json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": { "name": "b" }, "spec": spec })
}

#[tokio::test]
async fn validating_policies_deny() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let created = policy(
        "ValidatingAdmissionPolicy",
        json!({ "validations": [
        { "expression": "object.spec.replicas > 1", "messageExpression": "'wants replicas > 1, got ' + object.spec.replicas" },
        { "expression": "namespaceObject.metadata.name == 'default'" },
    ] }),
    );
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicies"), created).await.expect("policy");
    post(&admin, DEPLOYMENTS, deployment("unbound", 1)).await.expect("no binding yet");
    let bound =
        binding("ValidatingAdmissionPolicyBinding", json!({ "policyName": "p", "validationActions": ["Deny"] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    let (code, reason, message) = post(&admin, DEPLOYMENTS, deployment("one", 1)).await.expect_err("denied");
    assert_eq!((code, reason.as_str()), (422, "Invalid"));
    let expected = "deployments.apps \"one\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request: \
                    failed expression: object.spec.replicas > 1";
    assert_eq!(message, expected);
    post(&admin, DEPLOYMENTS, deployment("two", 2)).await.expect("allowed");
    let bad = policy("ValidatingAdmissionPolicy", json!({ "validations": [{ "expression": "[] bad" }] }));
    let (code, _, message) =
        post(&admin, &format!("{ADMISSION}/validatingadmissionpolicies"), bad).await.expect_err("bad");
    assert!(code == 422 && message.contains("compilation failed"), "{code} {message}");
}

#[tokio::test]
async fn policies_see_authorizer_reason() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let rules = json!({ "metadata": { "name": "for-ann" },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ann" }] });
    post(&admin, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", rules).await.expect("a binding");
    let reason = "authorizer.requestResource.check('create').reason().contains('for-ann')";
    let created = policy("ValidatingAdmissionPolicy", json!({ "validations": [{ "expression": reason }] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicies"), created).await.expect("policy");
    let bound =
        binding("ValidatingAdmissionPolicyBinding", json!({ "policyName": "p", "validationActions": ["Deny"] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    let ann = cluster.client(coracle_api_meta::UserInfo::authenticated("ann", &[]));
    post(&ann, DEPLOYMENTS, deployment("a", 1)).await.expect("allowed by the binding");
    post(&admin, DEPLOYMENTS, deployment("b", 1)).await.expect_err("allowed by no binding");
}

#[tokio::test]
async fn mutating_policies_mutate_created_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let created = policy(
        "MutatingAdmissionPolicy",
        json!({ "reinvocationPolicy": "Never", "failurePolicy": "Fail", "mutations": [
        { "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": "Object{spec: Object.spec{replicas: 1337}}" } },
        { "patchType": "ApplyConfiguration", "applyConfiguration":
            { "expression": "Object{metadata: Object.metadata{annotations: {'mutated-by': 'p'}}}" } },
        { "patchType": "JSONPatch", "jsonPatch": { "expression":
            "[JSONPatch{op: 'add', path: '/spec/template/spec/containers/-', value: {'name': 'logs', 'image': 'logs:1'}}]" } },
        { "patchType": "JSONPatch", "jsonPatch": { "expression":
            "[JSONPatch{op: 'add', path: '/spec/template/spec/containers/1/resources/limits', value: {'memory': '64Mi'}},
            JSONPatch{op: 'add', path: '/metadata/annotations/pull', value: object.spec.template.spec.containers[1].imagePullPolicy}]" } },
    ] }),
    );
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicies"), created).await.expect("policy");
    let bound = binding("MutatingAdmissionPolicyBinding", json!({ "policyName": "p" }));
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicybindings"), bound).await.expect("binding");
    let object = post(&admin, DEPLOYMENTS, deployment("a", 1)).await.expect("created");
    assert_eq!(object["spec"]["replicas"], 1337);
    assert_eq!(object["metadata"]["annotations"]["mutated-by"], "p");

    // Each mutation sees the defaults of the one before it.
    assert_eq!(object["metadata"]["annotations"]["pull"], "IfNotPresent");
    assert_eq!(object["spec"]["template"]["spec"]["containers"][1]["resources"]["limits"]["memory"], "64Mi");
}

#[tokio::test]
async fn reinvokes_policies_if_needed() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let count =
        "Object{metadata: Object.metadata{annotations: {'n': string(int(object.metadata.annotations['n']) + 1)}}}";
    let mutation = json!({ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": count } });
    for (name, reinvocation) in [("first", "IfNeeded"), ("second", "Never")] {
        let mut created =
            policy("MutatingAdmissionPolicy", json!({ "reinvocationPolicy": reinvocation, "mutations": [mutation] }));
        created["metadata"]["name"] = name.into();
        post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicies"), created).await.expect("policy");
        let mut bound = binding("MutatingAdmissionPolicyBinding", json!({ "policyName": name }));
        bound["metadata"]["name"] = name.into();
        post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicybindings"), bound).await.expect("binding");
        let mut counted = deployment(name, 1);
        counted["metadata"]["annotations"] = json!({ "n": "0" });
        let created = post(&admin, DEPLOYMENTS, counted).await.expect("created");
        let expected = if name == "first" { "2" } else { "3" };
        assert_eq!(created["metadata"]["annotations"]["n"], expected);
    }
}

#[tokio::test]
async fn reinvocation_reuses_params() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let count =
        "Object{metadata: Object.metadata{annotations: {'n': string(int(object.metadata.annotations['n']) + 1)}}}";
    let mutation = json!({ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": count } });
    let condition = json!({ "name": "its-turn", "expression": "object.metadata.annotations['n'] == params.data.at" });
    let created = policy(
        "MutatingAdmissionPolicy",
        json!({ "reinvocationPolicy": "IfNeeded", "paramKind": { "apiVersion": "v1", "kind": "ConfigMap" },
            "matchConditions": [condition], "mutations": [mutation] }),
    );
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicies"), created).await.expect("policy");
    // The first binding matches only after the second has run, so it is not invoked in the first pass.
    for (name, at) in [("first", "1"), ("second", "0")] {
        let map = json!({ "metadata": { "name": name }, "data": { "at": at } });
        post(&admin, "/api/v1/namespaces/default/configmaps", map).await.expect("a ConfigMap");
        let reference = json!({ "name": name, "parameterNotFoundAction": "Deny" });
        let mut bound = binding("MutatingAdmissionPolicyBinding", json!({ "policyName": "p", "paramRef": reference }));
        bound["metadata"]["name"] = name.into();
        post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicybindings"), bound).await.expect("binding");
    }
    let mut counted = deployment("a", 1);
    counted["metadata"]["annotations"] = json!({ "n": "0" });
    let created = post(&admin, DEPLOYMENTS, counted).await.expect("created");
    assert_eq!(created["metadata"]["annotations"]["n"], "1");
}

#[tokio::test]
async fn plugins_see_policy_mutations() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    default_account(&admin, "default").await;
    let expression = "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'beside', image: 'i'}]}}";
    let mutation = json!({ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": expression } });
    let mut created =
        policy("MutatingAdmissionPolicy", json!({ "reinvocationPolicy": "Never", "mutations": [mutation] }));
    created["spec"]["matchConstraints"]["resourceRules"][0] =
        json!({ "operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"] });
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicies"), created).await.expect("policy");
    let bound = binding("MutatingAdmissionPolicyBinding", json!({ "policyName": "p" }));
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicybindings"), bound).await.expect("binding");
    let pod = json!({ "metadata": { "name": "a" }, "spec": { "containers": [{ "name": "c", "image": "i" }] } });
    let pod = post(&admin, "/api/v1/namespaces/default/pods", pod).await.expect("pod");
    let containers = pod["spec"]["containers"].as_array().expect("containers");
    assert_eq!(containers.len(), 2, "{pod}");
    for container in containers {
        let path = &container["volumeMounts"][0]["mountPath"];
        assert_eq!(path, "/var/run/secrets/kubernetes.io/serviceaccount", "{pod}");
    }
}

#[tokio::test]
async fn policies_cannot_set_csr_requester() {
    use base64::Engine as _;
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let expression = "Object{spec: Object.spec{username: 'system:node:a', uid: '1'}}";
    let mutation = json!({ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": expression } });
    let mut created =
        policy("MutatingAdmissionPolicy", json!({ "reinvocationPolicy": "Never", "mutations": [mutation] }));
    let rule = &mut created["spec"]["matchConstraints"]["resourceRules"][0];
    rule["apiGroups"] = json!(["certificates.k8s.io"]);
    rule["resources"] = json!(["certificatesigningrequests"]);
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicies"), created).await.expect("policy");
    let bound = binding("MutatingAdmissionPolicyBinding", json!({ "policyName": "p" }));
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicybindings"), bound).await.expect("binding");
    let (pem, _) = coracle_pki::new_request("x", &[], &[]).expect("request");
    let request = base64::engine::general_purpose::STANDARD.encode(pem);
    let spec = json!({ "request": request, "signerName": "example.com/own", "usages": ["client auth"] });
    let request = json!({ "metadata": { "name": "r" }, "spec": spec });
    let created =
        post(&admin, "/apis/certificates.k8s.io/v1/certificatesigningrequests", request).await.expect("created");
    assert_eq!((&created["spec"]["username"], created["spec"].get("uid")), (&json!("admin"), None));
    assert_eq!(created["spec"]["groups"], json!(["system:masters", "system:authenticated"]));
}

#[tokio::test]
async fn policy_mutations_must_match_kind_and_path() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let apply = |expression: &str| json!({ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": expression } });
    let patch = |expression: &str| json!({ "patchType": "JSONPatch", "jsonPatch": { "expression": expression } });
    let path = format!("{ADMISSION}/mutatingadmissionpolicies");
    let bound = binding("MutatingAdmissionPolicyBinding", json!({ "policyName": "p" }));
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicybindings"), bound).await.expect("binding");
    for (mutation, code, expected_message) in [
        (
            apply("Object{spec: Object.spec{replicas: '3'}}"),
            403,
            ".spec.replicas: expected numeric (int or float), got string",
        ),
        (apply("Object{spec: Object.spec{nope: 3}}"), 403, ".spec.nope: field not declared in schema"),
        (apply("Object{spec: Object.spec{replicas: 1.5}}"), 403, "replicas"),
        (patch("[JSONPatch{op: 'replace', path: '/spec/replicas', value: 'x'}]"), 500, "cannot unmarshal string"),
        (patch("[JSONPatch{op: 'add', path: '/nope', value: 1}]"), 500, "unknown field"),
        (
            patch("[JSONPatch{op: 'replace', path: '/kind', value: 'DaemonSet'}]"),
            500,
            "a policy made apps/v1, Kind=DaemonSet",
        ),
        (
            apply("Object{metadata: Object.metadata{namespace: 'kube-system'}}"),
            400,
            "the namespace of the provided object does not match the namespace sent on the request",
        ),
    ] {
        let created =
            policy("MutatingAdmissionPolicy", json!({ "reinvocationPolicy": "Never", "mutations": [mutation] }));
        post(&admin, &path, created).await.expect("policy");
        let (found, _, message) = post(&admin, DEPLOYMENTS, deployment("a", 1)).await.expect_err(expected_message);
        assert!(found == code && message.contains(expected_message), "{found} {message}");
        admin.call(Method::DELETE, &format!("{path}/p"), "", Vec::new()).await.expect("gone");
    }
}

#[tokio::test]
async fn policies_see_subresource_bodies() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let bound =
        binding("ValidatingAdmissionPolicyBinding", json!({ "policyName": "p", "validationActions": ["Deny"] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    let path = format!("{ADMISSION}/validatingadmissionpolicies");
    let only = async |resource: &str, operation: &str, expression: &str| {
        let _ = admin.call(Method::DELETE, &format!("{path}/p"), "", Vec::new()).await;
        let message = "request.kind.kind + ' of ' + object.kind";
        let validations = json!([{ "expression": expression, "messageExpression": message }]);
        let mut created = policy("ValidatingAdmissionPolicy", json!({ "validations": validations }));
        let group = if resource.starts_with("pods") { "" } else { "apps" };
        created["spec"]["matchConstraints"]["resourceRules"] = json!([{ "operations": [operation], "apiGroups": [group], "apiVersions": ["v1"], "resources": [resource] }]);
        post(&admin, &path, created).await.expect("policy");
    };
    post(&admin, DEPLOYMENTS, deployment("a", 1)).await.expect("created");
    only("deployments/scale", "UPDATE", "object.spec.replicas < 5 && oldObject.spec.replicas == 1").await;
    let scale = async |replicas: u32| {
        let patch = json!({ "spec": { "replicas": replicas } }).to_string().into_bytes();
        admin.call(Method::PATCH, &format!("{DEPLOYMENTS}/a/scale"), "application/merge-patch+json", patch).await
    };
    let rejected = scale(7).await.expect_err("denied").status().expect("status").message.clone();
    assert!(rejected.ends_with("Scale of Scale"), "{rejected}");
    scale(4).await.expect("scaled");
    only("pods/binding", "CREATE", "object.target.name != 'bad'").await;
    let pods = "/api/v1/namespaces/default/pods";
    default_account(&admin, "default").await;
    let pod = json!({ "metadata": { "name": "p" }, "spec": { "containers": [{ "name": "c", "image": "i" }] } });
    post(&admin, pods, pod).await.expect("pod");
    let bind = |node: &str| json!({ "metadata": { "name": "p" }, "target": { "kind": "Node", "name": node } });
    let (_, _, rejected) = post(&admin, &format!("{pods}/p/binding"), bind("bad")).await.expect_err("denied");
    assert!(rejected.ends_with("Binding of Binding"), "{rejected}");
    post(&admin, &format!("{pods}/p/binding"), bind("good")).await.expect("bound");
    only("pods", "DELETE", "false").await;
    admin.call(Method::DELETE, &format!("{pods}/p"), "", Vec::new()).await.expect_err("denied");
    let eviction = json!({ "apiVersion": "policy/v1beta1", "kind": "Eviction", "metadata": { "name": "p" } });
    post(&admin, &format!("{pods}/p/eviction"), eviction).await.expect("evicted, which is no deletion to admission");
    admin.call(Method::DELETE, &format!("{pods}/p"), "", Vec::new()).await.expect("a repetition changes nothing");
    admin.call(Method::DELETE, &format!("{pods}/p?gracePeriodSeconds=1"), "", Vec::new()).await.expect_err("denied");
}

#[tokio::test]
async fn evictions_are_counted_by_the_server() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    default_account(&admin, "default").await;
    let pods = "/api/v1/namespaces/default/pods";
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let status = async |path: &str, status: Value| {
        let patch = json!({ "status": status }).to_string().into_bytes();
        let path = format!("{path}/status");
        admin.call(Method::PATCH, &path, "application/merge-patch+json", patch).await.expect("status");
    };
    for name in ["a", "b"] {
        let pod = json!({ "metadata": { "name": name, "labels": { "app": "x" } },
            "spec": { "containers": [{ "name": "c", "image": "i" }] } });
        post(&admin, pods, pod).await.expect("pod");
        let ready = json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] });
        status(&format!("{pods}/{name}"), ready).await;
    }
    let budget =
        |name: &str| json!({ "metadata": { "name": name }, "spec": { "selector": { "matchLabels": { "app": "x" } } } });
    post(&admin, budgets, budget("one")).await.expect("budget");
    let counts = json!({ "observedGeneration": 1, "disruptionsAllowed": 1, "currentHealthy": 2, "desiredHealthy": 1, "expectedPods": 2 });
    status(&format!("{budgets}/one"), counts).await;
    let mut created = policy("ValidatingAdmissionPolicy", json!({ "validations": [{ "expression": "false" }] }));
    created["spec"]["matchConstraints"]["resourceRules"] = json!([{ "operations": ["UPDATE"], "apiGroups": ["policy"],
        "apiVersions": ["v1"], "resources": ["poddisruptionbudgets/status"] }]);
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicies"), created).await.expect("policy");
    let bound =
        binding("ValidatingAdmissionPolicyBinding", json!({ "policyName": "p", "validationActions": ["Deny"] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    let evict = async |name: &str| {
        let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
        post(&admin, &format!("{pods}/{name}/eviction"), eviction).await
    };
    evict("a").await.expect("evicted");
    let counted = admin.get_json(&format!("{budgets}/one")).await.expect("budget");
    let condition = &counted["status"]["conditions"][0];
    assert_eq!((&condition["status"], &condition["reason"]), (&json!("False"), &json!("InsufficientPods")));
    assert_eq!(counted["status"]["disruptionsAllowed"], 0);
    let (code, _, message) = evict("b").await.expect_err("none left");
    assert_eq!((code, &*message), (429, "Cannot evict pod as it would violate the pod's disruption budget."));
    post(&admin, budgets, budget("two")).await.expect("another PDB");
    let (code, reason, message) = evict("b").await.expect_err("two PDBs");
    let expected = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
    assert_eq!((code, &*reason, &*message), (500, "", expected));
}

fn definition(rule: &str) -> Value {
    json!({ "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": "tabs.example.com" }, "spec": { "group": "example.com", "scope": "Namespaced",
        "names": { "plural": "tabs", "kind": "Tab" }, "versions": [{ "name": "v1", "served": true, "storage": true,
        "schema": { "openAPIV3Schema": { "type": "object", "properties": { "spec": { "type": "object",
            "x-kubernetes-validations": [{ "rule": rule }],
            "properties": { "x": { "type": "integer" }, "y": { "type": "integer", "default": 1 } } } } } } }] } })
}

#[tokio::test]
async fn enforces_crd_validation_rules() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    for (rule, expected) in [("self.z == 100", "undefined field 'z'"), ("self = 42", "Syntax error")] {
        let (code, _, message) = post(&admin, CRDS, definition(rule)).await.expect_err("rejected");
        assert!(code == 422 && message.contains(expected), "{code} {message}");
    }
    post(&admin, CRDS, definition("self.x + self.y > 0")).await.expect("definition");
    let tab = |name: &str, x: i64| json!({ "apiVersion": "example.com/v1", "kind": "Tab", "metadata": { "name": name }, "spec": { "x": x, "nope": 1 } });
    let path = "/apis/example.com/v1/namespaces/default/tabs";
    let created = post(&admin, path, tab("a", 0)).await.expect("created");
    assert_eq!(created["spec"], json!({ "x": 0, "y": 1 }));
    let (code, _, message) = post(&admin, path, tab("b", -1)).await.expect_err("rejected");
    assert_eq!(code, 422);
    assert_eq!(message, "Tab.example.com \"b\" is invalid: spec: Invalid value: failed rule: self.x + self.y > 0");
}

#[tokio::test]
async fn policies_are_type_checked_against_matched_kinds() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    post(&admin, CRDS, definition("self.x + self.y > 0")).await.expect("definition");
    let rule = |group: &str, resource: &str| json!({ "operations": ["*"], "apiGroups": [group], "apiVersions": ["v1"], "resources": [resource] });
    let mut created = policy(
        "ValidatingAdmissionPolicy",
        json!({ "validations": [{ "expression": "object.spec.replicas > 1" }, { "expression": "object.metadata.name != ''" }] }),
    );
    created["spec"]["matchConstraints"]["resourceRules"] =
        json!([rule("apps", "deployments"), rule("example.com", "tabs")]);
    let path = format!("{ADMISSION}/validatingadmissionpolicies");
    post(&admin, &path, created).await.expect("policy");
    let status = found("the policy is checked", async || {
        let found = admin.get_json(&format!("{path}/p")).await.expect("policy");
        (found["status"]["observedGeneration"] == 1).then(|| found["status"].clone())
    })
    .await;
    let location = " | object.spec.replicas > 1\n | ...........^";
    let expected = format!(
        "example.com/v1, Kind=Tab: compilation failed: ERROR: <input>:1:12: undefined field 'replicas'\n{location}\n"
    );
    assert_eq!(
        status["typeChecking"]["expressionWarnings"],
        json!([{ "fieldRef": "spec.validations[0].expression", "warning": expected }])
    );
}

#[tokio::test]
async fn policy_results_are_audited() {
    let dir = tempfile::tempdir().expect("directory");
    let path = dir.path().join("audit.log");
    let audit = coracle_apiserver::AuditConfig::new(path.clone());
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.audit = Some(audit)).await;
    let admin = cluster.admin();
    let created = policy(
        "ValidatingAdmissionPolicy",
        json!({ "validations": [{ "expression": "object.spec.replicas > 1" }],
            "auditAnnotations": [{ "key": "replicas", "valueExpression": "'there are ' + string(object.spec.replicas)" }] }),
    );
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicies"), created).await.expect("policy");
    let bound =
        binding("ValidatingAdmissionPolicyBinding", json!({ "policyName": "p", "validationActions": ["Audit"] }));
    for name in ["b", "c"] {
        let mut bound = bound.clone();
        bound["metadata"]["name"] = name.into();
        post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    }
    post(&admin, DEPLOYMENTS, deployment("one", 1)).await.expect("audited, not denied");
    let annotations = found("the event is in the audit log", async || {
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let events = text.lines().filter_map(|line| coracle_json::from_str::<Value>(line).ok());
        events
            .into_iter()
            .find(|event| event["annotations"]["p/replicas"].is_string())
            .map(|event| event["annotations"].clone())
    })
    .await;
    assert_eq!(annotations["p/replicas"], "there are 1");
    let failure = annotations["validation.policy.admission.k8s.io/validation_failure"].as_str().expect("a failure");
    let of = |binding: &str| {
        json!({ "message": "failed expression: object.spec.replicas > 1", "policy": "p", "binding": binding,
            "expressionIndex": 0, "validationActions": ["Audit"] })
    };
    assert_eq!(coracle_json::from_str::<Value>(failure).expect("json"), json!([of("b"), of("c")]));
}

#[tokio::test]
async fn policy_changes_apply_immediately() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let path = format!("{ADMISSION}/validatingadmissionpolicies");
    let created = |limit: u32| {
        policy(
            "ValidatingAdmissionPolicy",
            json!({ "validations": [{ "expression": format!("object.spec.replicas > {limit}") }] }),
        )
    };
    post(&admin, &path, created(1)).await.expect("policy");
    let bound =
        binding("ValidatingAdmissionPolicyBinding", json!({ "policyName": "p", "validationActions": ["Deny"] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    post(&admin, DEPLOYMENTS, deployment("one", 1)).await.expect_err("denied");
    let patch = json!({ "spec": created(0)["spec"] }).to_string().into_bytes();
    admin.call(Method::PATCH, &format!("{path}/p"), "application/merge-patch+json", patch).await.expect("changed");
    post(&admin, DEPLOYMENTS, deployment("one", 1)).await.expect("allowed");
}

const HPAS: &str = "horizontalpodautoscalers";

fn autoscaler(version: &str, name: &str) -> Value {
    let target = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "d" });
    let mut created = json!({ "apiVersion": format!("autoscaling/{version}"), "kind": "HorizontalPodAutoscaler",
        "metadata": { "name": name }, "spec": { "maxReplicas": 3, "scaleTargetRef": target } });
    if version == "v1" {
        created["spec"]["targetCPUUtilizationPercentage"] = 80.into();
    }
    created
}

/// Returns match constraints for `autoscaling/v2`. `match_policy` decides whether equivalent versions match.
fn v2_constraints(match_policy: &str) -> Value {
    json!({ "matchPolicy": match_policy, "resourceRules": [{ "operations": ["CREATE"], "apiGroups": ["autoscaling"],
        "apiVersions": ["v2"], "resources": [HPAS] }] })
}

#[tokio::test]
async fn policies_see_the_matched_version() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let path = |version: &str| format!("/apis/autoscaling/{version}/namespaces/default/{HPAS}");
    let rule = "request.kind.version == 'v2' && !has(object.spec.targetCPUUtilizationPercentage) && object.spec.metrics[0].resource.target.averageUtilization > 90";
    let mut created = policy("ValidatingAdmissionPolicy", json!({ "validations": [{ "expression": rule }] }));
    created["spec"]["matchConstraints"] = v2_constraints("Exact");
    let policies = format!("{ADMISSION}/validatingadmissionpolicies");
    post(&admin, &policies, created).await.expect("policy");
    let bound =
        binding("ValidatingAdmissionPolicyBinding", json!({ "policyName": "p", "validationActions": ["Deny"] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    post(&admin, &path("v1"), autoscaler("v1", "exact")).await.expect("another version");
    let wider = json!({ "spec": { "matchConstraints": v2_constraints("Equivalent") } }).to_string().into_bytes();
    let policy_path = format!("{policies}/p");
    admin.call(Method::PATCH, &policy_path, "application/merge-patch+json", wider).await.expect("changed");
    let (code, _, message) = post(&admin, &path("v1"), autoscaler("v1", "low")).await.expect_err("denied");
    assert!(code == 422 && message.contains("failed expression: request.kind.version"), "{message}");
    let mut high = autoscaler("v1", "high");
    high["spec"]["targetCPUUtilizationPercentage"] = 95.into();
    post(&admin, &path("v1"), high).await.expect("as the policy wants it");

    let change = "Object{spec: Object.spec{behavior: Object.spec.behavior{scaleDown: Object.spec.behavior.scaleDown{stabilizationWindowSeconds: 7}}}}";
    let mutations = json!([{ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": change } }]);
    let mut created = policy(
        "MutatingAdmissionPolicy",
        json!({ "reinvocationPolicy": "Never", "failurePolicy": "Fail", "mutations": mutations }),
    );
    created["spec"]["matchConstraints"] = v2_constraints("Equivalent");
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicies"), created).await.expect("policy");
    let bound = binding("MutatingAdmissionPolicyBinding", json!({ "policyName": "p" }));
    post(&admin, &format!("{ADMISSION}/mutatingadmissionpolicybindings"), bound).await.expect("binding");
    let mut changed = autoscaler("v1", "changed");
    changed["spec"]["targetCPUUtilizationPercentage"] = 95.into();
    post(&admin, &path("v1"), changed).await.expect("created");
    let seen = admin.get_json(&format!("{}/changed", path("v2"))).await.expect("as v2");
    assert_eq!(seen["spec"]["behavior"]["scaleDown"]["stabilizationWindowSeconds"], 7, "{seen}");
    assert_eq!(seen["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 95);
}

#[tokio::test]
async fn policies_see_delete_options() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let rule = "request.options.kind != 'DeleteOptions' || !has(request.options.gracePeriodSeconds) || request.options.gracePeriodSeconds != 7";
    let mut created = policy("ValidatingAdmissionPolicy", json!({ "validations": [{ "expression": rule }] }));
    created["spec"]["matchConstraints"] = json!({ "resourceRules": [{ "operations": ["DELETE"], "apiGroups": [""],
        "apiVersions": ["v1"], "resources": ["configmaps"] }] });
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicies"), created).await.expect("policy");
    let bound =
        binding("ValidatingAdmissionPolicyBinding", json!({ "policyName": "p", "validationActions": ["Deny"] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    let maps = "/api/v1/namespaces/default/configmaps";
    let map = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "a" } });
    post(&admin, maps, map).await.expect("a ConfigMap");
    let delete = async |query: &str, body: Value| {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let deleted = admin.call(Method::DELETE, &format!("{maps}/a{query}"), "application/json", body).await;
        deleted.map(drop).map_err(|error| error.status().map_or(0, |status| status.code))
    };
    let sent = json!({ "apiVersion": "v1", "kind": "DeleteOptions", "gracePeriodSeconds": 7 });
    assert_eq!(delete("", sent).await, Err(422), "from the body");
    assert_eq!(delete("?gracePeriodSeconds=7", Value::Null).await, Err(422), "from the query");
    assert_eq!(delete("?gracePeriodSeconds=x", Value::Null).await, Err(400));
    assert_eq!(delete("", Value::Null).await, Ok(()));
}

#[tokio::test]
async fn policies_apply_to_events_of_both_groups() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut created =
        policy("ValidatingAdmissionPolicy", json!({ "validations": [{ "expression": "object.note != 'bad'" }] }));
    created["spec"]["matchConstraints"] = json!({ "resourceRules": [{ "operations": ["CREATE"], "apiGroups": ["events.k8s.io"],
        "apiVersions": ["v1"], "resources": ["events"] }] });
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicies"), created).await.expect("policy");
    let bound =
        binding("ValidatingAdmissionPolicyBinding", json!({ "policyName": "p", "validationActions": ["Deny"] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    let event = |name: &str, message: &str| {
        json!({ "metadata": { "name": name }, "type": "Normal", "reason": "Test", "message": message,
        "involvedObject": { "apiVersion": "v1", "kind": "Pod", "namespace": "default", "name": "p" } })
    };
    let events = "/api/v1/namespaces/default/events";
    let (_, _, message) = post(&admin, events, event("a", "bad")).await.expect_err("denied");
    assert!(message.ends_with("failed expression: object.note != 'bad'"), "{message}");
    post(&admin, events, event("b", "good")).await.expect("allowed");
}

#[tokio::test]
async fn per_namespace_params_do_not_apply_to_cluster_scoped_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let validation = json!({ "expression": "object.value < int(params.data.max)" });
    let kind = json!({ "apiVersion": "v1", "kind": "ConfigMap" });
    let mut created = policy("ValidatingAdmissionPolicy", json!({ "paramKind": kind, "validations": [validation] }));
    created["spec"]["matchConstraints"] = json!({ "resourceRules": [{ "operations": ["CREATE"], "apiGroups": ["scheduling.k8s.io"],
        "apiVersions": ["v1"], "resources": ["priorityclasses"] }] });
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicies"), created).await.expect("policy");
    let reference = json!({ "selector": { "matchLabels": { "a": "b" } }, "parameterNotFoundAction": "Allow" });
    let bound = binding(
        "ValidatingAdmissionPolicyBinding",
        json!({ "policyName": "p", "validationActions": ["Warn"], "paramRef": reference }),
    );
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    let map = json!({ "metadata": { "name": "m", "labels": { "a": "b" } }, "data": { "max": "1000" } });
    post(&admin, "/api/v1/namespaces/default/configmaps", map).await.expect("a ConfigMap");
    let class = json!({ "metadata": { "name": "c" }, "value": 5 });
    let path = "/apis/scheduling.k8s.io/v1/priorityclasses";
    let (_, _, message) = post(&admin, path, class).await.expect_err("denied, though the binding only warns");
    assert!(message.contains("failed to configure binding: cannot use namespaced paramRef"), "{message}");
}

#[tokio::test]
async fn params_use_the_version_in_param_kind() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let schema = json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
    let version = |name: &str| json!({ "name": name, "served": true, "storage": name == "v1", "schema": schema });
    let definition = json!({ "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": "limits.example.com" }, "spec": { "group": "example.com", "scope": "Namespaced",
            "names": { "plural": "limits", "kind": "Limit" }, "versions": [version("v1"), version("v2")] } });
    post(&admin, CRDS, definition).await.expect("a CRD");
    let limit = json!({ "apiVersion": "example.com/v1", "kind": "Limit", "metadata": { "name": "l" } });
    post(&admin, "/apis/example.com/v1/namespaces/default/limits", limit).await.expect("a limit");
    let validation = json!({ "expression": "false", "messageExpression": "'with ' + params.apiVersion" });
    let kind = json!({ "apiVersion": "example.com/v2", "kind": "Limit" });
    let created = policy("ValidatingAdmissionPolicy", json!({ "paramKind": kind, "validations": [validation] }));
    post(&admin, &format!("{ADMISSION}/validatingadmissionpolicies"), created).await.expect("policy");
    for (number, chosen) in [json!({ "name": "l" }), json!({ "selector": {} })].into_iter().enumerate() {
        let mut reference = chosen;
        reference["parameterNotFoundAction"] = "Deny".into();
        let spec = json!({ "policyName": "p", "validationActions": ["Deny"], "paramRef": reference });
        let mut bound = binding("ValidatingAdmissionPolicyBinding", spec);
        bound["metadata"]["name"] = format!("b{number}").into();
        post(&admin, &format!("{ADMISSION}/validatingadmissionpolicybindings"), bound).await.expect("binding");
    }
    let (_, _, message) = post(&admin, DEPLOYMENTS, deployment("d", 1)).await.expect_err("denied");
    assert!(message.contains("with example.com/v2") && !message.contains("example.com/v1"), "{message}");
}
