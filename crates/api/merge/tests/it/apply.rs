//! Server-side apply and the ownership of fields.

use coracle_api_merge::{
    ApplyError, FieldFilter, FieldManager, FieldSet, PathElement, SameSchemaVersions, manager_name,
    revert_times_if_unchanged,
};
use coracle_api_meta::Gvk;
use coracle_api_schema::{Schemas, TypeId};
use coracle_json::{Value, json};
use expect_test::{Expect, expect};

use crate::common;

struct Fixture {
    schemas: Schemas,
    ty: Option<TypeId>,
    gvk: Gvk,
    filter: FieldFilter,
    subresource: &'static str,
    time: String,
    live: Option<Value>,
}

impl Fixture {
    fn new() -> Self {
        let (schemas, ty) = common::workload();
        Self::of(schemas, Some(ty))
    }

    fn of(schemas: Schemas, ty: Option<TypeId>) -> Self {
        let gvk = Gvk::new("apps", "v1", "Workload");
        let time = "2026-01-01T00:00:00Z".to_owned();
        Self { schemas, ty, gvk, filter: FieldFilter::All, subresource: "", time, live: None }
    }

    fn at(&mut self, second: u32) -> &mut Self {
        self.time = format!("2026-01-01T00:00:{second:02}Z");
        self
    }

