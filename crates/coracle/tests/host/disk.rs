//! Tests with a full or slow disk under the cluster's data directory.

use coracle_testkit::{coracle_binary, isolated_command, wait_for};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::no_node::{Running, TestDir};

const DISK_BYTES: u64 = 96 << 20;
const VALUE_BYTES: usize = 200 << 10;
const WAIT_MAX: Duration = Duration::from_secs(180);

fn run(program: &str, arguments: &[&str]) -> String {
    let output = isolated_command(program).args(arguments).output().expect("installed");
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// A loop-mounted file system. It has no journal, so a process that syncs does the IO itself and can be throttled.
struct Disk {
    path: PathBuf,
    /// The cgroup of the throttled processes.
    group: PathBuf,
}

impl Disk {
    fn at(path: &Path) -> Self {
        let image = path.with_extension("img");
        std::fs::File::create(&image).and_then(|file| file.set_len(DISK_BYTES)).expect("a file");
        std::fs::create_dir(path).expect("a directory");
        run("mkfs.ext4", &["-q", "-m", "0", "-O", "^has_journal", &image.display().to_string()]);
        run("mount", &["-o", "loop", &image.display().to_string(), &path.display().to_string()]);
        let dir = path.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned();
        let v1 = Path::new("/sys/fs/cgroup/blkio");
        let top = if v1.exists() { v1 } else { Path::new("/sys/fs/cgroup") };
        Self { path: path.to_owned(), group: top.join(format!("coracle-test-{}", dir.trim_matches('.'))) }
    }

    /// Limits the process to `writes` write operations per second. `None` removes the limit.
    fn throttle(&self, process: u32, writes: Option<u32>) {
        let device = run("findmnt", &["-n", "-o", "MAJ:MIN", &self.path.display().to_string()]);
        let v1 = self.group.starts_with("/sys/fs/cgroup/blkio");
        if !self.group.exists() {
            if !v1 {
                std::fs::write("/sys/fs/cgroup/cgroup.subtree_control", "+io").expect("enable the io controller");
            }
            std::fs::create_dir(&self.group).expect("a cgroup");
            std::fs::write(self.group.join("cgroup.procs"), process.to_string()).expect("moved");
        }
        let (file, rule) = match (v1, writes) {
            (true, writes) => ("blkio.throttle.write_iops_device", format!("{device} {}", writes.unwrap_or(0))),
            (false, Some(writes)) => ("io.max", format!("{device} wiops={writes}")),
            (false, None) => ("io.max", format!("{device} wiops=max")),
        };
        std::fs::write(self.group.join(file), rule).expect("a limit");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The process in the cgroup has already been killed. A failure here does not affect later runs.
        let _ = isolated_command("umount").arg("-l").arg(&self.path).status();
        let _ = std::fs::remove_dir(&self.group);
    }
}

/// A [`TestDir`] whose data directory is on a [`Disk`].
struct OnDisk {
    // Dropped first, so that the directory can be removed.
    disk: Disk,
    dir: TestDir,
}

impl OnDisk {
    fn new() -> Self {
        let dir = TestDir::new();
        let disk = Disk::at(&dir.path("disk"));
        Self { dir, disk }
    }

    fn start(&self) -> Running {
        self.dir.start(&self.disk.path.join("data"))
    }

    fn kubectl(&self, arguments: &[&str]) -> Command {
        let mut command = isolated_command(coracle_binary());
        command.arg("kubectl").args(arguments).arg("--kubeconfig").arg(self.dir.path("kubeconfig"));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs kubectl and returns both outputs, whether or not it succeeds.
    fn output(&self, arguments: &[&str]) -> String {
        let output = self.kubectl(arguments).output().expect("run");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    fn spawn_create(&self, name: &str, bytes: usize) -> Child {
        let value = "x".repeat(bytes);
        let manifest =
            format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}, data: {{key: {value}}}}}");
        let mut child = self.kubectl(&["create", "-f", "-"]).stdin(Stdio::piped()).spawn().expect("run");
        child.stdin.take().expect("piped").write_all(manifest.as_bytes()).expect("written");
        child
    }

    fn create(&self, name: &str, bytes: usize) -> String {
        let output = self.spawn_create(name, bytes).wait_with_output().expect("ends");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Returns the names of the ConfigMaps that the test has created.
    fn names(&self) -> Vec<String> {
        let names = self.output(&["get", "configmaps", "-o", "name"]);
        names.lines().filter_map(|line| line.strip_prefix("configmap/kept-")).map(str::to_owned).collect()
    }
}

#[test]
fn full_disk_allows_deletions_and_recovers() {
    let cluster = OnDisk::new();
    let mut running = cluster.start();
    let ballast = cluster.disk.path.join("ballast");
    assert_eq!(cluster.create("kept-0", VALUE_BYTES), "configmap/kept-0 created\n");
    assert_eq!(cluster.create("kept-1", VALUE_BYTES), "configmap/kept-1 created\n");
    // Fill the disk with an unrelated file. The cluster then uses up the space that remains in the WAL.
    let mut file = std::fs::File::create(&ballast).expect("a file");
    while file.write_all(&[1; 64 << 10]).is_ok() {}
    drop(file);
    let mut created = 2;
    let error = loop {
        let message = cluster.create(&format!("kept-{created}"), VALUE_BYTES);
        if message != format!("configmap/kept-{created} created\n") {
            break message;
        }
        created += 1;
        assert!(created < 500, "the disk never gets full");
    };
    assert!(error.contains("no space left on the disk of ") && error.contains("free some and try again"), "{error}");
    assert_eq!(error.lines().count(), 1, "{error}");
    assert_eq!(cluster.names().len(), created, "everything that was acknowledged, and nothing else");
    assert_eq!(
        cluster.output(&["delete", "configmap", "kept-0"]),
        "configmap \"kept-0\" deleted from default namespace\n"
    );
    // Acknowledged writes survive a crash.
    drop(running);
    running = cluster.start();
    assert_eq!(cluster.names().len(), created - 1);
    std::fs::remove_file(&ballast).expect("removed");
    wait_for("a write", WAIT_MAX, || cluster.create("kept-again", VALUE_BYTES).contains("created"));
    drop(running);
    let _running = cluster.start();
    let names = cluster.names();
    assert!(
        names.len() == created && names.contains(&"again".to_owned()) && !names.contains(&"0".to_owned()),
        "{names:?}"
    );
}

#[test]
fn slow_disk_does_not_block_reads() {
    let cluster = OnDisk::new();
    let running = cluster.start();
    assert_eq!(cluster.create("kept-0", 10), "configmap/kept-0 created\n");
    cluster.disk.throttle(running.0.id(), Some(1));
    let mut writes: Vec<Child> = (1..5).map(|number| cluster.spawn_create(&format!("kept-{number}"), 10)).collect();
    for _ in 0..5 {
        assert_eq!(cluster.output(&["get", "configmap", "kept-0", "-o", "jsonpath={.data.key}"]), "x".repeat(10));
    }
    let waits = writes.iter_mut().any(|write| write.try_wait().expect("a child").is_none());
    assert!(waits, "a write is not acknowledged before it is on the disk");
    cluster.disk.throttle(running.0.id(), None);
    for write in writes {
        let output = write.wait_with_output().expect("ends");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    drop(running);
    let _running = cluster.start();
    assert_eq!(cluster.names(), ["0", "1", "2", "3", "4"]);
}
