//! Creates containers.

use bollard_stubs::models::ContainerCreateBody;
use coracle_engine::Seccomp;
use coracle_image::Digest;
use coracle_json::{Value, json};

use super::mounts::Mounts;
use super::{settings, support};
use crate::error::{Error, Result};
use crate::http::{Request, Response, decode};
use crate::{Service, images};

/// The fields that `inspect` must return as they were sent, and that the engine keeps in another form or not at all.
const ECHOED: [(&str, &[&str]); 2] = [
    ("Config", &["AttachStdin", "AttachStdout", "AttachStderr", "NetworkDisabled", "MacAddress"]),
    (
        "HostConfig",
        &[
            "Binds",
            "Mounts",
            "Tmpfs",
            "Links",
            "ConsoleSize",
            "ContainerIDFile",
            "Annotations",
            "CgroupnsMode",
            "Isolation",
            "Runtime",
            "SecurityOpt",
        ],
    ),
];

pub(crate) fn create(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let json = request.json()?;
    let mut body: ContainerCreateBody = decode(&json)?;
    let mut host = body.host_config.take().unwrap_or_default();
    images::check_platform(&request.query)?;
    let mut warnings = support::discard(&service.engine, &mut host)?;
    let mounts = Mounts::of(&host, body.volumes.as_deref().unwrap_or_default())?;
    let (mut config, seccomp_profile) = settings::config(body, host, json["MacAddress"].as_str().unwrap_or_default())?;
    request.query.text("name").clone_into(&mut config.name);
    config.client_settings = echoed(&json);

    let store = service.engine.images()?;
    let image = store.resolve(&config.image)?;
    // Unlike `[""]`, an empty entrypoint keeps the image's command.
    if config.entrypoint.as_ref().is_some_and(Vec::is_empty) && config.command.is_empty() {
        config.command = store.image_config(&image.id)?.config.cmd;
    }
    if let Some(profile) = seccomp_profile {
        config.security.seccomp = store_seccomp_profile(service, &profile)?;
    }
    mounts.prepare(&service.engine, &mut config)?;
    warnings.extend(service.engine.warnings(&config)?);
    let container = service.engine.create(config, &store, &image)?;
    Ok(Response::json(201, &json!({"Id": container.id(), "Warnings": warnings})))
}

fn echoed(body: &Value) -> Value {
    let mut echoed = json!({
        "Config": {"AttachStdin": false, "AttachStdout": false, "AttachStderr": false},
        "HostConfig": {"Binds": null, "MemorySwappiness": null, "OomKillDisable": null},
    });
    for ((part, names), sent) in ECHOED.into_iter().zip([body, &body["HostConfig"]]) {
        for name in names.iter().filter(|name| !sent[**name].is_null()) {
            echoed[part][*name] = sent[*name].clone();
        }
    }
    echoed
}

/// Clients send a profile's content, and the engine takes a file. Containers with the same profile share that.
fn store_seccomp_profile(service: &Service, profile: &str) -> Result<Seccomp> {
    coracle_json::from_str::<Value>(profile)
        .map_err(|error| Error::invalid(format!("invalid seccomp profile: {error}")))?;
    let dir = service.data_dir.join("engine/seccomp");
    let path = dir.join(format!("{}.json", Digest::of(profile.as_bytes()).hex()));
    // Requests of this process would share a temporary name.
    static WRITING: std::sync::Mutex<()> = std::sync::Mutex::new(());
    let _writing = coracle_tasks::locked(&WRITING);
    if !path.exists() {
        std::fs::create_dir_all(&dir)?;
        coracle_host::fs::replace(&path, profile.as_bytes(), true)?;
    }
    Ok(Seccomp::File(path.to_string_lossy().into_owned()))
}
