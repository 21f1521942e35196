//! What the fuzz target uses: the conversion of request bodies, without an engine.

use bollard_stubs::models::{ContainerCreateBody, ExecConfig, VolumeCreateRequest};
use coracle_json::Value;

use crate::containers::mounts::Mounts;
use crate::containers::settings;
use crate::error::Result;
use crate::http::decode;
use crate::networks;

/// Returns whether a body is accepted for a new container, network, exec and volume.
pub fn accepts(body: &Value) -> [bool; 4] {
    [
        container(body).is_ok(),
        decode(body).and_then(networks::config).is_ok(),
        decode::<ExecConfig>(body).is_ok(),
        decode::<VolumeCreateRequest>(body).is_ok(),
    ]
}

fn container(json: &Value) -> Result<()> {
    let mut body: ContainerCreateBody = decode(json)?;
    let host = body.host_config.take().unwrap_or_default();
    Mounts::of(&host, body.volumes.as_deref().unwrap_or_default())?;
    settings::config(body, host, json["MacAddress"].as_str().unwrap_or_default()).map(drop)
}
