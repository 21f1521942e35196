//! `logs`.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use http::{Request, header};
use http_body_util::BodyExt as _;

use crate::errors::{is_not_found, usage};
use crate::listing::query;
use crate::pod::{self, PodFlags};
use crate::selection::Selection;
use crate::session::Session;

/// Default number of lines per pod when a selector is used. Source: `selectorTail`.
const SELECTOR_TAIL_LINES: i64 = 10;
/// A longer line is printed in pieces, between which those of other containers may stand.
const LINE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Args)]
pub struct Options {
    /// `POD`, or an object that selects pods, such as `deployment/NAME`.
    pod: Option<String>,
    /// The same as --container.
    #[arg(value_name = "CONTAINER", conflicts_with = "container")]
    inline_container: Option<String>,
    /// Container name, if the pod has several.
    #[arg(long, short)]
    container: Option<String>,
    /// Label selector, instead of a pod name.
    #[arg(long, short = 'l', default_value = "", hide_default_value = true)]
    selector: String,
    /// Prints the logs of all containers.
    #[arg(long)]
    all_containers: bool,
    /// Prints the logs of all pods of the object, with --prefix.
    #[arg(long)]
    all_pods: bool,
    /// Begins each line with its pod and container.
    #[arg(long)]
    prefix: bool,
    /// Streams new log output.
    #[arg(long, short)]
    follow: bool,
    /// Prints the logs of the previous container instance.
    #[arg(long, short)]
    previous: bool,
    /// Begins each line with its time.
    #[arg(long)]
    timestamps: bool,
    /// Number of recent lines to show; -1 for all.
    #[arg(long, value_name = "LINES")]
    tail: Option<i64>,
    /// Shows only logs newer than this, such as 5m.
    #[arg(long, value_name = "DURATION", value_parser = crate::fields::seconds_or_duration)]
    since: Option<Duration>,
    /// Shows only logs after this time, in RFC 3339.
    #[arg(long, value_name = "TIME", conflicts_with = "since")]
    since_time: Option<jiff::Timestamp>,
    /// Ends each log after this many bytes; 0 for no limit.
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    limit_bytes: u64,
    /// Prints the error of a log, and goes on with the others.
    #[arg(long)]
    ignore_errors: bool,
    /// How many logs may be followed at once.
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    max_log_requests: usize,
    #[command(flatten)]
    finding: PodFlags,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let named = options.container.as_deref().or(options.inline_container.as_deref());
    if let Some(name) = named.filter(|_| options.all_containers) {
        bail!("--all-containers=true should not be specified with container name {name}");
    }
    ensure!(options.tail.is_none_or(|tail| tail >= -1), "--tail must be greater than or equal to -1");

    let mut logs = Vec::new();
    for pod in options.pods(session).await? {
        let names = match options.all_containers {
            true => pod::containers(&pod).map(|container| container.str_at(&["name"]).to_owned()).collect(),
            false => vec![pod::container(named, &pod, false)?],
        };
        let prefix = |name: &str| {
            if options.prefix || options.all_pods { format!("[pod/{}/{name}] ", pod.name()) } else { String::new() }
        };
        logs.extend(names.iter().map(|name| (options.uri(&pod, name), prefix(name))));
    }

    let count = logs.len();
    let printing = logs.iter().map(async |(uri, prefix)| {
        match print(session, uri, (count > 1 || !prefix.is_empty()).then_some(prefix)).await {
            Err(error) if options.ignore_errors => println!("error: {error:#}"),
            result => result?,
        }
        anyhow::Ok(())
    });
    if options.follow {
        ensure!(
            count <= options.max_log_requests.max(1),
            "you are attempting to follow {count} log streams, but maximum allowed concurrency is {}, use --max-log-requests to increase the limit",
            options.max_log_requests
        );
        return futures::future::try_join_all(printing).await.map(drop);
    }
    for log in printing {
        log.await?;
    }
    Ok(())
}

impl Options {
    async fn pods(&self, session: &Session) -> Result<Vec<Value>> {
        let Some(argument) = &self.pod else {
            ensure!(
                !self.selector.trim().is_empty(),
                usage(
                    "logs",
                    "expected 'logs [-f] [-p] (POD | TYPE/NAME) [-c CONTAINER]'.\nPOD or TYPE/NAME is a required argument for the logs command"
                )
            );
            let pods =
                pod::objects(session, &[], &Selection { selector: self.selector.clone(), ..Selection::default() })
                    .await?;
            if pods.is_empty() {
                session.report_no_resources(true);
            }
            return Ok(pods);
        };

        ensure!(self.selector.is_empty(), usage("logs", "only a selector (-l) or a POD name is allowed"));
        let object = pod::object(session, argument).await.map_err(|error| match is_not_found(&error) {
            true => anyhow!("error from server (NotFound): {error} in namespace {:?}", session.namespace),
            false => error,
        })?;
        let mut pods = self.finding.ranked(session, &object, "get the logs from").await?;
        if pods.len() > 1 && !self.all_pods {
            eprintln!("Found {} pods, using pod/{}", pods.len(), pods[0].name());
            pods.truncate(1);
        }
        Ok(pods)
    }

    fn uri(&self, pod: &Value, container: &str) -> String {
        let flag = |is_set: bool| if is_set { "true" } else { "" };
        let positive = |number: u64| if number > 0 { number.to_string() } else { String::new() };
        let tail = self.tail.or((!self.selector.is_empty()).then_some(SELECTOR_TAIL_LINES)).filter(|tail| *tail >= 0);
        let query = query(&[
            ("container", container),
            ("follow", flag(self.follow)),
            ("limitBytes", &positive(self.limit_bytes)),
            ("previous", flag(self.previous)),
            ("sinceSeconds", &positive(self.since.unwrap_or_default().as_secs_f64().ceil() as u64)),
            ("sinceTime", &self.since_time.map(|time| format!("{time:.0}")).unwrap_or_default()),
            ("tailLines", &tail.map(|tail| tail.to_string()).unwrap_or_default()),
            ("timestamps", flag(self.timestamps)),
        ]);
        pod::path(pod, "log") + &query
    }
}

/// Prints a log until it ends: as it arrives, or in whole lines after `prefix`. A lost connection is an error.
pub async fn print(session: &Session, uri: &str, prefix: Option<&str>) -> Result<()> {
    let request = Request::get(uri).header(header::ACCEPT, "*/*").body(Bytes::new())?;
    let mut body = session.client.send(request).await?.into_body();
    let mut pending = Vec::new();
    loop {
        let frame = body.frame().await.transpose();
        let data = frame.as_ref().ok().and_then(|frame| frame.as_ref()?.data_ref());
        pending.extend_from_slice(data.map_or(&[], |data| data));

        let holds_back = prefix.is_some() && data.is_some() && pending.len() < LINE_BYTES_MAX;
        let end = if holds_back {
            pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1)
        } else {
            pending.len()
        };
        let lines = pending[..end].split_inclusive(|byte| *byte == b'\n');
        std::io::stdout().write_all(
            &lines.flat_map(|line| [prefix.unwrap_or_default().as_bytes(), line]).collect::<Vec<_>>().concat(),
        )?;
        std::io::stdout().flush()?;
        pending.drain(..end);
        if frame.map_err(|error| anyhow!(error))?.is_none() {
            return Ok(());
        }
    }
}
