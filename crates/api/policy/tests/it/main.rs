//! Admission policies, modeled on upstream's tests.

use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_api_cel::Ty;
use coracle_api_meta::{Gvk, Gvr, UserInfo, Value};
use coracle_api_policy::{
    AuthorizerDecision, AuthorizerQuery, Conditions, Decision, MatchResult, MutatingPolicy, PolicyError, Request,
    ValidatingPolicy, denial_message, matching, type_check,
};
use coracle_api_schema::{builtin, cel::builtin_ty};
use coracle_json::json;
use expect_test::expect;

struct Fixture {
    kind: Gvk,
    resource: Gvr,
    user: UserInfo,
    namespace: Value,
    object: Value,
}

impl Fixture {
    fn deployment(replicas: u32) -> Self {
        Self {
            kind: Gvk::new("apps", "v1", "Deployment"),
            resource: Gvr::new("apps", "v1", "deployments"),
            user: UserInfo::authenticated("alice", &["dev"]),
            namespace: json!({ "metadata": { "name": "ns", "labels": { "team": "a" } } }),
            object: json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "d", "labels": { "x": "1" } },
                "spec": { "replicas": replicas, "template": { "spec": { "containers": [{ "name": "a", "image": "i" }] } } } }),
        }
    }

    fn request(&self) -> Request<'_> {
        Request {
            operation: "CREATE",
            kind: &self.kind,
            resource: &self.resource,
            original: None,
            subresource: "",
            namespace: "ns",
            name: "d",
            object: Some(&self.object),
            old_object: None,
            namespace_object: Some(&self.namespace),
            options: None,
            dry_run: false,
            user: &self.user,
            authorize: None,
        }
    }
}

fn messages(policy: &Value, fixture: &Fixture) -> Vec<String> {
    let decisions = ValidatingPolicy::compile(policy).evaluate(&fixture.request(), None).decisions;
    decisions.iter().map(|decision| format!("{}: {}", decision.reason, decision.message)).collect()
}

#[test]
fn deployments_are_validated() {
    let policy = json!({ "spec": { "validations": [
        { "expression": "object.spec.replicas > 1", "messageExpression": "'wants replicas > 1, got ' + object.spec.replicas" },
        { "expression": "namespaceObject.metadata.name == 'ns'", "message": "wrong namespace" },
    ] } });
    assert_eq!(messages(&policy, &Fixture::deployment(2)), Vec::<String>::new());
    assert_eq!(messages(&policy, &Fixture::deployment(1)), ["Invalid: failed expression: object.spec.replicas > 1"]);
    let decision = Decision { index: 0, message: "m".into(), reason: "Invalid".into() };
    assert_eq!(denial_message("p", "b", &decision), "ValidatingAdmissionPolicy 'p' with binding 'b' denied request: m");
}

#[test]
fn variables_refer_to_variables() {
    let policy = json!({ "spec": {
        "variables": [
            { "name": "replicas", "expression": "object.spec.replicas" },
            { "name": "oddReplicas", "expression": "variables.replicas % 2 == 1" },
            { "name": "unused", "expression": "object.nope" },
        ],
        "validations": [
            { "expression": "variables.replicas > 1" },
            { "expression": "variables.oddReplicas", "messageExpression": "'even: ' + string(variables.replicas)" },
        ],
    } });
    assert_eq!(messages(&policy, &Fixture::deployment(3)), Vec::<String>::new());
    assert_eq!(messages(&policy, &Fixture::deployment(2)), ["Invalid: even: 2"]);
}

