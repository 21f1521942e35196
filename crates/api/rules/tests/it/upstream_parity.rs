//! Checks errors, warnings and silent normalization against the behavior of upstream's API server.

use coracle_api_meta::{FieldError, Gvk, Value};
use coracle_api_rules::{Strategy, strategy};
use coracle_json::json;
use expect_test::{Expect, expect};

fn strategy_for(object: &Value) -> &'static dyn Strategy {
    let (group, version) = object["apiVersion"].as_str().and_then(|text| text.rsplit_once('/')).unwrap_or(("", "v1"));
    strategy(&Gvk::new(group, version, object["kind"].as_str().expect("a kind")))
}

fn created(mut object: Value) -> Value {
    let strategy = strategy_for(&object);
    strategy.default(&mut object);
    strategy.prepare_for_create(&mut object);
    object
}

/// Adds an annotation: a minimal change that still triggers update validation.
fn annotated(object: &Value) -> Value {
    let mut object = object.clone();
    object["metadata"]["annotations"]["example.com/a"] = "b".into();
    object
}

fn render(errors: &[FieldError]) -> String {
    errors.iter().map(|error| format!("{error}\n")).collect()
}

fn check_create(object: Value, expected: Expect) {
    let object = created(object);
    expected.assert_eq(&render(&strategy_for(&object).validate_create(&object)));
}

fn autoscaler(target: Value, min_replicas: i64) -> Value {
    json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a", "namespace": "b"},
        "spec": {"scaleTargetRef": target, "minReplicas": min_replicas, "maxReplicas": 3}})
}

#[test]
fn hpa_target_needs_an_api_group() {
    check_create(
        autoscaler(json!({"kind": "Deployment", "name": "web"}), 1),
        expect![[r#"
            spec.scaleTargetRef.apiVersion: Invalid value: "": apiVersion must specify API group
        "#]],
    );
    check_create(autoscaler(json!({"kind": "ReplicationController", "name": "web"}), 1), expect![[""]]);
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    check_create(
        autoscaler(target, 0),
        expect![[r#"
            spec.metrics: Forbidden: must specify at least one Object or External metric to support scaling to zero replicas
        "#]],
    );
    let old = created(autoscaler(json!({"kind": "Deployment", "name": "web"}), 1));
    assert_eq!(render(&strategy_for(&old).validate_update(&annotated(&old), &old)), "", "existing errors are ignored");
}

#[test]
fn validates_hpa_object_metrics_and_status() {
    let with_object_metric = |version: &str| {
        let mut hpa = autoscaler(json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}), 1);
        let ingress = json!({"apiVersion": version, "kind": "Ingress", "name": "web"});
        hpa["spec"]["metrics"] = json!([{"type": "Object", "object": {"describedObject": ingress,
            "metric": {"name": "hits"}, "target": {"type": "Value", "value": "1"}}}]);
        hpa
    };
    check_create(with_object_metric("networking.k8s.io/v1"), expect![""]);
    check_create(
        with_object_metric("a/b/c"),
        expect![[r#"
            spec.metrics[0].object.describedObject.apiVersion: Invalid value: "a/b/c": unexpected GroupVersion string: a/b/c
        "#]],
    );
    let valid = created(with_object_metric("v1"));
    let invalid = created(with_object_metric("a/b/c"));
    assert_eq!(
        render(&strategy_for(&invalid).validate_update(&annotated(&invalid), &invalid)),
        "",
        "existing errors are ignored"
    );
    assert_ne!(render(&strategy_for(&invalid).validate_update(&invalid, &valid)), "");
    let actual = status_errors(valid, json!({}), json!({"currentReplicas": -1, "desiredReplicas": 1}));
    assert_eq!(actual, "status.currentReplicas: Invalid value: -1: must be greater than or equal to 0\n");
}

#[test]
fn rejects_invalid_selectors() {
    let set = |labels: Value| {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a", "namespace": "b"}, "spec": {
            "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": {"app": "a"}},
                "spec": {"containers": [{"name": "a", "image": "nginx"}]}}}})
    };
    check_create(
        set(json!({"Bad Key!": "x"})),
        expect![[r#"
            spec.selector.matchLabels: Invalid value: "Bad Key!": name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')
            spec.selector: Invalid value: {"matchLabels":{"Bad Key!":"x"}}: invalid label selector
        "#]],
    );
}

#[test]
fn validates_windows_options() {
    let pod = |security: Value| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "namespace": "b"}, "spec": {
            "containers": [{"name": "a", "image": "x", "securityContext": {"windowsOptions": security}}]}})
    };
    check_create(
        pod(json!({"gmsaCredentialSpec": "", "runAsUserName": "a\\b\\c", "hostProcess": true})),
        expect![[r#"
            spec.containers[0].securityContext.windowsOptions.gmsaCredentialSpec: Invalid value: "": gmsaCredentialSpec cannot be an empty string
            spec.containers[0].securityContext.windowsOptions.runAsUserName: Invalid value: "a\\b\\c": runAsUserName cannot contain more than one backslash
            spec.hostNetwork: Invalid value: false: hostNetwork must be true if pod contains any hostProcess containers
        "#]],
    );
    check_create(pod(json!({"runAsUserName": "example.com\\user"})), expect![[""]]);
    check_create(
        pod(json!({"runAsUserName": ".domain\\user"})),
        expect![[r#"
            spec.containers[0].securityContext.windowsOptions.runAsUserName: Invalid value: ".domain\\user": runAsUserName's Domain doesn't match the NetBios nor the DNS format
        "#]],
    );
}

#[test]
fn drops_fields_of_disabled_features() {
    let node = created(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"},
        "spec": {"podCIDR": "10.1.0.0/24", "podCIDRs": ["10.2.0.0/24"]}, "status": {"config": {"error": "x"}}}));
    assert_eq!(node["spec"]["podCIDRs"], json!(["10.1.0.0/24"]), "podCIDR wins");
    assert_eq!(node["status"].get("config"), None);
    let claim = created(
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "a", "namespace": "b"},
        "spec": {"dataSourceRef": {"kind": "X", "name": "x", "namespace": "other"}}}),
    );
    assert_eq!(claim["spec"].get("dataSourceRef"), None);
}

