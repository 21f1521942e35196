//! Sections 1.1 and 4.1: the modes and owners of files.

use super::{Outcome, Outcomes, absent, fail, pass, some_of};
use crate::facts::{File, Files};

pub(super) fn control_plane(files: &Files) -> Outcomes {
    const IN_PROCESS: &str = "kubeconfig: it runs in the API server's process";
    let mut all = [
        pair(["1.1.1", "1.1.2"], &files.settings, 0o600, "the API server's settings"),
        pair(["1.1.3", "1.1.4"], &files.settings, 0o600, "the controllers' settings"),
        pair(["1.1.5", "1.1.6"], &files.settings, 0o600, "the scheduler's settings"),
        pair(["1.1.7", "1.1.8"], &files.etcd_settings, 0o600, "etcd's settings"),
        pair(["1.1.9", "1.1.10"], &files.cni, 0o600, "CNI configuration"),
        pair(["1.1.11", "1.1.12"], &files.store, 0o700, "the store's directory"),
        pair(["1.1.13", "1.1.14"], &files.admin_kubeconfig, 0o600, "the administrator's kubeconfig"),
    ]
    .concat();
    all.extend(["1.1.15", "1.1.16"].map(|id| (id, absent(format!("the scheduler has no {IN_PROCESS}")))));
    all.extend(["1.1.17", "1.1.18"].map(|id| (id, absent(format!("the controller manager has no {IN_PROCESS}")))));
    all.extend([
        ("1.1.19", owner(&files.pki, "pki and its files")),
        ("1.1.20", mode(&files.certificates, 0o644, "certificates")),
        ("1.1.21", mode(&files.keys, 0o600, "private keys")),
    ]);
    all
}

pub(super) fn node(files: &Files) -> Outcomes {
    [
        pair(["4.1.1", "4.1.2"], &files.unit, 0o600, "the systemd unit"),
        pair(["4.1.3", "4.1.4"], &files.node_credential, 0o600, "the proxy's credential"),
        pair(["4.1.5", "4.1.6"], &files.node_credential, 0o600, "the kubelet's credential"),
        pair(["4.1.7", "4.1.8"], &files.ca, 0o644, "the CA's certificate"),
        pair(["4.1.9", "4.1.10"], &files.kubelet_config, 0o600, "the kubelet's configuration"),
    ]
    .concat()
}

fn pair([mode_id, owner_id]: [&'static str; 2], files: &[File], mode_max: u32, what: &str) -> Outcomes {
    vec![(mode_id, mode(files, mode_max, what)), (owner_id, owner(files, what))]
}

fn mode(files: &[File], max: u32, what: &str) -> Outcome {
    let fault = |file: &File| (file.mode & !max != 0).then(|| format!("{:o}", file.mode));
    judge(files, what, &format!("mode {max:o} or stricter"), &format!("chmod {max:o}"), fault)
}

fn owner(files: &[File], what: &str) -> Outcome {
    let fault = |file: &File| ((file.uid, file.gid) != (0, 0)).then(|| format!("{}:{}", file.uid, file.gid));
    judge(files, what, "owned by root", "chown root:root", fault)
}

fn judge(files: &[File], what: &str, wanted: &str, remedy: &str, fault: impl Fn(&File) -> Option<String>) -> Outcome {
    let faults: Vec<String> =
        files.iter().filter_map(|file| Some(format!("{} has {}", file.path.display(), fault(file)?))).collect();
    match (files.is_empty(), faults.is_empty()) {
        (true, _) => absent(format!("{what}: no such file on this machine")),
        (_, true) => pass(format!("{what}: {wanted}")),
        _ => fail(format!("{what}: {}: use {remedy}", some_of(faults))),
    }
}
