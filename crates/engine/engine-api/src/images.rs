//! Lists, describes, names and removes images, and makes them from containers.

pub(crate) mod credentials;
pub(crate) mod platform;
pub(crate) mod progress;
pub(crate) mod transfer;

use std::collections::{BTreeMap, BTreeSet};

use bollard_stubs::models::ContainerConfig;
use coracle_engine::images::{ImageFilter, LocalImages, Removed, created_time, familiar, image_history, inspect_image};
use coracle_image::{Config, Digest, History, ImageStore, ProcessConfig, Proxies, Reference, Temporary};
use coracle_json::{Value, json};

use crate::Service;
use crate::error::{Error, Result};
use crate::helper::Job;
use crate::http::{Query, Request, Response, decode};
use crate::version::Version;

pub(crate) fn list(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let images = open(service)?;
    let mut filters = filters(&images.store, &request.query)?;
    // Clients of versions before 1.41 send a pattern in this way.
    filters.extend(request.query.optional("filter").map(|pattern| ImageFilter::Reference(pattern.to_owned())));
    Ok(Response::json(200, &json!(summaries(&images, &filters, request.version, request.query.flag("shared-size"))?)))
}

pub(crate) fn inspect(service: &Service, _: &mut Request, name: &str) -> Result<Response> {
    Ok(Response::json(200, &inspect_image(&open(service)?.store, name)?))
}

pub(crate) fn history(service: &Service, _: &mut Request, name: &str) -> Result<Response> {
    let store = open(service)?.store;
    let image = store.resolve(name)?;
    let steps = image_history(&store, &image)?.into_iter().rev().enumerate().map(|(index, (step, size))| {
        json!({
            "Id": if index == 0 { image.id.as_str() } else { "<missing>" },
            "Created": created_time(&step.created).as_second(),
            "CreatedBy": step.created_by,
            "Tags": (index == 0).then(|| familiar_names(&image.tags)),
            "Size": size,
            "Comment": step.comment,
        })
    });
    Ok(Response::json(200, &json!(steps.collect::<Vec<_>>())))
}

pub(crate) fn tag(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let tag = new_name(&request.query)?.ok_or_else(|| Error::invalid("the parameter repo is required"))?;
    let images = open(service)?;
    // Only here does Docker report an invalid name as a missing image.
    images.store.resolve(name).map_err(Error::not_found)?;
    let image = images.tag(name, &tag.to_string())?;
    record(service, "tag", image.id.as_str(), &tag.familiar());
    Ok(Response::empty(201))
}

pub(crate) fn remove(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let images = open(service)?;
    let removed = images.remove(name, request.query.flag("force"))?;
    images.collect()?;
    Ok(Response::json(200, &report_removed(service, &removed)))
}

pub(crate) fn prune(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let images = open(service)?;
    let mut filters = filters(&images.store, &request.query)?;
    // Here `dangling=false` adds the images with tags.
    let is_all = filters.extract_if(.., |filter| matches!(filter, ImageFilter::Dangling(false))).count() > 0;
    filters.extend((!is_all).then_some(ImageFilter::Dangling(true)));
    let (removed, freed) = images.prune(&filters, &coracle_engine::images::needed_by(&images.clusters()?))?;
    Ok(Response::json(200, &json!({"ImagesDeleted": report_removed(service, &removed), "SpaceReclaimed": freed})))
}

pub(crate) fn commit(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let overrides = decode(&request.json()?)?;
    let query = &request.query;
    let container = service.container(query.text("container"))?;
    let name = new_name(query)?;
    let mut config = service.engine.image_config(&container)?;
    override_config(&mut config.config, overrides);
    apply_changes(&mut config, query)?;
    query.text("author").clone_into(&mut config.author);
    let history = History {
        created_by: container.config().arguments().join(" "),
        author: config.author.clone(),
        comment: query.text("comment").to_owned(),
        ..History::default()
    };
    let name = name.map(|name| name.to_string());
    let pause = query.flag_or_true("pause");
    let id = Job::Commit { config: Box::new(config), history, name, pause }.output(service, &container)?;
    Ok(Response::json(201, &json!({"Id": String::from_utf8_lossy(&id)})))
}