#[test]
fn pv_affinity_may_change_from_beta_to_ga_labels() {
    let volume = |key: &str, zone: &str| {
        let terms = json!([{"matchExpressions": [{"key": key, "operator": "In", "values": [zone]}]}]);
        created(json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "a"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/a"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}}))
    };
    let beta = "failure-domain.beta.kubernetes.io/zone";
    let stable = "topology.kubernetes.io/zone";
    let update = |new: Value, old: Value| strategy_for(&new).validate_update(&new, &old).len();
    assert_eq!(update(volume(stable, "a"), volume(beta, "a")), 0);
    assert_eq!(update(volume(stable, "b"), volume(beta, "a")), 1);
    assert_eq!(update(volume(beta, "a"), volume(stable, "a")), 1, "GA to beta is rejected");
}

#[test]
fn validates_pv_sources() {
    let volume = |source: Value, expected: Expect| {
        let mut volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "a"},
            "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}}});
        volume["spec"].as_object_mut().expect("a spec").extend(source.as_object().expect("a source").clone());
        check_create(volume, expected);
    };
    volume(
        json!({"cinder": {"volumeID": "a", "secretRef": {"name": "b"}}}),
        expect![[r#"
            spec.cinder.secretRef.namespace: Required value
        "#]],
    );
    volume(
        json!({"fc": {"targetWWNs": ["a"], "lun": 256}}),
        expect![[r#"
            spec.fc.lun: Invalid value: 256: must be between 0 and 255, inclusive
        "#]],
    );
    volume(
        json!({"iscsi": {"targetPortal": "p", "iqn": "abc", "lun": 0}}),
        expect![[r#"
            spec.iscsi.iqn: Invalid value: "abc": must be valid format
        "#]],
    );
    let portal = "p".repeat(63);
    let name = "iqn.2001-04.com.example:storage";
    volume(
        json!({"iscsi": {"targetPortal": portal, "iqn": name, "lun": 0, "initiatorName": name}}),
        expect![[r#"
            spec.iscsi.targetportal: Invalid value: "ppppppppppppppppppppppppppppppppppppppppppppppppppppppppppppppp": Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.
        "#]],
    );
    volume(
        json!({"hostPath": {"path": "/a"}, "capacity": {"storage": "-1Gi"}}),
        expect![[r#"
            spec.capacity[storage]: Invalid value: -1073741824: must be a valid resource quantity
            spec.capacity[storage]: Invalid value: "-1Gi": must be greater than zero
        "#]],
    );
    volume(
        json!({"hostPath": {"path": "/."}, "persistentVolumeReclaimPolicy": "Recycle"}),
        expect![[r#"
            spec.persistentVolumeReclaimPolicy: Forbidden: may not be 'recycle' for a hostPath mount of '/'
        "#]],
    );
}

#[test]
fn inline_volumes_reject_binding_fields() {
    let attachment = |volume: Value| {
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment", "metadata": {"name": "a"},
            "spec": {"attacher": "d", "nodeName": "n", "source": {"inlineVolumeSpec": volume}}})
    };
    let source = json!({"driver": "d", "volumeHandle": "h"});
    check_create(attachment(json!({"accessModes": ["ReadWriteOnce"], "csi": source})), expect![""]);
    check_create(
        attachment(
            json!({"accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/a"}, "capacity": {"storage": "1Gi"},
            "persistentVolumeReclaimPolicy": "Delete", "storageClassName": "c", "volumeMode": "Block"}),
        ),
        expect![[r#"
            spec.source.inlineVolumeSpec.capacity: Forbidden: may not be specified in the context of inline volumes
            spec.source.inlineVolumeSpec.csi: Required value: has to be specified in the context of inline volumes
            spec.source.inlineVolumeSpec.persistentVolumeReclaimPolicy: Forbidden: may only be Retain in the context of inline volumes
            spec.source.inlineVolumeSpec.storageClassName: Forbidden: may not be specified in the context of inline volumes
            spec.source.inlineVolumeSpec.volumeMode: Forbidden: may not specify volumeMode other than Filesystem in the context of inline volumes
        "#]],
    );
}

#[test]
fn pvc_class_annotation_is_immutable() {
    let claim = |class: &str| {
        created(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "a", "namespace": "b",
            "annotations": {"volume.beta.kubernetes.io/storage-class": class}},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}))
    };
    let old = claim("slow");
    let new = claim("fast");
    expect![[r#"
        metadata.annotations.volume.beta.kubernetes.io/storage-class: Invalid value: "fast": field is immutable
    "#]]
    .assert_eq(&render(&strategy_for(&new).validate_update(&new, &old)));
}

#[test]
fn pvc_status_rejects_native_resources_other_than_storage() {
    let mut claim = created(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "a", "namespace": "b"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}));
    let old = claim.clone();
    claim["status"]["allocatedResources"] = json!({"storage": "2Gi", "cpu": "1", "example.com/x": "500m"});
    claim["status"]["allocatedResourceStatuses"] = json!({"cpu": "NodeResizePending"});
    expect![[r#"
        status.allocatedResources: Unsupported value: "cpu": supported values: "storage"
        status.allocatedResourceStatuses: Unsupported value: "cpu": supported values: "storage"
    "#]]
    .assert_eq(&render(&strategy_for(&claim).validate_status_update(&claim, &old)));
}

#[test]
fn rounds_up_pvc_quantities() {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1500u"}}});
    let mut claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "a"}, "spec": spec,
        "status": {"allocatedResources": {"storage": "1500u"}}});
    strategy_for(&claim).default(&mut claim);
    let volume = json!({"name": "a", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}});
    let pod =
        created(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": {"volumes": [volume]}}));
    let template = &pod["spec"]["volumes"][0]["ephemeral"]["volumeClaimTemplate"];
    for amounts in [
        &claim["spec"]["resources"]["requests"],
        &claim["status"]["allocatedResources"],
        &template["spec"]["resources"]["requests"],
    ] {
        assert_eq!(amounts["storage"], "2m");
    }
}

#[test]
fn pvc_update_compares_only_resources_as_quantities() {
    let claim = |volume: &str, size: &str| {
        created(
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "a", "namespace": "b"},
            "spec": {"accessModes": ["ReadWriteOnce"], "volumeName": volume, "resources": {"requests": {"storage": size}}}}),
        )
    };
    let update = |new: Value, old: Value| strategy_for(&new).validate_update(&new, &old).len();
    assert_eq!(update(claim("100", "1Gi"), claim("100", "1073741824")), 0);
    assert_eq!(update(claim("1e2", "1Gi"), claim("100", "1Gi")), 1);
}

#[test]
fn allows_duplicate_claim_template_names() {
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}}}});
    check_create(
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "a", "namespace": "b"}, "spec": {
            "selector": {"matchLabels": {"app": "a"}}, "volumeClaimTemplates": [claim, claim],
            "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "a", "image": "nginx"}]}}}}),
        expect![[""]],
    );
}

