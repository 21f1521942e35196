//! `coracle dashboard`: serves a web page on loopback, and makes the page's API requests with the caller's kubeconfig.

mod access;
mod assets;
mod edit;
mod lines;
mod logs;
mod names;
mod objects;
mod routes;
mod screen;
mod terminal;
mod watch;

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_kubectl::{Connection, Discovery, Flags};
use coracle_tasks::Task;
use hyper::server::conn::http1;
use hyper_util::rt::TokioTimer;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use access::Access;
use routes::Dashboard;

const USER_AGENT: &str = "coracle-dashboard";
const CONNECTIONS_MAX: usize = 256;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The flags of `coracle dashboard`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Port on 127.0.0.1 [default: any free port].
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    #[command(flatten)]
    connection: Flags,
}

/// Serves the dashboard until the process is interrupted.
#[coracle_tasks::boxed]
pub async fn run(options: Options) -> Result<ExitCode> {
    let mut connection = Connection::open(&options.connection)?;
    connection.client = connection.client.with_user_agent(USER_AGENT);
    // Fails now, rather than in the browser, if the cluster is down or the credentials are wrong.
    Discovery::load(&connection.client)
        .await
        .map_err(|error| coracle_kubectl::explain_stopped(error, &options.connection))?;
    let port = options.port.unwrap_or(0);
    let listener =
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.with_context(|| format!("listen on 127.0.0.1:{port}"))?;
    // A browser tries ::1 first for localhost. A host may have no IPv6.
    let listener_v6 = match TcpListener::bind((std::net::Ipv6Addr::LOCALHOST, listener.local_addr()?.port())).await {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => return Err(error).context("listen on ::1"),
        bound => bound.ok(),
    };
    let access = Access::new(listener.local_addr()?.port());
    say(&format!("Dashboard for {}. Ctrl-C stops it. This link works once:", connection.config.server), &access);
    let context = match &options.connection.context {
        Some(context) => context.clone(),
        None => coracle_client::Kubeconfig::load_all(&options.connection.kubeconfig_paths())?.current_context,
    };
    let dashboard = Arc::new(Dashboard { connection, context, access, terminals: terminal::Terminals::default() });
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = connections.clone().acquire_owned().await?;
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            accepted = listener_v6.as_ref().unwrap_or(&listener).accept() => accepted,
        };
        let Ok((stream, _)) = accepted else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let dashboard = dashboard.clone();
        Task::request("dashboard connection", async move {
            let handler = move |request| {
                let dashboard = dashboard.clone();
                async move { dashboard.handle(request).await }
            };
            // An error means that the browser went away. The timer closes connections that send no request.
            let _ = coracle_http::serve(http1::Builder::new().timer(TokioTimer::new()), stream, handler).await;
            drop(permit);
        })
        .spawn();
    }
}

/// Prints the current link below a message. A closed standard output does not stop the server.
fn say(message: &str, access: &Access) {
    let _ = writeln!(std::io::stdout(), "{message}\n\n  {}\n", access.link());
}
