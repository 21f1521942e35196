//! `scale`.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Patch;
use coracle_json::json;

use crate::fields::{duration, set_some};
use crate::listing::RETRY_INTERVAL;
use crate::selection::{Selection, Source};
use crate::session::Session;
use crate::target::Target;
use crate::write::{DryRun, RecordFlag, WriteFlags, Writer};

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to scale, such as `deployment web` or `deploy/web rs/other`.
    what: Vec<String>,
    /// Desired number of replicas.
    #[arg(long, value_name = "COUNT")]
    replicas: u32,
    /// Scales only if the current number of replicas matches.
    #[arg(long, value_name = "COUNT")]
    current_replicas: Option<i64>,
    /// Scales only if the object has this version.
    #[arg(long, value_name = "VERSION")]
    resource_version: Option<String>,
    /// Waits this long until that many pods exist; 0 does not wait.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    record: RecordFlag,
    #[command(flatten)]
    write: WriteFlags,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let writer = options.write.writer("kubectl")?.recording(&options.record);
    let found = options.selection.load(session, &options.what, Source::Manifest.into()).await?.require("scale")?;
    ensure!(
        options.resource_version.is_none() || found.targets.len() < 2,
        "cannot use --resource-version with multiple resources"
    );

    let scale = async |mut target: Target| {
        ensure!(
            target.resource.subresources.iter().any(|name| name == "scale"),
            "{} cannot be scaled",
            target.resource.gvr.resource
        );
        if !writer.is_offline {
            options.scale(Target { subresource: "scale".to_owned(), ..target.clone() }, &writer).await?;
        }
        if let Some(cause) = writer.change_cause(&target.object) {
            writer.patch(&mut target, &cause).await?;
        }
        if let Some(replicas) = target.object.pointer_mut("/spec/replicas") {
            *replicas = options.replicas.into();
        }
        writer.report(&target.object, "scaled")
    };
    found.each(scale).await
}

impl Options {
    async fn scale(&self, mut scale: Target, writer: &Writer) -> Result<()> {
        let count = |scale: &Target, part: &str| scale.object[part]["replicas"].as_i64().unwrap_or_default();
        let expected = self.current_replicas.filter(|count| *count >= 0);
        loop {
            let mut metadata = Value::Null;
            if expected.is_some() || self.resource_version.is_some() {
                scale.refresh().await?;
                let current = count(&scale, "spec");
                let version = scale.object.resource_version();
                let wanted = self.resource_version.as_deref().unwrap_or(version);
                ensure!(
                    expected.is_none_or(|it| it == current),
                    "Expected replicas to be {}, was {current}",
                    expected.unwrap_or_default()
                );
                ensure!(wanted == version, "Expected resource version to be {wanted}, was {version}");
                metadata = json!({"resourceVersion": version});
            }

            let mut patch = json!({"spec": {"replicas": self.replicas}});
            set_some(&mut patch, "metadata", metadata);
            match writer.patch(&mut scale, &Patch::Merge(patch)).await {
                // A write of the status came between, and the count is checked again.
                Err(error) if expected.is_some() && crate::ServerError::has_reason(&error, "Conflict") => {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                result => break result?,
            }
        }

        let started = std::time::Instant::now();
        while !self.timeout.is_zero()
            && writer.dry_run == DryRun::None
            && count(&scale, "status") != count(&scale, "spec")
        {
            ensure!(started.elapsed() < self.timeout, "timed out waiting for {:?} to be synced", scale.name());
            tokio::time::sleep(RETRY_INTERVAL).await;
            scale.refresh().await?;
        }
        Ok(())
    }
}
