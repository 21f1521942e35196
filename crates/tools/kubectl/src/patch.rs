//! `patch` and `set image`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::{Args, Subcommand, ValueEnum};
use coracle_api_meta::{ObjectExt as _, Value, yaml};
use coracle_client::{Patch, PatchParams};
use coracle_json::json;

use super::connection::Connection;
use super::discovery::Discovery;
use super::output::without_managed_fields;
use super::write::{TargetFlags, WriteFlags, split_changes};
use crate::kubectl_error;

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to patch, such as `deployment web`.
    what: Vec<String>,
    /// The patch, as JSON or YAML.
    #[arg(
        long,
        short,
        required_unless_present = "patch_file",
        conflicts_with = "patch_file",
        allow_hyphen_values = true
    )]
    patch: Option<String>,
    /// File that holds the patch.
    #[arg(long, value_name = "FILE")]
    patch_file: Option<PathBuf>,
    /// Kind of patch.
    #[arg(long = "type", default_value = "strategic")]
    kind: Kind,
    /// Patches a subresource, such as `status`, `scale` or `resize`.
    #[arg(long, value_name = "NAME", default_value = "")]
    subresource: String,
    #[command(flatten)]
    targets: TargetFlags,
    #[command(flatten)]
    write: WriteFlags,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Kind {
    Strategic,
    Merge,
    Json,
}

#[derive(Debug, Subcommand)]
pub enum Set {
    /// Changes the images of containers.
    Image {
        /// The objects, then `CONTAINER=IMAGE`; `*` is every container: `deployment/web main=web:2`.
        arguments: Vec<String>,
        #[command(flatten)]
        targets: TargetFlags,
        #[command(flatten)]
        write: WriteFlags,
    },
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let text = match &options.patch_file {
        Some(path) => coracle_api_meta::text::decode(
            std::fs::read(path).with_context(|| format!("error: read {}", path.display()))?,
        )?,
        None => options.patch.clone().unwrap_or_default(),
    };
    let documents = yaml::all(&yaml::without_empty_documents(&text))
        .map_err(|error| anyhow!("error: unable to parse {text:?}: {error}"))?;
    let Ok([document]) = <[Value; 1]>::try_from(documents) else { bail!("error: the patch must be one document") };
    let patch = match options.kind {
        Kind::Strategic => Patch::Strategic(document),
        Kind::Merge => Patch::Merge(document),
        Kind::Json => Patch::Json(document),
    };
    let discovery = Discovery::load(&connection.client).await?;
    for target in options.targets.load(connection, &discovery, &options.what).await? {
        // The server also computes the result of a client dry run, because it knows the merge keys of every kind.
        let params = PatchParams { write: options.write.params("kubectl-patch"), force: false };
        let patched = target.api.patch(target.object.name(), &options.subresource, &patch, &params).await;
        let patched: Value = coracle_json::from_slice(&patched.map_err(kubectl_error)?)?;
        let is_same = without_managed_fields(&patched) == without_managed_fields(&target.object);
        let plain = WriteFlags { output: options.write.output.clone(), ..WriteFlags::default() };
        plain.report(target.resource, &patched, if is_same { "patched (no change)" } else { "patched" })?;
    }
    Ok(ExitCode::SUCCESS)
}

pub async fn set(connection: &Connection, Set::Image { arguments, targets, write }: &Set) -> Result<ExitCode> {
    let (what, changes) = split_changes(arguments);
    let images: Option<Vec<(&str, &str)>> = changes.iter().map(|change| change.split_once('=')).collect();
    let images = images.filter(|images| !images.is_empty()).context("error: at least one image update is required")?;
    let discovery = Discovery::load(&connection.client).await?;
    for mut target in targets.load(connection, &discovery, what).await? {
        let path = ["/spec/jobTemplate/spec/template/spec", "/spec/template/spec", "/spec"];
        let path = path.into_iter().find(|path| target.object.pointer(&format!("{path}/containers")).is_some());
        let path = path.with_context(|| format!("error: {} has no pod template", target.qualified_name()))?;
        let mut operations = Vec::new();
        for (wanted, image) in &images {
            let mut found = false;
            for list in ["initContainers", "containers"] {
                let containers = target.object.pointer_mut(&format!("{path}/{list}")).and_then(Value::as_array_mut);
                for (index, container) in containers.into_iter().flatten().enumerate() {
                    let is_wanted = *wanted == "*" || container["name"] == *wanted;
                    found |= is_wanted;
                    if is_wanted && container["image"] != *image {
                        container["image"] = (*image).into();
                        let at = format!("{path}/{list}/{index}");
                        operations
                            .push(json!({"op": "test", "path": format!("{at}/name"), "value": &container["name"]}));
                        operations.push(json!({"op": "add", "path": format!("{at}/image"), "value": image}));
                    }
                }
            }
            if !found {
                bail!("error: unable to find container named {wanted:?}");
            }
        }
        if !operations.is_empty() {
            target.save(Patch::Json(operations.into()), write, "kubectl-set", "image updated").await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
