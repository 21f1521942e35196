//! Runs container lifecycle hooks.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};

use crate::context::Context;
use crate::probes::http::{self, Target};

/// The timeout of an HTTP hook. Source: kubelet's hook client.
const HTTP_WAIT_MAX: Duration = Duration::from_secs(30);

/// Runs a hook to completion. The error is a message for the pod's status.
pub(crate) async fn run(
    ctx: &Context,
    pod: &Pod,
    container: &Container,
    container_id: &str,
    pod_ip: &str,
    handler: &LifecycleHandler,
) -> Result<(), String> {
    let name = &container.name;
    let text = coracle_plan_pods::pod_text(pod);
    if let Some(exec) = &handler.exec {
        let command = exec.command.clone().unwrap_or_default();
        let command_line = command.join(" ");
        let failed = |error: String, output: String| {
            format!(
                "Exec lifecycle hook ([{command_line}]) for Container {name:?} in Pod {text:?} failed - error: {error}, message: {output:?}"
            )
        };
        return match ctx.runtime.exec_sync(container_id, &command, None).await {
            Ok(result) if result.exit_code == 0 => Ok(()),
            Ok(result) => {
                let mut output = result.stdout;
                output.extend_from_slice(&result.stderr);
                let output = String::from_utf8_lossy(&output).into_owned();
                Err(failed(format!("command '{command_line}' exited with {}: {output}", result.exit_code), output))
            }
            Err(error) => Err(failed(error.to_string(), String::new())),
        };
    }
    if let Some(get) = &handler.http_get {
        let path = get.path.clone().unwrap_or_default();
        let failed = |error: String| {
            format!("HTTP lifecycle hook ({path}) for Container {name:?} in Pod {text:?} failed - error: {error}")
        };
        let target = Target::of(get, container, pod_ip).map_err(failed)?;
        return http::get(&target, HTTP_WAIT_MAX).await.map(drop).map_err(failed);
    }
    if let Some(sleep) = &handler.sleep {
        tokio::time::sleep(Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0))).await;
    }
    Ok(())
}
