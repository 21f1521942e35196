//! Which kubeconfig files `up` writes, and for which user.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_bootstrap::{DataDir, KubeconfigTarget, User};
use coracle_client::Kubeconfig;
use coracle_supervisor::Cluster;

use crate::flags::values::absolute;

/// Names another file than [`ADMIN_CONF`], or none if it is empty.
pub const ADMIN_CONF_VARIABLE: &str = "CORACLE_ADMIN_CONF";
/// Where kubeadm's guides and scripts look for the administrator's kubeconfig.
const ADMIN_CONF: &str = "/etc/kubernetes/admin.conf";

#[derive(Debug, Args)]
#[group(id = "kubeconfigs")]
pub struct Options {
    /// Kubeconfig to add the cluster's context to [default: $KUBECONFIG or ~/.kube/config; under sudo also the calling
    /// user's ~/.kube/config].
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// User who gets the kubeconfig, by name or ID [default: the user who ran sudo].
    #[arg(long, value_name = "USER")]
    kubeconfig_user: Option<String>,
}

impl Options {
    /// Returns the files to write; the last is the one to show to the user. Fails if a file of the current user is damaged.
    pub fn targets(&self) -> Result<Vec<KubeconfigTarget>> {
        let user = self.user()?;
        let path = absolute(&self.explicit_path().unwrap_or_else(Kubeconfig::default_path))?;
        // A service starts unattended, while the user may be working with another cluster.
        let keep_current_context = crate::commands::service::is_supervised();
        let target = |path, owner| KubeconfigTarget { path, owner, keep_current_context };
        let targets = match user {
            Some(user) if belongs_to(&path, &user) => vec![target(path, Some(user.owner))],
            // Root gets one too, for `sudo kubectl` and `sudo coracle`.
            Some(user) if self.explicit_path().is_none() => {
                vec![target(path, None), target(user.home.join(".kube/config"), Some(user.owner))]
            }
            _ => vec![target(path, None)],
        };
        for target in targets.iter().filter(|target| target.owner.is_none()) {
            coracle_bootstrap::check_kubeconfig(&target.path)?;
        }
        Ok(targets)
    }

    /// Returns the flags that reproduce what `$KUBECONFIG` and `$SUDO_UID` mean to this process.
    pub fn flags_from_environment(&self) -> Result<Vec<String>> {
        let mut flags = Vec::new();
        if let Some(path) = self.explicit_path().filter(|_| self.kubeconfig.is_none()) {
            flags.push(format!("--kubeconfig={}", absolute(&path)?.display()));
        }
        if let Some(user) = self.user()?.filter(|_| self.kubeconfig_user.is_none()) {
            flags.push(format!("--kubeconfig-user={}", user.name));
        }
        Ok(flags)
    }

    /// Returns whether the user's kubectl reads `path` by default.
    pub fn is_found_by_kubectl(&self, path: &Path) -> bool {
        let users_default = self.user().ok().flatten().map(|user| user.home.join(".kube/config"));
        [users_default, absolute(&Kubeconfig::default_path()).ok()].iter().flatten().any(|default| default == path)
    }

    fn explicit_path(&self) -> Option<PathBuf> {
        let is_set = std::env::var_os("KUBECONFIG").is_some_and(|paths| !paths.is_empty());
        self.kubeconfig.clone().or_else(|| is_set.then(Kubeconfig::default_path))
    }

    /// Returns the user other than root for whom the kubeconfig is written.
    fn user(&self) -> Result<Option<User>> {
        let is_refused = self.kubeconfig_user.is_some() && coracle_rootless::is_inside();
        anyhow::ensure!(!is_refused, "--kubeconfig-user needs root");
        let user = match &self.kubeconfig_user {
            Some(key) => match User::find(key) {
                // The service must start even if the user was deleted or the directory server is down.
                None if crate::commands::service::is_supervised() => {
                    complain!("coracle: not writing a kubeconfig for {key}: no such user");
                    None
                }
                user => Some(user.with_context(|| format!("--kubeconfig-user {key:?}: no such user"))?),
            },
            None if coracle_instance::is_root() && !coracle_rootless::is_inside() => {
                std::env::var("SUDO_UID").ok().and_then(|uid| User::find(&uid))
            }
            None => None,
        };
        Ok(user.filter(|user| user.owner.uid != 0 && user.home.is_absolute()))
    }
}

/// Returns whether `path` is in the user's home or another directory of the user, or is the user's file or a new one in a
/// directory such as `/tmp`.
fn belongs_to(path: &Path, user: &User) -> bool {
    if user.home.parent().is_some() && path.starts_with(&user.home) {
        return true;
    }
    let nearest = path.ancestors().find_map(|path| path.symlink_metadata().ok());
    nearest.is_some_and(|nearest| nearest.uid() == user.owner.uid || (nearest.is_dir() && nearest.mode() & 0o002 != 0))
}

/// Writes the context to all targets and returns its name and the file to show to the user. A failure is only reported, as the cluster
/// works and has a kubeconfig in its data directory.
pub fn write(cluster: &Cluster, targets: &[KubeconfigTarget], data_dir: &DataDir) -> (String, PathBuf) {
    let mut written = ("coracle".to_owned(), data_dir.admin_kubeconfig());
    for target in targets {
        match cluster.write_kubeconfigs(target) {
            Ok(name) => written = (name, target.path.clone()),
            Err(error) => complain!("coracle: the context is not in {}: {error:#}", target.path.display()),
        }
    }

    if let Some(path) = admin_conf().filter(|_| cluster.is_joinable())
        && let Err(error) = write_admin_conf(cluster, &path, data_dir)
    {
        complain!("coracle: the context is not in {}: {error:#}", path.display());
    }
    written
}

fn admin_conf() -> Option<PathBuf> {
    match std::env::var_os(ADMIN_CONF_VARIABLE) {
        Some(path) => (!path.is_empty()).then(|| path.into()),
        None => (coracle_instance::is_root() && !coracle_rootless::is_inside()).then(|| ADMIN_CONF.into()),
    }
}

/// Creates the file, or updates the one that this cluster created. Like any other kubeconfig, it is then recorded for
/// renewals and for `reset`.
fn write_admin_conf(cluster: &Cluster, path: &Path, data_dir: &DataDir) -> Result<()> {
    let path = absolute(path)?;
    if path.symlink_metadata().is_ok() {
        // kubeadm may have replaced the file since it was recorded.
        let is_ours = coracle_bootstrap::recorded_kubeconfigs(data_dir)?.iter().any(|record| record.path == path)
            && coracle_bootstrap::data_dirs(&Kubeconfig::parse(std::fs::read(&path)?, "admin.conf")?)
                .contains(data_dir.root());
        anyhow::ensure!(is_ours, "this cluster did not write that file, so it stays as it is");
    } else if let Some(dir) = path.parent() {
        // Unlike the directory of a user's kubeconfig, this one is not private.
        std::fs::create_dir_all(dir)?;
    }
    cluster.write_admin_conf(&KubeconfigTarget { path, owner: None, keep_current_context: true })
}