    fn run<T>(&self, work: impl FnOnce(&FieldManager<'_>) -> T) -> T {
        let versions = SameSchemaVersions { schemas: &self.schemas, ty: self.ty };
        work(&FieldManager {
            schemas: &self.schemas,
            ty: self.ty,
            gvk: &self.gvk,
            subresource: self.subresource,
            filter: &self.filter,
            versions: &versions,
            time: &self.time,
        })
    }

    fn store(&mut self, mut object: Value) {
        object["metadata"]["uid"] = json!("1");
        self.live = Some(object);
    }

    /// Applies a configuration, after adding its type and name.
    fn try_apply(&mut self, manager: &str, config: Value, force: bool) -> Result<(), ApplyError> {
        let config = self.full(config);
        let live = self.live.clone();
        let object = self.run(|fields| fields.apply(live.as_ref(), &config, manager, force))?;
        self.store(object);
        Ok(())
    }

    fn apply(&mut self, manager: &str, config: Value) -> &mut Self {
        self.try_apply(manager, config, false).expect("no conflict");
        self
    }

    fn force(&mut self, manager: &str, config: Value) -> &mut Self {
        self.try_apply(manager, config, true).expect("forced");
        self
    }

    fn assert_rejected(&mut self, manager: &str, config: Value, expected: Expect) {
        expected.assert_eq(&self.try_apply(manager, config, false).expect_err("must be rejected").to_string());
    }

    fn update(&mut self, manager: &str, change: impl FnOnce(&mut Value)) -> &mut Self {
        let mut new = self.live.clone().unwrap_or_else(|| self.full(json!({})));
        change(&mut new);
        let live = self.live.clone();
        self.run(|fields| fields.update(live.as_ref(), &mut new, manager));
        self.store(new);
        self
    }

    fn full(&self, mut config: Value) -> Value {
        config["apiVersion"] = json!(self.gvk.api_version());
        config["kind"] = json!(self.gvk.kind);
        config["metadata"]["name"] = json!("web");
        config
    }

    fn object(&self) -> Value {
        self.live.clone().unwrap_or_default()
    }

    fn spec(&self, expected: Expect) {
        expected.assert_eq(&self.object()["spec"].to_string());
    }

    /// Checks the entries, one per line: manager, operation, time and fields.
    fn assert_owners(&self, expected: Expect) {
        let object = self.object();
        let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
        let lines: Vec<String> = entries
            .iter()
            .map(|entry| {
                let text = |field: &str| entry[field].as_str().unwrap_or("-");
                let second = text("time").get(17..19).unwrap_or("--").to_owned();
                let paths = FieldSet::from_value(&entry["fieldsV1"]).expect("well formed").paths();
                format!("{} {} {second}: {}", text("manager"), text("operation"), paths.join(" "))
            })
            .collect();
        expected.assert_eq(&lines.join("\n"));
    }
}

#[test]
fn the_first_apply_creates_and_owns() {
    let mut fixture = Fixture::new();
    fixture.apply(
        "a",
        json!({"metadata": {"labels": {"x": "1"}}, "spec": {"replicas": 1,
        "containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 80}], "command": ["sh"]}]}}),
    );
    fixture.spec(expect![[
        r#"{"replicas":1,"containers":[{"name":"c","image":"i","ports":[{"containerPort":80}],"command":["sh"]}]}"#
    ]]);
    fixture.assert_owners(expect![[r#"a Apply 00: .metadata.labels.x .spec.replicas .spec.containers[name="c"] .spec.containers[name="c"].command .spec.containers[name="c"].image .spec.containers[name="c"].name .spec.containers[name="c"].ports[containerPort=80,protocol="TCP"] .spec.containers[name="c"].ports[containerPort=80,protocol="TCP"].containerPort"#]]);
    let entry = &fixture.object()["metadata"]["managedFields"][0];
    expect![[r#"{"manager":"a","operation":"Apply","apiVersion":"apps/v1","time":"2026-01-01T00:00:00Z","fieldsType":"FieldsV1","fieldsV1":{"f:metadata":{"f:labels":{"f:x":{}}},"f:spec":{"f:containers":{"k:{\"name\":\"c\"}":{".":{},"f:command":{},"f:image":{},"f:name":{},"f:ports":{"k:{\"containerPort\":80,\"protocol\":\"TCP\"}":{".":{},"f:containerPort":{}}}}},"f:replicas":{}}}}"#]]
        .assert_eq(&entry.to_string());
}

#[test]
fn applying_again_changes_nothing() {
    let mut fixture = Fixture::new();
    let config = json!({"spec": {"replicas": 1, "containers": [{"name": "c"}], "strategy": {}}});
    let before = fixture.apply("a", config.clone()).object();
    assert_eq!(fixture.at(5).apply("a", config).object(), before);
}

#[test]
fn prunes_fields_that_are_no_longer_applied() {
    let mut fixture = Fixture::new();
    fixture.apply(
        "a",
        json!({"spec": {"replicas": 1, "paused": true, "containers": [{"name": "c"}, {"name": "d", "image": "i"}]}}),
    );
    fixture.update("u", |object| object["spec"]["nodeSelector"] = json!({"k": "v"}));
    fixture.at(1).apply("a", json!({"spec": {"replicas": 1, "containers": [{"name": "c"}]}}));
    fixture.spec(expect![[r#"{"replicas":1,"containers":[{"name":"c"}],"nodeSelector":{"k":"v"}}"#]]);
    fixture.at(2).apply("a", json!({"spec": {"containers": []}}));
    fixture.spec(expect![[r#"{"nodeSelector":{"k":"v"}}"#]]);
    fixture.assert_owners(expect!["u Update 00: .spec.nodeSelector"]);
}

#[test]
fn keeps_fields_shared_with_another_applier() {
    let mut fixture = Fixture::new();
    let config = json!({"spec": {"replicas": 3, "containers": [{"name": "c", "image": "i"}]}});
    fixture.apply("a", config.clone()).at(1).apply("b", config);
    fixture.assert_owners(expect![[r#"
        b Apply --: .spec.replicas .spec.containers[name="c"] .spec.containers[name="c"].image .spec.containers[name="c"].name
        a Apply 00: .spec.replicas .spec.containers[name="c"] .spec.containers[name="c"].image .spec.containers[name="c"].name"#]]);
    fixture.at(2).apply("a", json!({}));
    fixture.spec(expect![[r#"{"replicas":3,"containers":[{"name":"c","image":"i"}]}"#]]);
    fixture.assert_owners(expect![[r#"b Apply --: .spec.replicas .spec.containers[name="c"] .spec.containers[name="c"].image .spec.containers[name="c"].name"#]]);
}

#[test]
fn conflicts() {
    let mut fixture = Fixture::new();
    fixture.apply("a", json!({"spec": {"replicas": 1}}));
    fixture.update("kubectl-client-side-apply", |object| object["spec"]["paused"] = json!(true));
    fixture.assert_rejected(
        "b",
        json!({"spec": {"replicas": 2}}),
        expect![[r#"Apply failed with 1 conflict: conflict with "a": .spec.replicas"#]],
    );
    fixture.assert_rejected(
        "b",
        json!({"spec": {"paused": false}}),
        expect![[
            r#"Apply failed with 1 conflict: conflict with "kubectl-client-side-apply" using apps/v1: .spec.paused"#
        ]],
    );
    fixture.assert_rejected(
        "b",
        json!({"spec": {"paused": false, "replicas": 2}}),
        expect![[r#"
        Apply failed with 2 conflicts: conflicts with "a":
        - .spec.replicas
        conflicts with "kubectl-client-side-apply" using apps/v1:
        - .spec.paused"#]],
    );
    let status = fixture.try_apply("b", json!({"spec": {"replicas": 2}}), false).expect_err("a conflict").status();
    expect![[r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":"Apply failed with 1 conflict: conflict with \"a\": .spec.replicas","reason":"Conflict","details":{"causes":[{"reason":"FieldManagerConflict","message":"conflict with \"a\"","field":".spec.replicas"}]},"code":409}"#]]
        .assert_eq(&String::from_utf8(status.to_vec()).expect("utf-8"));
    fixture.at(1).force("b", json!({"spec": {"replicas": 2}}));
    fixture.assert_owners(expect![[r#"
        b Apply 01: .spec.replicas
        kubectl-client-side-apply Update 00: .spec.paused"#]]);
}

#[test]
fn updates_take_fields_from_appliers() {
    let mut fixture = Fixture::new();
    fixture.apply("a", json!({"spec": {"replicas": 1, "paused": true}}));
    fixture.at(1).update("u", |object| object["spec"]["replicas"] = json!(5));
    fixture.assert_owners(expect![[r#"
        a Apply 00: .spec.paused
        u Update 01: .spec.replicas"#]]);
    // Go omits false, so upstream sees the field as removed.
    fixture.at(2).update("u", |object| object["spec"]["paused"] = json!(false));
    fixture.assert_owners(expect!["u Update 01: .spec.replicas"]);
    fixture.at(2).update("u", |object| object["spec"]["paused"] = json!(true));
    fixture.assert_owners(expect!["u Update 02: .spec.paused .spec.replicas"]);
    let before = fixture.object();
    assert_eq!(fixture.at(3).update("other", |_| ()).object(), before);
    fixture
        .at(4)
        .update("gone", |object| drop(object["spec"].as_object_mut().expect("an object").shift_remove("replicas")));
    fixture.assert_owners(expect!["u Update 02: .spec.paused"]);
}

#[test]
fn create_ownership_follows_go_zero_values() {
    let mut fixture = Fixture::new();
    fixture.update("kubelet", |object| {
        object["metadata"] = json!({"name": "web", "namespace": "n", "labels": {"x": "1"}, "uid": "u"});
        object["spec"] = json!({"replicas": 0, "containers": [{"name": "c", "resources": {}}], "strategy": {"rollingUpdate": {"maxSurge": 1}}});
        object["status"] = json!({});
    });
    let entry = &fixture.object()["metadata"]["managedFields"][0]["fieldsV1"];
    expect![[r#"{"f:metadata":{"f:labels":{".":{},"f:x":{}}},"f:spec":{"f:containers":{"k:{\"name\":\"c\"}":{".":{},"f:name":{},"f:resources":{}}},"f:strategy":{"f:rollingUpdate":{".":{},"f:maxSurge":{}}}}}"#]]
        .assert_eq(&entry.to_string());
}

#[test]
fn untracked_objects_are_tracked_from_first_apply() {
    let mut fixture = Fixture::new();
    fixture.store(json!({"apiVersion": "apps/v1", "kind": "Workload", "metadata": {"name": "web"}, "spec": {"replicas": 1, "paused": true}}));
    fixture.update("u", |object| object["spec"]["replicas"] = json!(2));
    fixture.assert_owners(expect![""]);
    fixture.assert_rejected(
        "a",
        json!({"spec": {"replicas": 3}}),
        expect![[r#"Apply failed with 1 conflict: conflict with "before-first-apply" using apps/v1: .spec.replicas"#]],
    );
    fixture.at(1).apply("a", json!({"spec": {"replicas": 2}}));
    fixture.assert_owners(expect![[r#"
        a Apply --: .spec.replicas
        before-first-apply Update 01: .spec.paused .spec.replicas"#]]);
}

#[test]
fn clients_may_drop_all_entries() {
    let mut fixture = Fixture::new();
    fixture.apply("a", json!({"spec": {"replicas": 1}}));
    let with = |entries: Value| move |object: &mut Value| object["metadata"]["managedFields"] = entries;
    fixture.update("u", with(json!([{"manager": "x"}])));
    fixture.assert_owners(expect!["a Apply 00: .spec.replicas"]);
    fixture.update("u", with(Value::Null));
    fixture.assert_owners(expect!["a Apply 00: .spec.replicas"]);
    fixture.update("u", with(json!([{}])));
    fixture.assert_owners(expect![""]);
    assert!(fixture.object()["metadata"].get("managedFields").is_none());
}

#[test]
fn rejects_invalid_configurations() {
    let mut fixture = Fixture::new();
    fixture.assert_rejected("a", json!({"spec": {"replicas": "x"}}), expect!["failed to create typed patch object (/web; apps/v1, Kind=Workload): .spec.replicas: expected numeric (int or float), got string"]);
    fixture.assert_rejected("a", json!({"spec": {"replica": 1}}), expect!["failed to create typed patch object (/web; apps/v1, Kind=Workload): .spec.replica: field not declared in schema"]);
    fixture.assert_rejected("a", json!({"spec": {"containers": [{"name": "c"}, {"name": "c"}]}}), expect![[r#"failed to create typed patch object (/web; apps/v1, Kind=Workload): .spec.containers: duplicate entries for key [name="c"]"#]]);
    fixture.assert_rejected("a", json!({"spec": {"containers": [{"image": "c"}]}}), expect![[r#"failed to create typed patch object (/web; apps/v1, Kind=Workload): .spec.containers: element 0: associative list with keys has an element that omits all key fields ["name"] (and doesn't have default values for any key fields)"#]]);
    fixture.assert_rejected(
        "a",
        json!({"metadata": {"labels": {"x": 1}}, "spec": []}),
        expect![[r#"
        failed to create typed patch object (/web; apps/v1, Kind=Workload): errors:
          .metadata.labels.x: expected string, got &value.valueUnstructured{Value:1}
          .spec: expected map, got &{[]}"#]],
    );
    fixture.assert_rejected(
        "a",
        json!({"metadata": {"managedFields": []}}),
        expect!["metadata.managedFields must be nil"],
    );
    fixture.gvk.version = "v2".to_owned();
    let config = json!({"apiVersion": "apps/v1", "kind": "Workload", "metadata": {"name": "web"}});
    let error = fixture.run(|fields| fields.apply(None, &config, "a", false)).expect_err("another version");
    assert_eq!((error.status().code, error.to_string().as_str()), (400, "invalid object type: apps/v1, Kind=Workload"));
}

#[test]
fn lists_are_ordered_by_the_applier() {
    let mut fixture = Fixture::new();
    let names = |names: &[&str]| json!({"spec": {"containers": names.iter().map(|name| json!({"name": name})).collect::<Vec<_>>()}});
    fixture.apply("a", names(&["a", "b", "c"])).apply("b", names(&["x", "b", "y"]));
    fixture.spec(expect![[r#"{"containers":[{"name":"a"},{"name":"x"},{"name":"b"},{"name":"c"},{"name":"y"}]}"#]]);
    fixture.apply("a", names(&["c", "a"]));
    fixture.spec(expect![[r#"{"containers":[{"name":"x"},{"name":"b"},{"name":"c"},{"name":"y"},{"name":"a"}]}"#]]);
}

#[test]
fn sets_and_atomics() {
    let mut fixture = Fixture::new();
    fixture.apply("a", json!({"metadata": {"finalizers": ["x", "y"]}, "spec": {"selector": {"matchLabels": {"k": "1"}}, "data": {"deep": {"er": [1]}}}}));
    fixture.assert_owners(expect![[r#"a Apply 00: .metadata.finalizers[="x"] .metadata.finalizers[="y"] .spec.selector .spec.data.deep .spec.data.deep.er"#]]);
    fixture.apply("b", json!({"metadata": {"finalizers": ["z"]}}));
    fixture.assert_rejected(
        "b",
        json!({"metadata": {"finalizers": ["z"]}, "spec": {"selector": {"matchLabels": {"l": "2"}}}}),
        expect![[r#"Apply failed with 1 conflict: conflict with "a": .spec.selector"#]],
    );
    fixture.apply("a", json!({"metadata": {"finalizers": ["y"]}}));
    expect![[r#"["y","z"]"#]].assert_eq(&fixture.object()["metadata"]["finalizers"].to_string());
}

#[test]
fn null_is_owned() {
    let mut fixture = Fixture::new();
    fixture.apply("a", json!({"spec": {"replicas": 1, "paused": null, "strategy": {}}}));
    fixture.assert_owners(expect!["a Apply 00: .spec.paused .spec.replicas .spec.strategy"]);
}

#[test]
fn custom_resources_without_a_schema() {
    let mut fixture = Fixture::of(Schemas::default(), None);
    fixture.apply("a", json!({"spec": {"m": {"x": 1, "y": {"z": true}}, "l": [{"name": "a"}], "e": {}}}));
    fixture.assert_owners(expect!["a Apply 00: .spec .spec.e .spec.l .spec.m .spec.m.x .spec.m.y .spec.m.y.z"]);
    fixture.apply("b", json!({"spec": {"m": {"w": 1}}}));
    fixture.apply("a", json!({"spec": {"m": {"x": 2}}}));
    fixture.spec(expect![[r#"{"m":{"x":2,"w":1}}"#]]);
    fixture.assert_rejected(
        "b",
        json!({"spec": {"l": [], "m": {"x": 3}}}),
        expect![[r#"Apply failed with 1 conflict: conflict with "a": .spec.m.x"#]],
    );
    fixture.update("u", |object| object["spec"]["m"]["v"] = json!(1));
    fixture.assert_owners(expect![[r#"
        a Apply 00: .spec .spec.m .spec.m.x
        b Apply 00: .spec .spec.m .spec.m.w
        u Update 00: .spec.m.v"#]]);
}

#[test]
fn client_side_apply_is_taken_over() {
    let mut fixture = Fixture::new();
    let last = r#"{"apiVersion":"apps/v1","kind":"Workload","metadata":{"annotations":{},"name":"web"},"spec":{"replicas":1,"paused":true}}"#;
    fixture.update("kubectl-client-side-apply", |object| {
        object["metadata"]["annotations"] = json!({"kubectl.kubernetes.io/last-applied-configuration": last});
        object["spec"] = json!({"replicas": 1, "paused": true});
    });
    fixture.at(1).update("autoscaler", |object| object["spec"]["replicas"] = json!(7));
    fixture.assert_rejected(
        "kubectl",
        json!({"spec": {"replicas": 3, "paused": false}}),
        expect![[r#"Apply failed with 1 conflict: conflict with "autoscaler" using apps/v1: .spec.replicas"#]],
    );
    fixture.assert_rejected(
        "other",
        json!({"spec": {"paused": false}}),
        expect![[
            r#"Apply failed with 1 conflict: conflict with "kubectl-client-side-apply" using apps/v1: .spec.paused"#
        ]],
    );
    fixture.at(2).apply("kubectl", json!({"spec": {"paused": false}}));
    fixture.spec(expect![[r#"{"replicas":7,"paused":false}"#]]);
    let object = fixture.object();
    let annotation = object["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"].as_str();
    expect![[r#"
        {"apiVersion":"apps/v1","kind":"Workload","metadata":{"name":"web"},"spec":{"paused":false}}
    "#]]
    .assert_eq(annotation.unwrap_or_default());
}

#[test]
fn filters_reset_fields_per_subresource() {
    let mut fixture = Fixture::new();
    fixture.filter = FieldFilter::Except(FieldSet::from_field_paths(&[&["status"]]));
    fixture.apply("a", json!({"spec": {"replicas": 1}, "status": {"ready": 1}}));
    fixture.assert_owners(expect!["a Apply 00: .spec.replicas"]);
    fixture.filter = FieldFilter::Except(FieldSet::from_field_paths(&[&["spec"]]));
    fixture.subresource = "status";
    fixture.at(1).update("kubelet", |object| {
        object["spec"]["replicas"] = json!(9);
        object["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    });
    fixture.assert_owners(expect![[r#"
        a Apply 00: .spec.replicas
        kubelet Update 01: .status.conditions .status.conditions[type="Ready"] .status.conditions[type="Ready"].status .status.conditions[type="Ready"].type"#]]);
    fixture.assert_rejected("b", json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}}), expect![[r#"Apply failed with 1 conflict: conflict with "kubelet" with subresource "status" using apps/v1: .status.conditions[type="Ready"].status"#]]);
    let any = PathElement::field;
    fixture.filter =
        FieldFilter::Only(vec![vec![Some(any("spec")), Some(any("containers")), None, Some(any("image"))]]);
    fixture.subresource = "image";
    fixture.at(2).update("c", |object| {
        object["spec"]["paused"] = json!(true);
        object["spec"]["containers"] = json!([{"name": "c", "image": "i"}]);
    });
    let object = fixture.object();
    expect![[r#"{"f:spec":{"f:containers":{"k:{\"name\":\"c\"}":{".":{},"f:image":{}}}}}"#]]
        .assert_eq(&object["metadata"]["managedFields"][2]["fieldsV1"].to_string());
}

#[test]
fn old_updates_are_merged() {
    let mut fixture = Fixture::new();
    for n in 0..14u32 {
        fixture.at(n).update(&format!("m{n}"), |object| object["metadata"]["labels"][format!("l{n}")] = json!("1"));
    }
    let object = fixture.object();
    let entries = object["metadata"]["managedFields"].as_array().expect("entries");
    let names: Vec<&str> = entries.iter().filter_map(|entry| entry["manager"].as_str()).collect();
    assert_eq!(names, ["ancient-changes", "m5", "m6", "m7", "m8", "m9", "m10", "m11", "m12", "m13"]);
    assert_eq!(entries[0]["time"], json!("2026-01-01T00:00:04Z"));
}

#[test]
fn versions_are_converted() {
    let mut fixture = Fixture::new();
    fixture.apply("a", json!({"spec": {"replicas": 1, "paused": true}}));
    fixture.gvk.version = "v1beta1".to_owned();
    fixture.at(1).apply("a", json!({"spec": {"paused": true}}));
    fixture.spec(expect![[r#"{"paused":true}"#]]);
    fixture.assert_owners(expect!["a Apply 01: .spec.paused"]);
    fixture.at(2).update("u", |object| object["spec"]["replicas"] = json!(4));
    fixture.assert_owners(expect![[r#"
        a Apply 01: .spec.paused
        u Update 02: .spec.replicas"#]]);
    fixture.update("u", |object| object["metadata"]["managedFields"][0]["apiVersion"] = json!("other/v1"));
    fixture.assert_owners(expect!["u Update 02: .spec.replicas"]);
}

#[test]
fn reconciles_fields_that_became_atomic() {
    let mut fixture = Fixture::new();
    fixture.apply("a", json!({"spec": {"selector": {"matchLabels": {"k": "1"}}}}));
    let mut object = fixture.object();
    object["metadata"]["managedFields"][0]["fieldsV1"] =
        json!({"f:spec": {"f:selector": {"f:matchLabels": {"f:k": {}}}}});
    fixture.live = Some(object);
    fixture.assert_rejected(
        "b",
        json!({"spec": {"selector": {"matchLabels": {"k": "2"}}}}),
        expect![[r#"Apply failed with 1 conflict: conflict with "a": .spec.selector"#]],
    );
}

#[test]
fn reverts_timestamp_only_changes() {
    let mut fixture = Fixture::new();
    let old = fixture.apply("a", json!({"spec": {"replicas": 1}})).object();
    let mut new = old.clone();
    new["metadata"]["managedFields"][0]["time"] = json!("2027-01-01T00:00:00Z");
    let mut changed = new.clone();
    changed["spec"]["replicas"] = json!(2);
    assert!(revert_times_if_unchanged(&old, &mut new));
    assert_eq!(new, old);
    assert!(!revert_times_if_unchanged(&old, &mut changed));
}

#[test]
fn managers_by_user_agent() {
    assert_eq!(manager_name("given", "kubectl/v1.36"), "given");
    assert_eq!(manager_name("", "kubectl/v1.36 (linux/amd64)"), "kubectl");
    assert_eq!(manager_name("", &"é".repeat(100)).len(), 128);
}

#[test]
fn drops_entries_beyond_version_limit() {
    let mut fixture = Fixture::new();
    let entry = |n: usize| json!({"manager": format!("m{n}"), "operation": "Apply", "apiVersion": format!("apps/v{n}"), "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:paused": {}}}});
    fixture.update("u", |object| {
        object["metadata"]["managedFields"] = (0..100).map(entry).collect();
        object["spec"]["replicas"] = json!(1);
    });
    // The entries of 16 other versions, of this version, and of the writer.
    assert_eq!(fixture.object()["metadata"]["managedFields"].as_array().map(Vec::len), Some(18));
}

#[test]
fn fields_are_read_in_any_order() {
    let set = |names: &mut dyn Iterator<Item = u32>| {
        let fields: Value = names.map(|name| (format!("f:{name:03}"), json!({"f:a": {}}))).collect();
        FieldSet::from_value(&fields).expect("fields")
    };
    assert_eq!(set(&mut (0..200).rev()), set(&mut (0..200)));
}

#[test]
fn bounds_errors_under_long_names() {
    let mut fixture = Fixture::new();
    let name = "x".repeat(20_000);
    let config = |variables: Value| json!({"spec": {"containers": [{"name": &name, "env": variables}]}});
    let named = |value: &str| (0..2000).map(|at| json!({"name": at.to_string(), "value": value})).collect::<Value>();
    fixture.apply("a", config(named("1")));
    let conflicts = fixture.try_apply("b", config(named("2")), false);
    let repeated = fixture.try_apply("b", config(vec![json!({"name": "a"}); 2000].into()), false);
    for result in [conflicts, repeated] {
        let message_len = result.expect_err("must be rejected").to_string().len();
        assert!(message_len < 10_000_000, "{message_len} bytes");
    }
}
