//! Running CNI plugins that fail.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use coracle_cri::{DnsConfig, PodNetwork, PodNetworkRequest};
use coracle_host_net::lab::Namespace;
use coracle_json::{Value, json};
use coracle_network::cni::{Config, Plugins};
use coracle_testkit::wait_for_async;
use tempfile::TempDir;

/// Holds an address as a file from ADD to DEL, logs its input, and fails while the file `NAME.broken` exists.
const PLUGIN: &str = r#"#!/bin/sh
cat >"$0.$CNI_COMMAND"
[ "$CNI_COMMAND" != ADD ] || : >"$0.holds-$CNI_CONTAINERID"
[ ! -e "$0.broken" ] || { echo '{"code": 11, "msg": "the daemon is down"}'; exit 1; }
[ "$CNI_COMMAND" != DEL ] || rm -f "$0.holds-$CNI_CONTAINERID"
echo '{"cniVersion": "1.1.0", "ips": [{"address": "10.0.0.2/24"}]}'
"#;

struct Fixture {
    dir: TempDir,
    pod: Namespace,
}

impl Fixture {
    fn new() -> Self {
        let fixture = Self { dir: TempDir::new().expect("a directory"), pod: Namespace::new() };
        let plugins =
            [json!({"type": "first"}), json!({"type": "second", "capabilities": {"cgroupPath": true, "dns": true}})];
        fixture.write(
            "10.conflist",
            &json!({"cniVersion": "1.1.0", "name": "pods", "plugins": plugins.to_vec()}).to_string(),
        );
        for name in ["first", "second"] {
            fixture.write(name, PLUGIN);
            std::fs::set_permissions(fixture.dir.path().join(name), std::fs::Permissions::from_mode(0o755))
                .expect("chmod");
        }
        fixture
    }

    fn plugins(&self) -> Plugins {
        let dir = self.dir.path();
        Plugins::new(
            Config { conf_dir: dir.into(), bin_dirs: vec![dir.into()], is_chained: None },
            Vec::new(),
            &dir.join("state"),
        )
    }

    fn request(&self, sandbox: &str, pod: &str) -> PodNetworkRequest {
        let netns_path = self.pod.path().display().to_string();
        PodNetworkRequest {
            sandbox_id: sandbox.into(),
            pod_uid: pod.into(),
            netns_path,
            ..PodNetworkRequest::default()
        }
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.path().join(name), text).expect("write");
    }

    fn has(&self, name: &str) -> bool {
        self.dir.path().join(name).exists()
    }

    /// Sets up and tears down a sandbox while the first plugin is broken.
    async fn leave_orphan(&self, plugins: &Plugins, request: &PodNetworkRequest) {
        self.write("first.broken", "");
        let error = plugins.setup(request).await.expect_err("ADD fails");
        assert!(error.to_string().contains("the daemon is down"), "{error}");
        plugins.teardown(request).await.expect("a failed DEL does not hold the pod up");
        assert!(self.has(&format!("first.holds-{}", request.sandbox_id)));
        std::fs::remove_file(self.dir.path().join("first.broken")).expect("remove");
    }
}

#[tokio::test]
async fn an_address_is_released_although_add_and_del_failed() {
    let fixture = Fixture::new();
    let plugins = fixture.plugins();
    fixture.leave_orphan(&plugins, &fixture.request("attempt-1", "a")).await;
    plugins.setup(&fixture.request("attempt-2", "a")).await.expect("set up");
    assert!(!fixture.has("first.holds-attempt-1"), "before the pod's next attempt");

    fixture.leave_orphan(&plugins, &fixture.request("deleted", "b")).await;
    let is_released = async || !fixture.has("first.holds-deleted");
    wait_for_async("the retry in the background", Duration::from_secs(120), is_released).await;

    fixture.leave_orphan(&plugins, &fixture.request("interrupted", "c")).await;
    drop(plugins);
    fixture.plugins().reconcile(&[fixture.request("attempt-2", "a")]).await.expect("reconcile");
    assert!(!fixture.has("first.holds-interrupted") && fixture.has("first.holds-attempt-2"), "at the next start");
}

#[tokio::test]
async fn passes_the_cgroup_and_dns_and_collects_garbage_past_a_failure() {
    let fixture = Fixture::new();
    let dns_config = Some(DnsConfig { servers: vec!["10.96.0.10".into()], ..DnsConfig::default() });
    let request = PodNetworkRequest { cgroup_parent: "/pods/a".into(), dns_config, ..fixture.request("one", "a") };
    fixture.plugins().setup(&request).await.expect("set up");
    let input = std::fs::read(fixture.dir.path().join("second.ADD")).expect("the input");
    assert_eq!(
        coracle_json::from_slice::<Value>(&input).expect("JSON")["runtimeConfig"],
        json!({"cgroupPath": "/pods/a", "dns": {"servers": ["10.96.0.10"], "searches": [], "options": []}})
    );
    fixture.write("first.broken", "");
    fixture.plugins().reconcile(&[request]).await.expect("reconcile");
    assert!(fixture.has("first.GC") && fixture.has("second.GC"));
}

#[tokio::test]
async fn a_start_after_a_reboot_waits_for_one_failing_del() {
    let fixture = Fixture::new();
    let netns = fixture.dir.path().join("netns");
    std::os::unix::fs::symlink(fixture.pod.path(), &netns).expect("link");
    let requests = ["a", "b", "c"]
        .map(|name| PodNetworkRequest { netns_path: netns.display().to_string(), ..fixture.request(name, name) });
    for request in &requests {
        fixture.plugins().setup(request).await.expect("set up");
    }

    std::fs::remove_file(&netns).expect("remove");
    fixture.write("first.broken", "");
    let plugins = fixture.plugins();
    let holders =
        |plugin: &str| requests.iter().filter(|it| fixture.has(&format!("{plugin}.holds-{}", it.sandbox_id))).count();
    plugins.reconcile(&requests).await.expect("reconcile");
    for request in &requests {
        plugins.teardown(request).await.expect_err("the runtime's attempt while it starts");
    }
    assert_eq!(holders("second"), 2, "DEL, which begins with the last plugin, ran for one sandbox");

    std::fs::remove_file(fixture.dir.path().join("first.broken")).expect("remove");
    for request in &requests {
        plugins.teardown(request).await.expect("the kubelet's attempt");
    }
    assert_eq!(holders("first") + holders("second"), 0);
}
