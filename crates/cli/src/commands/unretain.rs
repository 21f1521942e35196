//! `coracle unretain`: gives the volumes that restores have retained their reclaim policy back.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_backup::Retained;
use coracle_client::{DynamicApi, ListParams, Patch, PatchParams};
use coracle_well_known::names::RETAINED_FROM;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
    /// Changes only the volumes of this namespace's PVCs.
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    /// Also changes the volumes whose PVC is gone, which deletes their data.
    #[arg(long)]
    delete_released: bool,
    /// Lists the volumes, and changes nothing.
    #[arg(long)]
    dry_run: bool,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    let data_dir = options.location.data_dir(coracle_instance::is_root())?;
    let api = DynamicApi::all(&super::token::admin_client(&data_dir)?, &Gvr::new("", "v1", "persistentvolumes"));
    let volumes = api.list(&ListParams::default().labels(RETAINED_FROM)).await.context("list the PersistentVolumes")?;

    let mut has_any = false;
    for volume in &volumes {
        let Some(Retained { policy, is_released, patch }) = Retained::of(volume) else { continue };
        let namespace = volume.str_at(&["spec", "claimRef", "namespace"]);
        if options.namespace.as_deref().is_some_and(|wanted| wanted != namespace) {
            continue;
        }
        has_any = true;

        let name = volume.name();
        let claim = format!("{namespace}/{}", volume.str_at(&["spec", "claimRef", "name"]));
        let label = format!("PersistentVolume {name} of PVC {}", claim.escape_debug());
        if is_released && !options.delete_released {
            say!(
                "{label} stays retained, because no PVC uses it: --delete-released deletes its data, and so the way back to it."
            );
            continue;
        }

        let params = PatchParams::default();
        if !options.dry_run {
            let patched = api.patch(name, "", &Patch::Merge(patch), &params).await;
            patched.with_context(|| format!("change {label}; run this again for the rest"))?;
        }
        let verb = if options.dry_run { "would get" } else { "gets" };
        let consequence = if is_released { ", which deletes its data" } else { "" };
        say!("{label} {verb} the reclaim policy {policy}{consequence}.");
    }

    if !has_any {
        say!("No volume is retained because of a restore.");
    }
    Ok(ExitCode::SUCCESS)
}
