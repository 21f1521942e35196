//! `set env`.

use anyhow::{Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use super::{Edit, Objects, containers};
use crate::fields::{set_or_remove, split_changes, variables};
use crate::output::escape_control;
use crate::session::Session;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    objects: Objects,
    /// A variable, or `-` for the lines of standard input.
    #[arg(long, short, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Names of the containers, in which `*` is any text.
    #[arg(long, short, value_name = "PATTERN", default_value = "*")]
    containers: glob::Pattern,
    /// Adds a variable for each key of a ConfigMap or Secret.
    #[arg(long, value_name = "TYPE/NAME")]
    from: Option<String>,
    /// Only these keys of --from.
    #[arg(long, value_delimiter = ',', requires = "from")]
    keys: Vec<String>,
    /// Text before the name of each new variable.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// With `=false`, fails instead of changing a value that is set.
    #[arg(long, default_value_t = true)]
    overwrite: bool,
    /// Prints the variables, and changes nothing.
    #[arg(long)]
    list: bool,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let (what, changes) = split_changes(&options.objects.what);
    let mut changes = [&options.env, changes].concat();
    if changes.iter().any(|change| change == "-") {
        let text = crate::manifest::read_file("-".as_ref())?;
        changes.extend(
            text.lines().filter_map(|line| line.split('#').next()).filter(|line| line.contains('=')).map(str::to_owned),
        );
    }
    let (removed, pairs): (Vec<String>, Vec<String>) =
        changes.into_iter().partition(|it| it.ends_with('-') && !it.contains('='));
    let mut added = [variables(&pairs)?, options.references(session).await?].concat();
    for variable in &mut added {
        variable["name"] = format!("{}{}", options.prefix, variable.str_at(&["name"])).into();
    }
    ensure!(options.list || added.len() + removed.len() > 0, "at least one environment variable must be provided");

    let edit: Edit<'_> = &|target, _| {
        let title = format!("{} {}", target.resource.kind, target.name());
        let found = containers(target, &options.containers)?;
        if found.is_empty() {
            eprintln!(
                "Warning: {} does not have any containers matching \"{}\"",
                title.replace(' ', "/"),
                options.containers
            );
        }
        for container in found {
            let mut all = options.merged(container["env"].items(), &added)?;
            all.retain(|variable| !removed.contains(&format!("{}-", variable.str_at(&["name"]))));
            if options.list {
                println!("# {title}, container {}", container.str_at(&["name"]));
                all.iter().for_each(|variable| println!("{}", escape_control(&describe(variable))));
            } else {
                set_or_remove(container, "env", all.into());
            }
        }
        Ok(())
    };
    options.objects.update(session, what, "env", edit).await
}

impl Options {
    async fn references(&self, session: &Session) -> Result<Vec<Value>> {
        let Some(from) = &self.from else { return Ok(Vec::new()) };
        let source = crate::selection::one(session, from).await?.object;
        let field = match source.kind() {
            "ConfigMap" => "configMapKeyRef",
            "Secret" => "secretKeyRef",
            _ => bail!("unsupported resource specified in --from"),
        };

        let variable = |key: &String| {
            let name = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_").to_uppercase();
            if name != *key {
                eprintln!("Warning: key {key} transferred to {name}");
            }
            json!({"name": name, "valueFrom": {field: {"name": source.name(), "key": key}}})
        };
        let keys = source["data"].as_object().into_iter().flat_map(|data| data.keys());
        Ok(keys.filter(|key| self.keys.is_empty() || self.keys.contains(key)).map(variable).collect())
    }

    fn merged(&self, existing: &[Value], added: &[Value]) -> Result<Vec<Value>> {
        let mut all = existing.to_vec();
        for new in added {
            match all.iter_mut().find(|old| old["name"] == new["name"]) {
                Some(old) if !self.overwrite && old["value"] != new["value"] => {
                    bail!(
                        "'{}' already has a value ({}), and --overwrite is false",
                        old.str_at(&["name"]),
                        old.str_at(&["value"])
                    )
                }
                Some(old) => old.clone_from(new),
                None => all.push(new.clone()),
            }
        }
        Ok(all)
    }
}

fn describe(variable: &Value) -> String {
    let name = variable.str_at(&["name"]);
    let Some((kind, source)) = variable["valueFrom"].as_object().and_then(|sources| sources.iter().next()) else {
        return format!("{name}={}", variable.str_at(&["value"]));
    };
    let text = |field| source.str_at(&[field]);
    match kind.as_str() {
        "fieldRef" => format!("# {name} from field path {}", text("fieldPath")),
        "resourceFieldRef" => format!("# {name} from resource field {}", text("resource")),
        _ => format!(
            "# {name} from {} {}, key {}",
            kind.trim_end_matches("KeyRef").to_lowercase(),
            text("name"),
            text("key")
        ),
    }
}
