//! The node service of a CSI driver whose volumes are directories, with its registrar.
//!
//! A test controls it through [`Options::data`]. Each call is appended to `calls` there. A file `faults/METHOD-VOLUME`
//! makes a call `hang` while it exists, `fail`, `crash` the driver once, or `lie` that it succeeded.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_host::mount::{self, BindOptions};
use coracle_plugins::csi::{self, Capabilities, Capability, Enumerated, NodeInfo, Stats, Topology, Usage, capability};
use coracle_plugins::{Service, Status, listen, registration};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Where the driver runs.
pub struct Options {
    /// The driver's name, as PVs refer to it.
    pub name: String,
    /// The node ID that the driver reports.
    pub node: String,
    /// Holds `volumes`, `faults` and `calls`.
    pub data: PathBuf,
    /// The driver's socket, as it sees it and as the kubelet does.
    pub socket: PathBuf,
    /// The same socket, at the path where the kubelet finds it.
    pub endpoint: PathBuf,
    /// The kubelet's `plugins_registry`, in which the registrar listens.
    pub registration_dir: PathBuf,
}

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// Serves until SIGTERM, and then deregisters.
pub fn run(options: Options) -> std::io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
        let socket = options.registration_dir.join(format!("{}-reg.sock", options.name));
        let registrar = registration::service(registration::CSI_PLUGIN, &options.name, &options.endpoint, &["1.0.0"]);
        let listener = listen(&options.socket)?;
        tokio::select! {
            () = service(Arc::new(options)).serve(listener) => {}
            () = registrar.serve(listen(&socket)?) => {}
            _ = terminate.recv() => {}
        }
        std::fs::remove_file(socket)
    })
}

fn service(driver: Arc<Options>) -> Service {
    let segments = [(format!("{}/node", driver.name), driver.node.clone())].into();
    let info = NodeInfo {
        node_id: format!("id-{}", driver.node),
        max_volumes_per_node: 30,
        accessible_topology: Some(Topology { segments }),
    };
    let capabilities = [capability::STAGE_UNSTAGE_VOLUME, capability::GET_VOLUME_STATS, capability::EXPAND_VOLUME];
    let capabilities = capabilities.map(|value| Capability { rpc: Some(Enumerated { value }) }).to_vec();
    let usage = vec![Usage { available: 1000, total: 1234, used: 234, unit: csi::unit::BYTES }];
    let [stage, unstage, publish, unpublish, expand] = [(); 5].map(|()| driver.clone());
    Service::default()
        .unary(csi::GET_INFO, move |(): ()| {
            let is_empty = driver.data.join("faults/Info").exists();
            std::future::ready(Ok(if is_empty { NodeInfo::default() } else { info.clone() }))
        })
        .unary(csi::GET_CAPABILITIES, move |(): ()| {
            std::future::ready(Ok(Capabilities { capabilities: capabilities.clone() }))
        })
        .unary(csi::GET_STATS, move |_: csi::StatsRequest| std::future::ready(Ok(Stats { usage: usage.clone() })))
        .unary(csi::STAGE, move |req: csi::StageRequest| {
            call(stage.clone(), "Stage", req.volume_id.clone(), req, stage_volume)
        })
        .unary(csi::PUBLISH, move |req: csi::PublishRequest| {
            call(publish.clone(), "Publish", req.volume_id.clone(), req, publish_volume)
        })
        .unary(csi::UNPUBLISH, move |req: csi::VolumePath| {
            call(unpublish.clone(), "Unpublish", req.volume_id.clone(), req, unmount)
        })
        .unary(csi::UNSTAGE, move |req: csi::VolumePath| {
            call(unstage.clone(), "Unstage", req.volume_id.clone(), req, unmount)
        })
        .unary(csi::EXPAND, move |req: csi::ExpandRequest| {
            call(expand.clone(), "Expand", req.volume_id.clone(), req, |_, _| Ok(()))
        })
}

/// Logs a call, applies its fault, and does the work.
async fn call<Q: std::fmt::Debug>(
    driver: Arc<Options>,
    method: &str,
    volume: String,
    request: Q,
    work: fn(&Options, &Q) -> Outcome,
) -> Result<(), Status> {
    let line = format!("{} {method} {volume} {request:?}\n", driver.node);
    std::fs::File::options().create(true).append(true).open(driver.data.join("calls"))?.write_all(line.as_bytes())?;
    let fault = driver.data.join(format!("faults/{method}-{volume}"));
    loop {
        match std::fs::read_to_string(&fault).unwrap_or_default().trim() {
            "hang" => tokio::time::sleep(POLL_INTERVAL).await,
            "fail" => return Err(Status::internal("told to fail")),
            "lie" => return Ok(()),
            "crash" => {
                std::fs::remove_file(&fault)?;
                std::process::exit(1);
            }
            _ => return work(&driver, &request).map_err(|error| Status::internal(error.to_string())),
        }
    }
}

fn stage_volume(driver: &Options, request: &csi::StageRequest) -> Outcome {
    bind_volume(driver, &request.volume_id, Path::new(&request.staging_target_path))
}

fn bind_volume(driver: &Options, volume: &str, target: &Path) -> Outcome {
    let dir = driver.data.join("volumes").join(volume);
    std::fs::create_dir_all(&dir)?;
    bind(&dir, target)
}

/// A raw block volume is the device in its attribute `device`.
fn publish_volume(driver: &Options, request: &csi::PublishRequest) -> Outcome {
    let staging = Path::new(&request.staging_target_path);
    let target = Path::new(&request.target_path);
    if mount::is_mountpoint(target)? {
        return Ok(());
    }
    if request.volume_capability.as_ref().is_some_and(|capability| capability.block.is_some()) {
        std::fs::File::create(target)?;
        return bind(Path::new(request.volume_context.get("device").ok_or("no device")?), target);
    }
    std::fs::create_dir_all(target)?;
    match request.staging_target_path.as_str() {
        "" => bind_volume(driver, &request.volume_id, target),
        _ if mount::is_mountpoint(staging)? => bind(staging, target),
        _ => Err("the volume is not staged".into()),
    }
}

fn bind(source: &Path, target: &Path) -> Outcome {
    if !mount::is_mountpoint(target)? {
        mount::bind(source, target, BindOptions::default())?;
    }
    Ok(())
}

fn unmount(_: &Options, request: &csi::VolumePath) -> Outcome {
    Ok(mount::umount(Path::new(&request.path))?)
}