#[test]
fn reports_an_invalid_selectable_field_once() {
    check_create(
        crd(json!({"name": "v1", "served": true, "storage": true, "selectableFields": [{"jsonPath": "x"}],
            "schema": {"openAPIV3Schema": {"type": "object"}}})),
        expect![[r#"
            spec.selectableFields[0].jsonPath: Invalid value: "x": is an invalid path: expected [ or . but got: x
        "#]],
    );
}

fn crd(version: Value) -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "as.b.c"},
        "spec": {"group": "b.c", "scope": "Namespaced", "names": {"plural": "as", "singular": "a", "kind": "A", "listKind": "AList"},
            "versions": [version]}})
}

#[test]
fn validates_selectable_fields_against_the_schema() {
    let fields = json!({"color": {"type": "string"}, "size": {"type": "number"},
        "tags": {"type": "object", "additionalProperties": {"type": "string"}}});
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": fields},
        "metadata": {"type": "object", "properties": {"name": {"type": "string"}}}}});
    let paths =
        [".spec.color", ".spec.tags.a", ".spec.nope", ".spec.size", ".spec['color']", ".metadata.name", ".spec."];
    let selectable: Vec<Value> = paths.iter().map(|path| json!({"jsonPath": path})).collect();
    check_create(
        crd(json!({"name": "v1", "served": true, "storage": true, "selectableFields": selectable,
            "schema": {"openAPIV3Schema": schema}})),
        expect![[r#"
            spec.selectableFields[2].jsonPath: Invalid value: ".spec.nope": is an invalid path: does not refer to a valid field
            spec.selectableFields[3].jsonPath: Invalid value: ".spec.size": must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.
            spec.selectableFields[4].jsonPath: Invalid value: ".spec['color']": is an invalid path: array notation is not allowed
            spec.selectableFields[5].jsonPath: Invalid value: ".metadata.name": must not point to fields in metadata
            spec.selectableFields[6].jsonPath: Invalid value: ".spec.": is an invalid path: unexpected end of JSON path
        "#]],
    );
}

#[test]
fn status_subresource_restricts_root_schema_keywords() {
    let version = |schema: Value| {
        crd(json!({"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": schema}}))
    };
    check_create(
        version(json!({"type": "object", "required": ["spec"], "x-kubernetes-validations": []})),
        expect![[""]],
    );
    check_create(
        version(json!({"type": "object", "minProperties": 1})),
        expect![[r#"
            spec.validation.openAPIV3Schema: Invalid value: {"type":"object","minProperties":1}: only [Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum MaxLength MinLength Pattern MaxItems MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example XPreserveUnknownFields XValidations] fields are allowed at the root of the schema if the status subresource is enabled
        "#]],
    );
}

#[test]
fn oversized_config_map_error_has_no_field_path() {
    check_create(
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "namespace": "b"},
            "data": {"k": "x".repeat(1 << 21)}}),
        expect![[r#"
            []: Too long: may not be more than 1048576 bytes
        "#]],
    );
}

fn service(spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a", "namespace": "b", "resourceVersion": "1"},
        "spec": spec})
}

