//! Describes the engine, and streams its events.

use std::collections::BTreeSet;
use std::os::fd::AsFd as _;
use std::time::Duration;

use coracle_host::fs::disk_usage;
use coracle_host::info;
use coracle_json::{Map, Value, json};

use crate::error::Result;
use crate::http::{JSON, Request, Response};
use crate::version::{SERVER_VERSION, Version};
use crate::{Service, containers, images, set_fields};

pub(crate) fn ping(_: &Service, _: &mut Request, _: &str) -> Result<Response> {
    let response = Response::text(200, "text/plain; charset=utf-8", "OK".to_owned());
    // BuildKit is version 2.
    Ok(response
        .with_header("builder-version", "2")
        .with_header("swarm", "inactive")
        .with_header("cache-control", "no-cache, no-store, must-revalidate")
        .with_header("pragma", "no-cache"))
}

pub(crate) fn version(_: &Service, _: &mut Request, _: &str) -> Result<Response> {
    let mut version = json!({
        "ApiVersion": Version::NEWEST.to_string(),
        "MinAPIVersion": Version::OLDEST.to_string(),
        "Os": "linux",
        "Arch": info::architecture(),
        "KernelVersion": info::machine().kernel_version,
        "GitCommit": "",
        "GoVersion": "",
        "BuildTime": "",
    });
    let components = json!([
        {"Name": "Engine", "Version": SERVER_VERSION, "Details": version},
        {"Name": "Coracle", "Version": env!("CARGO_PKG_VERSION")},
    ]);
    set_fields(
        &mut version,
        &json!({"Platform": {"Name": "Coracle"}, "Version": SERVER_VERSION, "Components": components}),
    );
    Ok(Response::json(200, &version))
}

pub(crate) fn info(service: &Service, _: &mut Request, _: &str) -> Result<Response> {
    let mut info = service.engine.info()?;
    // Clients ask for this before all else, so an invalid file must fail only the pulls.
    let saved = images::config(service)?;
    let (registries, warnings) = match saved.with_config_file() {
        Ok(registries) => (registries, None),
        Err(error) => (saved, Some([format!("WARNING: pulls and pushes fail: {error}")])),
    };
    let for_clients = json!({
        "ServerVersion": SERVER_VERSION,
        // Clients look for `volumes` and `containers` there.
        "DockerRootDir": std::path::Path::new(info["DockerRootDir"].as_str().unwrap_or_default()).join("engine"),
        // The name of Docker's default stands for the built-in runtime.
        "DefaultRuntime": "runc",
        "Runtimes": Map::from_iter(coracle_engine::runtimes().into_iter().map(|name| (name.to_owned(), json!({})))),
        "Debug": false,
        "ExperimentalBuild": false,
        "LiveRestoreEnabled": true,
        "IndexServerAddress": "https://index.docker.io/v1/",
        "RegistryConfig": registry_config(&registries),
        "Warnings": warnings,
        "Labels": [],
    });
    set_fields(&mut info, &for_clients);
    Ok(Response::json(200, &info))
}

/// None can be installed.
pub(crate) fn plugins(_: &Service, _: &mut Request, _: &str) -> Result<Response> {
    Ok(Response::json(200, &json!([])))
}

pub(crate) fn events(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let nanos =
        |name| Result::Ok(request.query.time(name)?.map(|time| time.as_nanosecond().try_into().unwrap_or(i64::MAX)));
    let since: Option<i64> = nanos("since")?;
    let until: Option<i64> = nanos("until")?;
    let filters = request.query.filters()?;
    coracle_engine::Event::check_filters(&filters)?;
    let mut events = service.engine.events(since.or(until.map(|_| 0)))?;
    request.output.begin(JSON);
    loop {
        // Measured first, so that the last pass reads everything.
        let left =
            until.map(|until| Duration::from_nanos(until.saturating_sub(info::now_nanos()).try_into().unwrap_or(0)));
        while let Some(event) = events.next_event()? {
            if until.is_none_or(|until| event.time <= until) && event.matches(&filters) {
                request.output.json(&event.to_value())?;
            }
        }
        if left == Some(Duration::ZERO) {
            return Ok(Response::default());
        }
        request.client.wait(Some(events.as_fd()), left)?;
    }
}

pub(crate) fn disk_usage_report(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let engine = &service.engine;
    let types = request.query.all("type");
    let mut usage = json!({"BuildCache": []});
    let is_wanted = |kind| types.is_empty() || types.iter().any(|wanted| wanted == kind);
    if is_wanted("image") {
        let images = images::open(service)?;
        let layers = images
            .store
            .list()
            .into_iter()
            .flat_map(|image| images.store.layer_sizes(&image).into_iter().zip(image.layers));
        let layers: BTreeSet<_> = layers.collect();
        usage["LayersSize"] = json!(layers.iter().map(|(size, _)| size).sum::<u64>());
        usage["Images"] = json!(images::summaries(&images, &[], request.version, true)?);
    }
    if is_wanted("container") {
        let (all, _) = engine.containers()?;
        usage["Containers"] = Value::Array(containers::summaries(service, &all, &engine.link_names(&all), true)?);
    }
    if is_wanted("volume") {
        let users = engine.volume_users()?;
        let mut volumes = Vec::new();
        // The files of a volume with options are elsewhere.
        for volume in engine.volumes()?.into_iter().filter(|volume| volume.options.is_empty()) {
            let size = disk_usage(&engine.volume_path(&volume.name)).0;
            let count = users.get(&volume.name).map_or(0, BTreeSet::len);
            let mut details = engine.inspect_volume(&volume);
            details["UsageData"] = json!({"Size": size, "RefCount": count});
            volumes.push(details);
        }
        usage["Volumes"] = json!(volumes);
    }
    Ok(Response::json(200, &usage))
}

/// Describes the registries that pulls treat specially. `Mirrors` are those of Docker Hub.
fn registry_config(config: &coracle_image::Config) -> Value {
    const HUB: &str = "docker.io";
    let mirrors = |name: &str| Vec::from_iter(config.mirrors.get(name).into_iter().flatten().map(|url| shown_url(url)));

    let mut indexes = json!({});
    for name in config.insecure_registries.iter().chain(config.mirrors.keys()).map(String::as_str).chain([HUB]) {
        let is_secure = !config.insecure_registries.iter().any(|insecure| insecure == name);
        indexes[name] = json!({"Name": name, "Mirrors": mirrors(name), "Secure": is_secure, "Official": name == HUB});
    }
    json!({"IndexConfigs": indexes, "InsecureRegistryCIDRs": ["127.0.0.0/8"], "Mirrors": mirrors(HUB)})
}

/// Returns a mirror's URL without its credentials, and with the final slash that Docker adds.
fn shown_url(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("https", url));
    let rest = rest.rsplit_once('@').map_or(rest, |(_, rest)| rest);
    format!("{scheme}://{}/", rest.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_insecure_registries_and_mirrors_without_passwords() {
        let shown = registry_config(&coracle_image::Config {
            insecure_registries: vec!["a.test:5000".into()],
            mirrors: [("docker.io".into(), vec!["http://me:secret@b.test".into()])].into(),
            ..Default::default()
        });
        assert_eq!(shown["Mirrors"], json!(["http://b.test/"]));
        assert_eq!(shown["IndexConfigs"]["a.test:5000"]["Secure"], json!(false));
        assert_eq!(shown["IndexConfigs"]["docker.io"]["Secure"], json!(true));
    }
}
