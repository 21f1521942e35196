//! The fields that `inspect` must return as the client has sent them, and that the engine keeps in another form or not at all.

use std::path::Path;

use coracle_engine::Config;
use coracle_image::ImageConfig;
use coracle_json::{Value, json};

use crate::set_fields;

const CONFIG: &[&str] = &["AttachStdin", "AttachStdout", "AttachStderr", "NetworkDisabled", "MacAddress"];
const HOST_CONFIG: &[&str] = &[
    "Annotations",
    "Binds",
    "ConsoleSize",
    "ContainerIDFile",
    "DeviceRequests",
    "Isolation",
    "Mounts",
    "PortBindings",
    "Runtime",
    "SecurityOpt",
    "Tmpfs",
    "UsernsMode",
    "VolumeDriver",
];

/// Returns what to store of the request for a new container.
pub(super) fn settings(body: &Value, image: &ImageConfig) -> Value {
    let mut echoed = json!({
        "Config": {"AttachStdin": false, "AttachStdout": false, "AttachStderr": false, "Volumes": image.config.volumes},
        "HostConfig": {"Binds": null, "MemorySwappiness": null, "OomKillDisable": null, "Runtime": "runc"},
    });
    set_fields(&mut echoed["Config"]["Volumes"], &body["Volumes"]);

    for (part, names, sent) in [("Config", CONFIG, body), ("HostConfig", HOST_CONFIG, &body["HostConfig"])] {
        for name in names.iter().filter(|name| !sent[**name].is_null()) {
            echoed[part][*name] = sent[*name].clone();
        }
    }
    // The other value is discarded.
    if body["HostConfig"]["OomKillDisable"].as_bool() == Some(false) {
        echoed["HostConfig"]["OomKillDisable"] = json!(false);
    }
    echoed
}

/// Completes the engine's description of a container.
pub(super) fn apply(config: &Config, details: &mut Value) {
    for part in ["Config", "HostConfig"] {
        set_fields(&mut details[part], &config.client_settings[part]);
    }

    let links: Vec<_> =
        config.legacy_links().map(|(name, alias)| format!("/{name}:/{}/{alias}", config.name)).collect();
    details["HostConfig"]["Links"] = json!((!links.is_empty()).then_some(links));
    if let Some(endpoint) = config.networks.first().filter(|endpoint| endpoint.mac.is_some()) {
        details["Config"]["MacAddress"] =
            details["NetworkSettings"]["Networks"][endpoint.network.as_str()]["MacAddress"].clone();
    }

    let sent = &config.client_settings["HostConfig"];
    let mounts: Vec<_> = details["Mounts"].as_array().into_iter().flatten().filter_map(|it| mount(it, sent)).collect();
    details["Mounts"] = json!(mounts);
}

/// Docker lists no mount of `Tmpfs`, and shows the options of one of `Binds` as its mode.
fn mount(described: &Value, sent: &Value) -> Option<Value> {
    let is_target = |path: &str| described["Destination"].as_str().map(Path::new) == Some(Path::new(path));
    if sent["Tmpfs"].as_object().into_iter().flatten().any(|(target, _)| is_target(target)) {
        return None;
    }

    let binds = sent["Binds"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let options =
        binds.filter_map(|bind| bind.split_once(':')?.1.split_once(':')).find(|(target, _)| is_target(target));
    let mut mount = described.clone();
    if let Some((_, options)) = options {
        mount["Mode"] = json!(options);
    }
    Some(mount)
}
