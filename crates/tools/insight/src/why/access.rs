//! Examines roles, their bindings, and admission webhooks.

use coracle_api_meta::{ObjectExt as _, Value, names};
use coracle_kubectl::Resource;

use super::exam::{Exam, Fault, Reach};
use super::fields::{name, texts};

/// Words that are taken for verbs, each with those that the API server checks instead.
const FALSE_VERBS: &[(&str, &[&str])] = &[
    ("read", &["get", "list", "watch"]),
    ("view", &["get", "list", "watch"]),
    ("describe", &["get"]),
    ("write", &["create", "update", "patch"]),
    ("edit", &["patch"]),
    ("apply", &["patch"]),
    ("post", &["create"]),
    ("put", &["update"]),
    ("remove", &["delete"]),
];
const VERBS: &[&str] = &["get", "list", "watch", "create", "update", "patch", "delete", "deletecollection"];

pub fn binding(exam: &mut Exam<'_>) {
    let binding = exam.object;
    let view = exam.view;
    let reference = &binding["roleRef"];
    let role = exam.neighbor(&format!("{}.rbac.authorization.k8s.io", reference.kind()), name(reference));
    exam.state(format!("grants {}", role.object));
    exam.checked("its role and ServiceAccounts exist");
    let other_kind = if reference.kind() == "Role" { "ClusterRole" } else { "Role" };
    let fault = Fault::new(format!("grants nothing: it names {}", role.object));
    match view.get(&role) {
        Ok(Some(_)) => {
            exam.fault(Fault::new(format!("grants {}", role.object)).if_broken(role, Reach::Object).deliberate());
        }
        Ok(None) if view.find(other_kind, exam.namespace(), &role.name).is_some() && !exam.namespace().is_empty() => {
            exam.fault(fault.remedy(format!("create the binding again with `roleRef.kind: {other_kind}`")));
        }
        Ok(None) => exam.fault(fault.because(role)),
        Err(reason) => exam.skipped(format!("{}: {reason}", role.object)),
    }
    for subject in binding["subjects"].items().iter().filter(|subject| subject["kind"] == "ServiceAccount") {
        let namespace = subject["namespace"].as_str().unwrap_or(exam.namespace());
        let account = view.subject("serviceaccounts", namespace, name(subject));
        match view.get(&account) {
            Ok(Some(_)) => {}
            Ok(None) => exam.fault(Fault::new(format!("is for {}", account.seen_from(""))).because(account)),
            Err(reason) => exam.skipped(format!("{}: {reason}", account.seen_from(""))),
        }
    }
    let subjects = binding["subjects"].items();
    for user in subjects.iter().filter(|subject| subject["kind"] == "User").map(name) {
        let is_bound = subjects.iter().any(|it| it["kind"] == "ServiceAccount" && name(it) == user);
        let may_be_account = !is_bound && !exam.namespace().is_empty() && names::is_dns1123_subdomain(user).is_empty();
        if may_be_account && view.find("serviceaccounts", exam.namespace(), user).is_some() {
            let fault = Fault::new(format!("is for the user {user}, not for the ServiceAccount of that name"));
            exam.fault(fault.remedy("write `kind: ServiceAccount` in `subjects`, with its namespace").deliberate());
        }
    }
}

