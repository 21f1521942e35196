//! `set`: changes one setting of objects.

mod env;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::{Args, Subcommand};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use crate::create::Subjects;
use crate::errors::{Failures, reworded};
use crate::fields::{label_selector, merge, quantities, set_or_remove, set_some, split_changes, typed};
use crate::selection::{Found, Selection};
use crate::session::Session;
use crate::target::Target;
use crate::write::ChangeFlags;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Changes the images of containers: `deployment/web main=web:2`. `*` is every container.
    Image(Objects),
    /// Changes environment variables: `deployment/web NEW=1 OLD-`.
    Env(env::Options),
    /// Changes the requests and limits of containers.
    Resources {
        #[command(flatten)]
        objects: Objects,
        /// Names of the containers, in which `*` is any text.
        #[arg(long, short, value_name = "PATTERN", default_value = "*")]
        containers: glob::Pattern,
        /// Such as `cpu=200m,memory=512Mi`.
        #[arg(long, value_delimiter = ',')]
        limits: Vec<String>,
        /// Such as `cpu=100m,memory=256Mi`.
        #[arg(long, value_delimiter = ',')]
        requests: Vec<String>,
    },
    /// Replaces the selector of Services: `service/web app=web`.
    Selector {
        #[command(flatten)]
        objects: Objects,
        /// Fails unless the Service has this version.
        #[arg(long, value_name = "VERSION")]
        resource_version: Option<String>,
    },
    /// Changes the ServiceAccount of pod templates: `deployment/web robot`.
    #[command(alias = "sa")]
    Serviceaccount(Objects),
    /// Adds users, groups and ServiceAccounts to role bindings.
    Subject {
        #[command(flatten)]
        objects: Objects,
        #[command(flatten)]
        subjects: Subjects,
    },
}

#[derive(Debug, Args)]
pub struct Objects {
    /// The objects, and then the new values.
    #[arg(value_name = "ARGUMENTS")]
    what: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    change: ChangeFlags,
}

/// Changes an object. What it notes as a failure does not keep the rest of the change from being saved.
type Edit<'a> = &'a dyn Fn(&mut Target, &mut Failures) -> Result<()>;

pub async fn run(session: &Session, command: &Command) -> Result<()> {
    match command {
        Command::Image(objects) => images(session, objects).await,
        Command::Env(options) => env::run(session, options).await,
        Command::Resources { objects, containers: pattern, limits, requests } => {
            ensure!(
                limits.len() + requests.len() > 0,
                "you must specify an update to requests or limits (in the form of --requests/--limits)"
            );
            let amounts =
                [("limits", quantities("--limits", limits)?), ("requests", quantities("--requests", requests)?)];
            let edit: Edit<'_> = &|target, _| {
                let found = containers(target, pattern)?;
                ensure!(!found.is_empty(), "unable to find container named {pattern}");
                for container in found {
                    amounts.iter().for_each(|(field, amounts)| merge(&mut container["resources"][*field], amounts));
                }
                Ok(())
            };
            objects.update(session, &objects.what, "resource requirements", edit).await
        }
        Command::Selector { objects, resource_version } => {
            let (text, what) = objects.what.split_last().context("one selector is required")?;
            let selector = label_selector(text)?;
            ensure!(selector["matchExpressions"].is_null(), "match expression {text:?} not supported on this object");
            let edit: Edit<'_> = &|target, _| {
                ensure!(target.resource.kind == "Service", "setting a selector is only supported for Services");
                set_or_remove(&mut target.object["spec"], "selector", selector["matchLabels"].clone());
                set_some(&mut target.object["metadata"], "resourceVersion", json!(resource_version));
                Ok(())
            };
            objects.update(session, what, "selector", edit).await
        }
        Command::Serviceaccount(objects) => {
            let (name, what) = objects.what.split_last().context("serviceaccount is required")?;
            let edit: Edit<'_> = &|target, _| pod_spec(target).map(|spec| spec["serviceAccountName"] = json!(name));
            objects.update(session, what, "serviceaccount", edit).await
        }
        Command::Subject { objects, subjects } => {
            let added = subjects.list(&session.namespace)?;
            ensure!(!added.is_empty(), "you must specify at least one value of user, group or serviceaccount");
            let edit: Edit<'_> = &|target, _| {
                ensure!(
                    target.resource.kind.ends_with("RoleBinding"),
                    "setting subjects is only supported for RoleBinding/ClusterRoleBinding"
                );
                let old = target.object["subjects"].items().to_vec();
                target.object["subjects"] =
                    old.iter().chain(added.iter().filter(|it| !old.contains(it))).cloned().collect();
                Ok(())
            };
            objects.update(session, &objects.what, "subjects", edit).await
        }
    }
}

