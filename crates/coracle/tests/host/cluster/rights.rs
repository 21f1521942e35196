//! Compares the rights of every built-in identity with those that upstream's API server gives it. SECURITY.md must list
//! each further right with its reason.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use coracle_api_access::{PolicyRule, covers, rules_of};
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_testkit::{Lab, try_wait_for};

use crate::cluster::host::{self, Host};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const OURS: &str = "https://127.0.0.1:6443";
const UPSTREAM: &str = "https://127.0.0.1:6444";
const TOKEN: &str = "administrator";
const NODES: &str = "system:nodes";
const VERBS: [&str; 8] = ["get", "list", "watch", "create", "update", "patch", "delete", "deletecollection"];

/// What upstream has added since 1.34, the version that the tests install, in the form of SECURITY.md's table.
/// Source: `plugin/pkg/auth/authorizer/rbac/bootstrappolicy` of 1.37.
const ADDED_UPSTREAM: &str = "
| `view` | `get` `list` `watch` | `events.events.k8s.io` | | The second API of Events |
| `edit` | `create` `delete` `deletecollection` `patch` `update` | `events.events.k8s.io` | | The same |
| `system:nodes` | `create` `patch` `update` | `events.events.k8s.io` | | The same |
| `system:monitoring` | `get` | `/flagz` `/statusz` | | ComponentFlagz, ComponentStatusz |
| `system:kube-scheduler` | `create` `delete` | `resourceclaims.resource.k8s.io` | | DRAExtendedResource |
| `system:kube-scheduler` `kube-system/resource-claim-controller` | `patch` `update` | `resourceclaims.resource.k8s.io/binding` | | DRA |
| `kube-system/pvc-protection-controller` | `update` | `persistentvolumeclaims/status` | | The condition of unused PVCs |
| `kube-system/device-taint-eviction-controller` | `get` `list` `watch` | `deviceclasses.resource.k8s.io` \
    `resourceclaims.resource.k8s.io` `resourceslices.resource.k8s.io` `pods` | | DRADeviceTaints |
| `kube-system/device-taint-eviction-controller` | `delete` | `pods` | | The same |
| `kube-system/device-taint-eviction-controller` | `patch` `update` | `pods/status` | | The same |
| `kube-system/device-taint-eviction-controller` | `create` `patch` `update` | `events` `events.events.k8s.io` | | The same |
| `kube-system/device-taint-eviction-controller` `system:kube-scheduler` | `get` `list` `watch` | `devicetaintrules.resource.k8s.io` \
    | | DRADeviceTaintRules |
| `kube-system/device-taint-eviction-controller` | `patch` `update` | `devicetaintrules.resource.k8s.io/status` | | The same |
| `system:nodes` `system:serviceaccounts` | `get` `list` `watch` | `clustertrustbundles.certificates.k8s.io` | | ClusterTrustBundle |
| `kube-system/kube-apiserver-serving-clustertrustbundle-publisher` | `create` `delete` `list` `update` `watch` \
    | `clustertrustbundles.certificates.k8s.io` | | The same |
| `kube-system/kube-apiserver-serving-clustertrustbundle-publisher` | `create` `patch` `update` | `events` `events.events.k8s.io` | | The same |
| `kube-system/kube-apiserver-serving-clustertrustbundle-publisher` | `attest` | `signers.certificates.k8s.io` \
    | `*/kubernetes.io/kube-apiserver-serving` | The same |
| `system:nodes` | `create` | `podcertificaterequests.certificates.k8s.io` | | PodCertificateRequest |
| `kube-system/podcertificaterequestcleaner` | `delete` `get` `list` `watch` | `podcertificaterequests.certificates.k8s.io` | | The same |
| `kube-system/storage-version-migrator-controller` | `list` `patch` | `*.*` | | StorageVersionMigrator |
| `kube-system/storage-version-migrator-controller` | `get` | `customresourcedefinitions.apiextensions.k8s.io` | | The same |
| `kube-system/storage-version-migrator-controller` | `patch` | `customresourcedefinitions.apiextensions.k8s.io/status` | | The same |
| `kube-system/storage-version-migrator-controller` | `update` | `storageversionmigrations.storagemigration.k8s.io/status` | | The same |
";

/// A rule of an identity. The namespace is empty if it holds in all.
#[derive(Debug, Clone)]
struct Grant {
    identity: String,
    namespace: String,
    rule: PolicyRule,
}

