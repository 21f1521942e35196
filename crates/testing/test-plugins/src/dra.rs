//! The node's part of a DRA driver named `dra.example.com`. It prepares a claim by writing a CDI spec.
//!
//! Files in the working directory control it. If `dra-fault` is not empty, it is the error of every call. `dra-health`
//! names an unhealthy device of the pool `node`.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_plugins::dra::{
    Claim, Claims, Device, DeviceHealth, DeviceName, HealthList, PrepareResponse, Prepared, UnprepareResponse,
    Unprepared, VERSIONS, WATCH_HEALTH,
};
use coracle_plugins::{listen, registration};
use futures::StreamExt;
use futures::future::ok;

use crate::device::{changes, control};

const DRIVER: &str = "dra.example.com";
const CDI_DIR: &str = "/var/run/cdi";
/// Finds the container's root as NVIDIA's hooks do, and leaves a file in it.
const HOOK: &str = r#"cd "$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')" && echo hooked > "$(sed 's/.*"root":{"path":"\([^"]*\)".*/\1/' config.json)/hook""#;

/// Serves forever.
#[tokio::main(flavor = "current_thread")]
pub async fn run() -> Result<()> {
    let socket = Path::new("/var/lib/kubelet/plugins_registry/dra.sock");
    let [version, _] = VERSIONS;
    let health = |device_name| {
        let device = Some(DeviceName { pool_name: "node".to_owned(), device_name });
        let report = DeviceHealth { device, health: 2, timeout_seconds: 3600, message: "too hot".to_owned() };
        Ok(HealthList { devices: vec![report] })
    };
    registration::service(registration::DRA_PLUGIN, DRIVER, socket, &[version.name])
        .unary(version.prepare, |request: Claims| {
            ok(PrepareResponse { claims: request.claims.iter().map(prepare).collect() })
        })
        .unary(version.unprepare, |request: Claims| {
            ok(UnprepareResponse { claims: request.claims.iter().map(unprepare).collect() })
        })
        .stream(WATCH_HEALTH[0], move |(): ()| changes("dra-health").map(health))
        .serve(listen(socket)?)
        .await;
    Ok(())
}

fn spec_path(claim: &Claim) -> PathBuf {
    Path::new(CDI_DIR).join(format!("{}.json", claim.uid))
}

fn prepare(claim: &Claim) -> (String, Prepared) {
    let outcome = match write_spec(claim) {
        Ok(devices) => Prepared { devices, error: String::new() },
        Err(error) => Prepared { devices: Vec::new(), error: error.to_string() },
    };
    (claim.uid.clone(), outcome)
}

fn unprepare(claim: &Claim) -> (String, Unprepared) {
    let error = control("dra-fault");
    if error.is_empty() {
        std::fs::remove_file(spec_path(claim)).ok();
    }
    (claim.uid.clone(), Unprepared { error })
}

fn write_spec(claim: &Claim) -> Result<Vec<Device>> {
    let fault = control("dra-fault");
    ensure!(fault.is_empty(), "{fault}");
    let arguments = ["get", "resourceclaim", &claim.name, "--namespace", &claim.namespace, "--output=json"];
    let stored: Value =
        coracle_json::from_slice(&std::process::Command::new("kubectl").args(arguments).output()?.stdout)?;
    let mut devices = Vec::new();
    let mut entries = Vec::new();
    for result in stored["status"]["allocation"]["devices"]["results"].as_array().into_iter().flatten() {
        let [request, pool_name, device_name] =
            ["request", "pool", "device"].map(|field| result[field].as_str().unwrap_or_default().to_owned());
        let name = format!("{}-{device_name}", claim.uid);
        let node = json!({"path": format!("/dev/{device_name}"), "hostPath": "/dev/zero"});
        entries.push(
            json!({"name": name, "containerEdits": {"env": [format!("CLAIMED={device_name}")], "deviceNodes": [node]}}),
        );
        let cdi_device_ids = vec![format!("{DRIVER}/claim={name}")];
        devices.push(Device { request_names: vec![request], pool_name, device_name, cdi_device_ids, share_id: None });
    }
    let hook = json!({"hookName": "createContainer", "path": "/bin/sh", "args": ["sh", "-c", HOOK], "env": ["PATH=/usr/bin:/bin"]});
    let mount = json!({"hostPath": CDI_DIR, "containerPath": "/specs", "options": ["ro", "bind"]});
    let spec = json!({"cdiVersion": "0.7.0", "kind": format!("{DRIVER}/claim"), "devices": entries,
        "containerEdits": {"hooks": [hook], "mounts": [mount], "additionalGids": [44]}});
    std::fs::create_dir_all(CDI_DIR)?;
    std::fs::write(spec_path(claim), spec.to_string())?;
    Ok(devices)
}