/// Returns the images that pass the filters as `GET /images/json` does, the newest first.
pub(crate) fn summaries(
    images: &LocalImages,
    filters: &[ImageFilter],
    version: Version,
    has_shared_size: bool,
) -> Result<Vec<Value>> {
    let all = images.store.list();
    let users = images.users()?;
    let containers = counts(users.iter().map(|(id, _)| id));
    let layer_users = counts(all.iter().flat_map(|image| BTreeSet::from_iter(&image.layers)));
    let mut summaries = Vec::new();
    for image in &all {
        // An image whose configuration is damaged must still be listed, so that it can be removed.
        let config = images.store.image_config(&image.id).unwrap_or_default();
        let is_selected = |name: &str| ImageFilter::select(filters, image, &config, name);
        let [mut tags, mut digests] = [&image.tags, &image.digests].map(familiar_names);
        tags.retain(|name| is_selected(name));
        digests.retain(|name| is_selected(name));
        if tags.is_empty() && digests.is_empty() && !(image.tags.is_empty() && is_selected("")) {
            continue;
        }
        if tags.is_empty() && digests.is_empty() && version < Version(1, 43) {
            tags.push("<none>:<none>".to_owned());
        }
        let sizes = images.store.layer_sizes(image);
        let is_shared = |layer: &Digest| layer_users.get(layer).is_some_and(|count| *count > 1);
        let shared =
            image.layers.iter().zip(&sizes).filter(|(layer, _)| is_shared(layer)).map(|(_, size)| size.cast_signed());
        let size = sizes.iter().sum::<u64>();
        let shared_size = if has_shared_size { shared.sum() } else { -1 };
        summaries.push(json!({
            "Id": image.id, "ParentId": "", "RepoTags": tags, "RepoDigests": digests,
            "Created": created_time(&config.created).as_second(), "Labels": config.config.labels,
            "Size": size, "VirtualSize": size, "SharedSize": shared_size,
            "Containers": containers.get(&image.id.to_string()).copied().unwrap_or(0),
        }));
    }
    summaries.sort_by_key(|summary| std::cmp::Reverse(summary["Created"].as_i64()));
    Ok(summaries)
}

/// Returns the registry settings of the cluster's last start and of this process's environment. Credentials come from clients.
pub(crate) fn config(service: &Service) -> Result<Config> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    Ok(Config {
        proxies: Proxies::from_environment(variable),
        ca_file: variable("SSL_CERT_FILE").map(Into::into),
        ..Config::with_saved_registries(service.data_dir.join("node/images"))?
    })
}

/// Opens the store for one request, because `coracle reset` may have removed it since the last.
pub(crate) fn open(service: &Service) -> Result<LocalImages> {
    use std::os::unix::fs::DirBuilderExt as _;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&service.data_dir)?;
    Ok(LocalImages::new(ImageStore::open(config(service)?)?, &service.data_dir))
}

/// Writes the request's body to a file, which is removed with the result.
pub(crate) fn spool(store: &ImageStore, request: &mut Request) -> Result<Temporary> {
    let upload = store.temporary("upload");
    std::io::copy(&mut request.body, &mut upload.create_file()?)?;
    Ok(upload)
}

pub(crate) fn check_platform(query: &Query) -> Result<()> {
    platform::requested(query)?;
    let checked = query.optional("platform").map_or(Ok(()), coracle_dockerfile::check_platform);
    checked.map_err(|error| Error::invalid(format!("invalid platform: {error}")))
}

fn filters(store: &ImageStore, query: &Query) -> Result<Vec<ImageFilter>> {
    query.filters()?.iter().map(|(key, value)| Ok(ImageFilter::parse(&format!("{key}={value}"), store)?)).collect()
}

