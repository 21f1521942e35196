//! Graceful node shutdown: when systemd stops Coracle because the host shuts down, the kubelet first terminates its pods.

use std::sync::Weak;

use crate::scope::ProcessScope;

/// Withdraws the addresses of load balancers, and starts no further pod. Pods are stopped only if the host is shutting down,
/// and then only those with CSI volumes unless a shutdown grace period is set.
pub(crate) async fn terminate_pods(scope: &ProcessScope) {
    scope.leaving.cancel();
    if let Some(runtime) = scope.runtime.get().and_then(Weak::upgrade) {
        runtime.refuse_new_sandboxes();
    }

    let Some(shutdown) = scope.shutdown.get() else {
        return;
    };
    if coracle_tasks::spawn_blocking(coracle_runtime::is_host_shutting_down).await.unwrap_or(false) {
        let needed = shutdown.duration_max().saturating_add(2 * coracle_instance::STOP_TIMEOUT);
        notify_service_manager(&format!("EXTEND_TIMEOUT_USEC={}", needed.as_micros()));
        shutdown.run().await;
    }
}

/// Sends a message to the service manager, if there is one. Source: sd_notify(3).
pub fn notify_service_manager(message: &str) {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::ffi::OsStrExt as _;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };
    if let Err(error) = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address))
    {
        tracing::warn!(%error, "failed to notify the service manager");
    }
}