async fn images(session: &Session, objects: &Objects) -> Result<()> {
    let (what, changes) = split_changes(&objects.what);
    let images: Option<Vec<(&str, &str)>> = changes.iter().map(|change| change.split_once('=')).collect();
    let images = images.filter(|images| !images.is_empty()).context("at least one image update is required")?;
    ensure!(
        images.len() == 1 || images.iter().all(|(name, _)| *name != "*"),
        "all containers are already specified by *, but saw more than one container_name=container_image pairs"
    );

    let edit: Edit<'_> = &|target, failures| {
        for (name, image) in &images {
            let found = containers(target, &name.parse()?)?;
            failures.0.extend(found.is_empty().then(|| anyhow!("unable to find container named {name:?}")));
            found.into_iter().for_each(|container| container["image"] = json!(image));
        }
        Ok(())
    };
    objects.update(session, what, "image", edit).await
}

impl Objects {
    async fn update(&self, session: &Session, what: &[String], setting: &str, edit: Edit<'_>) -> Result<()> {
        let writer = self.change.writer("kubectl-set")?;
        let Found { targets, mut failures } = self.selection.load(session, what, self.change.needs()).await?;
        if setting != "selector" {
            // Stock kubectl changes none unless it finds all.
            std::mem::take(&mut failures).finish()?;
        }

        // Stock kubectl reports these even if they are unchanged.
        let is_always_reported = matches!(setting, "selector" | "serviceaccount");
        for mut target in targets {
            let Some(before) = failures.note(typed(&target.object)) else { continue };
            target.object = before;
            let mut changed = target.clone();
            let edited = edit(&mut changed, &mut failures).and_then(|()| typed(&changed.object));
            let Some(after) = failures.note(edited).filter(|after| is_always_reported || *after != target.object)
            else {
                continue;
            };

            let prefix = if setting == "selector" {
                String::new()
            } else {
                format!("failed to patch {setting} update to pod template:")
            };
            let saved = writer.change(&mut target, after).await.map_err(|error| reworded(error, &prefix));
            failures.note(saved.and_then(|()| writer.report(&target.object, &format!("{setting} updated"))));
        }
        failures.finish()
    }
}

fn pod_spec(target: &mut Target) -> Result<&mut Value> {
    let object = &mut target.object;
    Ok(match target.resource.kind.as_str() {
        "Pod" => &mut object["spec"],
        "CronJob" => &mut object["spec"]["jobTemplate"]["spec"]["template"]["spec"],
        _ if object["spec"]["template"].is_object() => &mut object["spec"]["template"]["spec"],
        kind => bail!(
            "{}/{} the object is not a pod or does not have a pod template: *v1.{kind}",
            target.resource.gvr.resource,
            object.name()
        ),
    })
}

/// Returns the init containers and the containers whose names match.
fn containers<'a>(target: &'a mut Target, pattern: &glob::Pattern) -> Result<Vec<&'a mut Value>> {
    let fields = pod_spec(target)?.as_object_mut().into_iter().flat_map(|fields| fields.iter_mut());
    let lists = fields.filter(|(field, _)| matches!(field.as_str(), "initContainers" | "containers"));
    Ok(lists
        .filter_map(|(_, list)| list.as_array_mut())
        .flatten()
        .filter(|it| pattern.matches(it.str_at(&["name"])))
        .collect())
}