#[test]
fn rejects_ambiguous_ip_addresses() {
    let ambiguous =
        service(json!({"clusterIP": "010.96.0.10", "ports": [{"port": 53}], "externalIPs": ["::ffff:1.2.3.4"]}));
    check_create(
        ambiguous.clone(),
        expect![[r#"
            spec.clusterIPs[0]: Invalid value: "010.96.0.10": must not have leading 0s
            spec.externalIPs[0]: Invalid value: "::ffff:1.2.3.4": must not be an IPv4-mapped IPv6 address
        "#]],
    );
    let old = created(ambiguous);
    assert_eq!(render(&strategy_for(&old).validate_update(&annotated(&old), &old)), "", "existing errors are ignored");
}

#[test]
fn load_balancer_without_allocation_releases_node_ports() {
    let spec = |allocates: bool, node_port: u16| {
        json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": allocates,
            "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80, "nodePort": node_port}]})
    };
    let old = created(service(spec(true, 30080)));
    for (allocates, expected) in [(true, 30080), (false, 0)] {
        let mut new = created(service(spec(allocates, 0)));
        strategy_for(&new).prepare_for_update(&mut new, &old);
        assert_eq!(new["spec"]["ports"][0]["nodePort"], expected, "allocateLoadBalancerNodePorts: {allocates}");
    }
}

/// A client that knows only `clusterIP` sends it back with the new type.
#[test]
fn change_to_external_name_drops_cluster_ip() {
    let ports = json!([{"port": 80}]);
    let old = created(service(json!({"clusterIP": "10.96.0.7", "ports": ports})));
    let spec = json!({"type": "ExternalName", "externalName": "a.example", "clusterIP": "10.96.0.7", "ports": ports});
    let mut new = service(spec);
    strategy_for(&new).default(&mut new);
    strategy_for(&new).prepare_for_update(&mut new, &old);
    assert!(new["spec"]["clusterIP"].is_null(), "{new}");
    assert_eq!(render(&strategy_for(&new).validate_update(&new, &old)), "");
}

#[test]
fn daemon_set_continues_from_the_given_template_generation() {
    const GENERATION: &str = "deprecated.daemonset.template.generation";
    const MAX: &str = "9223372036854775807";
    for (sent, first, second) in [("7", "7", "8"), ("0", "1", "2"), (MAX, MAX, MAX)] {
        let set = |image: &str| {
            json!({"apiVersion": "apps/v1", "kind": "DaemonSet",
                "metadata": {"name": "a", "annotations": {GENERATION: sent}},
                "spec": {"template": {"spec": {"containers": [{"name": "a", "image": image}]}}}})
        };
        let old = created(set("x"));
        let mut new = set("y");
        strategy_for(&new).prepare_for_update(&mut new, &old);
        let generations = [&old, &new].map(|set| &set["metadata"]["annotations"][GENERATION]);
        assert_eq!(generations, [first, second], "{sent}");
    }
}

#[test]
fn job_status_validation_tolerates_spec_changes() {
    let job = |spec: Value, status: Value| {
        let mut spec = spec;
        spec["template"] = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "x"}]}});
        let mut job =
            created(json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "a", "namespace": "b",
            "uid": "u", "resourceVersion": "1"}, "spec": spec}));
        job["status"] = status;
        job
    };
    let change = |spec: Value, old: Value, new: Value| {
        let old = job(spec.clone(), old);
        let new = job(spec, new);
        render(&strategy_for(&old).validate_status_update(&new, &old))
    };
    let indexed = json!({"completionMode": "Indexed", "completions": 2, "parallelism": 2});
    let four = json!({"succeeded": 4, "completedIndexes": "0-3"});
    assert_eq!(change(indexed.clone(), four.clone(), json!({"succeeded": 2, "completedIndexes": "0,1"})), "");
    assert_eq!(change(indexed, four.clone(), json!({"succeeded": 4, "completedIndexes": "0-3", "ready": 0})), "");
    let conditions = |kinds: &[(&str, &str)]| -> Value {
        kinds.iter().map(|(kind, status)| json!({"type": kind, "status": status})).collect()
    };
    let met = conditions(&[("SuccessCriteriaMet", "True"), ("Complete", "True")]);
    let ended = json!({"conditions": met, "completionTime": "2026-01-01T00:00:00Z"});
    assert_eq!(
        change(json!({"suspend": true, "completions": 0}), json!({}), ended),
        "",
        "a Job that never ran needs no startTime"
    );
    let paused = json!({"startTime": "2026-01-01T00:00:00Z", "conditions": conditions(&[("Suspended", "True")])});
    let resumed = json!({"startTime": "2026-01-02T00:00:00Z", "conditions": conditions(&[("Suspended", "False")])});
    assert_eq!(change(json!({}), paused, resumed), "");
}

