//! `logs`.

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::{Result, bail};
use bytes::Bytes;
use clap::Args;
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::ListParams;
use http::{Request, header};
use http_body_util::BodyExt as _;

use super::connection::Connection;
use super::pod;
use crate::kubectl_error;

/// Default number of lines per pod when a selector is used. Source: `selectorTail`.
const SELECTOR_TAIL_LINES: i64 = 10;

#[derive(Debug, Args)]
pub struct Options {
    /// `POD`, or an object that selects pods, such as `deployment/NAME`.
    pod: Option<String>,
    /// Container name, if the pod has several.
    #[arg(long, short)]
    container: Option<String>,
    /// Streams new log output.
    #[arg(long, short)]
    follow: bool,
    /// Prints the logs of the previous container instance.
    #[arg(long, short)]
    previous: bool,
    #[arg(long)]
    timestamps: bool,
    /// Number of recent lines to show; -1 for all.
    #[arg(long, allow_negative_numbers = true)]
    tail: Option<i64>,
    /// Shows only logs newer than this: seconds, or a duration such as 5m.
    #[arg(long)]
    since: Option<String>,
    /// Label selector, instead of a pod name.
    #[arg(long, short = 'l', default_value = "")]
    selector: String,
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let pods = match &options.pod {
        Some(arg) => {
            let picked = pod::pick(connection, arg, "get the logs from").await;
            let picked = picked.map_err(|error| in_namespace(error, &connection.namespace))?;
            if picked.candidates > 1 {
                eprintln!("Found {} pods, using pod/{}", picked.candidates, picked.pod.name());
            }
            vec![picked.pod]
        }
        None if !options.selector.is_empty() => {
            let params = ListParams::default().labels(&options.selector);
            let pods = pod::api(connection).list(&params).await.map_err(kubectl_error)?;
            if pods.is_empty() {
                eprintln!("No resources found in {} namespace.", connection.namespace);
            }
            pods
        }
        None => bail!(
            "error: expected 'logs [-f] [-p] (POD | TYPE/NAME) [-c CONTAINER]'.\nPOD or TYPE/NAME is a required argument for the logs command\nSee 'kubectl logs -h' for help and examples"
        ),
    };
    for pod in pods {
        let container = pod::container(options.container.as_deref(), &pod)?;
        print_logs(connection, options, &pod::api(connection).path(pod.name(), "log"), &container).await?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn print_logs(connection: &Connection, options: &Options, path: &str, container: &str) -> Result<()> {
    let mut uri = format!("{path}?container={container}");
    for (name, enabled) in
        [("follow", options.follow), ("previous", options.previous), ("timestamps", options.timestamps)]
    {
        if enabled {
            uri.push_str(&format!("&{name}=true"));
        }
    }
    let selected = Some(SELECTOR_TAIL_LINES).filter(|_| !options.selector.is_empty());
    if let Some(tail) = options.tail.or(selected).filter(|tail| *tail >= 0) {
        uri.push_str(&format!("&tailLines={tail}"));
    }
    if let Some(since) = &options.since {
        uri.push_str(&format!("&sinceSeconds={}", seconds(since)?));
    }
    copy(connection, uri).await
}

/// Prints the log of a pod's only container until it ends.
pub async fn follow(connection: &Connection, name: &str) -> Result<()> {
    copy(connection, format!("{}?follow=true", pod::api(connection).path(name, "log"))).await
}

async fn copy(connection: &Connection, uri: String) -> Result<()> {
    let request = Request::get(uri).header(header::ACCEPT, "*/*").body(Bytes::new())?;
    let mut body = connection.client.send(request).await.map_err(kubectl_error)?.into_body();
    let mut out = std::io::stdout().lock();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame.map_err(|error| anyhow::anyhow!(error))?.into_data() {
            out.write_all(&data)?;
            out.flush()?;
        }
    }
    Ok(())
}

/// Parses a duration such as `90`, `90s`, `5m` or `1h30m` into seconds.
fn seconds(text: &str) -> Result<u64> {
    let parsed = text.parse().ok().or_else(|| Some(coracle_api_meta::duration::parse_setting(text)?.as_secs()));
    parsed.ok_or_else(|| anyhow::anyhow!("error: invalid duration {text:?}"))
}

/// Converts a NotFound error to the message specific to `kubectl logs`.
fn in_namespace(error: anyhow::Error, namespace: &str) -> anyhow::Error {
    match error.downcast_ref::<crate::ServerError>().map(|failed| &failed.status) {
        Some(status) if status.code == 404 => {
            anyhow::anyhow!("error: error from server (NotFound): {} in namespace {namespace:?}", status.message)
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    #[test]
    fn accepts_negative_tail() {
        let line = <Line as clap::Parser>::try_parse_from(["logs", "-l", "app=web", "--tail", "-1"]);
        assert_eq!(line.expect("options").options.tail, Some(-1));
    }

    #[test]
    fn parses_durations() {
        for (text, expected) in [("90", 90), ("90s", 90), ("5m", 300), ("1h30m", 5400)] {
            assert_eq!(seconds(text).expect("duration"), expected, "{text}");
        }
        assert!(seconds("x").is_err());
    }
}
