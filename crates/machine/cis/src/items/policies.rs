//! Section 5: RBAC, pod admission, network policies and workloads.

use coracle_json::Value;

use super::{Outcome, Outcomes, expect, none_of, pass, probed, review, some_of};
use crate::Verdict::{self, Fail, Review};
use crate::facts::{Api, Machine, Objects, is_user_namespace, list, text};

const RBAC: &str = "rbac.authorization.k8s.io";
const WRITE: &[&str] = &["create", "update", "patch", "delete"];
/// A right that should be rare: its API group, resources and verbs.
type Right = (&'static str, &'static [&'static str], &'static [&'static str]);
const RIGHTS: [(&str, &str, &[Right]); 8] = [
    ("5.1.2", "read Secrets", &[("", &["secrets"], &["get", "list", "watch"])]),
    ("5.1.4", "create pods", &[("", &["pods"], &["create"])]),
    (
        "5.1.8",
        "bind, escalate or impersonate",
        &[
            (RBAC, &["roles", "clusterroles"], &["bind", "escalate"]),
            ("", &["users", "groups", "serviceaccounts"], &["impersonate"]),
        ],
    ),
    ("5.1.9", "create PersistentVolumes", &[("", &["persistentvolumes"], &["create"])]),
    ("5.1.10", "use nodes/proxy", &[("", &["nodes/proxy"], &["get", "create"])]),
    ("5.1.11", "approve CSRs", &[("certificates.k8s.io", &["certificatesigningrequests/approval"], WRITE)]),
    (
        "5.1.12",
        "change webhook configurations",
        &[(
            "admissionregistration.k8s.io",
            &["validatingwebhookconfigurations", "mutatingwebhookconfigurations"],
            WRITE,
        )],
    ),
    ("5.1.13", "create service accounts' tokens", &[("", &["serviceaccounts/token"], &["create"])]),
];
const PRIVILEGES: [(&str, &str); 11] = [
    ("5.2.2", "privileged containers"),
    ("5.2.3", "hostPID"),
    ("5.2.4", "hostIPC"),
    ("5.2.5", "hostNetwork"),
    ("5.2.6", "privilege escalation"),
    ("5.2.7", "containers that run as root"),
    ("5.2.8", "NET_RAW"),
    ("5.2.9", "added capabilities"),
    ("5.2.10", "HostProcess containers"),
    ("5.2.11", "hostPath volumes"),
    ("5.2.12", "host ports"),
];

pub(super) fn all(machine: &Machine, api: &Api) -> Outcomes {
    let finds = |what: &str, otherwise: Verdict, find: &dyn Fn(&Objects) -> Vec<String>| {
        probed(&api.objects, |objects| none_of(find(objects), what, otherwise))
    };
    let mut all = vec![
        (
            "5.1.1",
            finds("bindings of cluster-admin besides the default", Review, &|objects| {
                names(added(&objects.bindings), |binding| text(binding, "/roleRef/name") == "cluster-admin")
            }),
        ),
        ("5.1.3", finds("added roles with wildcards", Review, &|objects| names(added(&objects.roles), has_wildcard))),
        (
            "5.1.5",
            finds("default service accounts that mount their token or have a binding", Fail, &used_default_accounts),
        ),
        ("5.1.6", finds("pods with a service account token", Review, &|objects| names(pods(objects), mounts_token))),
        (
            "5.1.7",
            finds(
                "added bindings of system:masters, the group of the administrator's kubeconfig",
                Review,
                &|objects| {
                    let is_subject = |binding: &Value| {
                        list(binding, "/subjects").iter().any(|subject| text(subject, "/name") == "system:masters")
                    };
                    names(added(&objects.bindings), is_subject)
                },
            ),
        ),
        (
            "5.3.1",
            match machine.uses_cni {
                true => review("check that the CNI plugins enforce NetworkPolicies"),
                false => expect(
                    machine.enforces_policies,
                    "NetworkPolicies are enforced",
                    "NetworkPolicies are not enforced: remove network-policy from --disable",
                ),
            },
        ),
        (
            "5.3.2",
            finds("namespaces without a NetworkPolicy", Fail, &|objects| {
                let has_policy =
                    |name: &str| objects.policies.iter().any(|policy| text(policy, "/metadata/namespace") == name);
                user_namespaces(objects).filter(|name| !has_policy(name)).map(str::to_owned).collect()
            }),
        ),
        (
            "5.4.1",
            finds("pods with Secrets in their environment", Review, &|objects| {
                names(pods(objects), has_secret_variables)
            }),
        ),
        ("5.4.2", review("Secrets are kept in the cluster: consider whether some belong in an external store")),
        (
            "5.6.1",
            probed(&api.objects, |objects| {
                review(format!(
                    "check that these namespaces separate your teams: {}",
                    some_of(user_namespaces(objects).map(str::to_owned).collect())
                ))
            }),
        ),
        (
            "5.6.2",
            finds("pods without a seccomp profile", Fail, &|objects| {
                names(pods(objects), |pod| {
                    !all_containers_have(pod, "seccompProfile/type", |kind| kind.as_str() != Some("Unconfined"))
                })
            }),
        ),
        (
            "5.6.3",
            finds("pods whose security context lacks runAsNonRoot", Review, &|objects| {
                names(pods(objects), |pod| {
                    !all_containers_have(pod, "runAsNonRoot", |value| value.as_bool() == Some(true))
                })
            }),
        ),
        (
            "5.6.4",
            finds("pods in the namespace default", Fail, &|objects| {
                names(pods(objects), |pod| text(pod, "/metadata/namespace") == "default")
            }),
        ),
        (
            "5.2.1",
            admission(
                api,
                "every privilege",
                api.probed.0.iter().filter(|name| admits_all(api, name)).cloned().collect(),
            ),
        ),
    ];
    for (id, what, rights) in RIGHTS {
        all.push((
            id,
            finds(&format!("subjects with an added right to {what}"), Review, &|objects| holders(objects, rights)),
        ));
    }
    all.extend(
        PRIVILEGES.map(|(id, what)| (id, admission(api, what, api.admitted.get(id).cloned().unwrap_or_default()))),
    );
    all
}

fn admits_all(api: &Api, namespace: &String) -> bool {
    PRIVILEGES.iter().all(|(id, _)| api.admitted.get(id).is_some_and(|names| names.contains(namespace)))
}

fn admission(api: &Api, what: &str, admitting: Vec<String>) -> Outcome {
    probed(&api.objects, |_| match (admitting.is_empty(), api.probed.1.is_empty()) {
        (true, true) => pass(format!("no namespace of users admits {what}")),
        (true, false) => review(format!(
            "not known to reject {what}, because no pod could be tried: {}",
            some_of(api.probed.1.clone())
        )),
        _ => (Fail, format!("namespaces that admit {what}: {}: enforce a Pod Security level", some_of(admitting))),
    })
}

/// Returns the RBAC objects that are not among the defaults of Kubernetes.
fn added(objects: &[Value]) -> impl Iterator<Item = &Value> {
    objects.iter().filter(|object| text(object, "/metadata/labels/kubernetes.io~1bootstrapping") != "rbac-defaults")
}

fn user_namespaces(objects: &Objects) -> impl Iterator<Item = &str> {
    objects.namespaces.iter().map(|namespace| text(namespace, "/metadata/name")).filter(|name| is_user_namespace(name))
}

fn pods(objects: &Objects) -> impl Iterator<Item = &Value> {
    objects.pods.iter().filter(|pod| is_user_namespace(text(pod, "/metadata/namespace")))
}

fn names<'a>(objects: impl Iterator<Item = &'a Value>, matches: impl Fn(&Value) -> bool) -> Vec<String> {
    objects.filter(|object| matches(object)).map(|object| qualified(&object["metadata"])).collect()
}

/// Names the metadata of an object, or a subject.
fn qualified(named: &Value) -> String {
    match text(named, "/namespace") {
        "" => text(named, "/name").to_owned(),
        namespace => format!("{namespace}/{}", text(named, "/name")),
    }
}

fn lists_any(rule: &Value, field: &str, wanted: &[&str]) -> bool {
    let covers = |given: &str, name: &str| {
        given == name || given.strip_prefix("*/").is_some_and(|sub| name.ends_with(&format!("/{sub}")))
    };
    list(rule, field)
        .iter()
        .filter_map(Value::as_str)
        .any(|given| given == "*" || wanted.iter().any(|name| covers(given, name)))
}

fn has_wildcard(role: &Value) -> bool {
    list(role, "/rules")
        .iter()
        .any(|rule| ["/apiGroups", "/resources", "/verbs"].iter().any(|field| lists_any(rule, field, &[])))
}

/// Returns the subjects to which added bindings give one of the rights.
fn holders(objects: &Objects, rights: &[Right]) -> Vec<String> {
    let grants = |rule: &Value| {
        rights.iter().any(|&(group, resources, verbs)| {
            lists_any(rule, "/apiGroups", &[group])
                && lists_any(rule, "/resources", resources)
                && lists_any(rule, "/verbs", verbs)
        })
    };
    let roles = objects.roles.iter().filter(|role| list(role, "/rules").iter().any(grants));
    let roles: Vec<_> = roles.map(|role| (text(role, "/metadata/namespace"), text(role, "/metadata/name"))).collect();
    let is_granting = |binding: &&Value| {
        let namespace =
            if text(binding, "/roleRef/kind") == "Role" { text(binding, "/metadata/namespace") } else { "" };
        roles.contains(&(namespace, text(binding, "/roleRef/name")))
    };
    added(&objects.bindings).filter(is_granting).flat_map(|binding| list(binding, "/subjects")).map(qualified).collect()
}

fn used_default_accounts(objects: &Objects) -> Vec<String> {
    let is_default = |named: &Value| text(named, "/name") == "default" && is_user_namespace(text(named, "/namespace"));
    let mounts = |account: &Value| {
        is_default(&account["metadata"]) && account["automountServiceAccountToken"].as_bool() != Some(false)
    };
    let subjects = objects.bindings.iter().flat_map(|binding| list(binding, "/subjects"));
    let bound = subjects.filter(|subject| text(subject, "/kind") == "ServiceAccount" && is_default(subject));
    names(objects.accounts.iter(), mounts).into_iter().chain(bound.map(qualified)).collect()
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    list(pod, "/spec/containers").iter().chain(list(pod, "/spec/initContainers"))
}

fn mounts_token(pod: &Value) -> bool {
    let mut sources = list(pod, "/spec/volumes").iter().flat_map(|volume| list(volume, "/projected/sources"));
    sources.any(|source| source.get("serviceAccountToken").is_some())
}

fn has_secret_variables(pod: &Value) -> bool {
    containers(pod).any(|container| {
        list(container, "/env").iter().any(|variable| variable.pointer("/valueFrom/secretKeyRef").is_some())
            || list(container, "/envFrom").iter().any(|source| source.get("secretRef").is_some())
    })
}

/// Looks a field up in each container's security context, and else in the pod's.
fn all_containers_have(pod: &Value, field: &str, is_good: impl Fn(&Value) -> bool) -> bool {
    let pointer = format!("/securityContext/{field}");
    containers(pod).all(|container| container.pointer(&pointer).or(pod["spec"].pointer(&pointer)).is_some_and(&is_good))
}