#[test]
fn suspended_job_may_change_resources() {
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "x"}]}});
    let old = created(json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "a", "namespace": "b",
        "uid": "u", "resourceVersion": "1"}, "spec": {"suspend": true, "template": template}}));
    let update = |field: &str, value: Value| {
        let mut new = old.clone();
        new["spec"]["template"]["spec"]["containers"][0][field] = value;
        render(&strategy_for(&old).validate_update(&new, &old))
    };
    assert_eq!(update("resources", json!({"limits": {"cpu": "1"}})), "");
    let actual = update("image", "y".into());
    assert!(actual.starts_with("spec.template.spec: Invalid value: "), "{actual}");
}

#[test]
fn drops_status_of_deallocated_devices() {
    let claim = |status: Value| {
        json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": "a", "namespace": "b"},
            "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c", "count": 1}}]}}, "status": status})
    };
    let device = json!({"driver": "d", "pool": "p", "device": "x"});
    let result = json!({"request": "r", "driver": "d", "pool": "p", "device": "x"});
    let old = claim(json!({"allocation": {"devices": {"results": [result]}}, "devices": [device]}));
    let mut new = claim(json!({"devices": [device]}));
    strategy_for(&new).prepare_for_status_update(&mut new, &old);
    assert_eq!(render(&strategy_for(&new).validate_status_update(&new, &old)), "");
    assert_eq!(new["status"], json!({}));
}

#[test]
fn service_account_secrets_keep_only_names() {
    let account =
        created(json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "a", "namespace": "b"},
        "secrets": [{"name": "s", "namespace": "other", "kind": "Secret"}]}));
    assert_eq!(account["secrets"], json!([{"name": "s"}]));
}

#[test]
fn finalizers_can_be_removed_from_invalid_objects() {
    let old = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": -1},
        "metadata": {"name": "a", "namespace": "b", "resourceVersion": "1", "finalizers": ["foregroundDeletion"]}});
    let mut new = old.clone();
    new["metadata"]["finalizers"] = json!([]);
    assert_eq!(render(&strategy_for(&old).validate_update(&new, &old)), "");
}

