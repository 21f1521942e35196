//! A cluster with an edited object of every kind, and a StatefulSet with data on three nodes, is backed up once. Then it
//! suffers each damage that the manual lists, is restored, and is compared field by field and byte by byte.
//! CI runs one damage, and the gate runs all.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use coracle_json::Value;
use coracle_testkit::{Lab, runs_all_modes};

use crate::cluster::host::{self, Host};

const ORDER: &str =
    "---\n{apiVersion: example.com/v1, kind: Order, metadata: {name: a, namespace: shop}, spec: {item: rope}}";
const OBJECTS: &str = "-f kinds.yaml -f order.yaml";
const RESTORE: &str = "coracle restore all --data-dir data";
const FROM: &str = "init --foreground --from all";
const READY: &str = "Ready after";
/// Prints the content and the attributes of the files in the current directory.
const FILES: &str = r#"sha256sum rows; stat -c "%n %a %u:%g %h %s %Y" rows second link; readlink link"#;

/// The value of each field, by the object's kind and name, and the field's path.
type Fields = BTreeMap<String, String>;

/// What the backup holds.
struct Saved {
    fields: Fields,
    files: String,
    nodes: String,
    join: String,
}

#[test]
fn every_damage_in_the_manual_is_repaired() -> Result<()> {
    let lab = Lab::new()?;
    let names = ["new", "first", "second", "third", "later"];
    let mut hosts = names.iter().map(|name| Host::new(&lab, name)).collect::<Result<Vec<_>>>()?;
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario(hosts: &mut Vec<Host>) -> Result<()> {
    let [new, first, second, third, later] = hosts.as_mut_slice() else { unreachable!("five machines") };
    let saved = set_up(first, [second, third])?;
    first.sh(&format!("cp all *.yaml {}", new.machine.dir().display()))?;
    // The first file is newer than the backup, and the second is lost if the container restarts.
    first.sh(&in_replicas("touch newer /running"))?;

    if !runs_all_modes() {
        return the_control_plane_is_lost(first, &saved);
    }

    the_store_is_lost(first, &saved).context("a lost store")?;
    the_keys_are_lost(first, &saved).context("lost keys")?;
    the_control_plane_is_lost(first, &saved).context("a lost control plane")?;
    objects_go_back_in_time(first, later, &saved).context("going back in time")?;
    a_disk_and_a_worker_are_lost(first, second, third, &saved).context("lost volumes")?;
    the_namespace_is_deleted(first, &saved).context("a deleted namespace")?;

    hosts.truncate(1);
    all_machines_are_gone(&mut hosts[0], saved).context("a new machine")
}

fn set_up(first: &mut Host, mut workers: [&mut Host; 2]) -> Result<Saved> {
    let init = format!("init --foreground --control-plane-endpoint {}", first.machine.address());
    let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)? + " --foreground";
    first.load_image()?;
    for worker in &mut workers {
        worker.start(&join, READY)?;
        worker.load_image()?;
    }
    workers[0].sh("coracle volume create --data-dir data notes; echo kept >data/engine/volumes/notes/_data/file")?;

    let request = first.sh("openssl req -new -key data/pki/admin.key -subj /CN=a | base64 -w0")?;
    std::fs::write(first.machine.dir().join("kinds.yaml"), include_str!("kinds.yaml").replace("REQUEST", &request))?;
    std::fs::write(first.machine.dir().join("order.yaml"), ORDER)?;
    // Some objects are rejected until admission has seen others.
    first
        .prints(&format!("kubectl apply --server-side --force-conflicts --validate=false {OBJECTS} >/dev/null"), "")?;
    first.prints("kubectl -n shop get quota low -o jsonpath='{.status.used.pods}'", "0")?;
    first.sh(&format!(
        r#"kubectl annotate {OBJECTS} edited=yes; kubectl -n shop scale deployment/limited --replicas 3
           kubectl -n shop patch order a --subresource status --type merge -p '{{"status": {{"paid": true}}}}'"#
    ))?;
    first.prints(&in_replicas("true"), "")?;
    first.sh(&in_replicas(
        "head -c 300000 /dev/urandom >rows; chown 70:71 rows; chmod 640 rows; ln rows second; ln -s rows link",
    ))?;

    let fields = read_fields(first)?;
    for kind in first.sh("kubectl api-resources --verbs create,list --no-headers | awk '{print $NF}'")?.lines() {
        ensure!(
            kind == "Event" || fields.keys().any(|key| key.starts_with(&format!("{kind} "))),
            "add a {kind} to kinds.yaml"
        );
    }
    first.sh("coracle backup --data-dir data --volumes --images all")?;
    Ok(Saved { fields, files: first.sh(&in_replicas(FILES))?, nodes: nodes_of_replicas(first)?, join })
}

