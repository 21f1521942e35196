//! Builds the environment of a container.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_budget::{Allowance, Fault};
use coracle_host::fs as host_fs;
use coracle_plan_pods::admission::is_static;
use coracle_plan_pods::expansion::{self, Environment, expand};
use k8s_openapi::api::core::v1::{Container, EnvVarSource, FileKeySelector, Pod, Service};

use crate::context::Context;
use crate::fieldpath::{self, DownwardApiValues};
use crate::volumes::{PreparedVolume, Volumes};
use crate::{Error, Result, env_file};

/// The size limit of an env file.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// How long a container of a static pod waits for the first list of Services.
const STATIC_POD_WAIT_MAX: Duration = Duration::from_secs(2);

/// What a variable is charged beside its name and value.
const VARIABLE_BYTES: usize = 16;

/// Returns a container's environment, excluding the variables of its image.
pub(crate) async fn environment(
    ctx: &Context,
    pod: &Pod,
    container: &Container,
    downward_values: &DownwardApiValues,
    volumes: &Volumes,
) -> Result<Environment> {
    let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
    wait_for_services(pod, ctx.services.wait_synced(), STATIC_POD_WAIT_MAX).await;
    let services = service_environment(&ctx.services.list(), pod.namespace(), links);
    let mut variables = Environment::new();
    let mut allowance = expansion::allowance(pod);
    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        if let Some(reference) = &source.config_map_ref {
            if let Some(map) = config_map(ctx, pod, &reference.name, reference.optional).await? {
                for (key, value) in map.data.iter().flatten() {
                    define(&mut variables, format!("{prefix}{key}"), value.clone().into_bytes(), &mut allowance)?;
                }
            }
        } else if let Some(reference) = &source.secret_ref
            && let Some(secret) = secret(ctx, pod, &reference.name, reference.optional).await?
        {
            for (key, value) in secret.data.iter().flatten() {
                define(&mut variables, format!("{prefix}{key}"), value.0.clone(), &mut allowance)?;
            }
        }
    }
    for variable in container.env.iter().flatten() {
        let value = match (variable.value.as_deref().filter(|value| !value.is_empty()), &variable.value_from) {
            // A copy of the allowance, because the result is charged when it is defined.
            (Some(value), _) => {
                Some(expand(value, &[&variables, &services], &mut allowance.clone()).map_err(too_large)?)
            }
            (None, Some(EnvVarSource { file_key_ref: Some(selector), .. })) => file_key_value(volumes, selector)?,
            (None, Some(source)) => referenced(ctx, pod, container, source, downward_values).await?,
            (None, None) => Some(Vec::new()),
        };
        if let Some(value) = value {
            define(&mut variables, variable.name.clone(), value, &mut allowance)?;
        }
    }
    for (name, value) in services {
        if !variables.contains_key(&name) {
            define(&mut variables, name, value, &mut allowance)?;
        }
    }
    Ok(variables)
}

fn define(variables: &mut Environment, name: String, value: Vec<u8>, allowance: &mut Allowance) -> Result<()> {
    allowance.take(VARIABLE_BYTES + name.len() + value.len()).map_err(too_large)?;
    variables.insert(name, value);
    Ok(())
}

fn too_large(fault: Fault) -> Error {
    Error::TooLarge("the environment", fault)
}

/// Waits until the Services are known. A static pod must start without the API server, so it waits only for `limit`.
async fn wait_for_services(pod: &Pod, synced: impl Future<Output = ()>, limit: Duration) {
    if is_static(pod) {
        let _ = tokio::time::timeout(limit, synced).await;
    } else {
        synced.await;
    }
}

/// Reads a `fileKeyRef`. Another container wrote the file, so its path is resolved inside the volume.
fn file_key_value(volumes: &Volumes, selector: &FileKeySelector) -> Result<Option<Vec<u8>>> {
    let FileKeySelector { key, optional, path, volume_name } = selector;
    let Some(PreparedVolume::Directory { path: volume_dir, .. } | PreparedVolume::Files { path: volume_dir }) =
        volumes.by_name.get(volume_name)
    else {
        return Err(Error::message(format!("cannot find the volume {volume_name:?} referenced by FileKeyRef")));
    };
    let file = host_fs::read_in_root(host_fs::open_dir(volume_dir)?, Path::new(path), FILE_BYTES_MAX)?;
    let text = file.and_then(|bytes| String::from_utf8(bytes).ok());
    let value = text.and_then(|text| env_file::value_of(&text, key));
    let value = value.ok_or_else(|| Error::message("couldn't parse env file"))?;
    if !value.is_empty() {
        return Ok(Some(value.into_bytes()));
    }
    if *optional == Some(true) {
        return Ok(None);
    }
    let path = volume_dir.join(path);
    Err(Error::message(format!("environment variable key {key:?} not found in file {path:?}")))
}

/// Resolves `valueFrom`. Returns `None` if an optional source is missing.
async fn referenced(
    ctx: &Context,
    pod: &Pod,
    container: &Container,
    source: &EnvVarSource,
    downward_values: &DownwardApiValues,
) -> Result<Option<Vec<u8>>> {
    if let Some(selector) = &source.field_ref {
        return fieldpath::field(pod, selector, downward_values).map(|text| Some(text.into_bytes()));
    }
    if let Some(selector) = &source.resource_field_ref {
        return fieldpath::resource(pod, container, selector, downward_values).map(|text| Some(text.into_bytes()));
    }
    if let Some(selector) = &source.config_map_key_ref {
        let Some(map) = config_map(ctx, pod, &selector.name, selector.optional).await? else { return Ok(None) };
        let value = map.data.as_ref().and_then(|data| data.get(&selector.key)).map(|text| text.clone().into_bytes());
        return missing_key(value, selector.optional, &selector.key, "ConfigMap", pod, &selector.name);
    }
    if let Some(selector) = &source.secret_key_ref {
        let Some(secret) = secret(ctx, pod, &selector.name, selector.optional).await? else { return Ok(None) };
        let value = secret.data.as_ref().and_then(|data| data.get(&selector.key));
        let value = value.map(|bytes| bytes.0.clone());
        return missing_key(value, selector.optional, &selector.key, "Secret", pod, &selector.name);
    }
    Ok(Some(Vec::new()))
}