#[test]
fn updates_ignore_existing_errors() {
    let old = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": -1},
        "metadata": {"name": "a", "namespace": "b", "resourceVersion": "1"}});
    let mut new = annotated(&old);
    assert_eq!(render(&strategy_for(&old).validate_update(&new, &old)), "");
    new["spec"]["replicas"] = (-2).into();
    let expected = "spec.replicas: Invalid value: -2: must be greater than or equal to 0\n";
    assert_eq!(render(&strategy_for(&old).validate_update(&new, &old)), expected);
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"]}});
    let template =
        json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "a", "image": "nginx"}]}});
    let old = created(json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
        "metadata": {"name": "a", "namespace": "b", "resourceVersion": "1"}, "spec": {"serviceName": "a.b",
            "selector": {"matchLabels": {"app": "a"}}, "volumeClaimTemplates": [claim], "template": template}}));
    assert_ne!(render(&strategy_for(&old).validate_create(&old)), "");
    let mut new = old.clone();
    new["spec"]["replicas"] = 3.into();
    assert_eq!(render(&strategy_for(&old).validate_update(&new, &old)), "");
    new["spec"]["template"]["spec"]["containers"][0]["image"] = "".into();
    let expected = "spec.template.spec.containers[0].image: Required value\n";
    assert_eq!(render(&strategy_for(&old).validate_update(&new, &old)), expected);
}

#[test]
fn existing_schedule_may_keep_its_time_zone() {
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "x"}]}});
    let job = |schedule: &str, zone: Value| {
        created(json!({"apiVersion": "batch/v1", "kind": "CronJob",
            "metadata": {"name": "a", "namespace": "b", "resourceVersion": "1"},
            "spec": {"schedule": schedule, "timeZone": zone, "jobTemplate": {"spec": {"template": template}}}}))
    };
    let old = job("TZ=UTC 0 0 * * *", Value::Null);
    let update = |schedule: &str, zone: Value| render(&strategy_for(&old).validate_update(&job(schedule, zone), &old));
    assert_eq!(update("TZ=UTC 1 0 * * *", Value::Null), "");
    let actual = update("TZ=UTC 0 0 * * *", "UTC".into());
    assert!(actual.contains("cannot use both timeZone field and TZ or CRON_TZ in schedule"), "{actual}");
}

#[test]
fn service_update_reports_immutable_fields_first() {
    let old = created(service(json!({"clusterIP": "10.96.0.7", "ports": [{"port": 53}]})));
    let spec = json!({"clusterIP": "10.96.0.8", "ports": [{"port": 53}], "sessionAffinity": "Odd"});
    let errors = strategy_for(&old).validate_update(&created(service(spec)), &old);
    let paths: Vec<&str> = errors.iter().map(|error| error.path.as_str()).collect();
    assert_eq!(paths, ["spec.clusterIPs[0]", "spec.sessionAffinity"]);
}

#[test]
fn too_many_hints_stop_hint_validation() {
    let zones: Vec<Value> = (0..9).map(|index| json!({"name": format!("z{index}")})).collect();
    let hints = json!({"forZones": zones, "forNodes": [{"name": "B_"}]});
    check_create(
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {"name": "a", "namespace": "b"},
            "addressType": "IPv4", "endpoints": [{"addresses": ["10.0.0.1"], "hints": hints}]}),
        expect![[r#"
            endpoints[0].hints.forZones: Too many: 9: must have at most 8 items
        "#]],
    );
}

#[test]
fn share_id_must_be_a_uuid() {
    let claim = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": "a", "namespace": "b"},
        "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}}});
    let errors_for = |share: &str| {
        let result = json!({"request": "r", "driver": "d", "pool": "p", "device": "x", "shareID": share});
        status_errors(claim.clone(), json!({}), json!({"allocation": {"devices": {"results": [result]}}}))
    };
    assert_eq!(errors_for("0a000000-0000-0000-0000-000000000000"), "");
    let path = "status.allocation.devices.results[0].shareID";
    let expected = format!("{path}: Invalid value: \"a\": error validating uid: invalid UUID length: 1\n");
    assert_eq!(errors_for("a"), expected);
    let uppercase = errors_for("0A000000-0000-0000-0000-000000000000");
    assert!(uppercase.contains("uid must be in RFC 4122 normalized form"), "{uppercase}");
}

#[test]
fn warns_about_reserved_static_names() {
    let hooks = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "a.static.k8s.io"}});
    let warnings = strategy_for(&hooks).warnings_on_create(&hooks);
    assert!(
        warnings[0].starts_with(r#"metadata.name: names ending with ".static.k8s.io" are reserved"#),
        "{warnings:?}"
    );
}

