//! Creates containers.

use bollard_stubs::models::ContainerCreateBody;
use coracle_engine::Seccomp;
use coracle_image::Digest;
use coracle_json::{Value, json};

use super::mounts::Mounts;
use super::{echo, settings, support};
use crate::error::{Error, Result};
use crate::http::{Request, Response, decode};
use crate::version::Version;
use crate::{Service, images};

pub(crate) fn create(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let json = request.json()?;
    let mut body: ContainerCreateBody = decode(&json)?;
    let mut host = super::top_level::host_config(&json, body.host_config.take())?;
    if request.version < Version(1, 40) && host.ipc_mode.as_ref().is_none_or(String::is_empty) {
        host.ipc_mode = Some("shareable".to_owned());
    }
    let mut warnings = support::discard(&service.engine, &json, &mut host)?;
    let mounts = Mounts::of(&host, body.volumes.as_deref().unwrap_or_default())?;
    let (mut config, seccomp_profile) = settings::config(body, host, json["MacAddress"].as_str().unwrap_or_default())?;
    request.query.text("name").clone_into(&mut config.name);
    if request.version < Version(1, 44) && config.networks.len() > 1 {
        return Err(Error::invalid(
            "Container cannot be created with multiple network endpoints before API version 1.44",
        ));
    }

    let store = service.engine.images()?;
    let image = store.resolve(&config.image)?;
    let image_config = store.image_config(&image.id)?;
    images::platform::check_image(&request.query, &config.image, &image_config)?;
    if request.query.optional("platform").is_none() {
        warnings.extend(coracle_image::Platform::native().mismatch(&config.image, &image_config));
    }
    config.client_settings = echo::settings(&json, &image_config);
    // Unlike `[""]`, an empty entrypoint keeps the image's command.
    if config.entrypoint.as_ref().is_some_and(Vec::is_empty) && config.command.is_empty() {
        config.command = image_config.config.cmd;
    }
    if let Some(profile) = seccomp_profile {
        config.security.seccomp = store_seccomp_profile(service, &profile)?;
    }
    mounts.prepare(&service.engine, &mut config)?;
    warnings.extend(service.engine.warnings(&config)?);
    let container = service.engine.create(config, &store, &image)?;
    Ok(Response::json(201, &json!({"Id": container.id(), "Warnings": warnings})))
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
