//! Reads the files, the flags and the sockets of the cluster's processes on this machine.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use coracle_bootstrap::{DataDir, EtcdLocation, RunningFlags, StackedMember};
use coracle_host::socket_table::{self, TCP_LISTENING};
use coracle_well_known::ports;

use crate::Request;
use crate::facts::{File, Files, Flags, Machine, Probed};

const UNIT: &str = "/etc/systemd/system/coracle.service";
/// The settings whose files hold secrets in another form than PEM.
const SECRET_FILES: [&str; 4] =
    ["encryption-provider-config", "token-auth-file", "backup-key-file", "s3-credentials-file"];

pub(crate) fn read(request: &Request<'_>) -> Result<Machine> {
    let data_dir = request.data_dir;
    let in_effect = &request.settings;
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    let uses_cni = settings.network.backend.as_deref() == Some("cni");
    let cni_dir = in_effect.cni_conf_dir.clone().filter(|_| uses_cni);
    let etcd = EtcdLocation::load(data_dir)?;
    let etcd_ca = etcd.as_ref().and_then(|etcd| std::fs::read_to_string(etcd.ca_file.as_ref()?).ok());
    let own_ca = std::fs::read_to_string(data_dir.pki("ca.crt")).unwrap_or_default();
    let claimed = std::fs::read(data_dir.claims())
        .ok()
        .and_then(|json| coracle_json::from_slice::<coracle_json::Value>(&json).ok());
    let claimed = claimed.and_then(|claims| u16::try_from(claims["kubeletPort"].as_u64()?).ok());
    let kubelet_port = in_effect.kubelet_port.or(claimed).unwrap_or(ports::KUBELET);

    let mut files = files(data_dir, cni_dir);
    let changed_kubelet_file = add_kubelet_files(&mut files, request);
    add_named_files(&mut files, request, settings.server.is_some());
    Ok(Machine {
        is_worker: settings.server.is_some(),
        node_name: settings.node_name.clone(),
        settings: in_effect.clone(),
        files,
        listeners: listeners(request.pid),
        kubelet_port: in_effect.has_node.then_some(kubelet_port),
        uses_cni,
        enforces_policies: !settings.disabled.iter().any(|part| part == "network-policy"),
        etcd_flags: StackedMember::load(data_dir)?.map(|_| etcd_flags(data_dir)),
        etcd_shares_ca: etcd_ca.is_some_and(|pem| pem.contains(own_ca.trim())),
        etcd,
        changed_kubelet_file,
        reused_signing_key: reused_signing_key(request),
        audit_policy: input_file(request, "audit-policy-file").map(read_policy),
    })
}

fn input_file<'a>(request: &'a Request<'_>, key: &str) -> Option<&'a Path> {
    request.settings.input_files.iter().find(|(its_key, _)| its_key == key).map(|(_, path)| path.as_path())
}

fn read_policy(path: &Path) -> Probed<coracle_json::Value> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("read the audit policy: {error}"))?;
    let documents = coracle_api_meta::yaml::all(&text).map_err(|error| format!("read the audit policy: {error}"))?;
    Ok(documents.into_iter().next().unwrap_or_default())
}

/// Returns the file of a TLS or CA key that is the same as the key that signs tokens.
fn reused_signing_key(request: &Request<'_>) -> Option<PathBuf> {
    let own = request.data_dir.pki("sa.key");
    let read = |path: &Path| std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned());
    let signing = read(input_file(request, "service-account-signing-key-file").unwrap_or(&own))?;

    let named = request
        .settings
        .input_files
        .iter()
        .filter(|(key, _)| key.contains("key") && !key.starts_with("service-account"));
    let has_certificate = |path: &PathBuf| path.with_extension("crt").exists();
    let others = entries(&request.data_dir.pki("")).into_iter().filter(has_certificate);
    others.chain(named.map(|(_, path)| path.clone())).find(|path| read(path).as_ref() == Some(&signing))
}

fn files(data_dir: &DataDir, cni_dir: Option<PathBuf>) -> Files {
    let pki = stat(entries(&data_dir.pki("")));
    let is_key =
        |file: &File| file.path.extension().is_some_and(|suffix| suffix == "key") || contains(file, "PRIVATE KEY");
    let (keys, certificates) = pki.iter().cloned().partition(is_key);
    let is_own_unit =
        std::fs::read_to_string(UNIT).is_ok_and(|unit| unit.contains(&*data_dir.root().to_string_lossy()));
    let is_private = data_dir.root().metadata().is_ok_and(|root| root.mode() & 0o077 == 0);
    let reachable = if is_private { 0o700 } else { 0o7777 };
    let own = |path: String| is_own_unit.then(|| PathBuf::from(path));
    Files {
        settings: stat(own(format!("{UNIT}.env")).into_iter().chain([data_dir.settings()])),
        unit: stat(own(UNIT.to_owned())),
        etcd_settings: stat([data_dir.etcd().join("member.json"), data_dir.store().join("etcd.json")]),
        cni: stat(cni_dir.iter().flat_map(|dir| entries(dir))),
        // A private data directory shields what is in it.
        store: stat([data_dir.store(), data_dir.etcd()])
            .into_iter()
            .map(|dir| File { mode: dir.mode & reachable, ..dir })
            .collect(),
        admin_kubeconfig: stat([data_dir.admin_kubeconfig()]),
        pki: stat([data_dir.pki("")]).into_iter().chain(pki).collect(),
        certificates,
        keys,
        ca: stat([data_dir.pki("ca.crt")]),
        node_credential: stat([data_dir.pki("kubelet-client-current.pem")]),
        kubelet_config: Vec::new(),
    }
}

