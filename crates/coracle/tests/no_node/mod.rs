//! A control plane without a node, for tests that need no pods. It does not modify the host.

#![allow(dead_code, reason = "each test program uses a part")]

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use coracle_testkit::{coracle_binary, isolated_command};

pub struct TestDir(tempfile::TempDir);

impl TestDir {
    pub fn new() -> Self {
        Self(tempfile::tempdir().expect("directory"))
    }

    pub fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }

    pub fn up(&self, data: &Path) -> Command {
        self.up_on("127.0.0.1:0", data)
    }

    fn up_on(&self, listen: &str, data: &Path) -> Command {
        let mut command = isolated_command(coracle_binary());
        let _ = command
            .args(["up", "--no-node", "--listen", listen, "--kubeconfig"])
            .arg(self.path("kubeconfig"))
            .arg("--data-dir")
            .arg(data);
        command
    }

    /// Runs `coracle kubectl` and returns its output.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        let mut command = isolated_command(coracle_binary());
        let output = command.arg("kubectl").args(arguments).arg("--kubeconfig").arg(self.path("kubeconfig")).output();
        let output = output.expect("run");
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
    }

    /// Runs `coracle` in this directory, with arguments that are separated by spaces. Returns whether it succeeded, and
    /// both outputs.
    pub fn coracle(&self, arguments: &str) -> (bool, String) {
        let mut command = isolated_command(coracle_binary());
        command.args(arguments.split(' ')).current_dir(self.0.path()).env("KUBECONFIG", self.path("kubeconfig"));
        let output = command.output().expect("run");
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    #[track_caller]
    pub fn succeeds(&self, arguments: &str) -> String {
        let (succeeded, output) = self.coracle(arguments);
        assert!(succeeded, "{arguments}: {output}");
        output
    }

    /// The command must print one line, which contains `message`.
    #[track_caller]
    pub fn fails(&self, arguments: &str, message: &str) {
        let (succeeded, output) = self.coracle(arguments);
        assert!(!succeeded && output.contains(message) && output.lines().count() == 1, "{arguments}: {output}");
    }

    /// Starts a control plane and waits until it is ready.
    pub fn start(&self, data: &Path) -> Running {
        self.start_with(data, &[])
    }

    pub fn start_with(&self, data: &Path, more: &[&str]) -> Running {
        self.start_on("127.0.0.1:0", data, more)
    }

    pub fn start_on(&self, listen: &str, data: &Path, more: &[&str]) -> Running {
        let mut child = self.up_on(listen, data).args(more).stdout(Stdio::piped()).spawn().expect("run");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let ready = stdout.lines().map_while(Result::ok).any(|line| line.starts_with("Ready after"));
        let running = Running(child);
        assert!(ready, "the control plane starts");
        running
    }
}

/// A process that is killed on drop, including when a test fails.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
