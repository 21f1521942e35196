//! `why` on one cluster that has every mistake of `cases.txt`, and a healthy twin of each.

use std::collections::HashSet;
use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Result, ensure};
use base64::Engine as _;
use coracle_api_meta::ObjectExt as _;
use coracle_client::WriteParams;
use coracle_fake_api::cases::{self, Case};
use coracle_insight::{State, Verdict, explain, graph, survey};
use coracle_json::{Value, json};
use coracle_kubectl::{Connection, Discovery, Flags};
use coracle_pki::{Authority, LeafParams};
use coracle_testkit::{
    BUSYBOX, Cluster, ImageSpec, Options, Registry, busybox_files, coracle_binary, isolated_command, try_wait_for,
    write_layout,
};
use jiff::{SignedDuration, Timestamp};

const CASES: &str = include_str!("cases.txt");
const IMAGE: &str = "example.test/busybox:1";
/// It has a web server and no other program.
const DISTROLESS: &str = "example.test/distroless:1";
const TIMEOUT: Duration = Duration::from_secs(300);

/// Asks through the library, because starting the binary for each question would cost more than the cluster does.
struct Asker {
    runtime: tokio::runtime::Runtime,
    connection: Connection,
    discovery: Discovery,
}

#[test]
fn names_the_cause_of_each_mistake_and_passes_its_twin() -> Result<()> {
    coracle_testkit::enter_private_host();
    let cluster = Cluster::start(Options { binary: coracle_binary().into(), ..Options::default() })?;
    let distroless =
        ImageSpec { files: vec![("httpd".to_owned(), std::fs::read(BUSYBOX)?, 0o755)], ..ImageSpec::default() };
    for (name, files) in [(IMAGE, busybox_files()?), (DISTROLESS, distroless)] {
        let layout = cluster.scratch().join(name.replace(['/', ':'], "-"));
        write_layout(&layout, name, &files)?;
        cluster.load_image(&layout)?;
    }
    let open = Registry::start()?;
    let locked = Registry::start_locked()?;
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let mut words = vec![
        ("SLEEP", r#"name: a, image: "IMAGE", command: [sleep, "9999"]"#.to_owned()),
        ("SERVE", r#"name: a, image: "IMAGE", command: [httpd, -f, -p, "8080", -h, /etc]"#.to_owned()),
        ("{SH ", r#"{name: a, image: "IMAGE", command: [sh, -c, "#.to_owned()),
        ("IMAGE", IMAGE.to_owned()),
        ("DISTROLESS", DISTROLESS.to_owned()),
        ("OPEN_REGISTRY", open.image("app:absent")),
        ("LOCKED_REGISTRY", locked.image("app:1")),
        ("SILENT_REGISTRY", format!("{}/app:1", silent.local_addr()?)),
    ];
    words.extend(key_pairs()?);
    let (broken, objects) = cases::read(CASES, "broken", &words);
    let (fine, twins) = cases::read(CASES, "fine", &words);
    ensure!(broken.len() >= 50, "only {} cases", broken.len());
    let asker = Asker::new(&cluster)?;
    try_wait_for("a new cluster without problems", TIMEOUT, || expect(&cluster, "why -A --exit-code", 0, &[]))?;

    // The slow pull times out, so it is asked about before the other pods keep the node busy.
    let (early, late): (Vec<&Value>, _) =
        objects.iter().partition(|it| it.kind() == "Namespace" || it.name() == "slow-pull");
    early.into_iter().try_for_each(|object| asker.create(object))?;
    let (early, broken): (Vec<Case>, _) = broken.into_iter().partition(|case| case.object == "pod/slow-pull");
    try_wait_for("the slow pull", TIMEOUT, || asker.judge(&early[0], true))?;
    late.into_iter().chain(&twins).try_for_each(|object| asker.create(object))?;

    // One survey examines all twins in `fine`, so only the first of each kind there gets a question of its own.
    let mut kinds = HashSet::new();
    let fine = fine.iter().filter(|it| kinds.insert((&it.namespace, it.object.split('/').next())));
    let left = broken.iter().map(|it| (it, true)).chain(fine.map(|it| (it, false)));
    // One case at a time, so that waiting costs one question and not all of them.
    let start = std::time::Instant::now();
    let mut failures = Vec::new();
    for (case, is_broken) in left {
        let what = format!("{} in {}", case.object, case.namespace);
        failures.extend(
            try_wait_for(&what, TIMEOUT.saturating_sub(start.elapsed()), || asker.judge(case, is_broken)).err(),
        );
    }
    ensure!(failures.is_empty(), "{}", failures.iter().map(|error| format!("{error}\n")).collect::<String>());

    try_wait_for("healthy twins", TIMEOUT, || asker.passes_all_twins())?;
    lists_root_causes(&cluster)?;
    draws_the_broken_link(&asker)?;
    says_what_it_may_not_check(&cluster)?;
    traces_to_the_listener(&cluster)?;
    copies_files(&cluster)
}

/// The twins have the changes that `why` suggests for manifests. This script runs the commands that it suggests.
#[test]
fn each_command_that_it_suggests_ends_the_problem() -> Result<()> {
    coracle_testkit::enter_private_host();
    let cluster = Cluster::start(Options { binary: coracle_binary().into(), ..Options::default() })?;
    let layout = cluster.scratch().join("busybox");
    write_layout(&layout, IMAGE, &busybox_files()?)?;
    cluster.load_image(&layout)?;

    let output = isolated_command(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/why/paste.sh"))
        .arg(coracle_binary())
        .arg(IMAGE)
        .env("KUBECONFIG", cluster.kubeconfig())
        .current_dir(cluster.scratch())
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    Ok(())
}

/// Returns the data of TLS Secrets.
fn key_pairs() -> Result<[(&'static str, String); 4]> {
    let now = Timestamp::now();
    let day = SignedDuration::from_hours(24);
    let (authority, _) = Authority::create("test", now - day * 10, day * 400)?;
    let issue = |names: &[&str], start: Timestamp, valid_for| {
        let alt_names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let leaf = LeafParams {
            common_name: "web",
            organizations: &[],
            alt_names: &alt_names,
            client: false,
            server: true,
            valid_for,
        };
        authority.issue(&leaf, start)
    };
    let hosts = ["*.broken.test", "*.fine.test"];
    let good = issue(&hosts, now, day * 90)?;
    let old = issue(&hosts, now - day * 5, day)?;
    let other = issue(&["other.test"], now, day * 90)?;
    let encode = |text: &str| base64::engine::general_purpose::STANDARD.encode(text);
    let pairs = [
        ("GOOD_PAIR", &good, &good),
        ("OLD_PAIR", &old, &old),
        ("OTHER_PAIR", &other, &other),
        ("MIXED_PAIR", &good, &other),
    ];
    Ok(pairs
        .map(|(word, a, b)| (word, json!({"tls.crt": encode(&a.cert_pem), "tls.key": encode(&b.key_pem)}).to_string())))
}

impl Asker {
    fn new(cluster: &Cluster) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let flags = Flags { kubeconfig: Some(cluster.kubeconfig()), context: None, data_dir: None, namespace: None };
        let connection = runtime.block_on(async { Connection::open(&flags) })?;
        let discovery = runtime.block_on(Discovery::load(&connection.client))?;
        Ok(Self { runtime, connection, discovery })
    }

    fn create(&self, object: &Value) -> Result<()> {
        let client = &self.connection.client;
        let api = self.discovery.find(object.kind())?.api(client, object.namespace());
        let params = WriteParams { field_validation: "Strict".to_owned(), ..WriteParams::default() };
        let created = self.runtime.block_on(api.create(object.to_string().into_bytes(), &params));
        created.map_err(|error| anyhow::anyhow!("{object}: {error}"))?;
        // Pods need their ServiceAccount, and a quota holds once it has been counted.
        let (path, field) = match object.kind() {
            "Namespace" => (format!("/api/v1/namespaces/{}/serviceaccounts/default", object.name()), "/metadata"),
            "ResourceQuota" => (api.path(object.name(), ""), "/status/hard"),
            _ => return Ok(()),
        };
        try_wait_for(&path, TIMEOUT, || {
            self.runtime.block_on(client.get_json(&path)).is_ok_and(|it| it.pointer(field).is_some())
        })
    }

    fn passes_all_twins(&self) -> Result<()> {
        let found = self.runtime.block_on(survey(&self.connection.client, &self.discovery, Some("fine")))?;
        // A survey makes a note of what would be a fault in a report.
        let is_clean = found.healthy && found.notes.iter().all(|note| note.starts_with("persistentvolumeclaim/unused"));
        ensure!(is_clean && found.examined >= 50, "{found}");
        Ok(())
    }

    fn judge(&self, case: &Case, is_broken: bool) -> Result<()> {
        let (kind, name) = case.object.split_once('/').expect("KIND/NAME");
        let client = &self.connection.client;
        let resource = self.discovery.find(kind)?;
        let report = self.runtime.block_on(explain(client, &self.discovery, resource, &case.namespace, name))?;
        let text = report.to_string();
        match is_broken {
            true => ensure!(!report.healthy && case.is_met_by(&text), "expected {:?} in:\n{text}", case.texts),
            false => ensure!(report.healthy && !report.checked.is_empty(), "expected it to be healthy:\n{text}"),
        }
        Ok(())
    }
}

/// Runs the binary, and checks its exit code and output.
fn expect(cluster: &Cluster, line: &str, code: i32, parts: &[&str]) -> Result<String> {
    let arguments: Vec<&str> = line.split(' ').collect();
    let mut command = isolated_command(coracle_binary());
    let output =
        command.args(arguments).env("KUBECONFIG", cluster.kubeconfig()).current_dir(cluster.scratch()).output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let is_right = output.status.code() == Some(code) && parts.iter().all(|part| text.contains(part));
    ensure!(is_right, "{line}: expected {code} and {parts:?}, got {}:\n{text}", output.status);
    Ok(text)
}

fn lists_root_causes(cluster: &Cluster) -> Result<()> {
    expect(cluster, "why -n fine-deployment-quota --exit-code", 0, &["quota: no fault was found"])?;
    let survey: Value = coracle_json::from_str(&expect(cluster, "why -A --exit-code -o json", 1, &[])?)?;
    let problems = coracle_api_meta::ObjectExt::items(&survey["problems"]);
    let stray = problems
        .iter()
        .find(|it| it["cause"]["namespace"].as_str().is_some_and(|it| !it.is_empty() && !it.starts_with("broken")));
    ensure!(stray.is_none(), "{stray:?}");
    let named =
        |object: &str| problems.iter().filter(|problem| problem["cause"]["object"] == object).collect::<Vec<_>>();
    ensure!(named("ingress/no-endpoints").is_empty(), "an effect is listed as a cause");
    let affected =
        named("service/selector").iter().map(|it| it["affected"][0]["object"].to_string()).collect::<String>();
    ensure!(affected == r#""ingress/no-endpoints""#, "{affected}");
    ensure!(!survey["notes"].to_string().contains("scaled-down"), "a problem is a note too");
    let beside = expect(cluster, "why service/first -n broken --exit-code", 0, &[])?;
    ensure!(!beside.contains("on the way"), "{beside}");
    expect(cluster, "why deployment/web -n broken --exit-code", 0, &["Healthy, by these checks", "on the way to it"])?;
    expect(cluster, "why service/wbe -n fine", 1, &["not found", "There is one named web"]).map(drop)
}

fn draws_the_broken_link(asker: &Asker) -> Result<()> {
    let client = &asker.connection.client;
    let discovery = &asker.discovery;
    let drawn =
        asker.runtime.block_on(graph(client, discovery, discovery.find("ingress")?, "broken", "no-listener"))?;
    let states: Vec<(u8, State)> = drawn.nodes.iter().map(|node| (node.column, node.state)).collect();
    let expected = [(1, State::Affected), (2, State::Broken), (3, State::Healthy), (4, State::Healthy)];
    ensure!(states.len() == 4 && expected.iter().all(|node| states.contains(node)), "{drawn:#?}");
    let broken: Vec<_> = drawn.links.iter().filter(|it| it.problem.is_some()).map(|it| (&*it.from, &*it.to)).collect();
    ensure!(
        drawn.links.len() == 3 && broken == [("services/broken/target-port", "deployments.apps/broken/web")],
        "{drawn:#?}"
    );
    let report = asker.runtime.block_on(explain(
        client,
        discovery,
        discovery.find("namespace")?,
        "",
        "broken-deployment-quota",
    ))?;
    ensure!(report.verdict == Verdict::Broken, "{report}");
    Ok(())
}

fn says_what_it_may_not_check(cluster: &Cluster) -> Result<()> {
    expect(cluster, "why service/loopback -n broken --read-only --exit-code", 3, &["Not checked", "--read-only"])?;
    expect(
        cluster,
        "kubectl -n broken create rolebinding viewer --clusterrole=view --serviceaccount=broken:default",
        0,
        &[],
    )?;
    let token = expect(cluster, "kubectl -n broken create token default", 0, &[])?;
    let mut config = coracle_api_meta::yaml::all(&std::fs::read_to_string(cluster.kubeconfig())?)?.remove(0);
    config["users"][0]["user"] = json!({"token": token});
    std::fs::write(cluster.scratch().join("viewer"), config.to_string())?;
    let viewer = |line: &str, code, parts: &[&str]| {
        try_wait_for(line, TIMEOUT, || {
            expect(cluster, &format!("{line} -n broken --kubeconfig viewer --exit-code"), code, parts)
        })
    };
    viewer("why service/loopback", 3, &["not all that matters could be checked", "no right to use pods/exec"])?;
    viewer("why service/loopback -o json", 3, &[r#""healthy": false"#, r#""verdict": "unknown""#])?;
    viewer("why service/denied", 1, &["drops them all"])?;
    viewer("why pod/millicores", 1, &["write `cpu: 500m`", "the reasons by node"])?;
    viewer("why pvc/unused", 1, &["waits for a pod"])?;
    viewer("why pod/client", 0, &["nodes: no right"])?;
    expect(
        cluster,
        "kubectl -n broken create role connect --verb=get,create --resource=pods/proxy,pods/portforward",
        0,
        &[],
    )?;
    expect(
        cluster,
        "kubectl -n broken create rolebinding connect --role=connect --serviceaccount=broken:default",
        0,
        &[],
    )?;
    viewer("why service/loopback", 1, &["listens only on 127.0.0.1"]).map(drop)
}

fn traces_to_the_listener(cluster: &Cluster) -> Result<()> {
    for (line, code, result) in [
        ("deployment/web web:80", 0, "Result:   delivered"),
        ("client deploy/fine/web:8080", 0, "Result:   delivered"),
        ("client web.fine.svc.cluster.local:80", 0, "Result:   delivered"),
        ("client target-port:80", 1, "nothing listens on port 80, only on 8080"),
        ("client svc/distroless:8080", 1, "only on 127.0.0.1"),
        ("client loopback:8080", 1, "for the Service, write svc/loopback"),
        ("client alias:80", 1, "only a DNS alias"),
        ("client absent:80", 1, "no such Service"),
    ] {
        expect(cluster, &format!("net trace -n broken {line}"), code, &[result])?;
    }
    Ok(())
}

/// `kubectl cp` is tested here because it needs containers.
fn copies_files(cluster: &Cluster) -> Result<()> {
    let dir = cluster.scratch();
    let content = (0..300_000_u32).map(|index| index as u8).collect::<Vec<u8>>();
    std::fs::create_dir_all(dir.join("sent/inner"))?;
    std::fs::write(dir.join("sent/inner/file"), &content)?;
    for (line, copy) in [
        ("sent fine/client:/tmp", None),
        ("fine/client:/tmp/sent back", Some("back/inner/file")),
        ("sent/inner/file client:/tmp/renamed -n fine", None),
        ("fine/client:/tmp/renamed back", Some("back/renamed")),
    ] {
        expect(cluster, &format!("kubectl cp {line}"), 0, &[])?;
        ensure!(copy.is_none_or(|path| std::fs::read(dir.join(path)).is_ok_and(|read| read == content)), "{line}");
    }
    expect(cluster, "kubectl cp fine/client:/absent back", 1, &["No such file"])?;
    expect(cluster, "kubectl cp sent fine/distroless:/a", 1, &["tar"]).map(drop)
}
