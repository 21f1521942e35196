//! A client that keeps writing, and the checks of what became of its writes.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::{Process, try_wait_for};

use crate::ha::host::{Host, IMAGE, TIMEOUT};

pub const AUDIT_POLICY: &str = r#"{"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "omitStages": ["RequestReceived"],
    "rules": [{"level": "Metadata", "verbs": ["create", "update", "patch", "delete"]}]}"#;

/// Creates ConfigMaps with one retry each, and notes the outcome. It also scales a ReplicaSet whose pods fit nowhere,
/// which keeps the controllers and the scheduler writing.
const WRITER: &str = r#"
call() { curl -s -o /dev/null -w '%{http_code}' -m 20 --cacert ca.crt --cert admin.crt --key admin.key "$@"; }
create() { call --json "{\"metadata\":{\"name\":\"load-$i\"}}" "https://$1/api/v1/namespaces/default/configmaps"; }
for i in $(seq 20000); do
    [ -e stop ] && break
    if [ "$(create "$1")" = 201 ] || { sleep 1; [[ "$(create "$1")" =~ 201|409 ]]; }
    then echo "load-$i" >>acknowledged; else echo "load-$i" >>failed; fi
    [ $((i % 4)) = 0 ] && call -m 2 -X PATCH -H 'Content-Type: application/merge-patch+json' \
        -d "{\"spec\":{\"replicas\":$((i / 4 % 2))}}" "https://$1/apis/apps/v1/namespaces/default/replicasets/load"
    sleep 0.1
done"#;

pub struct Load {
    writer: Process,
    dir: PathBuf,
}

impl Load {
    pub fn start(client: &Host, endpoint: &str) -> Result<Self> {
        let labels = json!({"app": "load"});
        let set = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "load"}, "spec": {
            "selector": {"matchLabels": labels.clone()},
            "template": {"metadata": {"labels": labels},
                "spec": {"nodeSelector": {"none": "none"}, "containers": [{"name": "c", "image": IMAGE}]}}}});
        client.prints(&format!("echo '{set}' | kubectl apply --validate=false -f - >/dev/null"), "")?;
        let mut command = client.machine.command("bash");
        let writer = client.machine.spawn("load", command.args(["-c", WRITER, "load", endpoint]))?;
        let load = Self { writer, dir: client.machine.dir().to_owned() };
        load.wait_for_writes()?;
        Ok(load)
    }

    /// Waits until writes that began after the call are acknowledged.
    pub fn wait_for_writes(&self) -> Result<()> {
        let before = self.names("acknowledged").len();
        try_wait_for("acknowledged writes", TIMEOUT, || self.names("acknowledged").len() >= before + 2)
    }

    /// Returns the writes that failed twice.
    pub fn failed(&self) -> BTreeSet<String> {
        self.names("failed")
    }

    /// Stops writing, and fails if an acknowledged write is missing.
    pub fn finish(mut self, client: &Host) -> Result<()> {
        client.sh("touch stop")?;
        self.writer.wait(TIMEOUT)?;
        client.prints("kubectl get configmaps -o name | cut -d/ -f2 >stored", "")?;
        let acknowledged = self.names("acknowledged");
        let stored = self.names("stored");
        println!("{} writes were acknowledged, {} failed twice", acknowledged.len(), self.failed().len());
        ensure!(acknowledged.is_subset(&stored), "lost: {:?}", acknowledged.difference(&stored));
        Ok(())
    }

    fn names(&self, file: &str) -> BTreeSet<String> {
        std::fs::read_to_string(self.dir.join(file)).unwrap_or_default().lines().map(str::to_owned).collect()
    }
}

/// Takes each control plane's audit log, and fails if its controllers or its scheduler even tried to write while another
/// had the last write of their Lease. Returns the number of terms in which the controllers wrote.
pub fn check_leaders(logs: &[String]) -> Result<usize> {
    let mut events = Vec::new();
    for (server, log) in logs.iter().enumerate() {
        // A power cut may tear a line.
        for event in log.lines().filter_map(|line| coracle_json::from_str::<Value>(line).ok()) {
            let time: jiff::Timestamp = event["requestReceivedTimestamp"].as_str().context("no time")?.parse()?;
            events.push((time, server, event));
        }
    }
    events.sort_by_key(|(time, ..)| *time);
    let mut terms = 0;
    for component in ["kube-scheduler", "kube-controller-manager"] {
        let mut holder = None;
        let mut actor = None;
        terms = 0;
        for (_, server, event) in events.iter().filter(|(.., event)| event["userAgent"] == component) {
            if event["objectRef"]["resource"] == "leases" && event["objectRef"]["name"] == component {
                let succeeded = event["responseStatus"]["code"].as_u64().is_some_and(|code| code < 300);
                holder = if succeeded { Some(server) } else { holder };
                continue;
            }
            // The holder's own record may have been lost with its power, but then nothing after it survived either.
            ensure!(holder == Some(server), "c{server} acted as {component} while {holder:?} led: {event}");
            terms += usize::from(actor.replace(server) != Some(server));
        }
    }
    Ok(terms)
}

#[test]
fn the_check_finds_a_second_leader() {
    let event = |second: u32, resource: &str| {
        let event = json!({"requestReceivedTimestamp": format!("2026-01-01T00:00:0{second}Z"),
            "userAgent": "kube-controller-manager", "responseStatus": {"code": 200},
            "objectRef": {"resource": resource, "name": "kube-controller-manager"}});
        format!("{event}\n")
    };
    let logs = |last| [event(1, "leases") + &event(last, "pods"), event(3, "leases") + &event(4, "pods")];
    assert_eq!(check_leaders(&logs(2)).expect("one after the other"), 2);
    assert!(check_leaders(&logs(5)).is_err());
}