/// Returns one of them that has changed since the start.
fn add_kubelet_files(files: &mut Files, request: &Request<'_>) -> Option<PathBuf> {
    let dir = request.settings.kubelet_config_dir.clone();
    let drop_ins = dir.iter().flat_map(|dir| drop_ins(dir));
    files.kubelet_config = stat(request.settings.kubelet_config.clone().into_iter().chain(drop_ins));
    files.kubelet_config.extend(stat(dir).into_iter().filter(is_open_to_changes));

    // Each start writes its process ID there.
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let started = modified(&request.data_dir.root().join("lock"))?;
    files.kubelet_config.iter().map(|file| file.path.clone()).find(|path| modified(path) > Some(started))
}

fn drop_ins(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in entries(dir) {
        if path.is_dir() && !path.is_symlink() {
            found.extend(drop_ins(&path));
        } else if path.extension().is_some_and(|suffix| suffix == "conf") {
            found.push(path);
        }
    }
    found
}

/// Adds the configuration file of the process, and the files that its settings name, wherever they are.
fn add_named_files(files: &mut Files, request: &Request<'_>, is_worker: bool) {
    let config = RunningFlags::load(request.data_dir).and_then(|flags| flags.file);
    let mut settings = stat(config.map(|path| Path::new(&format!("/proc/{}/cwd", request.pid)).join(path)));

    for (key, path) in request.settings.input_files.iter().filter(|(key, _)| key != "kubelet-config") {
        let Some(file) = stat([path.clone()]).pop().filter(|file| file.path.is_file()) else { continue };
        if SECRET_FILES.contains(&key.as_str()) || contains(&file, "PRIVATE KEY") {
            files.pki.push(file.clone());
            files.keys.push(file);
        } else if contains(&file, "-----BEGIN") {
            files.pki.push(file.clone());
            files.certificates.push(file);
        } else if is_open_to_changes(&file) {
            // A policy is no secret.
            settings.push(file);
        }
    }

    // A worker gets only the items about the kubelet.
    let list = if is_worker { &mut files.kubelet_config } else { &mut files.settings };
    list.extend(settings);
}

fn is_open_to_changes(file: &File) -> bool {
    file.mode & 0o022 != 0 || file.uid != 0
}

fn contains(file: &File, text: &str) -> bool {
    std::fs::read_to_string(&file.path).is_ok_and(|content| content.contains(text))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

fn stat(paths: impl IntoIterator<Item = PathBuf>) -> Vec<File> {
    let file = |path: PathBuf| {
        let (path, metadata) = (path.canonicalize().ok()?, path.metadata().ok()?);
        Some(File { path, mode: metadata.mode() & 0o7777, uid: metadata.uid(), gid: metadata.gid() })
    };
    paths.into_iter().filter_map(file).collect()
}

/// Source: proc_net(5).
fn listeners(pid: u32) -> Vec<SocketAddr> {
    let targets = entries(Path::new(&format!("/proc/{pid}/fd"))).into_iter().filter_map(|fd| fd.read_link().ok());
    let sockets: Vec<PathBuf> = targets.collect();
    let is_own = |inode: u64| sockets.contains(&PathBuf::from(format!("socket:[{inode}]")));
    let tables =
        ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/{pid}/net/{name}")).unwrap_or_default());
    let listening = tables.iter().flat_map(|table| socket_table::in_state(table, TCP_LISTENING));
    listening.filter(|socket| socket.inode.is_some_and(is_own)).map(|socket| socket.address).collect()
}

fn etcd_flags(data_dir: &DataDir) -> Probed<Flags> {
    let process = coracle_bootstrap::StackedMember::last_process(data_dir);
    let line =
        process.and_then(|(pid, _)| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()).unwrap_or_default();
    let flags = line.split('\0').filter_map(|argument| argument.strip_prefix("--"));
    let flags = flags.map(|flag| flag.split_once('=').unwrap_or((flag, "true")));
    let flags = Flags(flags.map(|(name, value)| (name.to_owned(), value.to_owned())).collect());
    if flags.get("listen-peer-urls").is_some() { Ok(flags) } else { Err("etcd is not running".to_owned()) }
}
