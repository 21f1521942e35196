//! Defaulting, validation and warnings of pods, with upstream's messages.

use coracle_api_meta::{FieldError, Gvk, Value};
use coracle_api_rules::{Strategy, strategy};
use coracle_json::json;
use expect_test::{Expect, expect};

fn pod_strategy() -> &'static dyn Strategy {
    strategy(&Gvk::new("", "v1", "Pod"))
}

fn pod() -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "namespace": "default", "uid": "1"},
        "spec": {"containers": [{"name": "a", "image": "nginx"}]}})
}

fn created(mut pod: Value) -> Value {
    pod_strategy().default(&mut pod);
    pod_strategy().prepare_for_create(&mut pod);
    pod
}

fn render(errors: &[FieldError]) -> String {
    errors.iter().map(|error| format!("{error}\n")).collect()
}

/// Modifies a valid pod and checks the errors on create.
fn check_create(change: impl FnOnce(&mut Value), expected: Expect) {
    let mut pod = pod();
    change(&mut pod);
    expected.assert_eq(&render(&pod_strategy().validate_create(&created(pod))));
}

fn check_container(fields: Value, expected: Expect) {
    check_create(
        |pod| {
            let container = pod["spec"]["containers"][0].as_object_mut().expect("a container");
            container.extend(fields.as_object().expect("fields").clone());
        },
        expected,
    );
}

fn check_spec(fields: Value, expected: Expect) {
    check_create(
        |pod| pod["spec"].as_object_mut().expect("a spec").extend(fields.as_object().expect("fields").clone()),
        expected,
    );
}