fn the_store_is_lost(first: &mut Host, saved: &Saved) -> Result<()> {
    first.stop()?;
    first.sh(&format!("rm -r data/store; {RESTORE} --replace"))?;
    first.start("init --foreground", READY)?;
    saved.compare(first)?;
    ensure_count(first, "/running", 3)
}

fn the_keys_are_lost(first: &mut Host, saved: &Saved) -> Result<()> {
    first.stop()?;
    first.sh("rm data/pki/*.key; coracle reset --keep-engine=false --yes --keep-volumes --now --data-dir data")?;
    first.start(FROM, READY)?;
    saved.compare(first)?;
    ensure_count(first, "newer", 3)
}

fn the_control_plane_is_lost(first: &mut Host, saved: &Saved) -> Result<()> {
    first.process()?.stop("KILL")?;
    first.machine.power_off()?;
    first.machine.power_on()?;
    first.sh("rm -r data")?;
    let output = first.start(FROM, READY)?;

    // The workers' volumes are newer. The restore fails until it can reach all nodes.
    ensure!(output.contains("--volumes --prefer-backup=shop/data-db-"), "{output}");
    first.prints(&format!("{RESTORE} --volumes --prefer-backup >/dev/null"), "")?;

    saved.compare(first)?;
    ensure!(nodes_of_replicas(first)? == saved.nodes);
    ensure_count(first, "newer", 2)?;
    ensure_count(first, "/running", 2)
}

fn objects_go_back_in_time(first: &mut Host, later: &mut Host, saved: &Saved) -> Result<()> {
    later.start(&saved.join, READY)?;
    later.load_image()?;
    first.sh(&format!("kubectl label node later disk=ssd; kubectl annotate --overwrite {OBJECTS} edited=again"))?;
    first.stop()?;
    let output = first.sh(&format!("{RESTORE} --replace"))?;
    first.start("init --foreground", READY)?;

    ensure!(output.contains("Node later joined after the backup, and stays"), "{output}");
    first.prints("kubectl get nodes -l disk=ssd -o name", "node/later")?;

    // A Lease does not go back in time.
    first.prints("kubectl -n shop get lease a -o jsonpath='{.metadata.annotations.edited}'", "again")?;
    first.sh("kubectl -n shop annotate --overwrite lease a edited=yes")?;
    saved.compare(first)?;
    ensure_count(first, "/running", 2)
}

fn a_disk_and_a_worker_are_lost(first: &Host, second: &Host, third: &mut Host, saved: &Saved) -> Result<()> {
    first.sh(&in_replicas("touch newer"))?;
    second.sh("rm -r data/volumes/* data/engine/volumes/notes")?;
    third.stop()?;
    first.fails(&format!("{RESTORE} --volumes --prefer-backup"), "node third: ")?;
    second.prints("cat data/engine/volumes/notes/_data/file", "kept")?;

    third.machine.power_off()?;
    first.sh("kubectl delete node third; kubectl cordon later")?;
    first.fails(&format!("{RESTORE} --volumes --prefer-backup"), "its pod can run on no node")?;
    first.sh("kubectl uncordon later; kubectl -n shop delete pods -l app=db")?;
    first.prints("kubectl get node later -o jsonpath='{.spec.taints}'", "")?;
    first.sh(&format!("{RESTORE} --volumes --prefer-backup --images"))?;

    saved.compare(first)?;
    ensure_count(first, "newer", 1)
}

