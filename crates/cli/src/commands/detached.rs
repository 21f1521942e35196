//! The entry point of the servers that outlive Coracle.

use std::process::ExitCode;

use coracle_detached::dns::{DNS_SERVER_COMMAND, dns_server_main};
use coracle_detached::ingress::{INGRESS_PROXY_COMMAND, ingress_proxy_main};

/// Runs the server that the arguments name, if any. Its standard error is a pipe to `coracle up`, which may have exited.
pub fn main(arguments: &[String]) -> Option<ExitCode> {
    let (name, run): (_, fn() -> anyhow::Result<()>) = match arguments.get(1)?.as_str() {
        DNS_SERVER_COMMAND => ("DNS server", dns_server_main),
        INGRESS_PROXY_COMMAND => ("Ingress proxy", ingress_proxy_main),
        _ => return None,
    };
    let level = arguments.get(2).and_then(|level| level.parse().ok()).unwrap_or(tracing::Level::WARN);
    let log = tracing_subscriber::fmt().with_max_level(level).with_writer(std::io::stderr).log_internal_errors(false);
    log.with_ansi(false).with_target(false).without_time().init();
    let result = run().inspect_err(|error| tracing::warn!("the {name} failed: {error:#}"));
    Some(if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
