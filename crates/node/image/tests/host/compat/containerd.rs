//! A private containerd as the reference for unpacking, and a description of file trees to compare with it.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use coracle_image::Digest;
use coracle_testkit::wait_for;

const START_TIME_MAX: Duration = Duration::from_secs(120);
/// Later times come from the clock, not from an archive.
const ARCHIVE_TIME_MAX: i64 = 1_500_000_000;

pub struct Containerd {
    process: Child,
    dir: tempfile::TempDir,
}

/// Returns a program that `scripts/setup` has unpacked.
fn program(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../target/debian/usr/bin").join(name)
}

impl Containerd {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = format!(
            "version = 2\nroot = '{0}/root'\nstate = '{0}/state'\n\
             disabled_plugins = ['io.containerd.grpc.v1.cri', 'io.containerd.internal.v1.opt', \
             'io.containerd.snapshotter.v1.aufs']\n[grpc]\naddress = '{0}/socket'\n",
            dir.path().display()
        );
        crate::compat::write(&dir.path().join("config.toml"), config);
        let mut command = Command::new(program("containerd"));
        command.arg("--config").arg(dir.path().join("config.toml")).stdout(Stdio::null()).stderr(Stdio::null());
        let containerd = Self { process: command.spawn().expect("containerd: run scripts/setup"), dir };
        wait_for("containerd", START_TIME_MAX, || containerd.dir.path().join("socket").exists());
        containerd
    }

    /// Imports an OCI layout and returns the directories of the snapshot `chain_id`, the lowest first.
    pub fn unpack(&self, layout: &Path, snapshotter: &str, chain_id: &Digest) -> Vec<PathBuf> {
        let ctr = format!("{} --connect-timeout 60s -a {}/socket", program("ctr").display(), self.dir.path().display());
        let script = format!(
            "tar -c * | {ctr} images import --snapshotter {snapshotter} - >&2
             {ctr} snapshots --snapshotter {snapshotter} view --mounts view-{chain_id} {chain_id}"
        );
        let mounts: coracle_json::Value = coracle_json::from_slice(&crate::compat::shell(layout, &script)).unwrap();
        let mut options = mounts[0]["Options"].as_array().unwrap().iter();
        let lower = options.find_map(|option| option.as_str()?.strip_prefix("lowerdir="));
        lower.or(mounts[0]["Source"].as_str()).unwrap().rsplit(':').map(PathBuf::from).collect()
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// For each path, what a container sees there and its modification time.
pub type Tree = BTreeMap<PathBuf, (String, Option<(i64, i64)>)>;

/// Mounts layers as a detached overlay and describes every file in it.
pub fn describe(layers: &[PathBuf]) -> Tree {
    let mount = coracle_host::mount::overlay(layers, None).unwrap();
    let root = PathBuf::from(format!("/proc/self/fd/{}", mount.as_raw_fd()));
    let mut tree = Tree::new();
    let mut pending = vec![root.clone()];
    while let Some(dir) = pending.pop() {
        for path in dir.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
            let metadata = path.symlink_metadata().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            let content = match metadata.file_type() {
                kind if kind.is_dir() => "directory".to_owned(),
                kind if kind.is_file() => {
                    format!("{} x{}", Digest::of(&std::fs::read(&path).unwrap()), metadata.nlink())
                }
                kind if kind.is_symlink() => format!("{:?} x{}", path.read_link().unwrap(), metadata.nlink()),
                _ => format!("device {}", metadata.rdev()),
            };
            let xattrs = xattr::list(&path).unwrap().map(|name| (name.clone(), xattr::get(&path, name).unwrap()));
            let xattrs: BTreeMap<_, _> = xattrs.collect();
            let text = format!("{:o} {}:{} {content} {xattrs:?}", metadata.mode(), metadata.uid(), metadata.gid());
            let mtime = (metadata.mtime() < ARCHIVE_TIME_MAX).then(|| (metadata.mtime(), metadata.mtime_nsec()));
            tree.insert(path.strip_prefix(&root).unwrap().to_owned(), (text, mtime));
            pending.extend(metadata.is_dir().then_some(path));
        }
    }
    tree
}
