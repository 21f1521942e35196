//! What one reset removes: a cluster, or what is left of one.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::{DataDir, DataDirLock, KubeconfigRecord};
use coracle_instance::{HostCluster, is_root};
use coracle_reset::{Keep, Plan};

pub(super) enum Target {
    /// A data directory, which may have lost its settings or be gone, and its resources on the host.
    Dir(DataDir),
    /// Only resources on the host.
    Host(HostCluster),
}

impl Target {
    /// Fails unless the directory or the host holds something of a cluster.
    pub async fn of_dir(data_dir: DataDir) -> Result<Self> {
        let root = data_dir.root();
        if data_dir.exists() {
            let settings = coracle_bootstrap::load_settings(&data_dir);
            if matches!(settings, Err(coracle_bootstrap::Error::Damaged { .. })) && !data_dir.is_recognized() {
                bail!(
                    "{} is no file of a cluster: pass its data directory with --data-dir",
                    data_dir.settings().display()
                );
            }
            return Ok(Self::Dir(data_dir));
        }

        if let Err(error) = std::fs::read_dir(root)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(error).with_context(|| format!("read {}", root.display()));
        }
        let instance = coracle_instance::instance_name(root);
        let traces = if coracle_reset::may_change_host() { find_on_host().await? } else { Vec::new() };
        let trace = traces.into_iter().find(|trace| trace.instance == instance);
        if trace.is_none() && !data_dir.is_recognized() {
            bail!("there is no cluster in {}: pass its data directory with --data-dir", root.display());
        }
        if trace.is_some_and(|trace| trace.is_running()) {
            bail!("the cluster of {} is still running, though its settings are gone: stop it first", root.display());
        }
        Ok(Self::Dir(data_dir))
    }

    /// The user has not named this directory, so a store without settings stays.
    pub fn of_trace(trace: HostCluster) -> Self {
        let has_only_containers = |dir: &DataDir| dir.root().join("engine").exists() && !dir.store().exists();
        let data_dir =
            trace.data_dir.as_deref().map(DataDir::new).filter(|dir| dir.exists() || has_only_containers(dir));
        data_dir.map_or(Self::Host(trace), Self::Dir)
    }

    pub fn describe(&self) -> String {
        let data_dir = match self {
            Self::Dir(data_dir) => data_dir.clone(),
            Self::Host(HostCluster { data_dir: Some(path), .. }) => DataDir::new(path),
            Self::Host(trace) => return format!("what is left of {}", trace.instance),
        };
        let root = data_dir.root().display();
        match coracle_bootstrap::load_settings(&data_dir) {
            Ok(settings) if settings.server.is_some() => format!("the worker node {} in {root}", settings.node_name),
            Ok(settings) if has_other_members(&data_dir) => {
                format!("the control plane {} in {root}", settings.node_name)
            }
            _ if data_dir.exists() => format!("the cluster in {root}"),
            _ => format!("what is left of the cluster in {root}"),
        }
    }

    /// Returns the kubeconfigs whose current context leads to this cluster.
    pub fn kubeconfigs_that_select_it(&self) -> Vec<KubeconfigRecord> {
        let Self::Dir(data_dir) = self else { return Vec::new() };
        // The removal reports a record that cannot be read.
        let files = coracle_bootstrap::recorded_kubeconfigs(data_dir).into_iter().flatten();
        files
            .filter(|file| file.current_context().is_some_and(|(_, dir)| dir.as_deref() == Some(data_dir.root())))
            .collect()
    }

    /// Fails if the cluster or one of its components is running.
    pub fn lock(&self) -> Result<Option<DataDirLock>> {
        match self {
            Self::Dir(data_dir) if data_dir.exists() || data_dir.lock_holder().is_some() => Ok(Some(data_dir.lock()?)),
            _ => Ok(None),
        }
    }

    /// Returns what happens to the files, or why nothing may be removed.
    pub fn plan(&self, keep: Keep) -> Result<Option<Plan>> {
        let Self::Dir(data_dir) = self else { return Ok(None) };
        coracle_reset::check(data_dir, keep)?;
        Plan::of(data_dir, keep).map(Some)
    }

    /// Returns what could not be removed.
    pub async fn remove(&self, keep: Keep) -> Result<Vec<String>> {
        match self {
            Self::Dir(data_dir) => {
                if !keep.has_engine() {
                    stop_containers(data_dir.root()).await?;
                }
                // The machine is reset even if the rest of its cluster is gone.
                if data_dir.exists()
                    && let Err(error) = coracle_reset::leave(data_dir).await
                {
                    complain!("coracle: {error:#}");
                }
                coracle_reset::reset(data_dir, keep).await
            }
            Self::Host(trace) => {
                if let Some(root) = &trace.data_dir {
                    stop_containers(root).await?;
                }
                coracle_reset::remove_host_resources(trace).await
            }
        }
    }
}

/// Returns the clusters on this host, and the data directories that have only run containers.
pub(super) async fn find_on_host() -> Result<Vec<HostCluster>> {
    let mut traces = coracle_instance::host_resources::find_host_clusters().await?;
    for path in coracle_engine::data_dirs_on_host() {
        let instance = coracle_instance::instance_name(&path);
        let is_same = |known: &Path| known == path || known.canonicalize().is_ok_and(|known| known == path);
        if !traces.iter().any(|trace| trace.data_dir.as_deref().is_some_and(is_same)) {
            traces.push(HostCluster { instance, data_dir: Some(path) });
        }
    }
    Ok(traces)
}

/// Kills the containers of `coracle run`, whose files go with the data directory.
async fn stop_containers(root: &Path) -> Result<()> {
    let may_have_containers = coracle_reset::may_change_host() || (is_root() && root.join("engine").exists());
    let leftovers = if may_have_containers { coracle_engine::reset(root).await } else { Vec::new() };
    ensure!(leftovers.is_empty(), "failed to remove the containers: {}", leftovers.join("; "));
    if let Err(error) = crate::commands::service::remove_restarts_of(root) {
        complain!("coracle: {error:#}: run `coracle service uninstall-restarts`");
    }
    Ok(())
}

fn has_other_members(data_dir: &DataDir) -> bool {
    matches!(coracle_bootstrap::StackedMember::load(data_dir), Ok(Some(member)) if !member.others.is_empty())
}
