//! Selects the local cluster or the engine that a command operates on.

use std::path::PathBuf;

use anyhow::Result;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use coracle_bootstrap::{DataDir, data_dir_of, data_dirs, named};
use coracle_client::Kubeconfig;
use coracle_rootless::Reach;

/// Source: linux/magic.h.
const OVERLAYFS_SUPER_MAGIC: rustix::fs::FsWord = 0x794c_7630;

/// The data directory of a cluster, given directly or found through the context that `coracle up` wrote.
#[derive(Debug, Clone, Default, Args)]
pub struct ClusterLocation {
    /// Data directory of the cluster [default: that of the kubeconfig's context, else /var/lib/coracle, or
    /// ~/.local/share/coracle for users other than root].
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Kubeconfig that contains the cluster's context [default: $KUBECONFIG or ~/.kube/config].
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use [default: the current context].
    #[arg(long, value_name = "NAME", conflicts_with = "data_dir")]
    pub context: Option<String>,
}

/// Returns the default data directory. That of an ordinary user stays the same where the user is root in a namespace.
#[must_use]
pub fn default_data_dir(is_root: bool) -> PathBuf {
    DataDir::default_path(is_root && !coracle_rootless::is_inside())
}

/// Returns the data directory of the engine that goes with a cluster. All named clusters share the user's, unless that
/// can hold no layers, as in a container whose only volume is for named clusters.
#[must_use]
pub fn engine_of(cluster: &DataDir, is_root: bool) -> DataDir {
    let shared = default_data_dir(is_root);
    let is_usable = || {
        shared
            .ancestors()
            .find_map(|dir| rustix::fs::statfs(dir).ok())
            .is_none_or(|it| it.f_type != OVERLAYFS_SUPER_MAGIC)
    };
    if named::name_of(cluster.root()).is_some() && is_usable() { DataDir::new(&shared) } else { cluster.clone() }
}

/// In a user's namespaces, fails if a path on the command line does not lead to the host's file.
pub fn check_paths(matches: &ArgMatches) -> Result<()> {
    let matches = innermost(matches);
    let is_given = |id: &&str| matches.value_source(id) == Some(ValueSource::CommandLine);
    // A socket in `/run` is moved to the user's runtime directory.
    let ids = matches.ids().map(clap::Id::as_str).filter(is_given).filter(|id| *id != "socket");
    let mut paths = ids.filter_map(|id| matches.try_get_many::<PathBuf>(id).ok().flatten()).flatten();
    paths.try_for_each(|path| coracle_rootless::check_host_path(path))
}

impl ClusterLocation {
    /// Returns the location that the innermost subcommand of a command line has.
    #[must_use]
    pub fn of_command(matches: &ArgMatches) -> Self {
        let matches = innermost(matches);
        let path = |id| matches.try_get_one::<PathBuf>(id).ok().flatten().cloned();
        let context = matches.try_get_one::<String>("context").ok().flatten().cloned();
        Self { data_dir: path("data_dir"), kubeconfig: path("kubeconfig"), context }
    }

    /// Returns whether a flag has selected the cluster.
    #[must_use]
    pub fn is_explicit(&self) -> bool {
        self.data_dir.is_some() || self.kubeconfig.is_some() || self.context.is_some()
    }

    /// Returns the data directory for containers, their volumes and images. Only a flag selects that of a named cluster.
    pub fn engine_dir(&self, is_root: bool) -> Result<DataDir> {
        let cluster = self.data_dir(is_root)?;
        Ok(if self.is_explicit() { cluster } else { engine_of(&cluster, is_root) })
    }

    /// Records that the user goes on with the engine, as a start does for a cluster. An earlier reset of a named cluster
    /// then no longer keeps `reset --yes` from removing it.
    pub fn resume_engine(&self, is_root: bool) {
        if let Some(engine) = self.engine_dir(is_root).ok().filter(|engine| !engine.exists()) {
            engine.remove_reset_guard();
        }
    }

    /// Like [`Self::enter_namespaces`], for a command that uses [`Self::engine_dir`].
    pub fn enter_engine_namespaces(&self, reach: Reach) -> Result<()> {
        enter_if_own(self.engine_dir(false), reach)
    }

    /// Makes an ordinary user's process root in that user's namespaces, unless the data directory is another user's: the
    /// command then says that it needs root. No thread may have been started before.
    pub fn enter_namespaces(&self, reach: Reach) -> Result<()> {
        enter_if_own(self.data_dir(false), reach)
    }

    /// Returns the data directories that this location may come to select when contexts are removed.
    #[must_use]
    pub fn candidates(&self, is_root: bool) -> Vec<DataDir> {
        if self.data_dir.is_some() {
            return Vec::new();
        }
        let config = Kubeconfig::load(&self.kubeconfig.clone().unwrap_or_else(Kubeconfig::default_path));
        let is_implicit = self.kubeconfig.is_none() && self.context.is_none();
        let paths = config.iter().flat_map(data_dirs).chain(is_implicit.then(|| default_data_dir(is_root)));
        paths.map(|path| DataDir::new(&path)).filter(|dir| dir.exists() || dir.is_recognized()).collect()
    }

    /// Returns the data directory. A missing kubeconfig or context is an error only if it was specified explicitly.
    pub fn data_dir(&self, is_root: bool) -> Result<DataDir> {
        if let Some(data_dir) = &self.data_dir {
            return Ok(DataDir::new(&std::path::absolute(data_dir)?));
        }
        let explicit = self.kubeconfig.is_some() || self.context.is_some();
        let path = self.kubeconfig.clone().unwrap_or_else(Kubeconfig::default_path);
        let found = match Kubeconfig::load(&path) {
            Ok(config) => data_dir_of(&config, self.context.as_deref()),
            Err(error) if explicit => return Err(error.into()),
            Err(_) => None,
        };
        match found {
            Some(data_dir) => Ok(DataDir::new(&data_dir)),
            None if explicit => {
                let named = self.context.as_ref().map(|name| format!("the context {name} in ")).unwrap_or_default();
                let location = format!("{named}{}", path.display());
                anyhow::bail!(
                    "{location} does not exist or does not refer to a cluster on this host: specify the directory with --data-dir"
                )
            }
            None => Ok(DataDir::new(&std::path::absolute(default_data_dir(is_root))?)),
        }
    }
}

fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| innermost(inner))
}

fn enter_if_own(data_dir: Result<DataDir>, reach: Reach) -> Result<()> {
    match data_dir {
        Ok(data_dir) if coracle_rootless::may_own(data_dir.root()) => coracle_rootless::enter(reach),
        _ => Ok(()),
    }
}
