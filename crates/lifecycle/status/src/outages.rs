//! The table of outages. Each row breaks one thing of a healthy cluster, and names the code and the cause to expect.
//!
//! The rows here are about what a reader finds. Those that need a real node are in `outages.sh` of the host tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coracle_api_types::k8s_openapi::api::coordination::v1::Lease;
use coracle_client::{Body, Client, Transport, TransportError, full_body};
use coracle_problems::Code;
use http::{Request, Response};
use jiff::Timestamp;

use crate::Verdict::{self, Broken, Healthy, Unknown};
use crate::{Certificate, EtcdMember, NodeStatus, Status, leaders, processes, read};

const HOST_ROWS: &str = include_str!("../../../coracle/tests/host/laptop/outages.sh");
const MANUAL: &str = include_str!("../../../../docs/guides/status.md");

const LOOPS: &str = "/api/v1/nodes/c1/proxy/healthz/syncloop";
const NODE: &str = "/api/v1/nodes/c1/proxy/healthz/self-test";
const PLANE: &str = coracle_problems::CONTROL_PLANE_PATH;
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const NAMESPACES: &str = "/api/v1/namespaces";
const UNFINISHED: &str = r#"{"metadata": {}, "items": [{"metadata": {"name": "shop"}, "status": {"conditions": [{"type": "RestoreUnfinished", "status": "True"}]}}]}"#;
const RETAINED: &str = r#"{"metadata": {}, "items": [{"metadata": {"name": "pv-1"}, "spec": {"persistentVolumeReclaimPolicy": "Retain"}}]}"#;
/// In place of a status code.
const HANGS: u16 = 0;
const GOOD: &str = r#"{"problems": [], "warnings": [], "all": []}"#;

