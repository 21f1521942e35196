//! `coracle unretain`: gives the volumes that restores have retained their reclaim policy back.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_backup::{Retained, is_unfinished};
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
    let client = super::token::admin_client(&data_dir)?;
    let api = DynamicApi::all(&client, &Gvr::new("", "v1", "persistentvolumes"));
    let volumes = api.list(&ListParams::default().labels(RETAINED_FROM)).await.context("list the PersistentVolumes")?;
    // These come second, because a replacement marks its namespace before it retains a volume.
    let namespaces = DynamicApi::all(&client, &Gvr::new("", "v1", "namespaces"));
    let namespaces = namespaces.list(&ListParams::default()).await.context("list the namespaces")?;
    let unfinished = BTreeSet::from_iter(namespaces.iter().filter(|it| is_unfinished(it)).map(|it| it.name()));

    let mut has_any = false;
    let mut spared = BTreeSet::new();
    for volume in &volumes {
        let Some(Retained { policy, is_released, patch }) = Retained::of(volume) else { continue };
        let namespace = volume.str_at(&["spec", "claimRef", "namespace"]);
        if options.namespace.as_deref().is_some_and(|wanted| wanted != namespace) {
            continue;
        }
        has_any = true;
        if unfinished.contains(namespace) {
            spared.insert(namespace);
            continue;
        }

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
    ensure!(
        spared.is_empty(),
        "the volumes of these namespaces stay retained, because a restore has not finished replacing them: {}. Repeat that \
         restore, or run the command that it printed for the way back",
        Vec::from_iter(spared).join(", ")
    );
    Ok(ExitCode::SUCCESS)
}