#[test]
fn only_listed_rights_exceed_those_on_upstreams_api_server() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?];
    let result = compare(&mut hosts[0]);
    host::with_logs(result, &hosts)
}

fn compare(host: &mut Host) -> Result<()> {
    let programs = Path::new(REPOSITORY).join("target/conda-forge/bin");
    let spawn = |host: &Host, program: &str, arguments: &str| {
        host.machine.spawn(program, host.machine.command(programs.join(program)).args(arguments.split_whitespace()))
    };
    let policy = json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "Metadata"}]});
    host.sh(&format!("echo {TOKEN},test,1,system:masters >tokens; echo '{policy}' >audit.json"))?;
    host.sh("openssl ecparam -name prime256v1 -genkey -noout -out accounts.key")?;
    let _etcd = spawn(host, "etcd", "--data-dir /run/etcd")?;
    host.prints("curl -fsS http://127.0.0.1:2379/health | grep -o true", "true")?;
    let shared = "--etcd-servers=http://127.0.0.1:2379 --token-auth-file=tokens";
    let init =
        format!("init --foreground {shared} --upload-certs --audit-policy-file=audit.json --audit-log-path=audit.log");
    host.start(&init, "--certificate-key")?;
    let upstream = format!(
        "{shared} --secure-port=6444 --cert-dir=upstream --etcd-prefix=/upstream --authorization-mode=Node,RBAC \
         --service-account-issuer=https://upstream --service-account-key-file=accounts.key \
         --service-account-signing-key-file=accounts.key --service-cluster-ip-range=10.32.0.0/24"
    );
    let mut upstream = spawn(host, "kube-apiserver", &upstream)?;
    host.sh(&format!("kubectl apply --validate=false -f {REPOSITORY}/docs/components-rbac.yaml"))?;
    let is_ready = || host.sh(&format!("curl -fsk -H 'Authorization: Bearer {TOKEN}' {UPSTREAM}/readyz")).is_ok();
    try_wait_for("upstream's API server", host::TIMEOUT, || !upstream.is_running() || is_ready())?;
    ensure!(upstream.is_running(), "{}", upstream.log_tail());

    let page = std::fs::read_to_string(Path::new(REPOSITORY).join("SECURITY.md"))?;
    let section = page.split("\n## ").find(|section| section.starts_with("Rights beyond")).context("no table")?;
    let allowed = [bound(host, UPSTREAM)?, listed(ADDED_UPSTREAM)?, listed(section)?].concat();
    let found = [bound(host, OURS)?, administrators(host)?].concat();
    let of_node = beyond_upstreams_node(host)?;
    let is_found = |identity: &str| found.iter().any(|grant| grant.identity == identity);
    ensure!([NODES, "view", "system:coracle"].into_iter().all(is_found) && !of_node.is_empty(), "rights are missing");
    let rows = unlisted(&[found, of_node].concat(), &allowed);
    ensure!(rows.is_empty(), "remove these rights, or list them in SECURITY.md with a reason:\n{rows}");
    Ok(())
}

fn get(host: &Host, url: &str) -> Result<Value> {
    Ok(coracle_json::from_slice(host.sh(&format!("curl -fsSk -H 'Authorization: Bearer {TOKEN}' {url}"))?.as_bytes())?)
}

/// Returns what the bindings grant, and what roles add to `view`, `edit` and `admin`.
fn bound(host: &Host, server: &str) -> Result<Vec<Grant>> {
    let list = |plural: &str| -> Result<Vec<Value>> {
        Ok(get(host, &format!("{server}/apis/rbac.authorization.k8s.io/v1/{plural}"))?["items"].items().to_vec())
    };
    let roles = [list("clusterroles")?, list("roles")?].concat();
    let mut grants = Vec::new();
    let mut add = |identity: &str, namespace: &str, role: &Value| {
        let grant = |rule| Grant { identity: identity.to_owned(), namespace: namespace.to_owned(), rule };
        grants.extend(rules_of(role).into_iter().map(grant));
    };
    for binding in [list("clusterrolebindings")?, list("rolebindings")?].concat() {
        let namespace = if binding.str_at(&["roleRef", "kind"]) == "Role" { binding.namespace() } else { "" };
        let is_named =
            |role: &&Value| (role.namespace(), role.name()) == (namespace, binding.str_at(&["roleRef", "name"]));
        let Some(role) = roles.iter().find(is_named) else { continue };
        for subject in binding["subjects"].items() {
            let parts = [subject.str_at(&["namespace"]), subject.str_at(&["name"])];
            add(parts.join("/").trim_start_matches('/'), binding.namespace(), role);
        }
    }
    for role in roles.iter().filter(|role| role.get("aggregationRule").is_none()) {
        let labels = role.labels().into_iter().flatten();
        for target in labels.filter_map(|(key, _)| key.strip_prefix("rbac.authorization.k8s.io/aggregate-to-")) {
            add(target, "", role);
        }
    }
    Ok(grants)
}

