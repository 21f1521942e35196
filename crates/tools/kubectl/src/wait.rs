//! `wait`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use coracle_api_meta::reason;
use coracle_api_meta::{ObjectExt as _, Value};
use tokio::time::Instant;

use super::connection::Connection;
use super::discovery::Discovery;
use super::jsonpath::Template;
use super::write::{Target, TargetFlags, items};
use crate::ServerError;
use crate::kubectl_error;

pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// What a negative timeout means. Source: `kubectl wait --timeout`.
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to wait for, such as `pod/web` or `deployment web`.
    what: Vec<String>,
    /// `create`, `delete`, `condition=TYPE[=STATUS]` or `jsonpath={PATH}[=VALUE]`. May be repeated.
    #[arg(long = "for", value_name = "WHAT", required = true)]
    goals: Vec<String>,
    /// How long to wait; 0 checks once.
    #[arg(long, default_value = "30s", value_parser = duration, allow_hyphen_values = true)]
    timeout: Duration,
    #[command(flatten)]
    targets: TargetFlags,
}

enum Goal {
    Created,
    Deleted,
    Condition { kind: String, status: String },
    Path { path: Template, value: Option<String> },
}

/// Parses a timeout in Go's syntax.
pub fn duration(text: &str) -> Result<Duration> {
    let nanos = coracle_api_meta::duration::parse_nanos(text).ok().context("expected a duration such as 30s or 5m")?;
    Ok(u64::try_from(nanos).map_or(WEEK, Duration::from_nanos))
}

impl Goal {
    fn parse(text: &str) -> Result<Self> {
        let (kind, rest) = text.split_once('=').unwrap_or((text, ""));
        Ok(match kind.to_lowercase().as_str() {
            "create" if rest.is_empty() => Self::Created,
            "delete" if rest.is_empty() => Self::Deleted,
            "condition" if !rest.is_empty() => {
                let (kind, status) = rest.split_once('=').unwrap_or((rest, "true"));
                Self::Condition { kind: kind.to_owned(), status: status.to_owned() }
            }
            "jsonpath" if !rest.is_empty() => {
                // A filter inside the path has `==`.
                let end = rest.rfind(['}', ']']).unwrap_or_default();
                let at = rest[end..].find('=').map(|at| end + at);
                let path = rest[..at.unwrap_or(rest.len())].trim_matches(['{', '}', '\'']).trim_start_matches('.');
                let value = at.map(|at| rest[at + 1..].trim_matches(['\'', '"']).to_owned());
                Self::Path { path: Template::parse(&format!("{{.{path}}}"))?, value }
            }
            _ => bail!("error: unrecognized condition: {text:?}"),
        })
    }

    fn is_met(&self, object: Option<&Value>) -> bool {
        let Some(object) = object else { return matches!(self, Self::Deleted) };
        match self {
            Self::Created => true,
            Self::Deleted => false,
            Self::Condition { kind, status } => items(&object["status"]["conditions"]).iter().any(|condition| {
                let observed = condition.get("observedGeneration").or(object["status"].get("observedGeneration"));
                let is_stale =
                    observed.is_some_and(|observed| observed.as_i64() < object["metadata"]["generation"].as_i64());
                let is = |field, wanted: &str| condition.str_at(&[field]).eq_ignore_ascii_case(wanted);
                is("type", kind) && is("status", status) && !is_stale
            }),
            Self::Path { path, value: None } => !path.texts(object).is_empty(),
            Self::Path { path, value: Some(value) } => path.texts(object) == std::slice::from_ref(value),
        }
    }
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let goals: Vec<Goal> = options.goals.iter().map(|text| Goal::parse(text)).collect::<Result<_>>()?;
    let has = |wanted: fn(&Goal) -> bool| goals.iter().any(wanted);
    let (creation, deletion) = (has(|goal| matches!(goal, Goal::Created)), has(|goal| matches!(goal, Goal::Deleted)));
    let discovery = Discovery::load(&connection.client).await?;
    let deadline = Instant::now() + options.timeout;
    let mut targets = Vec::new();
    // Each name is looked up by itself, because some may be deleted already.
    for what in each_name(&options.what) {
        targets.extend(loop {
            let loaded = options.targets.load(connection, &discovery, &what).await;
            let is_absent =
                loaded.as_ref().map_or_else(|error| ServerError::has_reason(error, reason::NOT_FOUND), Vec::is_empty);
            match loaded {
                _ if is_absent && deletion => break Vec::new(),
                _ if is_absent && creation && Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
                _ if is_absent && creation => bail!("error: timed out waiting for the condition"),
                Ok(_) if is_absent => bail!("error: no matching resources found"),
                loaded => break loaded?,
            }
        });
    }
    for target in &mut targets {
        for goal in &goals {
            wait_for(target, goal, deadline).await?;
        }
        println!("{} condition met", target.qualified_name());
    }
    Ok(ExitCode::SUCCESS)
}

fn each_name(what: &[String]) -> Vec<Vec<String>> {
    match what {
        [first, ..] if first.contains('/') => what.iter().map(|pair| vec![pair.clone()]).collect(),
        [kind, names @ ..] if !names.is_empty() => names.iter().map(|name| vec![kind.clone(), name.clone()]).collect(),
        _ => vec![what.to_vec()],
    }
}

async fn wait_for(target: &Target<'_>, goal: &Goal, deadline: Instant) -> Result<()> {
    loop {
        let current: Option<Value> = match target.api.get(target.object.name()).await {
            Ok(bytes) => Some(coracle_json::from_slice(&bytes)?),
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(kubectl_error(error)),
        };
        let is_replaced = |object: &Value| matches!(goal, Goal::Deleted) && object.uid() != target.object.uid();
        if goal.is_met(current.as_ref().filter(|object| !is_replaced(object))) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!(
                "error: timed out waiting for the condition on {}/{}",
                target.resource.gvr.resource,
                target.object.name()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
