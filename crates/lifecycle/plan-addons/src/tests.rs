//! Runs the planner against objects in memory.

use coracle_api_meta::ObjectExt as _;
use coracle_json::json;
use coracle_plan_routes::class::DEFAULT_ANNOTATION;

use super::*;
use crate::key::*;

const NOTHING: [&str; 0] = [];

#[derive(Default)]
struct Api {
    objects: BTreeMap<Key, Value>,
    refused: Option<Resource>,
    unreadable: Option<Resource>,
}

/// One start of a control plane.
struct Process {
    cluster: Cluster,
    plan: Plan,
}

impl Api {
    /// Applies a merge patch. The manager takes over each field that it has, and each entry of `data`.
    fn patch(&mut self, key: &Key, manager: &str, patch: &Value) {
        let object = self.objects.entry(key.clone()).or_default();
        merge(object, patch);
        merge(object, &json!({"metadata": {"name": key.name, "namespace": key.namespace}}));

        let mut entries = object["metadata"]["managedFields"].items().to_vec();
        let names = |value: &Value| {
            Vec::from_iter(value.as_object().into_iter().flatten().map(|(name, _)| format!("f:{name}")))
        };
        let fields = names(patch).into_iter().map(|name| json!({(name): {}}));
        for fields in fields.chain(names(&patch["data"]).into_iter().map(|name| json!({"f:data": {(name): {}}}))) {
            entries.retain(|entry| entry["fieldsV1"] != fields);
            entries.push(json!({"manager": manager, "fieldsV1": fields}));
        }
        object["metadata"]["managedFields"] = entries.into();
    }

    fn slices_of(&self, service: &str) -> Vec<&Value> {
        self.objects
            .values()
            .filter(|object| object.label("kubernetes.io/service-name").unwrap_or_default() == service)
            .collect()
    }
}

impl Process {
    fn new(cluster: Cluster) -> Self {
        Self { cluster, plan: Plan::default() }
    }

    /// Plans and writes until nothing more is accepted. Returns the objects that it has written.
    fn reconcile(&mut self, api: &mut Api) -> Vec<String> {
        let mut written = Vec::new();
        for _ in 0..10 {
            self.plan = self.make_plan(api);
            self.plan.writes.retain(|write| Some(write.key.resource) != api.refused);
            if self.plan.writes.is_empty() {
                return written;
            }

            for write in &self.plan.writes {
                match &write.action {
                    Action::Create(fields) | Action::Patch(fields) | Action::PatchStatus(fields) => {
                        api.patch(&write.key, write.manager, fields);
                    }
                    Action::Delete => drop(api.objects.remove(&write.key)),
                }
                self.plan.memory.written(write);
                written.push(write.key.to_string());
            }
        }
        panic!("the writes do not end: {:?}", self.plan.writes);
    }

    fn make_plan(&self, api: &Api) -> Plan {
        let mut snapshot = Snapshot::new();
        loop {
            let plan = plan(&self.cluster, &snapshot, &self.plan.memory);
            let known = snapshot.len();
            for read in plan.reads.iter().filter(|read| Some(read.resource) != api.unreadable) {
                let selected = api.objects.iter().filter(|(key, _)| read.selects(key));
                snapshot.insert(read.clone(), selected.map(|(_, object)| object.clone()).collect());
            }
            if snapshot.len() == known {
                return plan;
            }
        }
    }
}

fn merge(target: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => fields.iter().for_each(|(name, value)| merge(&mut target[name.as_str()], value)),
        None => *target = patch.clone(),
    }
}

fn cluster(domain: &str) -> Cluster {
    let cluster_ip = IpAddr::from([10, 96, 0, 10]);
    let servers = [("a".to_owned(), [10, 244, 0, 1].into()), ("b".to_owned(), [10, 244, 1, 1].into())].into();
    let map = |name: &str| json!({"metadata": {"name": name, "namespace": "other"}, "data": {"kubeconfig": "text"}});
    let workers = Workers {
        bootstrap_group: "tokens",
        settings: json!({"clusterDomain": domain}),
        kubernetes_release: "v1.36.2".to_owned(),
        dns_ip: cluster_ip,
        cluster_info: Some(map("cluster-info")),
        server_record: map("record"),
    };
    Cluster {
        is_api_only: false,
        has_local_agent: true,
        has_own_user: true,
        runs_local_path: true,
        runs_ingress: true,
        has_nvidia_gpus: true,
        dns: Some(Dns { cluster_ip, servers }),
        workers: Some(workers),
        scheduler_profiles: Some("[]".to_owned()),
        registry_port: Some(5000),
    }
}

fn restart() -> Process {
    Process::new(cluster("old.test"))
}

fn restart_without_parts() -> Process {
    Process::new(Cluster { workers: cluster("new.test").workers, ..Cluster::default() })
}

fn started() -> (Api, Process) {
    let mut api = Api::default();
    let definition = json!({"spec": {"versions": [{"name": "v1", "served": true}]},
        "status": {"conditions": [{"type": "Established", "status": "True"}]}});
    api.patch(&CRD.named("", "gatewayclasses.gateway.networking.k8s.io"), "user", &definition);

    let mut process = restart();
    process.reconcile(&mut api);
    (api, process)
}

