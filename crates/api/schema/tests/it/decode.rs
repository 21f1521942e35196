//! Decoding of request bodies: canonical forms, strict errors and Go's error messages.

use coracle_api_meta::Gvk;
use coracle_api_schema::{
    Limits, builtin, decode_json, decode_value, decode_yaml, drop_empty_lists, normalize_changed,
};
use expect_test::{Expect, expect};

fn ty(api_version: &str, kind: &str) -> Option<coracle_api_schema::TypeId> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    Some(builtin().kind(&Gvk::new(group, version, kind)).expect("kind"))
}

fn check(api_version: &str, kind: &str, body: &str, expect: Expect) {
    let text = match decode_json(body.as_bytes(), Limits::default(), builtin(), ty(api_version, kind)) {
        Ok(decoded) => {
            let mut text = decoded.value.to_string();
            if let Some(strict) = decoded.strict_error() {
                text.push('\n');
                text.push_str(&strict);
            }
            text
        }
        Err(error) => error.to_string(),
    };
    expect.assert_eq(&text);
}

#[test]
fn normalizes_objects_like_go() {
    check(
        "v1",
        "Pod",
        r#"{"apiVersion":"v1","kind":"Pod","spec":{"containers":[{"image":"a","name":"b","resources":{"limits":{"cpu":0.5,"memory":"1024Mi"}},
            "ports":[{"containerPort":80,"hostPort":0}],"args":[],"securityContext":{}}],"terminationGracePeriodSeconds":0,"nodeName":"","hostNetwork":false,
            "volumes":[{"name":"v","emptyDir":{}}]},"metadata":{"name":"p","labels":{},"creationTimestamp":null,"deletionTimestamp":"2024-01-01T01:00:00.5+01:00"}}"#,
        expect![[
            r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"p","deletionTimestamp":"2024-01-01T00:00:00Z"},"spec":{"volumes":[{"name":"v","emptyDir":{}}],"containers":[{"name":"b","image":"a","ports":[{"containerPort":80}],"resources":{"limits":{"cpu":"500m","memory":"1Gi"}},"securityContext":{}}],"terminationGracePeriodSeconds":0},"status":{}}"#
        ]],
    );
    check(
        "apps/v1",
        "Deployment",
        r#"{"spec":{"replicas":null,"selector":null,"template":{"metadata":null}}}"#,
        expect![[
            r#"{"metadata":{},"spec":{"selector":null,"template":{"metadata":{},"spec":{"containers":null}},"strategy":{}},"status":{}}"#
        ]],
    );
    check(
        "v1",
        "Secret",
        r#"{"data":{"a":"aGk=","b":null,"c":""}}"#,
        expect![[r#"{"metadata":{},"data":{"a":"aGk=","b":"","c":""}}"#]],
    );
    check(
        "v1",
        "Service",
        r#"{"spec":{"ports":[{"port":1},{"port":2,"targetPort":"x"}]}}"#,
        expect![[
            r#"{"metadata":{},"spec":{"ports":[{"port":1,"targetPort":0},{"port":2,"targetPort":"x"}]},"status":{"loadBalancer":{}}}"#
        ]],
    );
    check(
        "coordination.k8s.io/v1",
        "Lease",
        r#"{"spec":{"renewTime":"2024-01-01T00:00:00.000001Z"}}"#,
        expect![[r#"{"metadata":{},"spec":{"renewTime":"2024-01-01T00:00:00.000001Z"}}"#]],
    );
}

#[test]
fn reports_strict_errors_in_input_order() {
    check(
        "apps/v1",
        "Deployment",
        r#"{"spec":{"foo":1,"paused":true,"paused":false,"foo":2,"template":{"spec":{"containers":[{"name":"a","nope":{"x":1,"x":2}}]}}},
            "metadata":{"labels":{"a":"1","a":"2"}},"bar":[]}"#,
        expect![[r#"
            {"metadata":{"labels":{"a":"2"}},"spec":{"selector":null,"template":{"metadata":{},"spec":{"containers":[{"name":"a","resources":{}}]}},"strategy":{}},"status":{}}
            strict decoding error: unknown field "spec.foo", duplicate field "spec.paused", unknown field "spec.template.spec.containers[0].nope", duplicate field "metadata.labels.a", unknown field "bar""#]],
    );
}

#[test]
fn drops_empty_lists() {
    for (api_version, kind, object, expect) in [
        (
            "rbac.authorization.k8s.io/v1",
            "Role",
            r#"{"metadata":{"finalizers":[]},"rules":[]}"#,
            r#"{"metadata":{},"rules":null}"#,
        ),
        (
            "storage.k8s.io/v1",
            "CSINode",
            r#"{"spec":{"drivers":[{"name":"a","topologyKeys":[]}]}}"#,
            r#"{"spec":{"drivers":[{"name":"a","topologyKeys":null}]}}"#,
        ),
        (
            "certificates.k8s.io/v1",
            "CertificateSigningRequest",
            r#"{"spec":{"extra":{"a":[],"b":["c"]}}}"#,
            r#"{"spec":{"extra":{"a":null,"b":["c"]}}}"#,
        ),
        ("apps/v1", "ControllerRevision", r#"{"data":{"a":[]},"revision":1}"#, r#"{"data":{"a":[]},"revision":1}"#),
    ] {
        let mut value = coracle_json::from_str(object).expect("JSON");
        drop_empty_lists(&mut value, builtin(), ty(api_version, kind).expect("a type"));
        assert_eq!(value.to_string(), expect);
    }
}

#[test]
fn preserves_untyped_objects() {
    let body = br#"{"spec":{"a":null,"a":1.0,"b":1.5,"c":[{"d":1,"d":2}]},"kind":"X"}"#;
    let decoded = decode_json(body, Limits::default(), builtin(), None).expect("decodes");
    expect![[r#"{"spec":{"a":1,"b":1.5,"c":[{"d":2}]},"kind":"X"}"#]].assert_eq(&decoded.value.to_string());
    assert_eq!(decoded.strict_errors, [r#"duplicate field "spec.a""#, r#"duplicate field "spec.c[0].d""#]);
}

/// A client can repeat a duplicate field many times under a long key.
#[test]
fn repeated_strict_errors_count_toward_limit() {
    let body = format!(r#"{{"{}":{{"a":1,"a":1,"a":1}},"b":1,"b":1}}"#, "x".repeat(600_000));
    let decoded = decode_json(body.as_bytes(), Limits::default(), builtin(), None).expect("decodes");
    assert!(decoded.strict_errors.len() == 1 && decoded.strict_errors[0].ends_with(r#"x.a""#));
}

#[test]
fn type_errors_match_go() {
    for (body, expect) in [
        (
            r#"{"spec":{"containers":{}}}"#,
            expect![
                "json: cannot unmarshal object into Go struct field PodSpec.spec.containers of type []v1.Container"
            ],
        ),
        (
            r#"{"spec":{"containers":[{"ports":[{"containerPort":"80"}]}]}}"#,
            expect![
                "json: cannot unmarshal string into Go struct field ContainerPort.spec.containers.ports.containerPort of type int32"
            ],
        ),
        (
            r#"{"metadata":{"labels":{"a":1}}}"#,
            expect!["json: cannot unmarshal number into Go struct field ObjectMeta.metadata.labels of type string"],
        ),
        (
            r#"{"spec":{"activeDeadlineSeconds":1.5}}"#,
            expect![
                "json: cannot unmarshal number 1.5 into Go struct field PodSpec.spec.activeDeadlineSeconds of type int64"
            ],
        ),
        (
            r#"{"spec":{"containers":[{"resources":{"limits":{"cpu":"a lot"}}}]}}"#,
            expect![
                "spec.containers[0].resources.limits.cpu: quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
            ],
        ),
        (
            r#"{"metadata":{"creationTimestamp":5}}"#,
            expect![
                "json: cannot unmarshal number into Go struct field ObjectMeta.metadata.creationTimestamp of type string"
            ],
        ),
        (
            r#"{"metadata":{"creationTimestamp":"9999-12-31T23:59:59-01:00"}}"#,
            expect![[r#"metadata.creationTimestamp: parsing time "9999-12-31T23:59:59-01:00": year out of range"#]],
        ),
        (
            r#"{"spec":{"containers":[}}"#,
            expect![
                "couldn't get version/kind; json parse error: invalid character '}' looking for beginning of value"
            ],
        ),
        (r#"{"spec":"#, expect!["couldn't get version/kind; json parse error: unexpected end of JSON input"]),
        (
            r#"{"spec":{},}"#,
            expect![
                "couldn't get version/kind; json parse error: invalid character '}' looking for beginning of object key string"
            ],
        ),
        (
            r#"{'a'}"#,
            expect![[
                r#"couldn't get version/kind; json parse error: invalid character '\'' looking for beginning of object key string"#
            ]],
        ),
        (
            r#"{} x"#,
            expect!["couldn't get version/kind; json parse error: invalid character 'x' after top-level value"],
        ),
    ] {
        check("v1", "Pod", body, expect);
    }
}

#[test]
fn decodes_schema_unions_leniently() {
    check(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        r#"{"spec":{"versions":[{"name":"v1","schema":{"openAPIV3Schema":{"type":"object","default":{"b":1,"a":null},
            "properties":{"x":{"type":"array","items":{"type":"string","nonsense":1}},"y":{"additionalProperties":true,"nonsense":2}}}}}]}}"#,
        expect![[r#"
            {"metadata":{},"spec":{"group":"","names":{"plural":"","kind":""},"scope":"","versions":[{"name":"v1","served":false,"storage":false,"schema":{"openAPIV3Schema":{"type":"object","default":{"b":1,"a":null},"properties":{"x":{"type":"array","items":{"type":"string"}},"y":{"additionalProperties":true}}}}}]},"status":{"conditions":null,"acceptedNames":{"plural":"","kind":""},"storedVersions":null}}
            strict decoding error: unknown field "spec.versions[0].schema.openAPIV3Schema.properties.y.nonsense""#]],
    );
}

#[test]
fn decodes_yaml_like_json() {
    let text =
        b"apiVersion: v1\nkind: ConfigMap\ndata: &d\n  a: |\n    text\n  b: \"yes\"\nbinaryData:\n  8080: aGk=\n";
    let decoded = decode_yaml(text, Limits::default(), builtin(), ty("v1", "ConfigMap")).expect("decodes");
    expect![[r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{},"data":{"a":"text\n","b":"yes"},"binaryData":{"8080":"aGk="}}"#]]
        .assert_eq(&decoded.value.to_string());
    let text = b"spec:\n  defaultMode: 0644\nx: on\n";
    let decoded = decode_yaml(text, Limits::default(), builtin(), None).expect("decodes");
    expect![[r#"{"spec":{"defaultMode":420},"x":true}"#]].assert_eq(&decoded.value.to_string());
    let text: Vec<u8> = "\u{feff}a: é".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let decoded = decode_yaml(&text, Limits::default(), builtin(), None).expect("decodes");
    expect![[r#"{"a":"é"}"#]].assert_eq(&decoded.value.to_string());
    for (bytes, error) in [
        (&b"\xff\xfea"[..], "yaml: incomplete UTF-16 character"),
        (b"a\x80", "yaml: invalid leading UTF-8 octet"),
        (b"a\xe9 b", "yaml: invalid trailing UTF-8 octet"),
        (b"a\xe9", "yaml: incomplete UTF-8 octet sequence"),
    ] {
        assert_eq!(decode_yaml(bytes, Limits::default(), builtin(), None).expect_err("not text").to_string(), error);
    }
}

#[test]
fn depth_is_bounded() {
    let body = "[".repeat(100_000);
    let error = decode_json(body.as_bytes(), Limits::default(), builtin(), None).expect_err("too deep");
    assert!(error.to_string().contains("exceeded max depth"), "{error}");
}

#[test]
fn rejects_memory_bombs() {
    let many = format!("{{\"spec\":{{\"containers\":[{}{{}}]}}}}", "{},".repeat(250_000));
    let error = decode_json(many.as_bytes(), Limits::default(), builtin(), ty("v1", "Pod")).expect_err("too many");
    assert!(error.to_string().contains("too many values"), "{error}");
    // Pod { spec = 2 { containers = 2 ... } }
    let containers = [0x12, 0x00].repeat(250_000);
    let mut spec = vec![0x12];
    let mut length = containers.len();
    while length >= 0x80 {
        spec.push(u8::try_from(length & 0x7f).expect("seven bits") | 0x80);
        length >>= 7;
    }
    spec.push(u8::try_from(length).expect("seven bits"));
    spec.extend(containers);
    let mut raw = b"k8s\0".to_vec();
    let mut unknown = vec![0x12];
    let mut length = spec.len();
    while length >= 0x80 {
        unknown.push(u8::try_from(length & 0x7f).expect("seven bits") | 0x80);
        length >>= 7;
    }
    unknown.push(u8::try_from(length).expect("seven bits"));
    raw.extend(unknown);
    raw.extend(spec);
    let pod = Gvk::new("", "v1", "Pod");
    let error =
        coracle_api_schema::proto::decode_as(&raw, Limits::default(), builtin(), Some(&pod)).expect_err("too many");
    assert!(error.to_string().contains("too many values"), "{error}");
    let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..9 {
        let items = vec![format!("*a{}", level - 1); 10].join(", ");
        bomb.push_str(&format!("a{level}: &a{level} [{items}]\n"));
    }
    let error = decode_yaml(bomb.as_bytes(), Limits::default(), builtin(), None).expect_err("too many aliases");
    assert!(error.to_string().starts_with("yaml: "), "{error}");
}

/// Decoding only what a patch changed gives the same result as decoding everything.
#[test]
fn incremental_decoding_matches_full_decoding() {
    let pod = Gvk::new("", "v1", "Pod");
    let ty = builtin().kind(&pod).expect("a pod");
    let base = r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"p","finalizers":["a","b"]},"spec":{"containers":[
        {"name":"a","image":"1","ports":[{"containerPort":80},{"containerPort":81}]},{"name":"b","image":"1"}]}}"#;
    let base = decode_json(base.as_bytes(), Limits::default(), builtin(), Some(ty)).expect("a pod").value;
    let changes = [
        ("/spec/containers/0/ports/1", r#"{"hostPort":0,"containerPort":8080,"name":""}"#),
        ("/spec/containers/0", r#"{"image":"2","name":"c","ports":null,"resources":{"limits":{"cpu":0.5}}}"#),
        ("/spec/containers/1/image", "null"),
        ("/spec/containers", r#"[{"name":"b","image":"1"},{"name":"a","args":[]},{"name":"new","tty":false}]"#),
        ("/spec/containers", "[]"),
        ("/spec/containers/0/ports", r#"[null,{"containerPort":1}]"#),
        ("/metadata/finalizers", r#"["b"]"#),
        ("/metadata/finalizers/1", "7"),
        ("/spec/containers/0/ports/0", r#"{"containerPort":"x"}"#),
        ("/spec/containers/0/ports/0", r#"{"containerPort":1,"unknown":1}"#),
    ];
    for (pointer, new) in changes {
        let mut changed = base.clone();
        *changed.pointer_mut(pointer).expect(pointer) = coracle_json::from_str(new).expect("JSON");
        let full = decode_value(&changed, Limits::default(), builtin(), Some(ty));
        let normalized = normalize_changed(&mut changed, &base, Limits::default(), builtin(), ty);
        match full {
            Ok(full) if normalized => assert_eq!(changed.to_string(), full.value.to_string(), "{pointer} {new}"),
            // Nulls in lists and all errors fall back to full decoding.
            Ok(full) => assert!(!full.strict_errors.is_empty() || new.contains("null"), "{pointer} {new}"),
            Err(_) => assert!(!normalized, "{pointer} {new}"),
        }
    }
}