/// A chain of variables cannot overflow the stack, whatever its length and whichever variables are already cached.
#[test]
fn bounds_variable_chain_depth() {
    let variable = |index: usize| match index {
        0 => json!({ "name": "v0", "expression": "1" }),
        _ => json!({ "name": format!("v{index}"), "expression": format!("variables.v{}", index - 1) }),
    };
    let validation = |index: usize| json!({ "expression": format!("variables.v{index} == 1") });
    let policy = |used: &[usize]| {
        let variables: Vec<Value> = (0..20_000).map(variable).collect();
        let validations: Vec<Value> = used.iter().copied().map(validation).collect();
        json!({ "spec": { "variables": variables, "validations": validations } })
    };
    assert_eq!(messages(&policy(&[50]), &Fixture::deployment(1)), Vec::<String>::new());
    for used in [&[19_999][..], &[50, 150][..]] {
        let found = messages(&policy(used), &Fixture::deployment(1));
        assert!(found.len() == 1 && found[0].ends_with("expression recursion limit exceeded"), "{found:?}");
    }
}

#[test]
fn errors_follow_the_failure_policy() {
    let mut policy = json!({ "spec": { "validations": [{ "expression": "object.nope > 1", "reason": "Forbidden" }] } });
    assert_eq!(
        messages(&policy, &Fixture::deployment(1)),
        [": expression 'object.nope > 1' resulted in error: no such key: nope"]
    );
    policy["spec"]["failurePolicy"] = "Ignore".into();
    assert_eq!(messages(&policy, &Fixture::deployment(1)), Vec::<String>::new());
    let broken = json!({ "spec": { "validations": [{ "expression": "[] bad" }] } });
    assert!(
        messages(&broken, &Fixture::deployment(1))[0]
            .starts_with(": compilation failed: ERROR: <input>:1:4: Syntax error")
    );
}

#[test]
fn audit_annotations_must_be_strings() {
    let failures = |expression: &str| {
        let annotations = json!([{ "key": "k", "valueExpression": expression }]);
        let policy = json!({ "spec": { "failurePolicy": "Ignore", "auditAnnotations": annotations } });
        let outcome = ValidatingPolicy::compile(&policy).evaluate(&Fixture::deployment(1).request(), None);
        outcome.failures.into_iter().map(|failure| failure.message).collect::<Vec<_>>()
    };
    assert_eq!(failures("object.metadata.name"), Vec::<String>::new());
    assert_eq!(failures("null"), Vec::<String>::new());
    let message = "valueExpression 'object.spec.replicas' resulted in unsupported return type: int. \
        Return type must be either string or null.";
    assert_eq!(failures("object.spec.replicas"), [message]);
}

#[test]
fn exposes_user_and_authorizer() {
    let fixture = Fixture::deployment(1);
    let authorize = |query: &AuthorizerQuery| AuthorizerDecision {
        allowed: query.verb == "create" && query.resource == "deployments",
        reason: "because".to_owned(),
        error: (query.verb == "fail").then(|| query.field_selector.clone() + &query.label_selector),
    };
    let request = Request { authorize: Some(&authorize), ..fixture.request() };
    let policy = json!({ "spec": {
        "validations": [
            { "expression": "request.userInfo.username == 'alice' && 'dev' in request.userInfo.groups && request.operation == 'CREATE'" },
            { "expression": "authorizer.group('apps').resource('deployments').namespace('ns').check('create').allowed()" },
            { "expression": "authorizer.requestResource.check('create').reason() == 'because'" },
            { "expression": "!authorizer.path('/healthz').check('get').allowed()" },
            { "expression": "!authorizer.requestResource.check('create').errored() && authorizer.requestResource.check('create').error() == ''" },
            { "expression": "authorizer.requestResource.check('fail').errored()" },
            { "expression": "authorizer.requestResource.fieldSelector('a=b').labelSelector('c').check('fail').error() == 'a=bc'" },
            { "expression": "!has(request.subResource) && has(request.namespace) && request.name == 'd'" },
        ],
        "auditAnnotations": [{ "key": "who", "valueExpression": "request.userInfo.username + '!'" }],
    } });
    let outcome = ValidatingPolicy::compile(&policy).evaluate(&request, None);
    assert_eq!(outcome.decisions, []);
    assert_eq!(outcome.annotations, [("who".to_owned(), "alice!".to_owned())]);
    let params = json!({ "data": { "max": "5" } });
    let policy = json!({ "spec": { "paramKind": { "apiVersion": "v1", "kind": "ConfigMap" },
        "validations": [{ "expression": "object.spec.replicas <= int(params.data.max)" }] } });
    let policy = ValidatingPolicy::compile(&policy);
    assert_eq!(policy.evaluate(&request, Some(&params)).decisions, []);
}