/// Finds rules that name a built-in resource by its singular, or in another API group.
pub fn role(exam: &mut Exam<'_>) {
    let rules = exam.object["rules"].items();
    let discovery = exam.view.discovery;
    exam.state("has no rule without effect");
    exam.checked("the names, API groups, scopes and verbs of built-in resources");
    let is_built_in = |group: &str| !group.contains('.') || group.ends_with(".k8s.io");
    let has = |rule: &Value, field: &str, word: &str| texts(&rule[field]).any(|it| it == word || it == "*");
    let served = discovery.preferred();
    for rule in rules.iter().filter(|rule| texts(&rule["apiGroups"]).all(is_built_in)) {
        exam.result.faults.extend(false_verb(rule).filter(|_| rule.get("resources").is_some()));
        let is_global = |resource: &&str| {
            let is_named = |it: &&&Resource| it.gvr.resource == *resource && has(rule, "apiGroups", &it.gvr.group);
            // A Role covers its own Namespace object.
            *resource != "namespaces" && served.iter().find(is_named).is_some_and(|it| !it.namespaced)
        };
        let has_effect = exam.object.kind() != "Role" || texts(&rule["verbs"]).any(|verb| !VERBS.contains(&verb));
        if let Some(global) = texts(&rule["resources"]).find(is_global).filter(|_| !has_effect) {
            let fault = Fault::new(format!("has a rule without effect: {global} are in no namespace"));
            exam.fault(fault.remedy("grant them with a ClusterRole and a ClusterRoleBinding").deliberate());
        }
        for written in texts(&rule["resources"]).filter(|resource| !resource.contains(['/', '*'])) {
            let Some(meant) = discovery.find(written).ok().map(|it| &it.gvr).filter(|it| is_built_in(&it.group)) else {
                continue;
            };
            // Roles often name a resource in its former group too, or in that of the metrics API.
            let is_served = served.iter().any(|it| it.gvr.resource == written && has(rule, "apiGroups", &it.gvr.group));
            let is_granted =
                rules.iter().any(|it| has(it, "apiGroups", &meant.group) && has(it, "resources", &meant.resource));
            if !is_served && !is_granted && !has(rule, "apiGroups", "metrics.k8s.io") {
                let fault =
                    Fault::new(format!("has a rule without effect: {} has no resource {written}", rule["apiGroups"]));
                exam.fault(
                    fault.remedy(format!(
                        "write `apiGroups: [{:?}]` and `resources: [{}]`",
                        meant.group, meant.resource
                    )),
                );
            }
        }
    }
}

/// Any word is valid as a verb, and some add-ons check their own. So only the usual mistakes count.
fn false_verb(rule: &Value) -> Option<Fault> {
    let grants = |verb: &&str| texts(&rule["verbs"]).any(|it| it == *verb || it == "*");
    texts(&rule["verbs"]).find_map(|written| {
        let lower = written.to_lowercase();
        let by_case = VERBS.iter().find(|verb| **verb == lower).map(std::slice::from_ref);
        let meant = by_case.or_else(|| Some(FALSE_VERBS.iter().find(|(word, _)| *word == lower)?.1))?;
        (!meant.iter().any(grants)).then(|| {
            Fault::new(format!("has a rule with the verb {written}, which no request has"))
                .remedy(format!("write {} instead", meant.join(", ")))
        })
    })
}

pub fn webhooks(exam: &mut Exam<'_>) {
    exam.state("has no webhook whose Service is broken");
    for webhook in exam.object["webhooks"].items() {
        let effect = if webhook["failurePolicy"] == "Ignore" { "skips" } else { "rejects requests for lack of" };
        match webhook["clientConfig"].get("service") {
            Some(service) => calls_service(exam, service, &format!("{effect} the webhook {}", name(webhook))),
            None => exam.unknown(format!("the URL of the webhook {}", name(webhook))),
        }
    }
}

fn calls_service(exam: &mut Exam<'_>, reference: &Value, summary: &str) {
    let service = exam.view.subject("services", reference.str_at(&["namespace"]), name(reference));
    let port = reference["port"].as_i64().unwrap_or(443);
    let ports = exam.view.get(&service).ok().flatten().map(|found| found["spec"]["ports"].items());
    exam.fault(match ports.is_some_and(|ports| !ports.is_empty() && ports.iter().all(|it| it["port"] != port)) {
        true => Fault::new(format!("{summary}: {} has no port {port}", service.seen_from(""))),
        false => Fault::new(summary).if_broken(service, Reach::Port(port)),
    });
}