fn the_namespace_is_deleted(first: &Host, saved: &Saved) -> Result<()> {
    // The earlier restores have retained the volumes, because the namespace has a custom resource.
    let policy = r#"{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}"#;
    first.sh(&format!("kubectl patch $(kubectl get pv -o name | grep /pvc-) -p '{policy}'"))?;
    first.sh("kubectl delete namespace shop; kubectl delete -f kinds.yaml -l needed")?;
    first.sh(&format!("{RESTORE} --namespace shop"))?;

    saved.compare(first)?;
    ensure!(nodes_of_replicas(first)? == saved.nodes.replace("third", "later"));
    first.prints("kubectl -n shop get pods -l app=limited -o name | wc -l", "1")?;
    let again = first.sh(&format!("{RESTORE} --namespace shop"))?;
    ensure!(again.contains("created 0 objects and restored 0 volumes") && !again.contains("differs"), "{again}");
    Ok(())
}

fn all_machines_are_gone(new: &mut Host, mut saved: Saved) -> Result<()> {
    new.start("up --from all", READY)?;

    saved.fields.retain(|key, _| !key.contains(" second."));
    saved.compare_objects(new)?;
    // Only one replica can run here.
    new.prints(&format!("for n in 0 1 2; do (cd data/volumes/*_data-db-$n; {FILES}); done"), &saved.files)?;
    new.prints("cat data/engine/volumes/notes/_data/file", "kept")
}

impl Saved {
    fn compare(&self, host: &Host) -> Result<()> {
        host.prints(&in_replicas(FILES), &self.files)?;
        self.compare_objects(host)
    }

    fn compare_objects(&self, host: &Host) -> Result<()> {
        let found = read_fields(host)?;
        let changed = self.fields.keys().chain(found.keys()).filter(|key| self.fields.get(*key) != found.get(*key));
        let changes =
            Vec::from_iter(changed.map(|key| format!("{key}: {:?} became {:?}", self.fields.get(key), found.get(key))));
        ensure!(changes.is_empty(), "{}", changes.join("\n"));
        Ok(())
    }
}

fn read_fields(host: &Host) -> Result<Fields> {
    let list: Value = coracle_json::from_str(&host.sh(&format!("kubectl get {OBJECTS} --ignore-not-found -o json"))?)?;
    let mut fields = Fields::new();
    for object in list["items"].as_array().context("no list")? {
        let [kind, name] = [&object["kind"], &object["metadata"]["name"]].map(|text| text.as_str().unwrap_or_default());
        flatten(format!("{kind} {name}"), object, &mut fields);
    }

    // What the server assigns, and what controllers report.
    let volatile = [
        ".uid",
        "controller-uid",
        ".resourceVersion",
        ".generation",
        ".creationTimestamp",
        "/volume-requests",
        "/volume-results",
        "/restored-pods",
    ];
    fields.retain(|key, _| !volatile.iter().any(|end| key.ends_with(end)));
    fields.retain(|key, _| !key.contains(".status") || key.starts_with("Order "));
    Ok(fields)
}

fn flatten(path: String, value: &Value, fields: &mut Fields) {
    if let Some(members) = value.as_object().filter(|members| !members.is_empty()) {
        members.iter().for_each(|(name, member)| flatten(format!("{path}.{name}"), member, fields));
    } else if let Some(elements) = value.as_array().filter(|elements| !elements.is_empty()) {
        elements.iter().enumerate().for_each(|(index, element)| flatten(format!("{path}[{index}]"), element, fields));
    } else {
        fields.insert(path, value.to_string());
    }
}

fn in_replicas(script: &str) -> String {
    format!("for n in 0 1 2; do coracle kubectl -n shop exec db-$n -- sh -ec 'cd /data; {script}'; done")
}

fn nodes_of_replicas(host: &Host) -> Result<String> {
    host.sh("kubectl -n shop get pods -l app=db -o jsonpath='{.items[*].spec.nodeName}'")
}

/// Checks how many replicas have a file.
fn ensure_count(host: &Host, file: &str, expected: usize) -> Result<()> {
    host.prints(&format!("{} | wc -l", in_replicas(&format!("ls {file} 2>/dev/null || true"))), &expected.to_string())
}
