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
    "OomKillDisable",
    "PortBindings",
    "SecurityOpt",
    "Tmpfs",
    "UsernsMode",
    "VolumeDriver",
];

/// Returns what to store of the request for a new container.
pub(super) fn settings(body: &Value, image: &ImageConfig) -> Value {
    let mut echoed = json!({
        "Config": {"AttachStdin": false, "AttachStdout": false, "AttachStderr": false, "Volumes": image.config.volumes},
        "HostConfig": {"Binds": null, "MemorySwappiness": null, "OomKillDisable": null},
    });
    set_fields(&mut echoed["Config"]["Volumes"], &body["Volumes"]);

    for (part, names, sent) in [("Config", CONFIG, body), ("HostConfig", HOST_CONFIG, &body["HostConfig"])] {
        for name in names.iter().filter(|name| !sent[**name].is_null()) {
            echoed[part][*name] = sent[*name].clone();
        }
    }
    for (name, value) in body["HostConfig"].as_object().into_iter().flatten() {
        if is_fallback(name, value) {
            echoed["Fallbacks"][name.as_str()] = value.clone();
        }
    }
    echoed
}

/// Whether `inspect` shows this setting while the engine has no value for it. Tools such as Ansible would otherwise
/// recreate the container on every run.
fn is_fallback(name: &str, value: &Value) -> bool {
    match (name, value.as_i64()) {
        ("MemorySwappiness", Some(0..))
        | ("KernelMemory" | "KernelMemoryTCP", Some(1..))
        | ("PidsLimit", Some(..0))
        | ("BlkioWeight" | "CpuCount" | "CpuPercent" | "CpuRealtimePeriod" | "CpuRealtimeRuntime", Some(1..)) => true,
        ("BlkioWeightDevice", _) => value.as_array().is_some_and(|list| !list.is_empty()),
        _ => false,
    }
}

/// Completes the engine's description of a container.
pub(super) fn apply(config: &Config, details: &mut Value) {
    for part in ["Config", "HostConfig"] {
        set_fields(&mut details[part], &config.client_settings[part]);
    }
    for (name, value) in config.client_settings["Fallbacks"].as_object().into_iter().flatten() {
        let shown = &mut details["HostConfig"][name.as_str()];
        if matches!(shown.as_i64(), None | Some(0)) {
            *shown = value.clone();
        }
    }

    let links: Vec<_> =
        config.legacy_links().map(|(name, alias)| format!("/{name}:/{}/{alias}", config.name)).collect();
    details["HostConfig"]["Links"] = json!((!links.is_empty()).then_some(links));
    if let Some(endpoint) = config.networks.first().filter(|endpoint| endpoint.mac.is_some()) {
        let actual = details["NetworkSettings"]["Networks"][endpoint.network.as_str()]["MacAddress"].clone();
        let lowercase = |address: &Value| address.as_str().map(str::to_ascii_lowercase);
        if lowercase(&details["Config"]["MacAddress"]) != lowercase(&actual) {
            details["Config"]["MacAddress"] = actual;
        }
    }

    details["Mounts"] = Value::Array(mounts(config, details["Mounts"].as_array().into_iter().flatten()));
}

/// Completes the engine's description of a container's mounts.
pub(super) fn mounts<'a>(config: &Config, described: impl IntoIterator<Item = &'a Value>) -> Vec<Value> {
    described.into_iter().filter_map(|it| mount(it, &config.client_settings["HostConfig"])).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(name: &str, sent: Value, in_effect: Value) -> Value {
        let mut body = json!({});
        body["HostConfig"][name] = sent;
        let config = Config { client_settings: settings(&body, &ImageConfig::default()), ..Config::default() };
        let mut details = json!({});
        details["HostConfig"][name] = in_effect;
        apply(&config, &mut details);
        details["HostConfig"][name].clone()
    }

    #[test]
    fn a_setting_that_the_engine_does_not_keep_is_shown_as_sent() {
        assert_eq!(shown("MemorySwappiness", json!(0), json!(null)), json!(0));
        assert_eq!(shown("OomKillDisable", json!(true), json!(null)), json!(true));
        assert_eq!(shown("BlkioWeight", json!(100), json!(0)), json!(100));
        assert_eq!(shown("PidsLimit", json!(-1), json!(0)), json!(-1));
    }

    #[test]
    fn the_defaults_of_clients_are_not_shown() {
        assert!(shown("MemorySwappiness", json!(-1), json!(null)).is_null());
        assert!(shown("PidsLimit", json!(0), json!(null)).is_null());
    }

    #[test]
    fn an_updated_limit_replaces_the_one_that_was_sent() {
        assert_eq!(shown("BlkioWeight", json!(100), json!(200)), json!(200));
        assert_eq!(shown("PidsLimit", json!(-1), json!(40)), json!(40));
        assert_eq!(shown("PidsLimit", json!(40), json!(0)), json!(0));
    }

    #[test]
    fn a_mac_address_keeps_its_case() {
        for (sent, expected) in [("02:42:AC:11:00:09", "02:42:AC:11:00:09"), ("", "02:42:ac:11:00:09")] {
            let body = json!({"Image": "box", "MacAddress": sent});
            let request = crate::http::decode(&body).expect("a request");
            let host = bollard_stubs::models::HostConfig::default();
            let (mut config, _) = crate::containers::settings::config(request, host, expected).expect("settings");
            config.client_settings = settings(&body, &ImageConfig::default());
            let mut details = json!({});
            details["NetworkSettings"]["Networks"][config.networks[0].network.as_str()]["MacAddress"] =
                json!("02:42:ac:11:00:09");
            apply(&config, &mut details);
            assert_eq!(details["Config"]["MacAddress"], json!(expected));
        }
    }
}
