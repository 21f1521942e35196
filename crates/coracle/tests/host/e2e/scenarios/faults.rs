//! Scenarios in which registries and network interfaces fail and recover.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use coracle_testkit::{ImageSpec, Kubectl, busybox_files, wait_for, write_layout};

use super::{SOON, World};

const PASS: u8 = 0;
const HANG: u8 = 1;
const FAIL: u8 = 2;
const CUT: u8 = 3;
const CORRUPT: u8 = 4;
/// Bytes after which a connection is cut.
const CUT_BYTES: usize = 3 << 20;
const LARGE_BYTES: usize = 8 << 20;

/// A TCP proxy to the registry that injects the faults selected by `mode`.
struct FaultProxy {
    port: u16,
    mode: Arc<AtomicU8>,
}

impl FaultProxy {
    fn to(registry: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let mode = Arc::new(AtomicU8::new(PASS));
        let registry = registry.to_owned();
        let shared = mode.clone();
        // The thread runs until the test process exits.
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let registry = registry.clone();
                let mode = shared.clone();
                std::thread::spawn(move || relay(client, &registry, &mode));
            }
        });
        Self { port, mode }
    }

    fn set(&self, mode: u8) {
        self.mode.store(mode, Ordering::SeqCst);
    }
}

fn relay(mut client: TcpStream, registry: &str, mode: &AtomicU8) {
    match mode.load(Ordering::SeqCst) {
        HANG => {
            // Do not respond; wait for the client to disconnect.
            let mut buffer = [0; 1024];
            while client.read(&mut buffer).is_ok_and(|count| count > 0) {}
            return;
        }
        FAIL => {
            let mut buffer = [0; 4096];
            let _ = client.read(&mut buffer);
            let _ = client
                .write_all(b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            return;
        }
        _ => {}
    }
    let Ok(mut server) = TcpStream::connect(registry) else { return };
    let (Ok(mut from_client), Ok(mut to_server)) = (client.try_clone(), server.try_clone()) else { return };
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut from_client, &mut to_server);
        let _ = to_server.shutdown(Shutdown::Write);
    });
    let mut buffer = vec![0; 64 << 10];
    let mut relayed = 0;
    while let Ok(count) = server.read(&mut buffer) {
        let mode = mode.load(Ordering::SeqCst);
        if count == 0 || (mode == CUT && relayed > CUT_BYTES) {
            break;
        }
        if mode == CORRUPT && relayed > CUT_BYTES {
            buffer[0] ^= 1;
        }
        relayed += count;
        if client.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = client.shutdown(Shutdown::Both);
    let _ = server.shutdown(Shutdown::Both);
}

fn apply(kubectl: &Kubectl, name: &str, image: &str) {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: '{image}', command: [sleep, '3600']}}]
"
    ));
}

/// Registry failures are reported and block nothing else, and the pull continues once the registry recovers.
pub fn registry_failures(world: &World, kubectl: &Kubectl) {
    let busybox = busybox_files().expect("busybox");
    let noise: Vec<u8> = (0..LARGE_BYTES as u64 / 8)
        .flat_map(|number| {
            number.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31).wrapping_mul(number | 1).to_le_bytes()
        })
        .collect();
    let (server, _) = world.image.split_once('/').expect("a registry");
    let proxy = FaultProxy::to(server);
    let push = |name: &str, salt: u8| {
        let mut files = busybox.files.clone();
        files.push(("root/noise".to_owned(), [&[salt], noise.as_slice()].concat(), 0o644));
        let layout = world.cluster.scratch().join(name);
        write_layout(&layout, "1.0", &ImageSpec { files, ..busybox.clone() }).expect("layout");
        world.push(&layout, &format!("{name}:1.0"));
        format!("127.0.0.1:{}/{name}:1.0", proxy.port)
    };
    let held = push("held", 1);
    let cut = push("cut", 2);
    let corrupted = push("lied", 3);
    let waiting =
        |pod: &str| kubectl.value(&format!("pod/{pod}"), ".status.containerStatuses[0].state.waiting.message");

    proxy.set(FAIL);
    apply(kubectl, "failed", &held);
    wait_for("a rejection", SOON, || waiting("failed").contains("500").then_some(()));
    proxy.set(CORRUPT);
    apply(kubectl, "lied", &corrupted);
    wait_for("a digest mismatch", SOON, || waiting("lied").contains("does not match its digest").then_some(()));
    proxy.set(HANG);
    apply(kubectl, "held", &held);
    wait_for("a pull", SOON, || kubectl.ok(&["get", "events"]).contains("Pulling image").then_some(()));
    apply(kubectl, "beside", &world.image);
    kubectl.wait("pod/beside", ".status.phase", "Running", SOON);
    // A hung pull does not block pod deletion.
    let _ = kubectl.ok(&["delete", "pod", "held", "--timeout=30s"]);
    proxy.set(CUT);
    apply(kubectl, "cut", &cut);
    kubectl.wait("pod/cut", ".status.phase", "Running", 2 * SOON);
    proxy.set(PASS);
    kubectl.wait("pod/failed", ".status.phase", "Running", 2 * SOON);
    kubectl.wait("pod/lied", ".status.phase", "Running", 2 * SOON);
    for pod in ["failed", "lied", "cut"] {
        let size = kubectl.ok(&["exec", pod, "--", "stat", "-c", "%s", "/root/noise"]);
        assert_eq!(size.trim(), (LARGE_BYTES + 1).to_string());
    }
    let _ = kubectl.ok(&["delete", "pods", "--all"]);
}

