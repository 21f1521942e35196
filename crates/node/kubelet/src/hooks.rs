//! Runs container lifecycle hooks.

use std::time::Duration;

use coracle_http_client::TlsFault;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};

use crate::context::Context;
use crate::probes::http::{self, Target};

/// As upstream, an HTTP hook has no timeout that matters: one that drains connections may use the whole grace period.
const HTTP_WAIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Runs a hook to completion. The error is a message for the pod's status.
pub(crate) async fn run(
    ctx: &Context,
    pod: &Pod,
    container: &Container,
    container_id: &str,
    pod_ip: &str,
    handler: &LifecycleHandler,
) -> Result<(), String> {
    let text = coracle_plan_pods::pod_text(pod);
    if let Some(warning) = execute(&*ctx.runtime, &text, container, container_id, pod_ip, handler).await? {
        ctx.warning(pod, None, "LifecycleHTTPFallback", &warning);
    }
    Ok(())
}

/// Like [`run`], without a kubelet. `text` names the pod. Returns the warning of [`call`].
pub(crate) async fn execute(
    runtime: &dyn coracle_cri::RuntimeService,
    text: &str,
    container: &Container,
    container_id: &str,
    pod_ip: &str,
    handler: &LifecycleHandler,
) -> Result<Option<String>, String> {
    let name = &container.name;
    if let Some(exec) = &handler.exec {
        let command = exec.command.clone().unwrap_or_default();
        let command_line = command.join(" ");
        let failed = |error: String, output: String| {
            format!(
                "Exec lifecycle hook ([{command_line}]) for Container {name:?} in Pod {text:?} failed - error: {error}, message: {output:?}"
            )
        };
        return match runtime.exec_sync(container_id, &command, None).await {
            Ok(result) if result.exit_code == 0 => Ok(None),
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
        return call(target).await.map_err(failed);
    }
    if let Some(sleep) = &handler.sleep {
        tokio::time::sleep(Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0))).await;
    }
    Ok(None)
}

/// Sends the request of an HTTP hook. Any response is a success. Returns a warning if the server has no TLS and the
/// request was repeated without. Source: kubelet `runHTTPHandler`.
async fn call(mut target: Target) -> Result<Option<String>, String> {
    if !target.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("User-Agent")) {
        target
            .headers
            .push(("User-Agent".to_owned(), format!("kube-lifecycle/{}", coracle_api_meta::KubeVersion::DEFAULT)));
    }
    let Err(error) = http::get(&target, HTTP_WAIT_MAX).await else { return Ok(None) };
    if error.tls_fault != Some(TlsFault::PlainText) {
        return Err(error.to_string());
    }

    target.secure = false;
    target.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("Authorization"));
    http::get(&target, HTTP_WAIT_MAX).await.map_err(|_| error.to_string())?;
    let host = target.authority();
    Ok(Some(format!("request to HTTPS lifecycle hook {host} got HTTP response, retry with HTTP succeeded")))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn an_http_hook_may_take_long() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let port = listener.local_addr().expect("address").port();
        let host = "127.0.0.1".to_owned();
        let path = "/drain".to_owned();
        let target = Target { secure: false, host, port, path, headers: Vec::new() };
        let server = async {
            let (mut tcp, _) = listener.accept().await.expect("accept");
            assert_ne!(tcp.read(&mut [0; 1024]).await.expect("request"), 0);
            tokio::time::pause();
            tokio::time::sleep(Duration::from_secs(3600)).await;
            tokio::time::resume();
            tcp.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.expect("respond");
            tcp
        };
        assert_eq!(tokio::join!(call(target), server).0, Ok(None));
    }

    #[tokio::test]
    async fn an_https_hook_falls_back_to_http_without_its_credentials() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let port = listener.local_addr().expect("address").port();
        let headers = vec![("authorization".to_owned(), "secret".to_owned())];
        let target = Target { secure: true, host: "127.0.0.1".to_owned(), port, path: "/".to_owned(), headers };
        let respond = async || {
            let (mut tcp, _) = listener.accept().await.expect("accept");
            let mut request = Vec::with_capacity(8192);
            tcp.read_buf(&mut request).await.expect("request");
            tcp.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.expect("respond");
            (tcp, String::from_utf8_lossy(&request).into_owned())
        };
        let hook = async { call(target).await.expect("the hook succeeds") };
        let (warning, [_, (_, request)]) = tokio::join!(hook, async { [respond().await, respond().await] });
        assert!(warning.is_some());
        assert!(request.contains("kube-lifecycle/") && !request.contains("secret"), "{request}");
    }
}