/// Returns the rights of the clients in the process that bypass RBAC, whom the audit log names.
fn administrators(host: &Host) -> Result<Vec<Grant>> {
    let log = std::fs::read_to_string(host.machine.dir().join("audit.log"))?;
    let events = log.lines().filter_map(|line| coracle_json::from_slice::<Value>(line.as_bytes()).ok());
    let is_master =
        |event: &Value| event["user"]["groups"].items().iter().any(|group| group.as_str() == Some("system:masters"));
    let users: BTreeSet<String> =
        events.filter(is_master).map(|event| event.str_at(&["user", "username"]).to_owned()).collect();
    let everything = |identity| Grant { identity, namespace: String::new(), rule: rule(&["*"], "*.*", "") };
    Ok(users.into_iter().filter(|user| user != "test").map(everything).collect())
}

/// Returns the requests that our authorizers allow a node and upstream's do not: for objects of its name, for others, and
/// for collections.
fn beyond_upstreams_node(host: &Host) -> Result<Vec<Grant>> {
    let groups = get(host, &format!("{OURS}/apis"))?;
    let versions = groups["groups"]
        .items()
        .iter()
        .map(|group| format!("apis/{}", group.str_at(&["preferredVersion", "groupVersion"])));
    let mut requests = Vec::new();
    for path in versions.chain(["api/v1".to_owned()]) {
        let group = path.strip_prefix("apis/").and_then(|rest| rest.split('/').next()).unwrap_or_default();
        for resource in get(host, &format!("{OURS}/{path}"))?["resources"].items() {
            let (plural, subresource) =
                resource.str_at(&["name"]).split_once('/').unwrap_or((resource.str_at(&["name"]), ""));
            let is_namespaced = resource["namespaced"].as_bool() == Some(true);
            for (namespace, name) in [("kube-node-lease", "first"), ("default", "other"), ("", "")] {
                requests.extend(VERBS.map(|verb| {
                    json!({"verb": verb, "group": group, "resource": plural, "subresource": subresource, "name": name,
                        "namespace": if is_namespaced { namespace } else { "" }})
                }));
            }
        }
    }
    let (ours, _) = review(host, OURS, requests)?;
    let (_, extra) = review(host, UPSTREAM, ours)?;
    let grant = |request: &Value| {
        let field = |name: &str| request.str_at(&[name]);
        let resource = format!("{}.{}/{}", field("resource"), field("group"), field("subresource"));
        let rule = rule(&[field("verb")], resource.trim_end_matches('/'), field("name"));
        Grant { identity: NODES.to_owned(), namespace: field("namespace").to_owned(), rule }
    };
    Ok(extra.iter().map(grant).collect())
}