type Row = (fn(&mut Cluster), Verdict, Code, &'static str);

const ROWS: &[Row] = &[
    (|it| it.status.nodes[0].ready = false, Broken, Code::NodeNotReady, "node c1 is not Ready"),
    (|it| it.status.nodes[0].pressures = vec!["PIDPressure".into()], Healthy, Code::NodePressure, "c1 has PIDPressure"),
    (Cluster::switch_off_drained_node, Healthy, Code::NodeUnreachable, "on node w1"),
    (Cluster::lose_certificate, Broken, Code::NodeUnreachable, "certificate expired"),
    (|it| it.status.certificates[0].expires = None, Healthy, Code::CertificateExpired, "ca is damaged"),
    (|it| it.respond(LOOPS, 503, "refused"), Broken, Code::NodeUnreachable, "on node c1, the kubelet does not"),
    (|it| it.respond(LOOPS, HANGS, ""), Broken, Code::NodeUnreachable, "timed out"),
    (|it| it.respond(NODE, HANGS, ""), Broken, Code::NodeUnreachable, "timed out"),
    (|it| it.respond(NODE, 200, "{}"), Broken, Code::NodeUnreachable, "missing field"),
    (|it| it.respond(LOOPS, 403, ""), Unknown, Code::NotChecked, "no right to get nodes/proxy"),
    (|it| it.respond(NODE, 404, ""), Unknown, Code::NotChecked, "has no probes"),
    (|it| it.status.nodes[0].coracle_version = None, Unknown, Code::NotChecked, "1 of the nodes"),
    (|it| it.respond("/readyz", 500, ""), Broken, Code::ApiServerDown, "https://a is not ready"),
    (|it| it.respond("/readyz", HANGS, ""), Broken, Code::ApiServerDown, "https://a is not ready"),
    (|it| it.respond(PLANE, HANGS, ""), Broken, Code::ApiServerDown, "timed out"),
    (|it| it.respond(PLANE, 404, ""), Unknown, Code::NotChecked, "on API server https://a"),
    (|it| it.respond("/version", 200, r#"{"minor": "37"}"#), Healthy, Code::VersionsDiffer, "1.37 at https://a"),
    (|it| it.leases = vec![lease("")], Broken, Code::NoLeader, "kube-scheduler has no leader"),
    (|it| it.leases = vec![lease("next_1")], Broken, Code::NoLeader, "next does not renew"),
    (|it| it.leases.clear(), Unknown, Code::NotChecked, "kube-scheduler was not seen to run"),
    (|it| it.status.certificates[0].expires = Some(Timestamp::MIN), Broken, Code::CertificateExpired, "ca has"),
    (|it| it.status.etcd_members[1].errors = vec!["NOSPACE".into()], Broken, Code::EtcdFailing, "c2 (2): NOSPACE"),
    (|it| it.status.etcd_members.truncate(2), Healthy, Code::EtcdAtRisk, "the next failure"),
    (|it| it.settings = Ok(vec!["--event-ttl".into()]), Healthy, Code::SettingsDiffer, "--event-ttl"),
    (|it| it.settings = Err(anyhow::anyhow!("no response")), Unknown, Code::NotChecked, "not compared"),
    (|it| it.respond(NAMESPACES, 200, UNFINISHED), Healthy, Code::RestoreUnfinished, "missing: shop"),
    (|it| it.respond(VOLUMES, 200, RETAINED), Healthy, Code::VolumesRetained, "PersistentVolumes: pv-1"),
    (Cluster::lose_control_plane, Broken, Code::NodeNotReady, "node c1 is not Ready"),
];

/// The status code and the body for each path.
struct Responses(BTreeMap<&'static str, (u16, String)>);

#[async_trait::async_trait]
impl Transport for Responses {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        match self.0.get(request.uri().path()).cloned().unwrap_or((404, String::new())) {
            (HANGS, _) => std::future::pending().await,
            (code, body) => Ok(Response::builder().status(code).body(full_body(body)).expect("a response")),
        }
    }
}

/// Has two API servers, of which the rows break the first. Its scheduler runs on another machine.
struct Cluster {
    status: Status,
    responses: Responses,
    leases: Vec<Lease>,
    settings: anyhow::Result<Vec<String>>,
}

impl Cluster {
    fn healthy() -> Self {
        let member = |number: u8| EtcdMember {
            name: format!("c{number}"),
            id: number.to_string(),
            url: String::new(),
            role: "follower",
            votes: true,
            version: None,
            size_bytes: None,
            errors: Vec::new(),
        };
        let status = Status {
            nodes: vec![node("c1")],
            etcd_members: (1..=3).map(member).collect(),
            certificates: vec![Certificate { name: "ca".to_owned(), expires: Some(Timestamp::MAX) }],
            ..Status::default()
        };

        let renewed = coracle_json::json!({"metadata": {}, "items": [lease("next_1")]}).to_string();
        let bodies = [
            (LOOPS, "ok"),
            (NODE, GOOD),
            (PLANE, GOOD),
            (LEASES, &renewed),
            ("/readyz", "ok"),
            ("/version", r#"{"minor": "36"}"#),
            ("/api/v1/componentstatuses/controller-manager", r#"{"conditions": [{"status": "True"}]}"#),
        ];
        let responses = Responses(bodies.map(|(path, body)| (path, (200, body.to_owned()))).into());
        Self { status, responses, leases: vec![lease("first_1")], settings: Ok(Vec::new()) }
    }

    fn respond(&mut self, path: &'static str, code: u16, body: &str) {
        self.responses.0.insert(path, (code, body.to_owned()));
    }

    fn lose_control_plane(&mut self) {
        self.status.nodes.extend(["c2", "c3"].map(node));
        self.respond(LOOPS, HANGS, "");
    }

    fn switch_off_drained_node(&mut self) {
        self.status.nodes.push(NodeStatus { control_plane: false, cordoned: true, ..node("w1") });
        self.respond("/api/v1/nodes/w1/proxy/healthz/syncloop", HANGS, "");
    }

    fn lose_certificate(&mut self) {
        self.status.nodes[0].ready = false;
        self.respond(LOOPS, 503, "invalid peer certificate: certificate expired");
    }

    async fn status(self) -> Status {
        let [first, second] = [self.responses, Self::healthy().responses].map(|it| Client::new(Arc::new(it), "test"));
        let mut status = self.status;
        status.leaders = self.leases.iter().filter_map(leaders::leader).collect();
        status.findings = processes::ask_nodes(&first, &status.nodes).await;
        status.findings.extend(leaders::problems(&first, &self.leases).await);
        status.findings.extend(read::settings_problems(self.settings));
        status.findings.extend(crate::restores::problems(&first).await);

        for (client, url) in [(first, "https://a"), (second, "https://b")] {
            let (server, problems) = processes::ask_server(client, url.to_owned(), false).await;
            status.api_servers.push(server);
            status.findings.extend(problems);
        }
        status.findings.extend(read::certificate_problems(&status.certificates, false, Timestamp::UNIX_EPOCH));
        status.judge(true)
    }
}

fn node(name: &str) -> NodeStatus {
    let coracle_version = Some("0.8.0".to_owned());
    NodeStatus { name: name.to_owned(), ready: true, control_plane: true, coracle_version, ..NodeStatus::default() }
}

fn lease(identity: &str) -> Lease {
    let mut lease = Lease::default();
    lease.metadata.name = Some("kube-scheduler".to_owned());
    lease.spec.get_or_insert_default().holder_identity = Some(identity.to_owned());
    lease
}

#[tokio::test(start_paused = true)]
async fn each_outage_changes_the_verdict_and_is_named() {
    let status = Cluster::healthy().status().await;
    assert_eq!((status.verdict, status.findings), (Healthy, Vec::new()));

    for (outage, verdict, code, cause) in ROWS {
        let mut cluster = Cluster::healthy();
        outage(&mut cluster);
        let status = cluster.status().await;

        let is_named = status.findings.iter().any(|it| it.is(*code) && it.to_string().contains(cause));
        assert!(is_named, "{code:?} with {cause:?} is not among {:#?}", status.findings);
        assert_eq!((status.verdict, status.healthy), (*verdict, *verdict != Broken), "{cause}");
    }
}

#[tokio::test]
async fn a_worker_whose_process_is_gone_is_broken() {
    let problems = processes::ask_local_node("/nonexistent/control.sock".into(), "a").await;
    assert!(matches!(&problems[..], [only] if only.is(Code::NodeUnreachable) && only.node == "a"), "{problems:?}");
}

#[tokio::test(start_paused = true)]
async fn a_server_that_refuses_the_user_is_not_down() {
    for (code, verdict) in [(403, Unknown), (500, Broken)] {
        let mut cluster = Cluster::healthy();
        cluster.respond(LEASES, code, "");
        let client = Client::new(Arc::new(cluster.responses), "test");
        let error = anyhow::Error::new(client.get(LEASES).await.expect_err("a failure")).context("cannot read");

        let status = Status::default().judge_api_only(Some(&error), None);
        assert_eq!((status.verdict, status.healthy), (verdict, false), "{code}");
    }
}

#[test]
fn each_code_has_an_outage_and_is_in_the_manual() {
    for code in Code::ALL {
        let name = code.name();
        let has_host_row = ["reports", "finds"].iter().any(|verb| HOST_ROWS.contains(&format!("\n  {verb} {name} ")));
        let has_row = has_host_row || ROWS.iter().any(|row| row.2 == *code);
        assert!(has_row, "{name} needs a row, here or in outages.sh");
        assert!(MANUAL.contains(&format!("`{name}`")), "{name} is not in the manual");
    }
}