fn ip(arguments: &[&str]) -> bool {
    Command::new("ip").args(arguments).output().expect("installed").status.success()
}

/// Sets an interface down and up. The interface of a pod from an earlier scenario may disappear meanwhile.
fn flap(link: &str) {
    for state in ["down", "up"] {
        assert!(ip(&["link", "set", link, state]) || !ip(&["link", "show", link]), "set {link} {state}");
    }
}

/// After interfaces flap, exec, log and port-forward streams continue and Services recover. This scenario must run
/// alone.
pub fn flapping_links(world: &World) {
    let kubectl = world.namespace("flapping");
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: web, labels: {{app: web}}}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: '{image}', command: [sh, -c, 'mkdir /www; echo hello > /www/index.html; httpd -p 80 -h /www; i=0; while true; do echo beat $i; i=$((i+1)); sleep 1; done']}}]
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{selector: {{app: web}}, ports: [{{port: 80}}]}}
---
apiVersion: v1
kind: Pod
metadata: {{name: client}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: '{image}', command: [sleep, '3600']}}]
",
        image = world.image
    ));
    kubectl.wait("pod/web", ".status.phase", "Running", SOON);
    kubectl.wait("pod/client", ".status.phase", "Running", SOON);
    let service = kubectl.value("service/web", ".spec.clusterIP");
    // A static busybox can neither resolve names nor fetch URLs.
    let fetch = format!("printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 2 {service} 80");
    let request = || kubectl.command(&["exec", "client", "--", "sh", "-c", &fetch]).output();
    let responds = || request().is_ok_and(|output| output.stdout.ends_with(b"hello\n")).then_some(());
    let from_host = || {
        let mut stream =
            TcpStream::connect_timeout(&format!("{service}:80").parse().ok()?, Duration::from_secs(2)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        text.contains("hello").then_some(())
    };
    wait_for("the Service", SOON, responds);
    let follow = kubectl.command(&["logs", "-f", "web"]).stdout(std::process::Stdio::piped()).spawn().expect("kubectl");
    let command = kubectl
        .command(&["exec", "web", "--", "sh", "-c", "sleep 6; echo survived"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("kubectl");
    let bridge = world.bridge();
    let links = Command::new("ip").args(["-o", "link", "show", "master", &bridge]).output().expect("installed");
    let links = String::from_utf8_lossy(&links.stdout).into_owned();
    let ports: Vec<&str> = links.lines().filter_map(|line| line.split(": ").nth(1)?.split('@').next()).collect();
    assert!(!ports.is_empty(), "{links}");
    for _ in 0..2 {
        ports.iter().copied().chain([bridge.as_str()]).for_each(flap);
    }
    wait_for("the Service from a pod", SOON, responds);
    wait_for("the Service from the host", SOON, from_host);
    let output = command.wait_with_output().expect("kubectl");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "survived\n");
    let mut follow = follow;
    let _ = follow.kill();
    let text = String::from_utf8_lossy(&follow.wait_with_output().expect("kubectl").stdout).into_owned();
    assert!(text.lines().count() > 5, "{text}");
    assert_eq!(kubectl.value("pod/web", ".status.containerStatuses[0].restartCount"), "0");
    assert_eq!(kubectl.value("node/node-1", ".status.conditions[?(@.type==\"Ready\")].status"), "True");
    let _ = kubectl.ok(&["delete", "pods,services", "--all"]);
}

/// A pod whose shim is killed restarts in a new sandbox, without an attempt in the dead one.
pub fn killed_shim(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: orphan}}\nspec:\n  terminationGracePeriodSeconds: 0\n  containers: [{{name: main, image: '{}', command: [sleep, '860614']}}]\n",
        world.image
    ));
    let _ = kubectl.ok(&["wait", "--for=condition=Ready", "pod/orphan", "--timeout=60s"]);
    let pgrep = Command::new("pgrep").args(["-fx", "sleep 860614"]).output().expect("pgrep");
    let pid = String::from_utf8(pgrep.stdout).expect("text").trim().to_owned();
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the container's process");
    let shim = stat.rsplit(") ").next().and_then(|rest| rest.split(' ').nth(1)).expect("its parent");
    assert!(Command::new("kill").args(["-KILL", shim]).status().expect("kill").success());
    let status = |path: &str| kubectl.value("pod/orphan", &format!(".status.containerStatuses[0].{path}"));
    wait_for("the pod in a new sandbox", SOON, || {
        (status("restartCount") != "0" && status("ready") == "true").then_some(())
    });
    assert_eq!(status("restartCount"), "1");
    let _ = kubectl.ok(&["delete", "pod", "orphan"]);
}
