//! Images of many layers, and a registry with a private CA and a password.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use coracle_json::{Value, json};
use coracle_testkit::{busybox_files, wait_for, write_layout};
use sha2::{Digest as _, Sha256};

pub const REGISTRY_HOST: &str = "registry.test";
pub const USER: &str = "me";
pub const PASSWORD: &str = "secret";
const HTPASSWD: &str = "me:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n";

/// Writes an OCI layout of busybox with one more layer for each of `layers`. Layer `n` adds the file `/www/n` and replaces
/// `/www/top`; both contain `n`. Equal numbers give identical layers.
pub fn write_image(dir: &Path, name: &str, layers: impl IntoIterator<Item = u32>) {
    write_layout(dir, name, &busybox_files().expect("busybox")).expect("base image");
    let read = |path: PathBuf| coracle_json::from_slice::<Value>(&fs::read(path).expect("read")).expect("JSON");
    let blob = |digest: &Value| dir.join("blobs").join(digest.as_str().expect("digest").replace(':', "/"));
    let store = |descriptor: &mut Value, bytes: &[u8]| {
        let hex: String = Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect();
        descriptor["digest"] = format!("sha256:{hex}").into();
        descriptor["size"] = json!(bytes.len());
        fs::write(blob(&descriptor["digest"]), bytes).expect("write");
    };
    let mut index = read(dir.join("index.json"));
    let mut manifest = read(blob(&index["manifests"][0]["digest"]));
    let mut config = read(blob(&manifest["config"]["digest"]));
    for number in layers {
        let mut descriptor = manifest["layers"][0].clone();
        store(&mut descriptor, &layer(number));
        config["rootfs"]["diff_ids"].as_array_mut().expect("diff IDs").push(descriptor["digest"].clone());
        manifest["layers"].as_array_mut().expect("layers").push(descriptor);
    }
    store(&mut manifest["config"], config.to_string().as_bytes());
    store(&mut index["manifests"][0], manifest.to_string().as_bytes());
    fs::write(dir.join("index.json"), index.to_string()).expect("write");
}

fn layer(number: u32) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let contents = number.to_string();
    for name in [contents.as_str(), "top"] {
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        archive.append_data(&mut header, format!("www/{name}"), contents.as_bytes()).expect("append");
    }
    archive.into_inner().expect("archive")
}

/// Debian's docker-registry on the loopback interface; killed on drop.
pub struct Registry {
    process: Child,
    pub port: u16,
    pub ca: PathBuf,
}

impl Registry {
    pub fn start(dir: &Path) -> Self {
        fs::create_dir(dir).expect("mkdir");
        let request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2";
        run(Command::new("sh").current_dir(dir).arg("-ec").arg(format!(
            "{request} -subj /CN=test-ca -keyout ca.key -out ca.crt
             {request} -subj /CN={REGISTRY_HOST} -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
                 -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{REGISTRY_HOST}"
        )));
        let port = TcpListener::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()).expect("free port").port();
        let config = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": dir.join("data")}},
            "http": {"addr": format!("127.0.0.1:{port}"), "tls": {"certificate": "tls.crt", "key": "tls.key"}},
            "auth": {"htpasswd": {"realm": "test", "path": "htpasswd"}},
        });
        fs::write(dir.join("config.yml"), config.to_string()).expect("write");
        fs::write(dir.join("htpasswd"), HTPASSWD).expect("write");
        let mut command = Command::new("docker-registry");
        command.args(["serve", "config.yml"]).current_dir(dir).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().expect("docker-registry: run scripts/setup");
        let registry = Self { process, port, ca: dir.join("ca.crt") };
        wait_for("the registry", Duration::from_secs(120), || TcpStream::connect(("127.0.0.1", port)).ok());
        registry
    }

    /// Pushes the only image of an OCI layout as `name`.
    pub fn push(&self, layout: &Path, name: &str) {
        run(Command::new("skopeo")
            .args(["copy", "--insecure-policy", "--dest-tls-verify=false", &format!("--dest-creds={USER}:{PASSWORD}")])
            .arg(format!("oci:{}", layout.display()))
            .arg(format!("docker://127.0.0.1:{}/{name}", self.port)));
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