#[test]
fn enforces_per_call_and_total_cost_limits() {
    let fixture = Fixture::deployment(1);
    let authorize = |_: &AuthorizerQuery| AuthorizerDecision { allowed: true, ..AuthorizerDecision::default() };
    let request = Request { authorize: Some(&authorize), ..fixture.request() };
    let denials = |spec: Value| -> Vec<String> {
        let outcome = ValidatingPolicy::compile(&json!({ "spec": spec })).evaluate(&request, None);
        outcome.decisions.into_iter().map(|decision| decision.message).collect()
    };
    let check = "authorizer.group('').resource('pods').check('create').allowed()";
    let two = [check; 2].join(" && ");
    let three = [check; 3].join(" && ");
    let cancelled = "operation cancelled: actual cost limit exceeded";
    assert_eq!(
        denials(json!({ "validations": [{ "expression": three }] })),
        [format!("expression '{three}' resulted in error: {cancelled}")]
    );
    // Each variable has its own cost limit.
    let variables = |a: &str| json!([{ "name": "a", "expression": a }, { "name": "b", "expression": two }]);
    let both = json!([{ "expression": "variables.a && variables.b" }]);
    assert_eq!(denials(json!({ "variables": variables(&two), "validations": both })), Vec::<String>::new());
    assert_eq!(
        denials(json!({ "variables": variables(&three), "validations": both })),
        [format!(
            "expression 'variables.a && variables.b' resulted in error: composited variable \"a\" fails to evaluate: {cancelled}"
        )]
    );
    let many = vec![json!({ "expression": check }); 29];
    assert_eq!(
        denials(json!({ "validations": many })),
        ["validation failed due to running out of cost budget, no further validation rules will be run"]
    );
}

#[test]
fn stops_evaluating_when_budget_is_exhausted() {
    let fixture = Fixture::deployment(1);
    let check = "authorizer.group('').resource('pods').check('create').allowed()";
    let count_checks = |spec: Value| {
        let count = AtomicUsize::new(0);
        let authorize = |_: &AuthorizerQuery| {
            count.fetch_add(1, Ordering::Relaxed);
            AuthorizerDecision { allowed: true, ..AuthorizerDecision::default() }
        };
        let request = Request { authorize: Some(&authorize), ..fixture.request() };
        let outcome = ValidatingPolicy::compile(&json!({ "spec": spec })).evaluate(&request, None);
        assert!(outcome.decisions[0].message.contains("running out of cost budget"), "{:?}", outcome.decisions);
        count.load(Ordering::Relaxed)
    };
    let variables: Vec<Value> =
        (0..100).map(|number| json!({ "name": format!("v{number}"), "expression": check })).collect();
    let all: Vec<String> = (0..100).map(|number| format!("variables.v{number}")).collect();
    assert_eq!(
        count_checks(json!({ "variables": variables, "validations": [{ "expression": all.join(" && ") }] })),
        28
    );
    let validation = json!({ "expression": "false", "messageExpression": format!("{check} ? 'a' : 'b'") });
    assert_eq!(count_checks(json!({ "validations": vec![validation; 100] })), 29);
}