/// Returns the requests that the server allows the node `first`, and the others.
fn review(host: &Host, server: &str, requests: Vec<Value>) -> Result<(Vec<Value>, Vec<Value>)> {
    let transfers = requests.iter().map(|attributes| {
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": {
            "user": "system:node:first", "groups": [NODES, "system:authenticated"], "resourceAttributes": attributes}});
        format!(
            "url = {server}/apis/authorization.k8s.io/v1/subjectaccessreviews?pretty=false\njson = {review}\n\
             oauth2-bearer = {TOKEN}\ninsecure\nfail\nwrite-out = \"\\n\"\n"
        )
    });
    std::fs::write(host.machine.dir().join("reviews"), transfers.collect::<Vec<_>>().join("next\n"))?;
    let output = host.sh("curl -sS --config reviews")?;
    let verdicts = output.lines().filter(|line| !line.is_empty()).map(|line| line.contains(r#""allowed":true"#));
    let verdicts: Vec<bool> = verdicts.collect();
    ensure!(verdicts.len() == requests.len(), "{} responses to {} reviews", verdicts.len(), requests.len());
    let mut verdicts = verdicts.into_iter();
    Ok(requests.into_iter().partition(|_| verdicts.next() == Some(true)))
}

/// `resource` is `RESOURCE[.GROUP][/SUBRESOURCE]` or a URL. An empty name stands for all.
fn rule(verbs: &[&str], resource: &str, name: &str) -> PolicyRule {
    let verbs = verbs.iter().map(|verb| (*verb).to_owned()).collect();
    if resource.starts_with('/') {
        return PolicyRule { verbs, non_resource_urls: vec![resource.to_owned()], ..PolicyRule::default() };
    }
    let (kind, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
    let (plural, group) = kind.split_once('.').unwrap_or((kind, ""));
    let resource_names = Vec::from_iter((!name.is_empty()).then(|| name.to_owned()));
    let api_groups = vec![group.to_owned()];
    let resources = vec![format!("{plural}{subresource}")];
    PolicyRule { verbs, api_groups, resources, resource_names, ..PolicyRule::default() }
}

/// Reads the rows of a table. One that is limited in words describes an edge of the Node authorizer, and allows no rule.
fn listed(table: &str) -> Result<Vec<Grant>> {
    fn words(cell: &str) -> Vec<&str> {
        cell.split('`').skip(1).step_by(2).collect()
    }
    let mut grants = Vec::new();
    for row in table.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let ["", identities, verbs, resources, only, reason, ""] = cells[..] else {
            anyhow::bail!("not five cells: {row}")
        };
        ensure!(!reason.is_empty(), "no reason: {row}");
        if only.split('`').step_by(2).any(|prose| !prose.trim().is_empty()) {
            continue;
        }
        for object in if only.is_empty() { vec!["*/*"] } else { words(only) } {
            let (namespace, name) =
                object.split_once('/').with_context(|| format!("{object} is not NAMESPACE/NAME"))?;
            for (identity, resource) in
                words(identities).into_iter().flat_map(|id| words(resources).into_iter().map(move |it| (id, it)))
            {
                let rule = rule(&words(verbs), resource, name.trim_start_matches('*'));
                grants.push(Grant { identity: identity.to_owned(), namespace: namespace.replace('*', ""), rule });
            }
        }
    }
    Ok(grants)
}

/// Returns the parts of `found` that `allowed` does not cover, as rows for the table.
fn unlisted(found: &[Grant], allowed: &[Grant]) -> String {
    let mut missing = BTreeMap::<_, BTreeSet<String>>::new();
    for Grant { identity, namespace, rule } in found {
        let applies = |grant: &&Grant| {
            grant.identity == *identity && ["", namespace.as_str()].contains(&grant.namespace.as_str())
        };
        let owned: Vec<PolicyRule> = allowed.iter().filter(applies).map(|grant| grant.rule.clone()).collect();
        for part in covers(&owned, std::slice::from_ref(rule)) {
            let resource = part.resources.concat() + &part.non_resource_urls.concat();
            let (plural, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
            let resource =
                format!("{}{subresource}", format!("{plural}.{}", part.api_groups.concat()).trim_end_matches('.'));
            let only = [namespace.clone(), part.resource_names.concat()]
                .map(|it| if it.is_empty() { "*".to_owned() } else { it });
            missing.entry((identity, resource, only.join("/"))).or_default().extend(part.verbs);
        }
    }
    missing.into_iter().fold(String::new(), |mut rows, ((identity, resource, only), verbs)| {
        let _ =
            writeln!(rows, "| `{identity}` | `{}` | `{resource}` | `{only}` | |", Vec::from_iter(verbs).join("` `"));
        rows
    })
}

#[test]
fn a_right_counts_as_listed_only_within_its_row() -> Result<()> {
    let allowed = listed(
        "| `a` | `get` `list` | `pods` `jobs.batch/status` | | Why |\n| `a` | `get` | `secrets` | `n/s` | Why |\n\
         | `a` | `list` | `secrets` | Those of `Ingresses` | Why |",
    )?;
    let check = |row: &str| anyhow::Ok(unlisted(&listed(row)?, &allowed));
    assert_eq!(check("| `a` | `get` | `pods` `secrets` `jobs.batch/status` | `n/s` | - |")?, "");
    for row in [
        "| `b` | `get` | `pods` | `*/*` |",
        "| `a` | `watch` | `pods` | `*/*` |",
        "| `a` | `get` | `jobs.batch` | `*/*` |",
        "| `a` | `get` | `secrets` | `*/s` |",
        "| `a` | `get` | `secrets` | `n/*` |",
        "| `a` | `list` | `secrets` | `n/s` |",
    ] {
        assert_eq!(check(&format!("{row} - |"))?, format!("{row} |\n"));
    }
    assert!(listed("| `a` | `get` | `pods` | | |").is_err());
    Ok(())
}
