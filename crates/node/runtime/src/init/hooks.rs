//! Runs the `createContainer` hooks of CDI devices: host programs that finish the root file system before the pivot.
//! Source: OCI runtime specification, "POSIX-platform Hooks".

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use coracle_json::json;

use super::Failure;
use crate::spec::{ContainerSpec, HookSpec};

/// The limit for a hook that sets none.
const RUN_SECONDS_DEFAULT: u64 = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const OUTPUT_CHARS_MAX: usize = 1024;
const OCI_VERSION: &str = "1.1.0";

pub(super) fn run(spec: &ContainerSpec) -> Result<(), Failure> {
    let Some(dir) = spec.rootfs.parent().filter(|_| !spec.hooks.is_empty()) else { return Ok(()) };
    let bundle = dir.join("hooks");
    write_bundle(spec, &bundle).map_err(|error| format!("write {}: {error}", bundle.display()))?;
    for hook in &spec.hooks {
        let failed = |error| format!("error running createContainer hook {}: {error}", hook.path.display());
        run_one(hook, &bundle).map_err(failed)?;
    }
    Ok(())
}

/// Hooks read the container's state from standard input, and find its root in the bundle's configuration.
fn write_bundle(spec: &ContainerSpec, bundle: &Path) -> std::io::Result<()> {
    // This is still the host's procfs, so it has the PID as the host sees it.
    let pid = std::fs::read_link("/proc/self")?.to_string_lossy().parse::<i32>().unwrap_or(0);
    let state = json!({"ociVersion": OCI_VERSION, "id": spec.id, "status": "creating", "pid": pid, "bundle": bundle});
    let config = json!({"ociVersion": OCI_VERSION, "root": {"path": spec.rootfs}});
    std::fs::create_dir_all(bundle)?;
    std::fs::write(bundle.join("state.json"), state.to_string())?;
    std::fs::write(bundle.join("config.json"), config.to_string())
}

fn run_one(hook: &HookSpec, bundle: &Path) -> std::io::Result<()> {
    let mut command = Command::new(&hook.path);
    let output = File::create(bundle.join("output"))?;
    if let Some((name, arguments)) = hook.arguments.split_first() {
        command.arg0(name).args(arguments);
    }
    if !hook.environment.is_empty() {
        command.env_clear().envs(hook.environment.iter().filter_map(|entry| entry.split_once('=')));
    }
    let mut child =
        command.stdin(File::open(bundle.join("state.json"))?).stdout(output.try_clone()?).stderr(output).spawn()?;
    let started = Instant::now();
    let limit = Duration::from_secs(hook.timeout_seconds.unwrap_or(RUN_SECONDS_DEFAULT));
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if started.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            return Err(std::io::Error::other(format!("timed out after {limit:?}")));
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    if status.success() {
        return Ok(());
    }
    let output: String =
        String::from_utf8_lossy(&std::fs::read(bundle.join("output"))?).chars().take(OUTPUT_CHARS_MAX).collect();
    Err(std::io::Error::other(format!("{status}: {}", output.trim())))
}
