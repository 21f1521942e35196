//! Every path that Coracle writes in a data directory. A reset removes nothing else, so a new file needs a line here.

use std::path::{Path, PathBuf};

use crate::Result;
use crate::files::{failed, temporary_file_target};

/// The directories that can also hold the user's files, each with the names of Coracle's own entries. `*` stands for any
/// text, and `#` for a number.
const LAYOUT: [(&str, &[&str]); 13] = [
    (
        "",
        &[
            "admin.kubeconfig",
            "api-servers",
            "apply-status.json",
            "cluster.json",
            "flags.json",
            "host.json",
            "kubeconfigs.json",
            "local-node.json",
            "lock",
            "ownership.json",
            "reset-guard",
            "restored-settings",
            "restoring",
            "saved-start.json",
            "store.importing",
        ],
    ),
    ("audit", &["audit.log", "audit-#-#-#T*.log"]),
    (
        "backups",
        &[
            "status.json",
            "*.#.#T#Z.backup",
            ".coracle-*.partial",
            "replaced",
            "replaced-store-#",
            "coracle-upgrade-#.backup",
        ],
    ),
    (
        "engine",
        &[
            "cgroup-parent",
            "containers",
            "events",
            "image",
            "ip-forward-no-drop",
            "log",
            "names",
            "networks",
            "overlay2",
            "seccomp",
            "volumes-disk",
        ],
    ),
    ("engine/volumes", &[".incoming-*", ".removed-*"]),
    (
        "etcd",
        &[
            "data",
            "data.new",
            "data.old",
            "data.recovered",
            "etcd.log",
            "etcd-#-#-#T*.log",
            "etcdctl.env",
            "member.json",
            "nodes",
            "pid",
        ],
    ),
    ("history", &["#-#.log", "rewriting"]),
    ("local-nodes", &[]),
    (
        "node",
        &[
            "addresses.json",
            "cni",
            "container-logs",
            "host-firewall-guards",
            "kubelet",
            "logs",
            "offline.json",
            "pod-cidr",
            "released",
            "remote-runtime.json",
            "runtime",
            "selinux",
            "upgrade",
            "var-log",
            "volumes-disk",
        ],
    ),
    (
        "node/images",
        &[
            "blobs",
            "cache",
            "index.copy",
            "index.damaged",
            "index.json",
            "layers",
            "leases",
            "lock",
            "origins",
            "registries.json",
            "cluster-mirrors.v1",
            "rootless",
            "sizes-1",
            "tmp",
        ],
    ),
    (
        "pki",
        &[
            "ca-cross.pem",
            "ca-retired.pem",
            "ca-rotation.json",
            "encryption.key",
            "kubelet-client-current.pem",
            "kubelet-server-current.pem",
            "sa.key",
            "store-created",
        ],
    ),
    (
        "store",
        &[
            "etcd.json",
            "lock",
            "log-#",
            "mark",
            "memory-limit",
            "moved-to-etcd",
            "reserve",
            "snapshot-#",
            "state.db",
            "unsynced",
        ],
    ),
    ("volumes", &["pvc-*_*_*", ".incoming-*", ".removed-*", ".restoring"]),
];

/// Each has a `.crt` and a `.key` in `pki`.
const KEY_PAIRS: [&str; 12] = [
    "admin",
    "apiserver",
    "apiserver-kubelet-client",
    "ca",
    "etcd-ca",
    "etcd-client",
    "etcd-member",
    "external-etcd-ca",
    "external-etcd-client",
    "front-proxy-ca",
    "front-proxy-client",
    "kubelet",
];

/// A symlink in place of one of these counts as the cluster's, or the next cluster would start on this one's state.
const STATE_DIRS: [&str; 6] = ["audit", "etcd", "history", "node", "pki", "store"];

/// The entries of a data directory, relative to it. No symlink is followed.
#[derive(Debug, Default)]
pub struct Contents {
    /// Coracle's files and directory trees.
    pub own: Vec<PathBuf>,
    /// All other files and directory trees.
    pub others: Vec<PathBuf>,
    /// The directories that hold them, each before its parent.
    pub dirs: Vec<PathBuf>,
}