fn controllers_slice(service: &str) -> Value {
    json!({"endpoints": [{"addresses": ["10.244.0.9"]}], "metadata": {"labels": {"kubernetes.io/service-name": service,
        "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"}}})
}

fn served_ingress() -> Value {
    json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}})
}

#[test]
fn each_deleted_object_comes_back_as_it_was() {
    let (mut api, mut process) = started();
    assert_eq!(process.plan.objects.len(), api.objects.len() - 1, "all but the CRD are listed");
    api.patch(&INGRESS.named("shop", "web"), "user", &served_ingress());

    for key in process.plan.objects.clone() {
        let before = api.objects.remove(&key);
        assert_eq!(process.reconcile(&mut api), [key.to_string()]);
        assert_eq!(api.objects.get(&key), before.as_ref());
    }
}

#[test]
fn what_others_have_added_causes_no_write() {
    let (mut api, mut process) = started();
    let added = json!({"metadata": {"labels": {"team": "a"}, "annotations": {"prometheus.io/scrape": "false"}},
        "data": {"more": "text"}});
    process.plan.objects.iter().for_each(|key| api.patch(key, "user", &added));

    assert_eq!(process.reconcile(&mut api), NOTHING);
    assert_eq!(restart().reconcile(&mut api), NOTHING);
}

#[test]
fn a_users_slice_of_kube_dns_stays_and_is_named() {
    let (mut api, mut process) = started();
    let mut slice = controllers_slice("kube-dns");
    slice["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"] = "user".into();
    api.patch(&SLICE.named(SYSTEM, "mine"), "user", &slice);

    assert_eq!(process.reconcile(&mut api), NOTHING);
    assert!(process.plan.warnings.concat().contains("kube-system/mine sends some DNS queries"));
}

#[test]
fn a_repair_has_only_the_difference() {
    let (mut api, process) = started();
    let damage = json!({"metadata": {"labels": {"team": "a"}}, "data": {"clusterDomain": "wrong", "more": "text"}});
    api.patch(&CONFIG_MAP.named(SYSTEM, "coracle-config"), "user", &damage);

    let actions = Vec::from_iter(process.make_plan(&api).writes.into_iter().map(|write| write.action));
    assert_eq!(actions, [Action::Patch(json!({"data": {"clusterDomain": "old.test"}}))]);
}

#[test]
fn a_role_keeps_the_rules_of_users_and_loses_those_of_other_releases() {
    let key = CLUSTER_ROLE.named("", "coracle:join");
    for (manager, autoupdate, verbs) in
        [("user", "", "list get"), (FIELD_MANAGER, "", "get"), ("user", "false", "list")]
    {
        let (mut api, mut process) = started();
        let annotations = json!({"rbac.authorization.kubernetes.io/autoupdate": autoupdate});
        api.patch(&key, manager, &json!({"metadata": {"annotations": annotations}, "rules": [{"verbs": ["list"]}]}));
        process.reconcile(&mut api);
        restart().reconcile(&mut api);

        let found = api.objects[&key]["rules"].items().iter().filter_map(|rule| rule["verbs"][0].as_str());
        assert_eq!(Vec::from_iter(found).join(" "), verbs);
    }
}

#[test]
fn disabled_parts_lose_their_objects_and_the_class_goes_after_the_addresses() {
    let (mut api, _) = started();
    let ingress = INGRESS.named("shop", "web");
    api.patch(&ingress, "user", &served_ingress());
    let of_parts = |api: &Api| {
        let names = ["coracle", "local-path", "local-registry-hosting", "coracle-scheduler"];
        let keys = api.objects.keys().filter(|key| key.name.starts_with("kube-dns") || names.contains(&&*key.name));
        Vec::from_iter(keys.map(Key::to_string))
    };

    let mut process = restart_without_parts();
    api.refused = Some(INGRESS);
    process.reconcile(&mut api);
    assert_eq!(of_parts(&api), ["IngressClass coracle"]);

    api.refused = None;
    process.reconcile(&mut api);
    assert_eq!(of_parts(&api), NOTHING);
    assert_eq!(api.objects[&ingress]["status"]["loadBalancer"]["ingress"], json!([]));
}

#[test]
fn objects_that_a_user_has_taken_over_stay_theirs() {
    let (mut api, mut process) = started();
    let theirs = [
        (SERVICE.named(SYSTEM, "kube-dns"), json!({"spec": {"type": "NodePort"}})),
        (ENDPOINTS.named(SYSTEM, "kube-dns"), json!({"subsets": [{"addresses": [{"ip": "192.0.2.53"}]}]})),
        (STORAGE_CLASS.named("", "local-path"), json!({"provisioner": "other"})),
        (INGRESS_CLASS.named("", "coracle"), json!({"spec": {"controller": "other"}})),
    ];
    for (key, object) in &theirs {
        api.objects.remove(key);
        api.patch(key, "helm", object);
    }

    let written = [process.reconcile(&mut api), restart_without_parts().reconcile(&mut api)].concat();
    assert!(theirs.iter().all(|(key, _)| !written.contains(&key.to_string())), "{written:?}");
}

