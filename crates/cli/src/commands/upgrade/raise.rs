//! `coracle upgrade --kubernetes-version`. The components follow the cluster's record, so nothing restarts.

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::{Gvr, KubeVersion};
use coracle_bootstrap::DataDir;
use coracle_client::{Client, DynamicApi, Patch, PatchParams, WriteParams};
use coracle_json::json;
use coracle_upgrade::Cluster;
use coracle_well_known::names::KUBERNETES_VERSION;

pub(super) async fn run(
    cluster: &Cluster,
    client: &Client,
    data_dir: &DataDir,
    version: KubeVersion,
    dry_run: bool,
) -> Result<()> {
    let lock = data_dir.node().exists().then(|| cluster.lock()).transpose()?;
    let result = raise(cluster, client, data_dir, version, dry_run).await;

    // A rollback after a failed command must not take back the upgrade before it.
    if result.is_err()
        && !dry_run
        && lock.is_some()
        && let Err(error) = cluster.record_intent(None)
    {
        complain!("coracle: warning: --rollback would take back the upgrade before this command: {error:#}");
    }
    result
}

async fn raise(
    cluster: &Cluster,
    client: &Client,
    data_dir: &DataDir,
    version: KubeVersion,
    dry_run: bool,
) -> Result<()> {
    let current = client.kubernetes_version().await.context("ask the API server; Coracle must be running")?;
    ensure!(
        version >= current,
        "the cluster has Kubernetes {current}, which cannot be lowered: restore a backup instead"
    );
    if version == current {
        say!("The cluster has Kubernetes {version} already.");
        return Ok(());
    }

    cluster.check_nodes_serve(version).await?;
    let namespaces = DynamicApi::all(client, &Gvr::new("", "v1", "namespaces"));
    let patch = Patch::Merge(json!({"metadata": {"annotations": {(KUBERNETES_VERSION): version.to_string()}}}));
    let trial = PatchParams { write: WriteParams { dry_run: true, ..WriteParams::default() }, force: false };
    namespaces.patch("kube-system", "", &patch, &trial).await.context("nothing was changed")?;
    if dry_run {
        coracle_tasks::blocking(|| super::backup::rehearse(data_dir))?;
        say!("Dry run: the cluster can go from Kubernetes {current} to {version}. Nothing was changed.");
        return Ok(());
    }

    say!("Wrote the backup {}.", coracle_tasks::blocking(|| super::backup::take(data_dir))?.display());
    namespaces.patch("kube-system", "", &patch, &PatchParams::default()).await.context("record the version")?;
    ensure!(
        client.kubernetes_version().await? == version,
        "the version is recorded, but the API server runs a release that ignores it: restart it with this binary"
    );
    say!("The cluster now has Kubernetes {version}. Only that backup leads back to {current}.");
    Ok(())
}