/// Returns how often each item occurs.
fn counts<T: Ord>(items: impl Iterator<Item = T>) -> BTreeMap<T, usize> {
    let mut counts = BTreeMap::new();
    for item in items {
        *counts.entry(item).or_default() += 1;
    }
    counts
}

fn familiar_names(names: &BTreeSet<String>) -> Vec<String> {
    names.iter().map(|name| familiar(name)).collect()
}

/// Joins a name and the parameter `tag`, a tag or a digest, which replaces any that the name has.
fn with_tag(name: &str, query: &Query) -> Result<Reference> {
    let reference = Reference::parse(name)?;
    let Some(tag) = query.optional("tag") else { return Ok(reference) };
    Ok(Reference::parse(&format!("{}{}{tag}", reference.name(), if tag.contains(':') { '@' } else { ':' }))?)
}

/// Reads the parameters `repo` and `tag`.
fn new_name(query: &Query) -> Result<Option<Reference>> {
    query.optional("repo").map(|name| Ok(Reference::parse_tag(&with_tag(name, query)?.to_string())?)).transpose()
}

fn apply_changes(config: &mut coracle_image::ImageConfig, query: &Query) -> Result<()> {
    match query.all("changes").as_slice() {
        [] => Ok(()),
        changes => coracle_dockerfile::apply_changes(config, changes).map_err(Error::invalid),
    }
}

/// Applies the settings in the body of a commit.
fn override_config(config: &mut ProcessConfig, body: ContainerConfig) {
    let texts = [
        (&mut config.user, body.user),
        (&mut config.working_dir, body.working_dir),
        (&mut config.stop_signal, body.stop_signal),
    ];
    for (own, given) in texts {
        *own = given.filter(|text| !text.is_empty()).unwrap_or_else(|| own.clone());
    }
    for (own, given) in [(&mut config.entrypoint, body.entrypoint), (&mut config.cmd, body.cmd)] {
        *own = given.unwrap_or_else(|| own.clone());
    }
    for entry in body.env.into_iter().flatten() {
        config.env.retain(|own| own.split('=').next() != entry.split('=').next());
        config.env.push(entry);
    }
    config.labels.extend(body.labels.into_iter().flatten());
    config.exposed_ports.extend(body.exposed_ports.into_iter().flatten().map(|port| (port, json!({}))));
    config.volumes.extend(body.volumes.into_iter().flatten().map(|path| (path, json!({}))));
    if let Some(check) = body.healthcheck {
        config.healthcheck = Some(crate::containers::settings::healthcheck(check));
    }
}

fn report_removed(service: &Service, removed: &[Removed]) -> Value {
    let report = |effect: &Removed| {
        let (field, action, name) = match effect {
            Removed::Untagged(name) => ("Untagged", "untag", name),
            Removed::Deleted(id) => ("Deleted", "delete", id),
        };
        record(service, action, name, name);
        BTreeMap::from([(field, name.clone())])
    };
    json!(removed.iter().map(report).collect::<Vec<_>>())
}

fn record(service: &Service, action: &str, id: &str, name: &str) {
    service.engine.record(coracle_engine::Event::new("image", action, id, &[("name", name)]));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_names_and_tags() {
        let digest = format!("sha256:{}", "0".repeat(64));
        let joined = |name, tag: &str| with_tag(name, &Query::parse(&format!("tag={tag}"))).map(|it| it.familiar());
        assert_eq!(joined("localhost:5000/a", "1"), Ok("localhost:5000/a:1".to_owned()));
        assert_eq!((joined("a:1", ""), joined("a:1", "2")), (Ok("a:1".to_owned()), Ok("a:2".to_owned())));
        assert_eq!(joined("a", &digest), Ok(format!("a@{digest}")));
        assert!(joined("a//b", "").is_err_and(|error| error.status == 400));
    }
}