#[test]
fn control_planes_with_different_settings_come_to_rest() {
    let (mut api, mut earlier) = started();
    let mut later = restart_without_parts();
    later.reconcile(&mut api);
    earlier.reconcile(&mut api);

    assert_eq!([later.reconcile(&mut api), earlier.reconcile(&mut api)].concat(), NOTHING);
    assert_eq!(api.slices_of("kube-dns").len(), 2);
    for name in ["coracle-config", "kubeadm-config", "kubelet-config"] {
        assert!(api.objects[&CONFIG_MAP.named(SYSTEM, name)].to_string().contains("new.test"), "{name}");
    }
}

#[test]
fn a_resource_that_cannot_be_read_holds_up_no_other_and_causes_no_deletion() {
    let (mut api, mut process) = started();
    api.unreadable = Some(SERVICE);
    api.objects.remove(&STORAGE_CLASS.named("", "local-path"));

    assert_eq!(process.reconcile(&mut api), ["StorageClass local-path"]);
}

#[test]
fn the_class_yields_to_another_default() {
    let (mut api, mut process) = started();
    let ours = INGRESS_CLASS.named("", "coracle");
    for (other, own) in [("true", "false"), ("false", "true")] {
        let class = json!({"metadata": {"annotations": {DEFAULT_ANNOTATION: other}}});
        api.patch(&INGRESS_CLASS.named("", "other"), "user", &class);
        process.reconcile(&mut api);
        assert_eq!(api.objects[&ours].annotation(DEFAULT_ANNOTATION).unwrap_or_default(), own);
    }
}

#[test]
fn stale_endpoints_of_cluster_dns_are_removed() {
    let (mut api, mut process) = started();
    let endpoints = ENDPOINTS.named(SYSTEM, "kube-dns");
    api.objects.remove(&endpoints);
    api.patch(&endpoints, "velero", &json!({"subsets": [{"addresses": [{"targetRef": {"kind": "Pod"}}]}]}));
    api.patch(&SLICE.named(SYSTEM, "kube-dns-x7k2p"), "velero", &controllers_slice("kube-dns"));
    process.cluster.dns.as_mut().expect("DNS").servers.remove("b");
    process.reconcile(&mut api);

    assert_eq!(Vec::from_iter(api.slices_of("kube-dns").iter().map(|slice| slice.name())), ["kube-dns-a"]);
    assert_eq!(api.objects[&endpoints]["subsets"][0]["addresses"], json!([{"ip": "10.244.0.1", "nodeName": "a"}]));
}

#[test]
fn the_servers_stand_in_for_coredns_until_it_has_pods() {
    for name in ["kube-dns-upstream", "kube-dns"] {
        let (mut api, mut process) = started();
        let ports = json!([{"name": "a", "protocol": "UDP", "targetPort": 53},
            {"name": "b", "protocol": "TCP", "targetPort": "dns-tcp"}, {"name": "c", "protocol": "TCP", "targetPort": 22}]);
        let spec = json!({"selector": {"k8s-app": "kube-dns"}, "ipFamilies": ["IPv4"], "ports": ports});
        api.patch(&SERVICE.named(SYSTEM, name), "user", &json!({"spec": spec}));
        process.reconcile(&mut api);

        let expected =
            json!([{"name": "a", "protocol": "UDP", "port": 53}, {"name": "b", "protocol": "TCP", "port": 53}]);
        assert_eq!(Vec::from_iter(api.slices_of(name).iter().map(|slice| &slice["ports"])), [&expected; 2]);

        api.patch(&SLICE.named(SYSTEM, "pods"), "controller", &controllers_slice(name));
        process.reconcile(&mut api);
        assert_eq!(Vec::from_iter(api.slices_of(name).iter().map(|slice| slice.name())), ["pods"]);
    }
}

#[test]
fn configuration_of_coredns_gets_a_warning_until_another_service_has_the_address() {
    let (mut api, mut process) = started();
    api.patch(&CONFIG_MAP.named(SYSTEM, "coredns"), "user", &json!({}));
    process.reconcile(&mut api);
    assert!(process.plan.warnings.concat().starts_with("ConfigMap kube-system/coredns has no effect"));

    api.objects.remove(&SERVICE.named(SYSTEM, "kube-dns"));
    api.patch(&SERVICE.named("dns", "own"), "user", &json!({"spec": {"clusterIPs": ["10.96.0.10"]}}));
    let record = json!({"spec": {"parentRef": {"namespace": "dns", "name": "own"}}});
    api.patch(&IP_ADDRESS.named("", "10.96.0.10"), "server", &record);
    process.reconcile(&mut api);

    let warning = "the built-in DNS gets no queries, because Service dns/own leads elsewhere: \
        delete that Service, or use --disable dns if it is your DNS server";
    assert_eq!(process.plan.warnings, [warning]);
    assert!(!api.objects.keys().any(|key| key.name.starts_with("kube-dns")));
}
