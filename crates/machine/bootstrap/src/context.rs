//! Chooses the name of a cluster's context, so that no name comes to mean another cluster.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

use coracle_client::Kubeconfig;

use crate::kubeconfig::{as_owner, holder_of, load, own_names};
use crate::{
    DataDir, Error, KubeconfigContext, KubeconfigRecord, KubeconfigTarget, Owner, Result, merge_kubeconfig_into, named,
};

const FIRST: &str = "coracle";
const LOCK_WAIT_MAX: Duration = Duration::from_secs(20);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the name that the cluster in `data_dir` has in a kubeconfig, or would get. Fails if it is a named cluster, and
/// another has its context.
pub fn context_name(target: &KubeconfigTarget, data_dir: &Path) -> Result<String> {
    let config = as_owner(target.owner, &target.path, load)?.unwrap_or_default();
    // A directory that cannot be read belongs to another user.
    let is_gone = |dir: &Path| DataDir::new(dir).settings().try_exists().is_ok_and(|exists| !exists);
    choose(&config, data_dir, is_gone).ok_or_else(|| {
        Error::Refused(format!(
            "the context {FIRST}-{} in {} belongs to another cluster: choose another name, or another --kubeconfig",
            named::name_of(data_dir).unwrap_or_default(),
            target.path.display()
        ))
    })
}

/// Adds or updates a context under its [`context_name`]. Returns that name, and the record that undoes the change.
pub fn add_context(target: &KubeconfigTarget, access: &KubeconfigContext<'_>) -> Result<(String, KubeconfigRecord)> {
    as_owner(target.owner, &target.path, |path| path.parent().map_or(Ok(()), crate::files::create_dir))?;
    let _lock = lock(target.owner, &target.path);

    let name = context_name(target, access.data_dir)?;
    let record = merge_kubeconfig_into(target, &KubeconfigContext { name: &name, ..access.clone() })?;
    Ok((name, record))
}

/// Returns the kubeconfigs that the cluster has written its context to, and that no longer have it.
pub fn lost_contexts(data_dir: &DataDir) -> Result<Vec<KubeconfigTarget>> {
    let mut lost = Vec::new();
    for KubeconfigRecord { path, owner, .. } in crate::recorded_kubeconfigs(data_dir)? {
        let config = as_owner(owner, &path, load)?.unwrap_or_default();
        if !crate::data_dirs(&config).contains(data_dir.root()) {
            lost.push(KubeconfigTarget { path, owner, keep_current_context: false });
        }
    }
    Ok(lost)
}

/// Copies the context of the data directory's own kubeconfig to `target`, and returns its name there.
pub fn restore_context(data_dir: &DataDir, target: &KubeconfigTarget) -> Result<String> {
    let path = data_dir.admin_kubeconfig();
    let own = load(&path)?.unwrap_or_default().client_config(None, data_dir.root());
    let own = own.map_err(|error| Error::Kubeconfig(format!("kubeconfig {}: {error}", path.display())))?;
    let text = |pem: &Option<Vec<u8>>| String::from_utf8_lossy(pem.as_deref().unwrap_or_default()).into_owned();

    let access = KubeconfigContext {
        name: FIRST,
        server: &own.server,
        ca_cert_pem: &text(&own.ca_pem),
        server_name: own.tls_server_name.as_deref(),
        client_cert_pem: &text(&own.client_cert_pem),
        client_key_pem: &text(&own.client_key_pem),
        data_dir: data_dir.root(),
    };
    let (name, record) = add_context(target, &access)?;
    crate::record_kubeconfig(data_dir, record, &name)?;
    Ok(name)
}

/// Keeps other clusters from changing a kubeconfig. The file is replaced, so the lock is on its directory. Any user who
/// can read that can hold it, so the caller proceeds without it in the end.
pub(crate) fn lock(owner: Option<Owner>, path: &Path) -> Option<File> {
    let dir = as_owner(owner, &path.parent()?.join("."), |dir| Ok(File::open(dir).ok())).ok()??;
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    loop {
        match dir.try_lock() {
            Ok(()) => return Some(dir),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(LOCK_POLL_INTERVAL),
            Err(_) => return None,
        }
    }
}

fn choose(config: &Kubeconfig, data_dir: &Path, is_gone: impl Fn(&Path) -> bool) -> Option<String> {
    if let Some(own) = own_names(config, data_dir).into_iter().next() {
        return Some(own);
    }

    let is_free = |name: &String| {
        let mut entries = [&config.clusters, &config.users, &config.contexts].into_iter().flatten();
        entries.all(|entry| entry.name != *name)
            || holder_of(config, name).is_some_and(|holder| holder == data_dir || is_gone(&holder))
    };
    match named::name_of(data_dir) {
        Some(name) => Some(format!("{FIRST}-{name}")).filter(is_free),
        // The names of clusters start with a letter.
        None => std::iter::once(FIRST.to_owned()).chain((2..).map(|number| format!("{FIRST}-{number}"))).find(is_free),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(root: &Path, dir: &str) -> Result<String> {
        let data_dir = &root.join(dir);
        crate::write_private(&DataDir::new(data_dir).settings(), b"{}")?;
        let access = KubeconfigContext {
            name: FIRST,
            server: "https://127.0.0.1:6443",
            ca_cert_pem: "",
            server_name: None,
            client_cert_pem: "",
            client_key_pem: "",
            data_dir,
        };
        Ok(add_context(&KubeconfigTarget { path: root.join("config"), ..KubeconfigTarget::default() }, &access)?.0)
    }

    #[test]
    fn a_name_stays_with_its_cluster() {
        let root = tempfile::tempdir().expect("directory");
        let name = |dir: &str| start(root.path(), dir).expect("a context");
        assert_eq!(["a", "b", "a", "b"].map(name), ["coracle", "coracle-2", "coracle", "coracle-2"]);

        std::fs::remove_dir_all(root.path().join("a")).expect("removed");
        assert_eq!(["b", "c"].map(name), ["coracle-2", "coracle"]);

        assert_eq!(name("coracle-clusters/dev/data"), "coracle-dev");
        assert!(matches!(start(root.path(), "other/coracle-clusters/dev/data"), Err(Error::Refused(_))));
    }

    #[test]
    fn clusters_that_start_at_once_all_get_a_context() {
        let root = tempfile::tempdir().expect("directory");
        let root = root.path();
        std::thread::scope(|scope| {
            for number in 0..6 {
                scope.spawn(move || start(root, &number.to_string()).expect("a context"));
            }
        });
        assert_eq!(crate::data_dirs(&Kubeconfig::load(&root.join("config")).expect("kubeconfig")).len(), 6);
    }
}
