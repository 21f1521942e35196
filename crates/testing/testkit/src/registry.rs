//! Runs Debian's docker-registry on a free port.

use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::wait_for;

/// A registry process that is killed on drop.
pub struct Registry {
    process: Child,
    port: u16,
    dir: tempfile::TempDir,
}

/// Credentials for a password-protected registry, and the matching htpasswd line.
const USER: &str = "me:secret";
const PASSWORD_LINE: &str = "me:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n";

/// File names of the TLS certificate and key.
const CERTIFICATE: &str = "certificate.pem";
const KEY: &str = "key.pem";

impl Registry {
    /// Starts a registry with the default configuration.
    pub fn start() -> Result<Self> {
        Self::start_with(|_| Ok(String::new()))
    }

    /// Starts a registry that accepts only the user `me` with the password `secret`.
    pub fn start_locked() -> Result<Self> {
        Self::start_with(|dir| {
            let passwords = dir.join("htpasswd");
            std::fs::write(&passwords, PASSWORD_LINE)?;
            Ok(format!("auth:\n  htpasswd:\n    realm: test\n    path: {}\n", passwords.display()))
        })
    }

    /// Starts a registry that serves TLS with a certificate for `host`.
    pub fn start_secure(host: &str) -> Result<Self> {
        Self::start_with(|dir| {
            make_certificate(dir, host)?;
            let certificate = dir.join(CERTIFICATE);
            let key = dir.join(KEY);
            Ok(format!("  tls:\n    certificate: {}\n    key: {}\n", certificate.display(), key.display()))
        })
    }

    /// Returns the path of the certificate that verifies a TLS registry.
    #[must_use]
    pub fn certificate(&self) -> PathBuf {
        self.dir.path().join(CERTIFICATE)
    }

    /// Starts a registry. The result of `more` is appended to the configuration, whose last section is `http`.
    fn start_with(more: impl FnOnce(&Path) -> Result<String>) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let more = more(dir.path())?;
        let port = free_port()?;
        let config = dir.path().join("config.yml");
        let storage = dir.path().join("data");
        let text = format!(
            "version: 0.1\nlog:\n  level: error\nstorage:\n  filesystem:\n    rootdirectory: {}\n  delete:\n    enabled: true\nhttp:\n  addr: 127.0.0.1:{port}\n{more}",
            storage.display()
        );
        std::fs::write(&config, text)?;
        let process = Command::new("docker-registry")
            .arg("serve")
            .arg(&config)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("docker-registry: install the package of that name")?;
        let registry = Self { process, port, dir };
        wait_for("the registry", Duration::from_secs(120), || TcpStream::connect(("127.0.0.1", port)).ok());
        Ok(registry)
    }

    /// Returns its port on 127.0.0.1.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// `127.0.0.1:<port>/<name>`
    #[must_use]
    pub fn image(&self, name: &str) -> String {
        format!("127.0.0.1:{}/{name}", self.port)
    }

    /// Pushes an image or a whole index from an OCI layout, using skopeo.
    pub fn push(&self, layout: &Path, reference: &str, name: &str) -> Result<()> {
        let output = Command::new("skopeo")
            .args(["copy", "--all", "--dest-tls-verify=false", "--insecure-policy", "--dest-creds", USER])
            .arg(format!("oci:{}:{reference}", layout.display()))
            .arg(format!("docker://{}", self.image(name)))
            .output()
            .context("skopeo: install the package of that name")?;
        ensure!(output.status.success(), "skopeo: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn make_certificate(dir: &Path, host: &str) -> Result<()> {
    let config = dir.join("openssl.cnf");
    let text = format!(
        "[req]\nprompt = no\ndistinguished_name = name\nx509_extensions = more\n[name]\nCN = {host}\n[more]\nsubjectAltName = DNS:{host}\n"
    );
    std::fs::write(&config, text)?;
    let output = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2"])
        .arg("-config")
        .arg(&config)
        .arg("-keyout")
        .arg(dir.join(KEY))
        .arg("-out")
        .arg(dir.join(CERTIFICATE))
        .output()
        .context("openssl: install the package of that name")?;
    ensure!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Returns an unused port for another process to listen on. It is below the NodePorts and the ephemeral ports, so no
/// outgoing connection takes it meanwhile, or while that process restarts.
pub fn free_port() -> Result<u16> {
    const FIRST: u32 = 12_000;
    const COUNT: u32 = 18_000;
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    // Test programs that share a host start far apart.
    let start = std::process::id() % COUNT * 211;
    let ports = (0..COUNT).map(|_| FIRST + (start + TAKEN.fetch_add(1, Ordering::Relaxed)) % COUNT);
    let mut ports = ports.filter_map(|port| u16::try_from(port).ok());
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).context("no port is free")
}