#[test]
fn immutable_config_map_rejects_new_empty_keys() {
    let map = |data: Value| {
        created(
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "namespace": "b", "resourceVersion": "1"},
            "immutable": true, "data": data}),
        )
    };
    let old = map(json!({"a": "b"}));
    let new = map(json!({"a": "b", "c": ""}));
    assert_eq!(render(&strategy_for(&old).validate_update(&annotated(&old), &old)), "");
    let expected = "data: Forbidden: field is immutable when `immutable` is set\n";
    assert_eq!(render(&strategy_for(&old).validate_update(&new, &old)), expected);
}

/// Returns the errors for an update of only the status.
fn status_errors(mut object: Value, old: Value, new: Value) -> String {
    object["metadata"]["resourceVersion"] = "1".into();
    let [old, new] = [old, new].map(|status| {
        let mut object = created(object.clone());
        object["status"] = status;
        object
    });
    render(&strategy_for(&old).validate_status_update(&new, &old))
}

#[test]
fn validates_indexed_job_status() {
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "x"}]}});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "a", "namespace": "b", "uid": "u"},
        "spec": {"completionMode": "Indexed", "completions": 9, "parallelism": 1, "backoffLimitPerIndex": 1,
            "successPolicy": {"rules": [{"succeededCount": 1}]}, "template": template}});
    let errors_for = |status: Value| status_errors(job.clone(), json!({}), status);
    assert_eq!(errors_for(json!({"completedIndexes": "0,2-4,8", "failedIndexes": "1,5-7"})), "");
    assert_eq!(
        errors_for(json!({"completedIndexes": "0,2-4", "failedIndexes": "1,4-7"})),
        "status.failedIndexes: Invalid value: \"1,4-7\": failedIndexes and completedIndexes overlap at index: 4\n"
    );
    let complete = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    let unmet = "status.conditions: Invalid value: cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True\n";
    assert_eq!(status_errors(job.clone(), complete.clone(), complete), unmet);
}

#[test]
fn validates_attachment_and_csr_status() {
    let attachment = json!({"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment", "metadata": {"name": "a"},
        "spec": {"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "v"}}});
    let long = json!({"attached": false, "attachError": {"message": "x".repeat(1025)}});
    let actual = status_errors(attachment, json!({"attached": false}), long);
    assert!(actual.starts_with("status.attachError.message: Too long"), "{actual}");
    let request = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "a"},
        "spec": {"signerName": "example.com/a", "usages": ["client auth"],
            "request": "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K"}});
    let errors_for = |certificate: &str| status_errors(request.clone(), json!({}), json!({"certificate": certificate}));
    assert_eq!(
        errors_for("eA=="),
        "status.certificate: Invalid value: \"<certificate data>\": must contain at least one CERTIFICATE PEM block\n"
    );
    let pem = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1BQT0KLS0tLS1FTkQgQ0VSVElGSUNBVEUtLS0tLQo=";
    assert_eq!(errors_for(pem), "");
}

#[test]
fn validates_node_features_swap_and_annotations() {
    let node = |annotations: Value, status: Value| json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n", "annotations": annotations}, "status": status});
    check_create(node(json!({}), json!({"declaredFeatures": ["GuaranteedQoS", "Resize/inPlace"]})), expect![""]);
    check_create(
        node(
            json!({"scheduler.alpha.kubernetes.io/preferAvoidPods": "{\"preferAvoidPods\": [{\"podSignature\": {}}]}"}),
            json!({"declaredFeatures": ["B", "A", "A"], "nodeInfo": {"swap": {"capacity": 0}}}),
        ),
        expect![[r#"
            metadata.annotations.scheduler.alpha.kubernetes.io/preferAvoidPods[0].PodSignature: Required value
            metadata.nodeSwapStatus.capacity: Invalid value: 0: must be greater than zero
            status.declaredFeatures[1]: Invalid value: "A": list must be sorted alphabetically
            status.declaredFeatures[2]: Duplicate value: "A"
        "#]],
    );
}

#[test]
fn warns_about_quotas_and_ip_addresses() {
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "a", "namespace": "b"},
        "spec": {"hard": {"cpu": "3", "limits.cpu": "2", "requests.memory": "1Gi", "limits.memory": "1Gi"}}});
    let warnings = ["ResourceQuota cpu (3) should be less than limits.cpu (2)"];
    assert_eq!(strategy_for(&quota).warnings_on_create(&quota), warnings);
    let unusual = json!([{"ip": "010.0.0.1"}]);
    let endpoints = json!({"apiVersion": "v1", "kind": "Endpoints", "subsets": [{"notReadyAddresses": unusual}]});
    let warnings = strategy_for(&endpoints).warnings_on_create(&endpoints);
    assert!(warnings[0].starts_with("subsets[0].notReadyAddresses[0].ip: non-standard IP address"), "{warnings:?}");
    let service = json!({"apiVersion": "v1", "kind": "Service", "status": {"loadBalancer": {"ingress": unusual}}});
    let warnings = strategy_for(&service).warnings_on_status_update(&service);
    assert!(warnings[0].starts_with("status.loadBalancer.ingress[0]: non-standard IP address"), "{warnings:?}");
}

