//! `up --demo`: a small web application built from this binary and called through its Service's DNS name.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_supervisor::Cluster;
use coracle_tasks::Task;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

#[derive(Debug, Args)]
pub struct WebOptions {
    #[arg(long, default_value_t = 8080)]
    port: u16,
}

/// Runs the web application.
pub async fn serve(options: WebOptions) -> Result<()> {
    let port = options.port;
    // Dual-stack where the pod has IPv6.
    let listener = match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await,
    };
    let listener = listener.with_context(|| format!("listen on port {port}"))?;
    let pod = std::env::var("POD_NAME").unwrap_or_else(|_| "unknown".to_owned());
    respond_with(listener, format!("Hello from {pod}\n").into()).await
}

/// Answers every request with `text`, until a connection cannot be accepted.
pub async fn respond_with(listener: TcpListener, text: Bytes) -> Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        let text = text.clone();
        Task::request("HTTP connection", async move {
            let service = hyper::service::service_fn(move |_: Request<Incoming>| {
                std::future::ready(Ok::<_, std::convert::Infallible>(Response::new(Full::new(text.clone()))))
            });
            // A client that disconnects is not an error.
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        })
        .spawn();
    }
}

/// Deploys the application and prints its response and the timings.
pub async fn run(cluster: &Cluster) -> Result<()> {
    let result = cluster.deploy_demo().await.context("demo")?;
    say!();
    say!("Demo: Deployment and Service `demo` in namespace `default`");
    for (step, millis) in &result.timings {
        say!("  {step:<34}{millis:>6} ms");
    }
    say!("  http://{}/ answers: {}", result.name, result.response.trim());
    Ok(())
}