#[test]
fn type_checks_against_matched_kinds() {
    let kind = Gvk::new("apps", "v1", "Deployment");
    let kinds = [("apps/v1, Kind=Deployment".to_owned(), builtin_ty(builtin().kind(&kind).expect("kind")))];
    let good = json!({ "spec": { "validations": [{ "expression": "object.spec.replicas > 1" }] } });
    assert_eq!(type_check(&good, &kinds, None), Vec::<Value>::new());
    let bad = json!({ "spec": { "validations": [
        { "expression": "object.spec.replicas > '1'", "messageExpression": "'wants replicas > 1, got ' + object.spec.replicas" },
    ] } });
    let warnings = type_check(&bad, &kinds, None);
    expect![[r#"
        spec.validations[0].expression: apps/v1, Kind=Deployment: compilation failed: ERROR: <input>:1:22: found no matching overload for '_>_' applied to '(int, string)'
         | object.spec.replicas > '1'
         | .....................^

        spec.validations[0].messageExpression: apps/v1, Kind=Deployment: compilation failed: ERROR: <input>:1:28: found no matching overload for '_+_' applied to '(string, int)'
         | 'wants replicas > 1, got ' + object.spec.replicas
         | ...........................^
    "#]]
    .assert_eq(
        &warnings
            .iter()
            .map(|warning| format!("{}: {}", warning["fieldRef"].as_str().unwrap_or(""), warning["warning"].as_str().unwrap_or("")))
            .collect::<Vec<_>>()
            .join("\n"),
    );
    assert_eq!(type_check(&bad, &[("x".to_owned(), Ty::Dyn)], None), Vec::<Value>::new());
}

#[test]
fn applies_mutations() {
    let kind = Gvk::new("apps", "v1", "Deployment");
    let ty = builtin().kind(&kind).expect("kind");
    let fixture = Fixture::deployment(1);
    let changed = |mutations: Value| {
        let policy = json!({ "spec": { "reinvocationPolicy": "IfNeeded", "mutations": mutations } });
        MutatingPolicy::compile(&policy).evaluate(&fixture.request(), None, builtin(), ty, &Ok)
    };
    let object = changed(json!([
        { "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": "Object{spec: Object.spec{replicas: 1337}}" } },
        { "patchType": "ApplyConfiguration", "applyConfiguration":
            { "expression": "Object{metadata: Object.metadata{annotations: {'mutated-by': string(object.spec.replicas)}}}" } },
        { "patchType": "ApplyConfiguration", "applyConfiguration": { "expression":
            "Object{spec: Object.spec{template: Object.spec.template{spec: Object.spec.template.spec{containers: [
                Object.spec.template.spec.containers{name: 'b', image: 'j'}, Object.spec.template.spec.containers{name: 'a', tty: true}]}}}}" } },
        { "patchType": "JSONPatch", "jsonPatch": { "expression":
            "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: 'c'}]" } },
    ]));
    let object = object.expect("changes").expect("applies");
    assert_eq!(object["spec"]["replicas"], 1337);
    assert_eq!(object["metadata"]["annotations"], json!({ "mutated-by": "1337" }));
    assert_eq!(object["metadata"]["labels"], json!({ "x": "1", "a/b": "c" }));
    assert_eq!(
        object["spec"]["template"]["spec"]["containers"],
        json!([{ "name": "b", "image": "j" }, { "name": "a", "image": "i", "tty": true }])
    );
    let wrapped = format!("{}x{}", "{'a': ".repeat(80), "}".repeat(80));
    let expression = format!("Object{{spec: [1].map(x, {wrapped}).map(x, {wrapped})[0]}}");
    let deep =
        changed(json!([{ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": expression } }]));
    assert_eq!(deep, Err(PolicyError::Patch("exceeded max depth".into())));
    let atomic = changed(json!([{ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression":
        "Object{spec: Object.spec{selector: Object.spec.selector{matchLabels: {'a': 'b'}}}}" } }]));
    assert_eq!(
        atomic,
        Err(PolicyError::Patch(
            "error applying patch: invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: .spec.selector".into()
        ))
    );
    let in_new_item = changed(json!([{ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression":
        "Object{spec: Object.spec{template: Object.spec.template{spec: Object.spec.template.spec{containers: [
            Object.spec.template.spec.containers{name: 'b', args: ['x']}]}}}}" } }]));
    let message = in_new_item.expect_err("an atomic list").to_string();
    assert!(message.ends_with("structs: .spec.template.spec.containers[0].args"), "{message}");
}

#[test]
fn type_names_must_match_field_paths() {
    let ty = builtin().kind(&Gvk::new("apps", "v1", "Deployment")).expect("kind");
    let apply = "Object{spec: Object.metadata{replicas: 3}}";
    let mutation = json!({ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": apply } });
    let policy = json!({ "spec": { "mutations": [mutation] } });
    let changed =
        MutatingPolicy::compile(&policy).evaluate(&Fixture::deployment(1).request(), None, builtin(), ty, &Ok);
    expect![[r#"type mismatch: unexpected type name "Object.metadata", expected "Object.spec", which matches field name path from root Object type"#]]
        .assert_eq(&changed.expect_err("another name").to_string());
}

#[test]
fn ignores_only_the_failed_mutation() {
    let ty = builtin().kind(&Gvk::new("apps", "v1", "Deployment")).expect("kind");
    let patch = |expression: &str| json!({ "patchType": "JSONPatch", "jsonPatch": { "expression": expression } });
    let changed = |mutations: Value| {
        let policy = json!({ "spec": { "failurePolicy": "Ignore", "mutations": mutations } });
        let fixture = Fixture::deployment(1);
        let changed = MutatingPolicy::compile(&policy).evaluate(&fixture.request(), None, builtin(), ty, &Ok);
        changed.expect("ignored").expect("applies")["spec"]["replicas"].clone()
    };
    let three = patch("[JSONPatch{op: 'replace', path: '/spec/replicas', value: 3}]");
    let failing = patch("[JSONPatch{op: 'remove', path: '/spec/nope'}]");
    assert_eq!(changed(json!([three, failing])), 3);
    assert_eq!(changed(json!([failing, three])), 3);
}

#[test]
fn failed_test_operation_skips_patch() {
    let ty = builtin().kind(&Gvk::new("apps", "v1", "Deployment")).expect("kind");
    let patch = "[JSONPatch{op: 'test', path: '/spec/replicas', value: 1},
        JSONPatch{op: 'replace', path: '/spec/replicas', value: 3}]";
    let policy =
        json!({ "spec": { "mutations": [{ "patchType": "JSONPatch", "jsonPatch": { "expression": patch } }] } });
    for (before, after) in [(1, 3), (2, 2)] {
        let fixture = Fixture::deployment(before);
        let changed = MutatingPolicy::compile(&policy).evaluate(&fixture.request(), None, builtin(), ty, &Ok);
        assert_eq!(changed.expect("no error").expect("applies")["spec"]["replicas"], after);
    }
}

#[test]
fn conditions_skip_match_or_fail() {
    let fixture = Fixture::deployment(1);
    let verdict = |expressions: &[&str]| {
        let conditions: Vec<Value> = expressions.iter().map(|e| json!({ "name": "c", "expression": e })).collect();
        Conditions::compile(&json!(conditions)).expect("compiles").evaluate(&fixture.request())
    };
    assert_eq!(verdict(&["object.metadata.name != 'skip-me'"]), MatchResult::Match);
    assert_eq!(verdict(&["object.nope == 1", "object.metadata.name == 'skip-me'"]), MatchResult::Skip);
    assert!(
        matches!(verdict(&["object.nope == 1"]), MatchResult::Failed(error) if error.contains("no such key: nope"))
    );
    let (index, error) =
        Conditions::compile(&json!([{ "name": "c", "expression": "... [] bad expression" }])).expect_err("bad");
    assert!(index == 0 && error.to_string().contains("compilation failed"), "{error}");
}

#[test]
fn rules_and_selectors_match() {
    let fixture = Fixture::deployment(1);
    let rule = |version: &str, resource: &str| json!({ "operations": ["CREATE", "UPDATE"], "apiGroups": ["apps"], "apiVersions": [version], "resources": [resource] });
    let request = fixture.request();
    let others = [Gvr::new("apps", "v1beta1", "deployments"), Gvr::new("extensions", "v1", "deployments")];
    let matched = |constraints: Value| matching::resources(&constraints, &request, &others);
    let matches = |constraints: Value| matched(constraints).is_some();
    assert!(matches(Value::Null));
    assert!(matches(json!({ "resourceRules": [rule("v1", "deployments")] })));
    assert!(!matches(json!({ "resourceRules": [rule("v1", "replicasets")] })));
    assert!(!matches(json!({ "resourceRules": [rule("v1", "deployments/status")] })));
    assert_eq!(matched(json!({ "resourceRules": [rule("v1beta1", "*")] })), Some(&others[0]));
    assert!(!matches(json!({ "resourceRules": [rule("v1beta2", "*")] })), "version is not served");
    let mut old = rule("v1", "deployments");
    old["apiGroups"] = json!(["extensions"]);
    assert_eq!(matched(json!({ "resourceRules": [old] })), Some(&others[1]));
    assert!(!matches(json!({ "excludeResourceRules": [old] })));
    assert!(!matches(json!({ "matchPolicy": "Exact", "resourceRules": [rule("v1beta1", "*")] })));
    assert!(!matches(
        json!({ "resourceRules": [rule("*", "*")], "excludeResourceRules": [rule("v1", "deployments")] })
    ));
    assert!(matches(
        json!({ "namespaceSelector": { "matchLabels": { "team": "a" } }, "objectSelector": { "matchLabels": { "x": "1" } } })
    ));
    assert!(!matches(json!({ "namespaceSelector": { "matchLabels": { "team": "b" } } })));
    assert!(!matches(
        json!({ "objectSelector": { "matchExpressions": [{ "key": "x", "operator": "DoesNotExist" }] } })
    ));
    let options = json!({ "kind": "PodExecOptions", "command": ["sh"] });
    let connection = Request { object: Some(&options), ..request };
    let unlabelled = json!({ "objectSelector": { "matchExpressions": [{ "key": "x", "operator": "DoesNotExist" }] } });
    assert_eq!(matching::resources(&unlabelled, &connection, &[]), None);
    let mut named = rule("v1", "deployments");
    named["resourceNames"] = json!(["other"]);
    assert!(!matches(json!({ "resourceRules": [named] })));
}

#[test]
fn exempts_policies_and_reviews() {
    let fixture = Fixture::deployment(1);
    for (group, resource, exempt) in [
        ("admissionregistration.k8s.io", "validatingadmissionpolicies", true),
        ("admissionregistration.k8s.io", "mutatingadmissionpolicybindings", true),
        ("admissionregistration.k8s.io", "validatingwebhookconfigurations", false),
        ("authorization.k8s.io", "subjectaccessreviews", true),
        ("", "serviceaccounts", false),
    ] {
        let resource = Gvr::new(group, "v1", resource);
        assert_eq!(matching::is_exempt(&Request { resource: &resource, ..fixture.request() }), exempt, "{resource:?}");
    }
}

#[test]
fn bounds_device_selector_errors() {
    let source = format!("{}{}1", " ".repeat(9000), "x && ".repeat(100));
    let selectors = vec![json!({ "cel": { "expression": source } }); 50];
    let claim = json!({ "spec": { "devices": { "requests": [{ "exactly": { "selectors": selectors } }] } } });
    let errors = coracle_api_policy::device_errors(coracle_api_meta::KubeVersion::DEFAULT, &claim);
    assert!(!errors.is_empty() && errors.iter().map(|error| error.detail.len()).sum::<usize>() < 4 << 20);
}

#[test]
fn validates_expressions_on_write() {
    let errors = |kind: &str, object: Value| {
        let errors = coracle_api_policy::expression_errors(coracle_api_meta::KubeVersion::DEFAULT, kind, &object);
        errors.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let webhook =
        |source: &str| json!({ "webhooks": [{ "matchConditions": [{ "name": "c", "expression": source }] }] });
    assert_eq!(errors("ValidatingWebhookConfiguration", webhook("object.metadata.name != 'x'")), Vec::<String>::new());
    let found = errors("MutatingWebhookConfiguration", webhook("... [] bad expression"));
    assert!(
        found[0].starts_with(
            "webhooks[0].matchConditions[0].expression: Invalid value: \"... [] bad expression\": compilation failed"
        ),
        "{found:?}"
    );
    let policy = json!({ "spec": { "validations": [
        { "expression": "1", "messageExpression": "'wants replicas > 1, got ' + object.spec.replicas" }, { "expression": "nope" }] } });
    let found = errors("ValidatingAdmissionPolicy", policy);
    assert_eq!(found[0], "spec.validations[0].expression: Invalid value: \"1\": must evaluate to bool but got int");
    assert!(found.len() == 2 && found[1].contains("undeclared reference to 'nope'"), "{found:?}");
    let policy = json!({ "spec": {
        "variables": [{ "name": "ok", "expression": "true" }, { "name": "late", "expression": "variables.none" }],
        "validations": [{ "expression": "variables.ok" }, { "expression": "object.spec.paused" },
            { "expression": "request.bogus == 1" }, { "expression": "request.kind.kind == 'Pod' && request.dryRun" },
            { "expression": "authorizer.path('/').check('get').allowed()" },
            { "expression": "true", "messageExpression": "1" }],
        "auditAnnotations": [{ "valueExpression": "1" }],
        "mutations": [{ "jsonPatch": { "expression": "'x'" } }, { "applyConfiguration": { "expression": "1" } },
            { "jsonPatch": { "expression": "[JSONPatch{op: 'remove', path: '/a'}]" } }] } });
    let paths: Vec<String> = errors("MutatingAdmissionPolicy", policy)
        .iter()
        .map(|text| text.lines().next().unwrap_or_default().to_owned())
        .collect();
    expect_test::expect![[r#"
        spec.variables[1].expression: Invalid value: "variables.none": compilation failed: ERROR: <input>:1:10: undefined field 'none'
        spec.validations[1].expression: Invalid value: "object.spec.paused": must evaluate to bool but got dyn
        spec.validations[2].expression: Invalid value: "request.bogus == 1": compilation failed: ERROR: <input>:1:8: undefined field 'bogus'
        spec.validations[5].messageExpression: Invalid value: "1": must evaluate to string but got int
        spec.auditAnnotations[0].valueExpression: Invalid value: "1": must evaluate to one of [string null_type] but got int
        spec.mutations[0].jsonPatch.expression: Invalid value: "'x'": must evaluate to list(JSONPatch) but got string
        spec.mutations[1].applyConfiguration.expression: Invalid value: "1": must evaluate to Object but got int"#]]
    .assert_eq(&paths.join("\n"));
    let policy = json!({ "spec": { "variables": [{ "name": "ok", "expression": "true" }],
        "matchConditions": [{ "name": "c", "expression": "variables.ok" }],
        "validations": [{ "expression": "variables.ok", "messageExpression": "string(authorizer.path('/').check('get').allowed())" }] } });
    let found = errors("ValidatingAdmissionPolicy", policy);
    let paths = ["spec.matchConditions[0].expression: ", "spec.validations[0].messageExpression: "];
    assert!(found.len() == 2 && found.iter().zip(paths).all(|(text, path)| text.starts_with(path)), "{found:?}");
    let policy = json!({ "spec": { "mutations": [{ "applyConfiguration": { "expression": "Object{spec: Object.spec{replicas: 1}}" } }] } });
    assert_eq!(errors("MutatingAdmissionPolicy", policy), Vec::<String>::new());
}
