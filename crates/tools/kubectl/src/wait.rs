//! `wait`.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_format::{JsonPath, go_text};

use crate::errors::is_not_found;
use crate::fields::duration;
use crate::listing::{RETRY_INTERVAL, wait_for};
use crate::output::PrintFlags;
use crate::selection::{Selection, Source};
use crate::session::Session;
use crate::target::Target;

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to wait for, such as `pod/web` or `deployment web`.
    what: Vec<String>,
    /// `create`, `delete`, `condition=TYPE[=STATUS]` or `jsonpath={PATH}[=VALUE]`. May be repeated.
    #[arg(long = "for", value_name = "WHAT", required = true)]
    goals: Vec<String>,
    /// How long to wait; 0 checks once.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    print: PrintFlags,
}

#[derive(PartialEq)]
enum Goal {
    Created,
    Deleted,
    Condition { kind: String, status: String },
    Path { path: JsonPath, value: Option<String> },
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let goals: Vec<Goal> = options.goals.iter().map(|text| Goal::parse(text)).collect::<Result<_>>()?;
    let printer = options.print.printer()?;
    let started = Instant::now();
    let left = || options.timeout.saturating_sub(started.elapsed());

    let mut found = loop {
        let found = options.selection.load(session, &options.what, Source::Server.into()).await?;
        if !goals.contains(&Goal::Created) || !found.is_empty() && !found.failures.0.iter().any(is_not_found) {
            break found;
        }
        ensure!(!left().is_zero(), "timed out waiting for the condition");
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    match goals.contains(&Goal::Deleted) {
        true => found.failures.ignore_not_found(),
        false => ensure!(!found.is_empty(), "no matching resources found"),
    }

    let wait = async |target: Target| {
        for goal in &goals {
            let mut last = target.object.clone();
            let mut check = |object: Option<&Value>| {
                let Some(object) = object else { return Ok(*goal == Goal::Deleted) };
                last.clone_from(object);
                goal.is_met(object, target.object.uid())
            };
            let failure = if options.timeout.is_zero() {
                "condition not met for"
            } else {
                "timed out waiting for the condition on"
            };
            ensure!(
                wait_for(&target.api, target.name(), left(), &mut check).await?,
                "{failure} {}",
                target.plural_name()
            );
            printer.report(&last, "condition met")?;
        }
        Ok(())
    };
    found.each(wait).await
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
                let end = rest.find('}').or(rest.rfind(']')).unwrap_or_default();
                let (path, value) = rest.split_at(rest[end..].find('=').map_or(rest.len(), |at| end + at));
                ensure!(
                    value != "=",
                    "jsonpath wait has to have a value after equal sign, like --for=jsonpath='{{.status.readyReplicas}}'=3"
                );
                let value = value.get(1..).map(|value| value.trim_matches(['\'', '"']).to_owned());
                Self::Path { path: JsonPath::parse_path(path.trim_matches('\''))?, value }
            }
            _ => bail!("unrecognized condition: {text:?}"),
        })
    }

    /// `uid` is that of the object when the wait began.
    fn is_met(&self, object: &Value, uid: &str) -> Result<bool> {
        Ok(match self {
            Self::Created => true,
            Self::Deleted => object.uid() != uid,
            Self::Condition { kind, status } => object["status"]["conditions"].items().iter().any(|condition| {
                let observed = condition.get("observedGeneration").or(object["status"].get("observedGeneration"));
                let is_stale =
                    observed.is_some_and(|observed| observed.as_i64() < object["metadata"]["generation"].as_i64());
                let is = |field, wanted: &str| condition.str_at(&[field]).eq_ignore_ascii_case(wanted);
                is("type", kind) && is("status", status) && !is_stale
            }),
            // An index may be out of bounds until the list has grown.
            Self::Path { path, value } => match (&path.find(object, true).unwrap_or_default().concat()[..], value) {
                ([], _) => false,
                (_, None) => true,
                ([Value::Array(_) | Value::Object(_)], _) => {
                    bail!("jsonpath leads to a nested object or list which is not supported")
                }
                ([found], Some(value)) => go_text(found).trim() == value.trim(),
                _ => bail!("given jsonpath expression matches more than one value"),
            },
        })
    }
}
