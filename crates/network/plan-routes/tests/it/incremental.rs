//! A compiler that follows changes has the same results as one that starts from scratch, and compiles no more than it must.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::{ObjectExt as _, Value, fnv};
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_json::json;
use coracle_plan_routes::*;

use crate::fixture::Fixture;

const SEEDS: u64 = 8;
const CHANGES: usize = 100;
const HOSTS: [&str; 7] = ["", "a.test", "a.test", "x.b.test", "y.x.b.test", "*.b.test", "*.test"];
const PATHS: [&str; 4] = ["/", "/", "/a", "/a/(.*)"];
const ANNOTATIONS: [(&str, &str); 10] = [
    ("coracle.local/share-with", "*"),
    ("coracle.local/share-with", "two"),
    ("use-regex", "true"),
    ("canary", "true"),
    ("auth-url", "http://a.test/check"),
    ("allowlist-source-range", "10.0.0.0/8"),
    ("server-alias", "x.b.test"),
    ("server-snippet", "location /a/b { deny all; }"),
    ("kubernetes.io/ingress.class", "nginx"),
    ("kubernetes.io/ingress.class", "other"),
];

pub struct Random(pub u64);

impl Random {
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        self.0 = fnv::hash64(&[&self.0.to_le_bytes()]);
        choices[(self.0 >> 24) as usize % choices.len()]
    }
}

/// Creates, changes or deletes one object, and returns a version of it.
fn change(cluster: &mut Fixture, random: &mut Random) -> Value {
    let key = format!("{}/{}", random.pick(&["one", "two"]), random.pick(&["a", "b", "c"]));
    let kind = random.pick(&[
        "Ingress",
        "Ingress",
        "Ingress",
        "Ingress",
        "HTTPRoute",
        "HTTPRoute",
        "Gateway",
        "Service",
        "Secret",
        "IngressClass",
    ]);
    if let Some(old) = cluster.get(kind, &key).cloned().filter(|_| random.pick(&[true, false, false])) {
        cluster.remove(kind, &key);
        return old;
    }

    let name = random.pick(&["a", "b"]);
    let host = random.pick(&HOSTS);
    match kind {
        "Ingress" => {
            let rules = [host, random.pick(&HOSTS)].map(|host| format!("{host}{}", random.pick(&PATHS)));
            let annotations = [random.pick(&ANNOTATIONS), random.pick(&ANNOTATIONS)];
            let ingress = cluster.ingress(&key, &[&rules[0], &rules[1]], &annotations[..random.pick(&[0, 1, 2])]);
            if random.pick(&[true, false]) {
                ingress["spec"]["tls"] = json!([{"secretName": name}]);
            }
        }
        "HTTPRoute" => {
            let hostnames = Vec::from_iter(Some(host).filter(|host| !host.is_empty()));
            cluster.add(kind, &key, "{}")["spec"] = json!({"parentRefs": [{"namespace": "one", "name": name}],
                "hostnames": hostnames, "rules": [{"backendRefs": [{"name": name, "port": 80}]}]});
        }
        "Gateway" => {
            let (port, protocol) = random.pick(&[(80, "HTTP"), (8080, "HTTP"), (8080, "HTTPS"), (443, "HTTPS")]);
            let listener = json!({"name": "l", "port": port, "protocol": protocol, "hostname": random.pick(&["", host]),
                "tls": {"certificateRefs": [{"name": name}]}, "allowedRoutes": {"namespaces": {"from": "All"}}});
            cluster.add(kind, &key, "{}")["spec"] = json!({"gatewayClassName": "coracle", "listeners": [listener]});
        }
        "Service" => {
            let specs = ["spec: {ports: [{port: 81}]}", "spec: {type: ExternalName, externalName: www.example}"];
            cluster.add(kind, &key, random.pick(&specs));
        }
        "Secret" => cluster.secret(&key, &[("tls.crt", name), ("tls.key", "key")]),
        _ => {
            cluster.annotate(kind, "coracle", "coracle.local/shared-hosts", random.pick(&["", "", "*.b.test=one"]));
            return cluster.get(kind, "coracle").expect("the class").clone();
        }
    }
    cluster.get(kind, &key).expect("the object").clone()
}

fn tell(compiler: &mut Compiler, cluster: &Fixture, object: &Value) {
    let namespace = object.namespace().to_owned();
    let name = object.name().to_owned();
    match Item::of(object) {
        Some(item) if cluster.objects.contains(object) => compiler.set(item),
        Some(item) => compiler.remove(item.kind, &namespace, &name),
        None if object.kind() == "Service" => _ = compiler.touch(Input::Service(namespace, name)),
        None => _ = compiler.touch(Input::Content(Reference { resource: "secrets", namespace, name })),
    }
}

