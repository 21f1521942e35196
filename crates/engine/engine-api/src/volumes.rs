//! Creates, describes and removes volumes.

use std::collections::HashMap;

use bollard_stubs::models::VolumeCreateRequest;
use coracle_engine::Volume;
use coracle_json::json;

use crate::Service;
use crate::error::{Error, Result, reject_settings};
use crate::http::{Request, Response, decode};
use crate::version::Version;

pub(crate) fn list(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let volumes = service.engine.find_volumes(&request.query.filters()?)?;
    let volumes: Vec<_> = volumes.iter().map(|volume| service.engine.inspect_volume(volume)).collect();
    Ok(Response::json(200, &json!({"Volumes": volumes, "Warnings": null})))
}

pub(crate) fn create(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let body: VolumeCreateRequest = decode(&request.json()?)?;
    reject_settings(&[("ClusterVolumeSpec", body.cluster_volume_spec.is_some())])?;
    let volume = service.engine.create_volume_from(volume(body.name, body.driver, body.driver_opts, body.labels)?)?;
    Ok(Response::json(201, &service.engine.inspect_volume(&volume)))
}

pub(crate) fn inspect(service: &Service, _: &mut Request, name: &str) -> Result<Response> {
    Ok(Response::json(200, &service.engine.inspect_volume(&service.engine.volume(name)?)))
}

pub(crate) fn remove(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    match service.engine.remove_volume(name) {
        Err(coracle_engine::Error::NoSuchVolume(_)) if request.query.flag("force") => {}
        removed => removed?,
    }
    Ok(Response::empty(204))
}

pub(crate) fn prune(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let mut filters = request.query.filters()?;
    // Later versions spare named volumes unless asked.
    filters.extend((request.version < Version(1, 42)).then(|| ("all".to_owned(), "true".to_owned())));
    let (names, freed) = service.engine.prune_volumes(&filters)?;
    Ok(Response::json(200, &json!({"VolumesDeleted": names, "SpaceReclaimed": freed})))
}

/// Returns a volume to create.
pub(crate) fn volume(
    name: Option<String>,
    driver: Option<String>,
    options: Option<HashMap<String, String>>,
    labels: Option<HashMap<String, String>>,
) -> Result<Volume> {
    if let Some(driver) = driver.filter(|driver| !["", "local"].contains(&driver.as_str())) {
        return Err(Error::not_found(format!("plugin {driver:?} not found: Coracle has only the volume driver local")));
    }
    let [options, labels] = [options, labels].map(|map| map.into_iter().flatten().collect());
    Ok(Volume { name: name.unwrap_or_default(), options, labels, ..Volume::default() })
}