#[test]
fn sets_defaults() {
    let mut full = pod();
    full["spec"]["containers"][0] = json!({"name": "a", "image": "nginx:1", "ports": [{"containerPort": 80}],
        "resources": {"limits": {"cpu": 1, "memory": "1024Mi"}},
        "env": [{"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "readinessProbe": {"httpGet": {"port": 80}}, "livenessProbe": {"grpc": {"port": 1}}});
    full["spec"]["volumes"] = json!([{"name": "e"}, {"name": "c", "configMap": {"name": "x"}},
        {"name": "p", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}]);
    full["spec"]["serviceAccount"] = "sa".into();
    let actual = created(full);
    expect![[r#"
        {
          "apiVersion": "v1",
          "kind": "Pod",
          "metadata": {
            "name": "web",
            "namespace": "default",
            "uid": "1",
            "generation": 1
          },
          "spec": {
            "containers": [
              {
                "name": "a",
                "image": "nginx:1",
                "ports": [
                  {
                    "containerPort": 80,
                    "protocol": "TCP"
                  }
                ],
                "resources": {
                  "limits": {
                    "cpu": "1",
                    "memory": "1Gi"
                  },
                  "requests": {
                    "cpu": "1",
                    "memory": "1Gi"
                  }
                },
                "env": [
                  {
                    "name": "N",
                    "valueFrom": {
                      "fieldRef": {
                        "fieldPath": "metadata.name",
                        "apiVersion": "v1"
                      }
                    }
                  }
                ],
                "readinessProbe": {
                  "httpGet": {
                    "port": 80,
                    "path": "/",
                    "scheme": "HTTP"
                  },
                  "timeoutSeconds": 1,
                  "periodSeconds": 10,
                  "successThreshold": 1,
                  "failureThreshold": 3
                },
                "livenessProbe": {
                  "grpc": {
                    "port": 1,
                    "service": ""
                  },
                  "timeoutSeconds": 1,
                  "periodSeconds": 10,
                  "successThreshold": 1,
                  "failureThreshold": 3
                },
                "imagePullPolicy": "IfNotPresent",
                "terminationMessagePath": "/dev/termination-log",
                "terminationMessagePolicy": "File"
              }
            ],
            "volumes": [
              {
                "name": "e",
                "emptyDir": {}
              },
              {
                "name": "c",
                "configMap": {
                  "name": "x",
                  "defaultMode": 420
                }
              },
              {
                "name": "p",
                "projected": {
                  "sources": [
                    {
                      "serviceAccountToken": {
                        "path": "token",
                        "expirationSeconds": 3600
                      }
                    }
                  ],
                  "defaultMode": 420
                }
              }
            ],
            "serviceAccount": "sa",
            "dnsPolicy": "ClusterFirst",
            "restartPolicy": "Always",
            "securityContext": {},
            "terminationGracePeriodSeconds": 30,
            "schedulerName": "default-scheduler",
            "serviceAccountName": "sa",
            "enableServiceLinks": true
          },
          "status": {
            "phase": "Pending",
            "qosClass": "Guaranteed"
          }
        }"#]]
    .assert_eq(&coracle_json::to_string_pretty(&actual).expect("json"));
    let mut again = actual.clone();
    pod_strategy().default(&mut again);
    assert_eq!(again, actual, "defaulting twice changes nothing");
    assert_eq!(render(&pod_strategy().validate_create(&actual)), "");
}

#[test]
fn some_defaults_apply_only_to_pods() {
    let spec = json!({"hostNetwork": true, "terminationGracePeriodSeconds": -5,
        "containers": [{"name": "a", "image": "x", "ports": [{"containerPort": 80}]}]});
    let mut pod = json!({"metadata": {"name": "a"}, "spec": spec});
    pod_strategy().default(&mut pod);
    assert_eq!(pod["spec"]["containers"][0]["ports"][0]["hostPort"], 80);
    assert_eq!(pod["spec"]["terminationGracePeriodSeconds"], 1);
    let mut set = json!({"spec": {"template": {"spec": spec}}});
    strategy(&Gvk::new("apps", "v1", "DaemonSet")).default(&mut set);
    let spec = &set["spec"]["template"]["spec"];
    assert_eq!(spec["containers"][0]["ports"][0].get("hostPort"), None);
    assert_eq!(spec["terminationGracePeriodSeconds"], -5);
}

#[test]
fn syncs_pod_ip_and_pod_ips() {
    let filled = |status: Value| {
        let mut pod = json!({"status": status});
        pod_strategy().default(&mut pod);
        pod["status"].clone()
    };
    let both = json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}]});
    assert_eq!(filled(json!({"podIP": "10.0.0.1"})), both);
    assert_eq!(filled(json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.2"}]})), both);
    assert_eq!(filled(json!({"podIPs": [{"ip": "10.0.0.1"}]}))["podIP"], "10.0.0.1");
}

#[test]
fn validates_containers() {
    check_spec(
        json!({"containers": []}),
        expect![[r#"
        spec.containers: Required value
    "#]],
    );
    check_spec(
        json!({"containers": [{"name": "A_", "image": ""}, {"name": "b", "image": " x"}, {"name": "b", "image": "x"}]}),
        expect![[r#"
        spec.containers[0].name: Invalid value: "A_": a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')
        spec.containers[0].image: Required value
        spec.containers[2].name: Duplicate value: "b"
        spec.containers[1].image: Invalid value: " x": must not have leading or trailing whitespace
    "#]],
    );
    check_spec(
        json!({"containers": [{"image": "x"}, {"image": "x"}]}),
        expect![[r#"
            spec.containers[0].name: Required value
            spec.containers[1].name: Required value
            spec.containers[1].name: Duplicate value: ""
        "#]],
    );
    check_container(
        json!({"ports": [{"containerPort": 0, "name": "toolongforaportname"}, {"containerPort": 70000, "protocol": "X", "hostPort": 1}, {"containerPort": 1, "hostPort": 1, "protocol": "X"}]}),
        expect![[r#"
        spec.containers[0].ports[0].name: Invalid value: "toolongforaportname": must be no more than 15 characters
        spec.containers[0].ports[0].containerPort: Required value
        spec.containers[0].ports[1].containerPort: Invalid value: 70000: must be between 1 and 65535, inclusive
        spec.containers[0].ports[1].protocol: Unsupported value: "X": supported values: "SCTP", "TCP", "UDP"
        spec.containers[0].ports[2].protocol: Unsupported value: "X": supported values: "SCTP", "TCP", "UDP"
        spec.containers[0].ports[2].hostPort: Duplicate value: "X//1"
    "#]],
    );
    check_container(
        json!({"env": [{"name": ""}, {"name": "a=b"}, {"name": "C", "value": "1", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels"}}},
        {"name": "D", "valueFrom": {}}, {"name": "E", "valueFrom": {"resourceFieldRef": {"resource": "limits.gpu"}}}]}),
        expect![[r#"
        spec.containers[0].env[0].name: Required value
        spec.containers[0].env[1].name: Invalid value: "a=b": a valid environment variable name must consist only of printable ASCII characters other than '='
        spec.containers[0].env[2].valueFrom.fieldRef.fieldPath: Unsupported value: "metadata.labels": supported values: "metadata.name", "metadata.namespace", "metadata.uid", "spec.nodeName", "spec.serviceAccountName", "status.hostIP", "status.hostIPs", "status.podIP", "status.podIPs"
        spec.containers[0].env[2].valueFrom: Invalid value: "": may not be specified when `value` is not empty
        spec.containers[0].env[3].valueFrom: Invalid value: "": must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`
        spec.containers[0].env[4].valueFrom.resourceFieldRef.resource: Unsupported value: "limits.gpu": supported values: "limits.cpu", "limits.ephemeral-storage", "limits.memory", "requests.cpu", "requests.ephemeral-storage", "requests.memory"
    "#]],
    );
    check_container(
        json!({"resources": {"requests": {"cpu": "2", "nvidia.com/gpu": "1", "x": "1"}, "limits": {"cpu": "1", "memory": "-1"}}}),
        expect![[r#"
        spec.containers[0].resources.limits[memory]: Invalid value: "-1": must be greater than or equal to 0
        spec.containers[0].resources.requests: Invalid value: "2": must be less than or equal to cpu limit of 1
        spec.containers[0].resources.requests[memory]: Invalid value: "-1": must be greater than or equal to 0
        spec.containers[0].resources.limits: Required value: Limit must be set for non overcommitable resources
        spec.containers[0].resources.requests[x]: Invalid value: "x": must be a standard resource type or fully qualified
        spec.containers[0].resources.requests[x]: Invalid value: "x": must be a standard resource for containers
    "#]],
    );
    let field = |path: &str| json!({"name": "F", "valueFrom": {"fieldRef": {"fieldPath": path}}});
    check_container(
        json!({"env": [field("metadata.name['x']"), field("metadata['x']"), field("metadata.labels['x']")]}),
        expect![[r#"
            spec.containers[0].env[0].valueFrom.fieldRef.fieldPath: Invalid value: "metadata.name['x']": error converting fieldPath: field label does not support subscript: metadata.name['x']
            spec.containers[0].env[1].valueFrom.fieldRef.fieldPath: Invalid value: "metadata['x']": error converting fieldPath: field label does not support subscript: metadata['x']
        "#]],
    );
    check_container(
        json!({"resources": {"limits": {"cpu": "1", "hugepages-abc": "1"}}}),
        expect![[r#"
            spec.containers[0].resources.limits[hugepages-abc]: Invalid value: "1": 1 is not positive integer multiple of hugepages-abc
            spec.containers[0].resources.requests[hugepages-abc]: Invalid value: "1": 1 is not positive integer multiple of hugepages-abc
        "#]],
    );
    check_spec(
        json!({"overhead": {"hugepages-2Mi": "2Mi"}}),
        expect![[r#"
            spec.overhead: Forbidden: HugePages require cpu or memory
        "#]],
    );
    check_container(
        json!({"livenessProbe": {"successThreshold": 2, "periodSeconds": -1}, "lifecycle": {"preStop": {"exec": {}, "sleep": {"seconds": 1}}, "postStart": {"sleep": {"seconds": 99}}}}),
        expect![[r#"
        spec.containers[0].lifecycle.postStart.sleep: Invalid value: 99: must be non-negative and less than terminationGracePeriodSeconds (30)
        spec.containers[0].lifecycle.preStop.exec.command: Required value
        spec.containers[0].lifecycle.preStop.sleep: Forbidden: may not specify more than 1 handler type
        spec.containers[0].livenessProbe: Required value: must specify a handler type
        spec.containers[0].livenessProbe.periodSeconds: Invalid value: -1: must be greater than or equal to 0
        spec.containers[0].livenessProbe.successThreshold: Invalid value: 2: must be 1
    "#]],
    );
    check_container(
        json!({"imagePullPolicy": "Sometimes", "terminationMessagePolicy": "X", "securityContext": {"runAsUser": -1, "allowPrivilegeEscalation": false, "privileged": true}}),
        expect![[r#"
            spec.containers[0].terminationMessagePolicy: Unsupported value: "X": supported values: "File", "FallbackToLogsOnError"
            spec.containers[0].imagePullPolicy: Unsupported value: "Sometimes": supported values: "Always", "IfNotPresent", "Never"
            spec.containers[0].securityContext.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive
            spec.containers[0].securityContext: Invalid value: {"Capabilities":null,"Privileged":true,"SELinuxOptions":null,"WindowsOptions":null,"RunAsUser":-1,"RunAsGroup":null,"RunAsNonRoot":null,"ReadOnlyRootFilesystem":null,"AllowPrivilegeEscalation":false,"ProcMount":null,"SeccompProfile":null,"AppArmorProfile":null}: cannot set `allowPrivilegeEscalation` to false and `privileged` to true
        "#]],
    );
    check_spec(
        json!({"initContainers": [{"name": "a", "image": "x", "readinessProbe": {"exec": {"command": ["x"]}}}]}),
        expect![[r#"
        spec.initContainers[0].name: Duplicate value: "a"
        spec.initContainers[0].readinessProbe: Forbidden: may not be set for init containers without restartPolicy=Always
    "#]],
    );
    check_spec(
        json!({"ephemeralContainers": [{"name": "e", "image": "x", "ports": [{"containerPort": 1}], "targetContainerName": "z",
            "restartPolicy": ""}]}),
        expect![[r#"
        spec.ephemeralContainers[0].targetContainerName: Not found: "z"
        spec.ephemeralContainers[0].ports: Forbidden: cannot be set for an Ephemeral Container
        spec.ephemeralContainers[0].restartPolicy: Forbidden: cannot be set for an Ephemeral Container
        spec.ephemeralContainers: Forbidden: cannot be set on create
    "#]],
    );
}

#[test]
fn validates_volumes() {
    check_create(
        |pod| {
            pod["spec"]["volumes"] = json!([{"name": "v", "hostPath": {"path": "/a/../b"}}, {"name": "w", "emptyDir": {}, "secret": {"secretName": "x"}},
                {"name": "k", "configMap": {"name": "c", "items": [{"key": "a", "path": "../x", "mode": 1000}]}}, {"name": "n", "nfs": {"server": "s", "path": "rel"}}]);
            pod["spec"]["containers"][0]["volumeMounts"] =
                json!([{"name": "v", "mountPath": "/v"}, {"name": "zz", "mountPath": "/v", "subPath": "/abs"}]);
        },
        expect![[r#"
            spec.volumes[0].hostPath.path: Invalid value: "/a/../b": must not contain '..'
            spec.volumes[1].secret: Forbidden: may not specify more than 1 volume type
            spec.volumes[2].configMap.items[0].path: Invalid value: "../x": must not contain '..'
            spec.volumes[2].configMap.items[0].mode: Invalid value: 1000: must be a number between 0 and 0777 (octal), both inclusive
            spec.volumes[3].nfs.path: Invalid value: "rel": must be an absolute path
            spec.containers[0].volumeMounts[0].name: Not found: "v"
            spec.containers[0].volumeMounts[1].name: Not found: "zz"
            spec.containers[0].volumeMounts[1].mountPath: Invalid value: "/v": must be unique
            spec.containers[0].volumeMounts.subPath: Invalid value: "/abs": must be a relative path
        "#]],
    );
}

#[test]
fn validates_scheduling_and_pod_level_fields() {
    check_spec(
        json!({"restartPolicy": "Maybe", "dnsPolicy": "None", "nodeSelector": {"a": "-"}, "activeDeadlineSeconds": 0, "hostname": "A.b",
        "tolerations": [{"operator": "Equal", "value": "x"}, {"key": "k", "operator": "Exists", "value": "v", "tolerationSeconds": 1, "effect": "NoSchedule"}],
        "hostAliases": [{"ip": "x"}], "schedulingGates": [{"name": "g"}, {"name": "g"}], "nodeName": "n"}),
        expect![[r#"
            spec.restartPolicy: Unsupported value: "Maybe": supported values: "Always", "OnFailure", "Never"
            spec.nodeSelector: Invalid value: "-": a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')
            spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None
            spec.schedulingGates[1]: Duplicate value: "g"
            spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive
            spec.hostname: Invalid value: "A.b": a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')
            spec.tolerations[0].operator: Invalid value: "Equal": operator must be Exists when `key` is empty, which means "match all values and all keys"
            spec.tolerations[1].effect: Invalid value: "NoSchedule": effect must be 'NoExecute' when `tolerationSeconds` is set
            spec.tolerations[1].operator: Invalid value: "v": value must be empty when `operator` is 'Exists'
            spec.hostAliases[0].ip: Invalid value: "x": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)
            spec.nodeName: Forbidden: cannot be set until all schedulingGates have been cleared
        "#]],
    );
    check_spec(
        json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": []},
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 0, "preference": {"matchExpressions": [{"key": "a", "operator": "In"}]}}]},
        "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": ""}]}},
        "topologySpreadConstraints": [{"maxSkew": 0, "topologyKey": "z", "whenUnsatisfiable": "X"}]}),
        expect![[r#"
        spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms: Required value: must have at least one node selector term
        spec.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight: Invalid value: 0: must be in the range 1-100
        spec.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].preference.matchExpressions[0].values: Required value: must be specified when `operator` is 'In' or 'NotIn'
        spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey: Required value: can not be empty
        spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey: Invalid value: "": name part must be non-empty
        spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey: Invalid value: "": name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')
        spec.topologySpreadConstraints[0].maxSkew: Invalid value: 0: must be greater than zero
        spec.topologySpreadConstraints[0].whenUnsatisfiable: Unsupported value: "X": supported values: "DoNotSchedule", "ScheduleAnyway"
    "#]],
    );
    check_spec(
        json!({"securityContext": {"sysctls": [{"name": "net.core.somaxconn"}, {"name": "A"}], "fsGroup": -1, "seccompProfile": {"type": "Localhost"}}, "hostNetwork": true}),
        expect![[r#"
        spec.securityContext.fsGroup: Invalid value: -1: must be between 0 and 2147483647, inclusive
        spec.securityContext.sysctls[0].name: Invalid value: "net.core.somaxconn": may not be specified when 'hostNetwork' is true
        spec.securityContext.sysctls[1].name: Invalid value: "A": must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$
        spec.securityContext.seccompProfile.localhostProfile: Required value: must be set when seccomp type is Localhost
    "#]],
    );
}

#[test]
fn static_pods_reject_resource_claims() {
    check_create(
        |pod| {
            pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
            pod["spec"]["nodeName"] = "n".into();
            pod["spec"]["resourceClaims"] = json!([{"name": "a", "resourceClaimName": "b"}]);
        },
        expect![[r#"
            <nil>: Forbidden: static pods do not support resource claims
        "#]],
    );
}

#[test]
fn validates_profile_annotations() {
    const KEY: &str = "container.apparmor.security.beta.kubernetes.io/a";
    let mut old = pod();
    old["metadata"]["annotations"] = json!({KEY: "localhost/strict"});
    let expected_warning =
        format!(r#"metadata.annotations[{KEY}]: deprecated since v1.30; use the "appArmorProfile" field instead"#);
    assert_eq!(coracle_api_rules::warnings_of_new_pod(&old), [expected_warning]);
    let actual = created(old);
    let profile = json!({"type": "Localhost", "localhostProfile": "strict"});
    assert_eq!(actual["spec"]["containers"][0]["securityContext"]["appArmorProfile"], profile);
    assert!(coracle_api_rules::warnings_of_new_pod(&actual).is_empty());
    assert_eq!(render(&pod_strategy().validate_create(&actual)), "");
    check_update(
        |pod| pod["metadata"]["annotations"] = json!({"seccomp.security.alpha.kubernetes.io/pod": "x"}),
        expect![[r#"
            metadata.annotations.seccomp.security.alpha.kubernetes.io/pod: Invalid value: "x": must be a valid seccomp profile
        "#]],
    );
    check_create(
        |pod| {
            pod["metadata"]["annotations"] = json!({KEY: "runtime/default", format!("{KEY}b"): "x",
                "seccomp.security.alpha.kubernetes.io/pod": "localhost/../x"});
            pod["spec"]["containers"][0]["securityContext"] = json!({"appArmorProfile": {"type": "Unconfined"}});
        },
        expect![[r#"
            metadata.annotations[container.apparmor.security.beta.kubernetes.io/ab]: Invalid value: "ab": container not found
            metadata.annotations[container.apparmor.security.beta.kubernetes.io/ab]: Invalid value: "x": invalid AppArmor profile name: "x"
            metadata.annotations.seccomp.security.alpha.kubernetes.io/pod: Invalid value: "../x": must not contain '..'
            spec.containers[0].securityContext.appArmorProfile.type: Forbidden: apparmor type in annotation and field must match
        "#]],
    );
    check_create(
        |pod| {
            pod["metadata"]["annotations"] = json!({KEY: ""});
            pod["spec"]["securityContext"] = json!({"appArmorProfile": {"type": "Unconfined"}});
        },
        expect![[r#"
            spec.containers[0].securityContext.appArmorProfile.type: Forbidden: apparmor type in annotation and field must match
        "#]],
    );
}

#[test]
fn validates_tolerations_annotation() {
    let text = r#"[{"key": "a", "operator": "Odd"}]"#;
    check_create(
        |pod| pod["metadata"]["annotations"] = json!({"scheduler.alpha.kubernetes.io/tolerations": text}),
        expect![[r#"
            metadata.annotations.scheduler.alpha.kubernetes.io/tolerations[0].operator: Unsupported value: "Odd": supported values: "Equal", "Exists"
        "#]],
    );
}

#[test]
fn windows_pods_reject_linux_fields() {
    let context = json!({"privileged": false});
    check_spec(
        json!({"os": {"name": "windows"}, "hostUsers": true, "hostPID": false,
            "containers": [{"name": "a", "image": "x", "securityContext": context}]}),
        expect![[r#"
            spec.hostUsers: Forbidden: cannot be set for a windows pod
            spec.containers[0].securityContext.privileged: Forbidden: cannot be set for a windows pod
        "#]],
    );
}

fn check_update(change: impl FnOnce(&mut Value), expected: Expect) {
    let old = created(pod());
    let mut new = old.clone();
    change(&mut new);
    pod_strategy().prepare_for_update(&mut new, &old);
    expected.assert_eq(&render(&pod_strategy().validate_update(&new, &old)));
}

#[test]
fn validates_updates() {
    check_update(|pod| pod["spec"]["containers"][0]["image"] = "nginx:2".into(), expect![""]);
    check_update(|pod| pod["metadata"]["labels"] = json!({"a": "b"}), expect![""]);
    check_update(|pod| pod["spec"]["tolerations"] = json!([{"key": "k", "operator": "Exists"}]), expect![""]);
    check_update(
        |pod| pod["spec"]["hostname"] = "x".into(),
        expect![[r#"
            spec: Forbidden: pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)
            @@ -64,7 +64,7 @@
               "SELinuxChangePolicy": null
              },
              "ImagePullSecrets": null,
            - "Hostname": "",
            + "Hostname": "x",
              "Subdomain": "",
              "SetHostnameAsFQDN": null,
              "Affinity": null,

        "#]],
    );
    check_update(
        |pod| pod["spec"]["containers"] = json!([]),
        expect![[r#"
        spec.containers: Required value
        spec.containers: Forbidden: pod updates may not add or remove containers
    "#]],
    );
    let old = created(pod());
    let mut new = old.clone();
    new["spec"]["containers"][0]["image"] = "nginx:2".into();
    pod_strategy().update_generation(&mut new, &old);
    assert_eq!(new["metadata"]["generation"], 2);
}

#[test]
fn validates_status_updates() {
    let mut old = created(pod());
    old["spec"]["restartPolicy"] = "Never".into();
    old["status"]["containerStatuses"] = json!([{"name": "a", "state": {"terminated": {"exitCode": 0}}}]);
    let mut new = old.clone();
    new["spec"]["nodeName"] = "elsewhere".into();
    new["metadata"]["labels"] = json!({"kept": "yes"});
    new["metadata"]["ownerReferences"] = json!([{"uid": "x"}]);
    new["status"] = json!({"phase": "Running", "containerStatuses": [{"name": "a", "state": {"running": {}}}]});
    pod_strategy().prepare_for_status_update(&mut new, &old);
    assert_eq!(new["spec"], old["spec"]);
    assert_eq!(new["metadata"]["labels"]["kept"], "yes");
    assert!(new["metadata"].get("ownerReferences").is_none());
    assert_eq!(new["status"]["qosClass"], "BestEffort");
    expect![[r#"
        status.containerStatuses[0].state: Forbidden: may not be transitioned to non-terminated state
    "#]]
    .assert_eq(&render(&pod_strategy().validate_status_update(&new, &old)));
}

#[test]
fn status_updates_validate_annotations() {
    let old = created(pod());
    let mut new = old.clone();
    new["metadata"]["annotations"] = json!({"controller.kubernetes.io/pod-deletion-cost": "x"});
    expect![[r#"
        metadata.annotations[controller.kubernetes.io/pod-deletion-cost]: Invalid value: "x": must be a 32bit integer
    "#]]
    .assert_eq(&render(&pod_strategy().validate_status_update(&new, &old)));
    let mut more = new.clone();
    more["metadata"]["annotations"]["example.com/a"] = "b".into();
    assert_eq!(render(&pod_strategy().validate_status_update(&more, &new)), "", "existing errors are ignored");
}

#[test]
fn validates_container_users_and_devices() {
    let mut old = pod();
    old["spec"]["containers"][0]["resources"] = json!({"limits": {"example.com/x": "1"}});
    let old = created(old);
    let mut new = old.clone();
    let devices = json!([
        {"name": "example.com/x", "resources": [{"resourceID": "1", "health": "Healthy"}, {"resourceID": "1", "health": "Odd"}]},
        {"name": "claim:a/b", "resources": []}]);
    let user = json!({"linux": {"uid": -1, "gid": 0}});
    new["status"]["containerStatuses"] = json!([{"name": "a", "user": user, "allocatedResourcesStatus": devices}]);
    new["status"]["ephemeralContainerStatuses"] = json!([{"name": "e", "allocatedResourcesStatus": devices}]);
    new["status"]["extendedResourceClaimStatus"] = json!({"resourceClaimName": "c", "requestMappings": [
        {"containerName": "a", "resourceName": "example.com/x", "requestName": "r"},
        {"containerName": "b", "resourceName": "example.com/x", "requestName": "r"}]});
    expect![[r#"
        status.extendedResourceClaimStatus.requestMappings[1].containerName: Invalid value: "b": must match the name of an entry in spec.initContainers.name or spec.containers.name
        status.containerStatuses[0].user.linux.uid: Invalid value: -1: must be between 0 and 4294967295, inclusive
        status.containerStatuses[0].allocatedResourcesStatus[0].resources[1].health: Unsupported value: "Odd": supported values: "Healthy", "Unhealthy", "Unknown"
        status.containerStatuses[0].allocatedResourcesStatus[0].resources[1].resourceID: Duplicate value: "1"
        status.containerStatuses[0].allocatedResourcesStatus[1].name: Invalid value: "claim:a/b": must match one of the container's resource claims in a format 'claim:<claimName>/<request>' or 'claim:<claimName>' if request is empty
        status.ephemeralContainerStatuses[0].allocatedResourcesStatus: Forbidden: must not be specified in container status
    "#]]
    .assert_eq(&render(&pod_strategy().validate_status_update(&new, &old)));
}

#[test]
fn validates_resizes() {
    let mut old = pod();
    old["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
    let old = created(old);
    let mut new = old.clone();
    new["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "2".into();
    new["spec"]["hostname"] = "ignored".into();
    pod_strategy().prepare_for_subresource_update("resize", &mut new, &old);
    pod_strategy().update_generation(&mut new, &old);
    assert_eq!(render(&pod_strategy().validate_subresource_update("resize", &new, &old)), "");
    assert_eq!(new["metadata"]["generation"], 2);
    assert!(new["spec"].get("hostname").is_none());
    new["spec"]["containers"][0]["resources"] = json!({});
    expect![[r#"
        spec: Invalid value: "Burstable": Pod QOS Class may not change as a result of resizing
        spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed
    "#]]
    .assert_eq(&render(&pod_strategy().validate_subresource_update("resize", &new, &old)));
    let resized = |change: &dyn Fn(&mut Value), expected: Expect| {
        let mut new = old.clone();
        change(&mut new["spec"]);
        pod_strategy().default(&mut new);
        pod_strategy().prepare_for_subresource_update("resize", &mut new, &old);
        expected.assert_eq(&render(&pod_strategy().validate_subresource_update("resize", &new, &old)));
    };
    resized(&|spec| spec["resources"] = json!({"requests": {"cpu": "2"}}), expect![""]);
    resized(
        &|spec| {
            let pages = json!({"cpu": "2", "hugepages-2Mi": "2Mi"});
            spec["resources"] = json!({"requests": pages, "limits": pages});
        },
        expect![[r#"
            spec: Forbidden: only cpu and memory resources are mutable at pod-level
        "#]],
    );
    let mut with_claims = old.clone();
    with_claims["spec"]["resourceClaims"] = json!([{"name": "a", "resourceClaimName": "b"}]);
    with_claims["spec"]["containers"][0]["resources"]["claims"] = json!([{"name": "a"}]);
    let mut new = with_claims.clone();
    new["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "2".into();
    expect![[r#"
        spec: Forbidden: only cpu and memory resources are mutable
    "#]]
    .assert_eq(&render(&pod_strategy().validate_subresource_update("resize", &new, &with_claims)));
    resized(
        &|spec| spec["containers"][0]["name"] = "b".into(),
        expect![[r#"
            spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize
        "#]],
    );
    resized(
        &|spec| spec["initContainers"] = json!([{"name": "b", "image": "x"}]),
        expect![[r#"
            spec.initContainers: Forbidden: initContainers may not be added or removed on resize
        "#]],
    );
    let mut invalid = old.clone();
    invalid["spec"]["nodeSelector"] = json!({"a": "-"});
    let mut new = invalid.clone();
    new["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "2".into();
    assert_eq!(
        render(&pod_strategy().validate_subresource_update("resize", &new, &invalid)),
        "",
        "existing errors are ignored"
    );
    new["spec"]["hostname"] = "x".into();
    expect![[r#"
        spec: Forbidden: only cpu and memory resources are mutable
    "#]]
    .assert_eq(&render(&pod_strategy().validate_subresource_update("resize", &new, &invalid)));
}

#[test]
fn warns_on_create() {
    let mut pod = pod();
    pod["metadata"]["name"] = "a.b".into();
    pod["spec"] = json!({
        "containers": [
            {"name": "a", "image": "nginx", "env": [{"name": "X", "value": "1"}, {"name": "X", "value": "2"}],
                "ports": [{"name": "p", "containerPort": 80}, {"name": "p", "containerPort": 80, "hostPort": 1}],
                "resources": {"limits": {"memory": "0.5"}}}],
        "nodeSelector": {"beta.kubernetes.io/os": "linux"},
        "topologySpreadConstraints": [{"topologyKey": "node-role.kubernetes.io/master"}],
        "imagePullSecrets": [{"name": "s"}, {"name": "s"}, {}],
        "hostAliases": [{"ip": "010.0.0.1"}],
        "volumes": [{"name": "v", "rbd": {}}, {"name": "w", "projected": {"sources": [{}, {"secret": {"name": "s",
            "items": [{"path": "a"}]}}, {"configMap": {"name": "m", "items": [{"path": "a/b"}]}}]}}],
    });
    expect![[r#"
        metadata.name: this is used in the Pod's hostname, which can result in surprising behavior; a DNS label is recommended: [must not contain dots]
        spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use "kubernetes.io/os" instead
        spec.topologySpreadConstraints[0].topologyKey: node-role.kubernetes.io/master is use "node-role.kubernetes.io/control-plane" instead
        spec.topologySpreadConstraints[0].labelSelector: a null labelSelector results in matching no pod
        spec.volumes[0].rbd: deprecated in v1.28, non-functional in v1.31+
        volume "w" (Projected) has no sources provided
        volume "w" (Projected): overlapping paths: "a/b" (ConfigMap "m") with "a" (Secret "s")
        spec.imagePullSecrets[1].name: duplicate name "s"
        spec.imagePullSecrets[2].name: invalid empty name ""
        spec.containers[0].resources.limits[memory]: fractional byte value "500m" is invalid, must be an integer
        spec.containers[0].env[1]: hides previous definition of "X", which may be dropped when using apply
        spec.containers[0].ports[1]: overlapping port definition with spec.containers[0].ports[0]
        spec.containers[0].ports[1]: duplicate port name "p" with spec.containers[0].ports[0], services and probes that select ports by name will use spec.containers[0].ports[0]
        spec.hostAliases[0].ip: non-standard IP address "010.0.0.1" is invalid: use "10.0.0.1"
    "#]]
    .assert_eq(&pod_strategy().warnings_on_create(&pod).iter().map(|text| format!("{text}\n")).collect::<String>());
}

#[test]
fn limits_the_number_of_warnings_and_errors() {
    let mut pod = pod();
    let files = vec![json!({"key": "k", "path": "a"}); 1000];
    pod["spec"]["volumes"] = json!([{"name": "c", "configMap": {"name": "c", "items": files}}]);
    pod["spec"]["containers"][0]["ports"] = vec![json!({"containerPort": 80}); 1000].into();
    assert!(pod_strategy().warnings_on_create(&pod).len() < 2000);
    let claims: Vec<Value> = (0..100).map(|index| json!({"name": format!("c{index}")})).collect();
    pod["spec"]["containers"][0]["resources"] = json!({"claims": claims});
    assert_eq!(pod_strategy().validate_create(&created(pod)).len(), 20);
}

/// Names are client-supplied and can be arbitrarily long.
#[test]
fn long_names_are_not_repeated_for_each_item() {
    const BYTES_MAX: usize = 2_000_000;
    let long = "x".repeat(100_000);
    let error_bytes = |pod: Value| render(&pod_strategy().validate_create(&created(pod))).len();
    let projected = |items: Vec<Value>| {
        let mut pod = pod();
        let source = json!({"configMap": {"name": long, "items": items}});
        pod["spec"]["volumes"] = json!([{"name": "v", "projected": {"sources": [source]}}]);
        pod
    };
    assert!(error_bytes(projected(vec![json!({"key": "k", "path": "a"}); 50])) < BYTES_MAX);
    let mut paths = vec![json!({"key": "k", "path": "a"}); 50];
    paths[0]["path"] = format!("a/{long}").into();
    assert!(pod_strategy().warnings_on_create(&projected(paths)).iter().map(String::len).sum::<usize>() < BYTES_MAX);

    let owner = |uid: usize| {
        let name = if uid == 0 { long.as_str() } else { "b" };
        json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid.to_string(), "controller": true})
    };
    let mut owned = pod();
    owned["metadata"]["ownerReferences"] = (0..50).map(owner).collect();
    assert!(error_bytes(owned) < BYTES_MAX);

    let claim = json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}});
    let volume = |number: usize| json!({"name": format!("v{number}"), "ephemeral": {"volumeClaimTemplate": claim}});
    let mut named = pod();
    named["metadata"]["name"] = long.as_str().into();
    named["spec"]["volumes"] = (0..50).map(volume).collect();
    assert!(error_bytes(named) < BYTES_MAX);

    let mut spread = pod();
    spread["metadata"]["labels"] = json!({"a": long});
    let constraint = json!({"topologyKey": "k", "labelSelector": {}, "matchLabelKeys": ["a"]});
    spread["spec"]["topologySpreadConstraints"] = vec![constraint; 50].into();
    assert!(created(spread).to_string().len() < BYTES_MAX);
}

#[test]
fn validates_legacy_volume_sources() {
    let volume = |source: Value, expected: Expect| {
        let mut volume = json!({"name": "v"});
        volume.as_object_mut().expect("fields").extend(source.as_object().expect("fields").clone());
        check_spec(json!({"volumes": [volume]}), expected);
    };
    volume(
        json!({"iscsi": {"targetPortal": "p", "iqn": "abc", "lun": 300}}),
        expect![[r#"
            spec.volumes[0].iscsi.iqn: Invalid value: "abc": must be valid format starting with iqn, eui, or naa
            spec.volumes[0].iscsi.lun: Invalid value: 300: must be between 0 and 255, inclusive
        "#]],
    );
    volume(
        json!({"azureDisk": {"diskName": "d", "diskURI": "abc", "kind": "Shared"}}),
        expect![[r#"
            spec.volumes[0].azureDisk.diskURI: Unsupported value: "abc": supported values: "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"
        "#]],
    );
    volume(
        json!({"quobyte": {"registry": "abc", "volume": "v"}}),
        expect![[r#"
            spec.volumes[0].quobyte.registry: Invalid value: "abc": must be a host:port pair or multiple pairs separated by commas
        "#]],
    );
    volume(
        json!({"flexVolume": {"driver": "d", "options": {"Kubernetes.io/serviceAccount.name": "x", "a/k8s.io": "y"}}}),
        expect![[r#"
            spec.volumes[0].flexVolume.options[Kubernetes.io/serviceAccount.name]: Invalid value: "Kubernetes.io/serviceAccount.name": kubernetes.io and k8s.io namespaces are reserved
        "#]],
    );
    let name = "iqn.2001-04.com.example:storage";
    volume(
        json!({"iscsi": {"targetPortal": "p".repeat(63), "iqn": name, "lun": 0, "initiatorName": name}}),
        expect![[r#"
            spec.volumes[0].name: Invalid value: "v": Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.
        "#]],
    );
    volume(
        json!({"emptyDir": {}, "downwardAPI": {}, "cephfs": {"monitors": ["m"]}}),
        expect![[r#"
            spec.volumes[0].cephFS: Forbidden: may not specify more than 1 volume type
            spec.volumes[0].downwarAPI: Forbidden: may not specify more than 1 volume type
        "#]],
    );
    volume(
        json!({"awsElasticBlockStore": {"volumeID": "d", "partition": 300}}),
        expect![[r#"
            spec.volumes[0].awsElasticBlockStore.partition: Invalid value: 300: must be between 1 and 255, inclusive
        "#]],
    );
    volume(
        json!({"gcePersistentDisk": {}}),
        expect![[r#"
            spec.volumes[0].persistentDisk.pdName: Required value
        "#]],
    );
}