fn missing_key(
    value: Option<Vec<u8>>,
    optional: Option<bool>,
    key: &str,
    kind: &str,
    pod: &Pod,
    name: &str,
) -> Result<Option<Vec<u8>>> {
    if value.is_some() || optional == Some(true) {
        return Ok(value);
    }
    Err(Error::message(format!("couldn't find key {key} in {kind} {}/{name}", pod.namespace())))
}

async fn config_map(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    optional: Option<bool>,
) -> Result<Option<std::sync::Arc<k8s_openapi::api::core::v1::ConfigMap>>> {
    let found = ctx.config_maps.get(pod, name).await?;
    if found.is_none() && optional != Some(true) {
        return Err(Error::message(format!("configmap \"{name}\" not found")));
    }
    Ok(found)
}

async fn secret(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    optional: Option<bool>,
) -> Result<Option<std::sync::Arc<k8s_openapi::api::core::v1::Secret>>> {
    let found = ctx.secrets.get(pod, name).await?;
    if found.is_none() && optional != Some(true) {
        return Err(Error::message(format!("secret \"{name}\" not found")));
    }
    Ok(found)
}

/// Returns the variables of the `kubernetes` Service and, if `links` is set, of the Services in the pod's namespace.
fn service_environment(services: &[std::sync::Arc<Service>], namespace: &str, links: bool) -> Environment {
    let mut linked: BTreeMap<&str, &Service> = BTreeMap::new();
    for service in services {
        let is_master = service.namespace() == "default" && service.name() == "kubernetes";
        if is_master {
            linked.entry(service.name()).or_insert(service);
        }
        if links && service.namespace() == namespace {
            linked.insert(service.name(), service);
        }
    }
    // So many variables already exceed any allowance.
    let count_max = expansion::CONTAINER_BYTES_MAX / VARIABLE_BYTES;
    let variables = linked.values().flat_map(|service| variables_of(service)).take(count_max);
    variables.map(|(name, value)| (name, value.into_bytes())).collect()
}

fn variables_of(service: &Service) -> Vec<(String, String)> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let ip = spec.cluster_ip.as_deref().filter(|ip| !ip.is_empty() && *ip != "None");
    let (Some(ip), Some(ports)) = (ip, spec.ports.as_deref()) else { return Vec::new() };
    let Some(first) = ports.first() else { return Vec::new() };
    let upper = |name: &str| name.replace('-', "_").to_uppercase();
    let prefix = upper(service.name());
    let mut all = vec![
        (format!("{prefix}_SERVICE_HOST"), ip.to_owned()),
        (format!("{prefix}_SERVICE_PORT"), first.port.to_string()),
    ];
    for (index, port) in ports.iter().enumerate() {
        if let Some(name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            all.push((format!("{prefix}_SERVICE_PORT_{}", upper(name)), port.port.to_string()));
        }
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let host = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };
        let url = format!("{}://{host}:{}", protocol.to_lowercase(), port.port);
        if index == 0 {
            all.push((format!("{prefix}_PORT"), url.clone()));
        }
        let prefix = format!("{prefix}_PORT_{}_{}", port.port, protocol.to_uppercase());
        all.push((prefix.clone(), url));
        all.push((format!("{prefix}_PROTO"), protocol.to_lowercase()));
        all.push((format!("{prefix}_PORT"), port.port.to_string()));
        all.push((format!("{prefix}_ADDR"), ip.to_owned()));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::expect;

    #[test]
    fn services_become_variables() {
        let service = Service::from_slice(
            br#"{"apiVersion":"v1","kind":"Service","metadata":{"name":"foo-svc","namespace":"n"},
            "spec":{"clusterIP":"10.0.0.1","ports":[{"name":"web","port":80,"protocol":"TCP"}]}}"#,
        )
        .expect("service");
        let env = service_environment(&[std::sync::Arc::new(service)], "n", true);
        let lines: Vec<String> = env.iter().map(|(name, value)| format!("{name}={}", value.escape_ascii())).collect();
        expect![[r#"
            FOO_SVC_PORT=tcp://10.0.0.1:80
            FOO_SVC_PORT_80_TCP=tcp://10.0.0.1:80
            FOO_SVC_PORT_80_TCP_ADDR=10.0.0.1
            FOO_SVC_PORT_80_TCP_PORT=80
            FOO_SVC_PORT_80_TCP_PROTO=tcp
            FOO_SVC_SERVICE_HOST=10.0.0.1
            FOO_SVC_SERVICE_PORT=80
            FOO_SVC_SERVICE_PORT_WEB=80"#]]
        .assert_eq(&lines.join("\n"));
    }

    #[tokio::test]
    async fn only_static_pods_start_without_the_services() {
        let pod = |source: &str| {
            let mut pod = Pod::default();
            pod.metadata.annotations = Some([("kubernetes.io/config.source".to_owned(), source.to_owned())].into());
            pod
        };
        let from_api = pod("api");
        let from_file = pod("file");
        tokio::select! {
            biased;
            () = wait_for_services(&from_api, std::future::pending(), Duration::ZERO) => panic!("it must wait"),
            () = wait_for_services(&from_file, std::future::pending(), Duration::from_millis(5)) => {}
        }
    }
}
