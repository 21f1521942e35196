//! The Debian 12 guest, with the binary in a user's home directory and a registry on its network.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use coracle_guest::{File, Guest, HOST_ADDRESS, Options, System};
use coracle_testkit::{Kubectl, coracle_binary, isolated_command, wait_for};

use crate::systemd::images::{REGISTRY_HOST, Registry, run, write_image};

/// The guest is emulated and may share its CPUs with a compiler.
pub const TIMEOUT: Duration = Duration::from_secs(600);
const HTTP_TIMEOUT: Duration = Duration::from_secs(20);
const API_PORT: u16 = 6443;
pub const NODE_PORT: u16 = 30080;
/// An image of 127 layers, in the guest's `/images/deep`.
pub const DEEP_IMAGE: &str = "localhost/deep:1";

pub struct Host {
    pub guest: Guest,
    /// Uses the kubeconfig of the user `ada`, after [`Host::connect`].
    pub kubectl: Kubectl,
    /// The registry's `HOST:PORT`. Its image `web:1` has 13 layers, and the top one repeats a lower one.
    pub registry_name: String,
    _registry: Registry,
    _dir: tempfile::TempDir,
}

impl Host {
    pub fn boot() -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = |name: &str| dir.path().join(name);
        let registry = Registry::start(&path("registry"));
        let registry_name = format!("{REGISTRY_HOST}:{}", registry.port);
        write_image(&path("web"), "web", (1..=11).chain([3]));
        registry.push(&path("web"), "web:1");
        write_image(&path("deep"), DEEP_IMAGE, 1..127);
        run(isolated_command("strip").arg("-o").arg(path("coracle")).arg(coracle_binary()));
        let file = |source, target: &str| File { source, target: target.to_owned() };
        let options = Options {
            system: System::Debian12,
            memory_mib: 1536,
            disk_mib: 2048,
            files: vec![
                file(path("coracle"), "/home/ada/coracle"),
                file(path("deep"), "/images/deep"),
                file(registry.ca.clone(), &format!("/etc/coracle/certs.d/{registry_name}/ca.crt")),
            ],
            ports: vec![API_PORT, NODE_PORT],
            host_ports: vec![registry.port],
            ..Options::default()
        };
        let guest = Guest::start(&options).expect("boot the guest");
        let kubectl = Kubectl { kubeconfig: path("kubeconfig"), namespace: "default".to_owned() };
        let host = Self { guest, kubectl, registry_name, _registry: registry, _dir: dir };
        host.sh(&format!(
            "echo {HOST_ADDRESS} {REGISTRY_HOST} >>/etc/hosts
             useradd --no-create-home ada
             chown -R ada: /home/ada
             echo 'ada ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/ada"
        ));
        host
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn sh(&self, script: &str) -> String {
        self.guest.ok(script, TIMEOUT).unwrap_or_else(|error| panic!("{error:#}")).trim_end().to_owned()
    }

    /// Runs a script that must fail, and returns its output.
    pub fn sh_fails(&self, script: &str) -> String {
        let outcome = self.guest.run(script, TIMEOUT).expect("run a script");
        assert_ne!(outcome.code, 0, "{script} succeeded: {}", outcome.text);
        outcome.text
    }

    /// Points `kubectl` at the API server's forwarded port.
    pub fn connect(&self) {
        let forwarded = format!("127.0.0.1:{}", self.guest.port(API_PORT).expect("forwarded port"));
        let kubeconfig = self.sh("cat /home/ada/.kube/config").replace(&format!("127.0.0.1:{API_PORT}"), &forwarded);
        std::fs::write(&self.kubectl.kubeconfig, kubeconfig).expect("write");
    }

    /// Returns a JSONPath of an object or list; empty if it does not exist.
    pub fn get(&self, object: &str, path: &str) -> String {
        self.kubectl.value(object, path)
    }

    pub fn wait_until(&self, what: &str, condition: impl FnMut() -> bool) {
        wait_for(what, TIMEOUT, condition);
    }

    /// Returns the body of a file served on the node port.
    pub fn fetch(&self, path: &str) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.guest.port(NODE_PORT)?)).ok()?;
        stream.set_read_timeout(Some(HTTP_TIMEOUT)).ok()?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        Some(response.split_once("\r\n\r\n")?.1.to_owned())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let script = "journalctl --no-pager -n 80; dmesg | tail -n 20; coracle kubectl get pods -o wide; coracle kubectl get events";
        match self.guest.run(script, Duration::from_secs(120)) {
            Ok(outcome) => eprintln!("{}", outcome.text),
            Err(error) => eprintln!("{error:#}"),
        }
    }
}