fn from_scratch(cluster: &Fixture) -> Compiler {
    let mut compiler = Compiler::default();
    compiler.compile(&Vec::from_iter(cluster.objects.iter().filter_map(Item::of)), cluster.ledger.as_ref(), cluster);
    compiler
}

fn results(compiler: &mut Compiler) -> impl PartialEq + std::fmt::Debug + use<> {
    compiler.update_endpoints(Some(&BTreeSet::new()), &|_| Endpoints::default());
    let plan = compiler.plan();
    let problems = Vec::from_iter(plan.reports.into_iter().map(|(title, report)| (title, report.problems)));
    let statuses = Vec::from_iter(plan.statuses.iter().map(|status| status.update(&[], "now")));
    (problems, plan.ledger, statuses, plan.services, plan.references, plan.model, compiler.has_external_names())
}

#[test]
fn any_sequence_of_changes_gives_the_result_of_a_full_compilation() {
    for seed in 0..SEEDS {
        let mut random = Random(seed);
        let mut cluster = Fixture::new();
        cluster.add("IngressClass", "nginx", "spec: {controller: coracle.local/ingress}");
        let mut compiler = from_scratch(&cluster);
        let mut watched = BTreeMap::new();

        for step in 0..CHANGES {
            for _ in 0..random.pick(&[1, 1, 1, 3]) {
                let object = change(&mut cluster, &mut random);
                tell(&mut compiler, &cluster, &object);
            }
            // The stored ledger lags behind, and an administrator may delete it.
            if random.pick(&[true, false]) {
                cluster.ledger = (step % 17 != 0).then(|| compiler.plan().ledger);
                compiler.set_ledger(cluster.ledger.clone());
            }
            watched.extend(compiler.update(&cluster));
            watched.retain(|_, is_needed| *is_needed);

            assert_eq!(results(&mut compiler), results(&mut from_scratch(&cluster)), "seed {seed}, step {step}");
            assert!(watched.keys().eq(compiler.plan().references.keys()), "seed {seed}, step {step}");
        }
    }
}

#[test]
fn the_newest_objects_are_left_out_whichever_has_grown() {
    // Each host is charged 24 MB for it.
    let guests = "x".repeat(2_000_000);
    let mut cluster = Fixture::new();
    let mut compiler = from_scratch(&cluster);
    for (name, guests, has_newest) in
        [("a", "", false), ("b", &guests, false), ("c", &guests, true), ("a", &guests, false), ("b", "", true)]
    {
        let ingress = cluster.ingress(
            &format!("ns/{name}"),
            &[&format!("{name}.test/")],
            &[("coracle.local/share-with", guests)],
        );
        compiler.set(Item::of(ingress).expect("an Ingress"));
        compiler.update(&cluster);
        assert_eq!(
            compiler.model().hosts.get("c.test").is_some_and(|host| host.rules[0].route.closed.is_none()),
            has_newest,
            "{name}"
        );
    }
}

/// Counts how often Services are read.
struct Counting<'a>(&'a Fixture, Cell<usize>);

impl Cluster for Counting<'_> {
    fn service(&self, namespace: &str, name: &str) -> Known<Arc<Service>> {
        self.1.set(self.1.get() + 1);
        self.0.service(namespace, name)
    }

    fn content(&self, reference: &Reference) -> Known<Arc<Content>> {
        self.0.content(reference)
    }

    fn namespace_labels(&self, name: &str) -> Known<BTreeMap<String, String>> {
        self.0.namespace_labels(name)
    }
}

#[test]
fn a_changed_route_compiles_alone() {
    let add = |cluster: &mut Fixture, number: usize, path: &str| {
        let ingress = cluster.ingress(&format!("ns/i{number}"), &[&format!("h{number}.test{path}")], &[]);
        ingress["spec"]["tls"] = json!([{"hosts": ["*.test"], "secretName": "tls"}]);
        Item::of(ingress).expect("an Ingress")
    };
    let mut cluster = Fixture::new();
    cluster.certificate("ns/tls");
    for number in 0..100 {
        add(&mut cluster, number, "/");
    }
    let mut compiler = from_scratch(&cluster);
    let before = compiler.model().clone();

    compiler.set(add(&mut cluster, 7, "/new"));
    let counting = Counting(&cluster, Cell::new(0));
    compiler.update(&counting);

    let merged = compiler.model().hosts.iter().filter(|(name, host)| !Arc::ptr_eq(host, &before.hosts[name.as_str()]));
    assert_eq!(Vec::from_iter(merged.map(|(name, _)| name)), ["h7.test"]);
    assert_eq!(counting.1.get(), 1);
}
