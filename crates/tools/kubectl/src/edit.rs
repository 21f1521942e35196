//! `edit`: sends what the user changes in an editor as a patch. Source: `kubectl/pkg/cmd/util/editor`.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use coracle_api_merge::{create_merge_patch, create_two_way_merge_patch};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{Error, Patch, PatchParams};

use super::connection::Connection;
use super::create::write_params;
use super::discovery::Discovery;
use super::output::without_managed_fields;
use super::write::{DryRun, Target, TargetFlags};
use super::{generate, manifest, to_yaml};
use crate::kubectl_error;

const HEADING: &str = "\
# Please edit the object below. Lines beginning with a '#' will be ignored,
# and an empty file will abort the edit. If an error occurs while saving this file will be
# reopened with the relevant failures.
#
";

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to edit, such as `deployment web`. Each opens in turn.
    what: Vec<String>,
    #[command(flatten)]
    targets: TargetFlags,
}

/// What became of the text that the editor left.
enum Outcome {
    Saved,
    Unchanged,
    /// The user can correct this.
    Invalid(String),
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let discovery = Discovery::load(&connection.client).await?;
    let targets = options.targets.load(connection, &discovery, &options.what).await?;
    ensure!(!targets.is_empty(), "error: edit cancelled, no objects found");
    for target in targets {
        let path = std::env::temp_dir().join(format!("kubectl-edit-{}.yaml", uuid::Uuid::new_v4().simple()));
        // The object may be a Secret.
        let created = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&path);
        let mut file = created.with_context(|| format!("error: create {}", path.display()))?;
        let original = format!("{HEADING}{}", to_yaml(&without_managed_fields(&target.object)));
        file.write_all(original.as_bytes())?;
        let result = edit(&target, &path).await;
        if result.is_err() && std::fs::read(&path).is_ok_and(|text| text != original.as_bytes()) {
            eprintln!("A copy of your changes has been stored to {:?}", path.display().to_string());
        } else {
            std::fs::remove_file(&path)?;
        }
        result?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens the editor until the text is accepted, or the user leaves a rejected text as it is.
async fn edit(target: &Target<'_>, path: &Path) -> Result<()> {
    let mut rejected: Option<(String, String)> = None;
    loop {
        launch(path)?;
        let text = coracle_api_meta::text::decode(generate::read(path)?)?;
        // Only the heading is dropped: further down, a line that begins with `#` may be part of a value.
        let text: String = text.split_inclusive('\n').skip_while(|line| line.starts_with('#')).collect();
        if let Some((_, reason)) = rejected.filter(|(before, _)| *before == text) {
            bail!("error: {reason}\nerror: Edit cancelled, no valid changes were saved.");
        }
        match save(target, &text).await? {
            Outcome::Saved => println!("{} edited", target.qualified_name()),
            Outcome::Unchanged => eprintln!("Edit cancelled, no changes made."),
            Outcome::Invalid(reason) => {
                let comment: String = reason.lines().map(|line| format!("# {line}\n")).collect();
                std::fs::write(path, format!("{HEADING}{comment}#\n{text}"))?;
                rejected = Some((text, reason));
                continue;
            }
        }
        return Ok(());
    }
}

fn launch(path: &Path) -> Result<()> {
    let named = |variable: &str| std::env::var(variable).ok().filter(|editor| !editor.is_empty());
    let editor = named("KUBE_EDITOR").or_else(|| named("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    let status = std::process::Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(path).status();
    ensure!(status?.success(), "error: there was a problem with the editor {editor:?}");
    Ok(())
}

async fn save(target: &Target<'_>, text: &str) -> Result<Outcome> {
    let patch = match patch(&without_managed_fields(&target.object), text) {
        Ok(Some(patch)) => patch,
        Ok(None) => return Ok(Outcome::Unchanged),
        Err(error) => return Ok(Outcome::Invalid(error.to_string())),
    };
    let params = PatchParams { write: write_params(DryRun::None, "strict", "kubectl-edit")?, force: false };
    match target.api.patch(target.object.name(), "", &patch, &params).await {
        Ok(_) => Ok(Outcome::Saved),
        Err(Error::Api(status)) if matches!(status.code, 400 | 422) => Ok(Outcome::Invalid(status.message)),
        Err(error) => Err(kubectl_error(error)),
    }
}

/// Returns the user's changes alone, so that what others changed meanwhile stays. `None` if there are none.
fn patch(original: &Value, text: &str) -> Result<Option<Patch>> {
    let documents = manifest::parse(text, "the edited file")?;
    let edited = match documents.as_slice() {
        [] => return Ok(None),
        [one] => &one.object,
        _ => bail!("the edited file has more than one object"),
    };
    ensure!(
        edited.gvk() == original.gvk() && edited.object_key() == original.object_key(),
        "at least one of apiVersion, kind, namespace and name was changed"
    );
    if edited == original {
        return Ok(None);
    }
    let schemas = coracle_api_schema::builtin();
    Ok(Some(match original.gvk().and_then(|gvk| schemas.kind(&gvk)) {
        Some(kind) => Patch::Strategic(
            create_two_way_merge_patch(schemas, kind, original, edited).map_err(|error| anyhow!("{error}"))?,
        ),
        None => Patch::Merge(create_merge_patch(original, edited)),
    }))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn the_patch_holds_only_the_changes() -> Result<()> {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "resourceVersion": "7"},
            "data": {"script": "#!/bin/sh\n# old\n", "gone": "1"}});
        let text = to_yaml(&map);
        assert_eq!((patch(&map, &text)?, patch(&map, "")?), (None, None));
        let edited = text.replace("# old", "# new").replace("  gone: \"1\"\n", "");
        let expected = json!({"data": {"script": "#!/bin/sh\n# new\n", "gone": null}});
        assert_eq!(patch(&map, &edited)?, Some(Patch::Strategic(expected)));
        for invalid in [text.replace("name: a", "name: b"), format!("{text}---\n{text}"), "a: [".to_owned()] {
            assert!(patch(&map, &invalid).is_err(), "{invalid}");
        }
        Ok(())
    }
}