#[test]
fn warns_about_deprecated_labels_in_storage_capacity() {
    let topology = json!({"matchLabels": {"beta.kubernetes.io/os": "linux", "zone": "a"},
        "matchExpressions": [{"key": "beta.kubernetes.io/arch", "operator": "Exists"}]});
    let capacity = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIStorageCapacity", "nodeTopology": topology});
    let warnings = [
        r#"nodeTopology.matchExpressions[0].key: beta.kubernetes.io/arch is deprecated since v1.14; use "kubernetes.io/arch" instead"#,
        r#"nodeTopology.matchLabels.beta.kubernetes.io/os: deprecated since v1.14; use "kubernetes.io/os" instead"#,
    ];
    assert_eq!(strategy_for(&capacity).warnings_on_create(&capacity), warnings);
    assert_eq!(strategy_for(&capacity).warnings_on_update(&capacity, &capacity), warnings);
}

#[test]
fn storage_and_quota_edge_cases_match_upstream() {
    let node = |id: &str| {
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "metadata": {"name": "n"},
            "spec": {"drivers": [{"name": "d", "nodeID": id}]}})
    };
    check_create(node(&"x".repeat(256)), expect![""]);
    let topology = json!({"matchLabelExpressions": [{"key": "zone", "values": ["a", "b"]}]});
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "c"},
        "provisioner": "d", "allowedTopologies": [topology, topology]});
    check_create(
        class,
        expect![[r#"
            allowedTopologies[1].matchLabelExpressions: Duplicate value: ""
        "#]],
    );
    check_create(
        json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "r"}, "handler": "h",
            "overhead": {"podFixed": {"hugepages-2Mi": "2Mi"}}}),
        expect![[r#"
            overhead: Forbidden: HugePages require cpu or memory
        "#]],
    );
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q", "namespace": "b"},
        "spec": {"hard": {"requests.hugepages-2Mi": "1"}, "scopes": ["NotTerminating"]}});
    check_create(
        quota,
        expect![[r#"
            spec.scopes: Invalid value: ["NotTerminating"]: unsupported scope applied to resource
        "#]],
    );
    let schema = json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": "FlowSchema", "metadata": {"name": "f"},
        "spec": {"priorityLevelConfiguration": {"name": "p"}}});
    let actual = status_errors(schema, json!({}), json!({"conditions": [{"type": "", "status": "True"}]}));
    assert_eq!(actual, "status.conditions[0].type: Required value\n");
}

#[test]
fn validates_capacity_request_policies() {
    let slice = |policy: Value| {
        let capacity = json!({"memory": {"value": "8Gi", "requestPolicy": policy}});
        json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice", "metadata": {"name": "s"},
            "spec": {"driver": "d", "nodeName": "n", "pool": {"name": "p", "resourceSliceCount": 1},
                "devices": [{"name": "x", "allowMultipleAllocations": true, "capacity": capacity}]}})
    };
    check_create(
        slice(json!({"default": "1Gi", "validRange": {"min": "1Gi", "max": "4Gi", "step": "1Gi"}})),
        expect![""],
    );
    check_create(
        slice(json!({"default": "3Gi", "validValues": ["2Gi", "1Gi", "9Gi"]})),
        expect![[r#"
            spec.devices[0].capacity[memory].requestPolicy.validValues[1]: Invalid value: "1Gi": values must be sorted in ascending order
            spec.devices[0].capacity[memory].requestPolicy.validValues[2]: Invalid value: "9Gi": option is larger than capacity value: 8Gi
            spec.devices[0].capacity[memory].requestPolicy.validValues: Invalid value: "3Gi": default value is not valid according to the requestPolicy
        "#]],
    );
}

#[test]
fn status_updates_preserve_metadata() {
    let kinds = [
        ("flowcontrol.apiserver.k8s.io", "FlowSchema"),
        ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration"),
        ("apiregistration.k8s.io", "APIService"),
    ];
    for (group, kind) in kinds {
        let object = |metadata: Value| json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata});
        let old = object(json!({"name": "a", "labels": {"a": "b"}}));
        let mut new = object(json!({"name": "a", "labels": {"a": "c"}, "finalizers": ["a.example/b"]}));
        strategy_for(&new).prepare_for_status_update(&mut new, &old);
        assert_eq!(new, old, "{kind}");
    }
}
