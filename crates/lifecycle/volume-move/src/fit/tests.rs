//! Whether the PVC `data-db-3` can move from the node `a` to `b`, with various users.

use super::*;
use crate::workload::users_among;

const HOST_NAME: &str = "kubernetes.io/hostname";

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"namespace": "shop", "name": name, "uid": name}, "spec": spec})
}

fn spec(claims: &[&str], cpu: &str) -> Value {
    let volumes =
        Vec::from_iter(claims.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})));
    json!({"volumes": volumes, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]})
}

fn running(name: &str, claims: &[&str], cpu: &str) -> Value {
    let mut pod = object("Pod", name, &spec(claims, cpu));
    pod["spec"]["nodeName"] = json!("a");
    pod
}

#[track_caller]
fn check(config: &Config, objects: &[Value], expected: Option<&str>) {
    let mut cluster = objects.to_vec();
    for name in ["a", "b"] {
        let metadata = json!({"name": name, "labels": {HOST_NAME: name}});
        let status = json!({"allocatable": {"pods": "9", "cpu": "3"}});
        cluster.push(json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status}));
    }
    for name in ["media", "data-db-3"] {
        let mut claim = object("PersistentVolumeClaim", name, &json!({"volumeName": name}));
        claim["metadata"]["annotations"] = json!({"pv.kubernetes.io/bind-completed": "yes"});
        let mut volume = object("PersistentVolume", name, &json!({"claimRef": {"namespace": "shop", "name": name}}));
        volume["metadata"] =
            json!({"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": coracle_provisioner::PROVISIONER}});
        coracle_backup::move_to(&mut volume, Path::new(&format!("/{name}_")), "a");
        cluster.extend([claim, volume]);
    }

    let moved = Vec::from_iter(cluster.last().cloned());
    let fit = Fit::new(config, cluster.clone(), moved, &users_among(&cluster)).expect("valid");
    let found = fit.obstacle("b").expect("valid");
    assert!(expected.map_or(found.is_none(), |part| found.iter().any(|it| it.contains(part))), "{found:?}");
}

#[test]
fn the_pods_that_run_must_fit_together_with_all_their_volumes() {
    let config = &Config::default();
    let db = running("db", &["data-db-3"], "2");
    check(config, &[db.clone(), running("small", &["data-db-3"], "1")], None);
    check(config, &[db, running("large", &["data-db-3"], "2")], Some("pod shop/large: Insufficient cpu"));
    check(config, &[running("db", &["data-db-3", "media"], "1")], Some("PersistentVolume's node affinity"));
}

#[test]
fn a_workload_without_pods_counts_unless_it_has_ended() {
    let config = &Config::default();
    let tied = json!({"template": {"spec": spec(&["data-db-3", "media"], "1")}});
    check(config, &[object("Deployment", "web", &tied)], Some("Deployment shop/web"));
    check(config, &[object("CronJob", "dump", &json!({"jobTemplate": {"spec": tied}}))], Some("CronJob shop/dump"));

    let set = json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}}], "template": {"spec": spec(&[], "4")}});
    check(config, &[object("StatefulSet", "db", &set)], Some("StatefulSet shop/db: Insufficient cpu"));

    let mut job = object("Job", "dump", &tied);
    job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    let standby = object("Deployment", "standby", &json!({"template": {"spec": spec(&["data-db-3"], "2")}}));
    check(config, &[job, standby, running("db", &["data-db-3"], "2")], None);
}

#[test]
fn the_profile_of_the_cluster_decides() {
    let term = json!({"matchExpressions": [{"key": HOST_NAME, "operator": "In", "values": ["a"]}]});
    let args =
        json!({"addedAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});
    let config = Config::parse(&json!({"profiles": [{"pluginConfig": [{"name": "NodeAffinity", "args": args}]}]}));
    check(&config.expect("valid"), &[running("db", &["data-db-3"], "1")], Some("affinity"));
}
