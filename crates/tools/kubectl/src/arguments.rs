//! Parses resource arguments: `pods`, `pod a b`, `deploy/web svc/web`, `pods,services`, `all`.

use anyhow::{Result, bail};

use super::discovery::{Discovery, Resource};

/// A resource and the selected object names; no names means all objects.
#[derive(Debug)]
pub struct Selected<'a> {
    /// The resource that the argument names.
    pub resource: &'a Resource,
    /// In the order of the arguments.
    pub names: Vec<String>,
}

/// Parses resource arguments. `by_selector` means that a selector or all objects were requested, so names are rejected.
pub fn select<'a>(discovery: &'a Discovery, args: &[String], by_selector: bool) -> Result<Vec<Selected<'a>>> {
    let Some(first) = args.first() else {
        bail!("error: you must specify the type of resource, such as `pods`");
    };
    if first.contains('/') {
        if by_selector {
            bail!("error: selectors and the all flag cannot be used when passing resource/name arguments");
        }
        return args.iter().map(|arg| pair(discovery, arg)).collect();
    }
    let names = args.get(1..).unwrap_or_default();
    // An empty shell variable must not select all objects.
    if names.iter().any(String::is_empty) {
        bail!("error: resource name may not be empty");
    }
    if names.iter().any(|name| name.contains('/')) {
        bail!(
            "error: there is no need to specify a resource type as a separate argument when passing arguments in resource/name form (e.g. 'kubectl get resource/<resource_name>' instead of 'kubectl get resource resource/<resource_name>'"
        );
    }
    if by_selector && !names.is_empty() {
        bail!("error: name cannot be provided when a selector is specified");
    }
    let mut found = Vec::new();
    for arg in first.split(',') {
        // As in `delete cm,$TYPE --all` with an empty variable.
        if arg.is_empty() {
            bail!("error: the server doesn't have a resource type \"\"");
        }
        let category = discovery.category(arg);
        for resource in if category.is_empty() { vec![find(discovery, arg)?] } else { category } {
            found.extend((!found.contains(&resource)).then_some(resource));
        }
    }
    Ok(found.into_iter().map(|resource| Selected { resource, names: names.to_vec() }).collect())
}

fn find<'a>(discovery: &'a Discovery, arg: &str) -> Result<&'a Resource> {
    let found = discovery.find(arg)?;
    for other in discovery.others_named(arg, found) {
        eprintln!(
            "Warning: short name {arg:?} could also match lower priority resource {}",
            other.gvr.group_resource()
        );
    }
    Ok(found)
}

fn pair<'a>(discovery: &'a Discovery, arg: &str) -> Result<Selected<'a>> {
    match arg.split_once('/') {
        Some((kind, name)) if !kind.is_empty() && !name.is_empty() => {
            Ok(Selected { resource: find(discovery, kind)?, names: vec![name.to_owned()] })
        }
        _ => bail!("error: arguments in resource/name form must have a single resource and name"),
    }
}