impl Contents {
    /// Sorts the entries by the layout alone. [`crate::Ownership`] knows which of them were there before the cluster.
    pub(crate) fn read(root: &Path) -> Result<Self> {
        let mut contents = Self::default();
        if root.is_dir() {
            contents.add(root, Path::new(""))?;
        }
        contents.own.sort();
        Ok(contents)
    }

    fn add(&mut self, root: &Path, dir: &Path) -> Result<()> {
        let absolute = root.join(dir);
        for entry in absolute.read_dir().map_err(failed("read", &absolute))? {
            let entry = entry.map_err(failed("read", &absolute))?;
            let path = dir.join(entry.file_name());
            let is_shared = path == Path::new("manifests") || LAYOUT.iter().any(|(dir, _)| path == Path::new(dir));
            if is_shared && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.add(root, &path)?;
                self.dirs.push(path);
            } else if is_own(&dir.to_string_lossy(), &entry.path()) {
                self.own.push(path);
            } else {
                self.others.push(path);
            }
        }
        Ok(())
    }
}

fn is_own(dir: &str, path: &Path) -> bool {
    let Some(name) = path.file_name().and_then(|name| name.to_str()).filter(|name| *name != "lost+found") else {
        return false;
    };
    let interrupted = temporary_file_target(path).or(name.strip_suffix(".tmp")).or(name.strip_suffix(".new"));
    let name = interrupted.unwrap_or(name);

    let is_special = match dir {
        "" => path.is_symlink() && STATE_DIRS.contains(&name),
        "pki" => name.strip_suffix(".crt").or(name.strip_suffix(".key")).is_some_and(|pair| KEY_PAIRS.contains(&pair)),
        // One without a record and without files is left of an interrupted command.
        "engine/volumes" => path.join("volume.json").is_file() || is_empty(path) || is_unfinished_volume(path),
        "local-nodes" => (!path.is_symlink() && path.join("local-node.json").is_file()) || is_empty(path),
        "volumes" => is_empty(path),
        _ => false,
    };
    let mut patterns = LAYOUT.iter().filter(|(known, _)| *known == dir).flat_map(|(_, patterns)| *patterns);
    is_special || patterns.any(|pattern| matches(pattern.as_bytes(), name.as_bytes()))
}

/// Returns whether `path` is a directory without files, such as a new disk.
pub(crate) fn is_empty(path: &Path) -> bool {
    has_only(path, &["lost+found"])
}

fn is_unfinished_volume(path: &Path) -> bool {
    has_only(path, &["_data", "volume.json.tmp"]) && is_empty(&path.join("_data"))
}

fn has_only(dir: &Path, names: &[&str]) -> bool {
    let is_named = |entry: std::fs::DirEntry| names.iter().any(|name| entry.file_name() == *name);
    !dir.is_symlink() && dir.read_dir().is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_named)))
}

fn matches(pattern: &[u8], name: &[u8]) -> bool {
    match pattern.split_first() {
        None => name.is_empty(),
        Some((b'*', rest)) => (0..=name.len()).any(|skipped| matches(rest, &name[skipped..])),
        Some((b'#', rest)) => {
            let digits = name.iter().take_while(|byte| byte.is_ascii_digit()).count();
            digits > 0 && matches(rest, &name[digits..])
        }
        Some((byte, rest)) => name.first() == Some(byte) && matches(rest, &name[1..]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_own_files_from_similar_ones() {
        for (dir, own, other) in [
            ("", ".cluster.json.12.new", "cluster.json.bak"),
            ("audit", "audit-2026-01-02T03-04-05.006.log", "audit-policy.log"),
            ("backups", "n1-0a1b2c3d.000007.20260102T030405Z.backup", "shop.backup"),
            ("etcd", "data.new", "member"),
            ("history", "0001-0002.log", "2026.log"),
            ("pki", "etcd-ca.key", "oidc-ca.crt"),
            ("store", "snapshot-3.new", "log-old"),
        ] {
            assert_eq!([own, other].map(|name| is_own(dir, Path::new(name))), [true, false], "{dir}");
        }
    }
}
