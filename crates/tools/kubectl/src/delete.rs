//! `delete`.

use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::DeleteParams;

use crate::errors::with_origin;
use crate::fields::{duration, unless_zero};
use crate::listing::wait_for;
use crate::selection::{Found, Selection, Source};
use crate::session::Session;
use crate::target::Target;
use crate::write::{DryRun, DryRunFlag};

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to delete, such as `pod NAME` or `deploy/web svc/web`.
    what: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    deletion: Deletion,
    /// Skips graceful termination.
    #[arg(long)]
    force: bool,
    /// The same as --grace-period=1.
    #[arg(long)]
    now: bool,
    /// Does not treat a missing object as an error.
    #[arg(long)]
    ignore_not_found: bool,
    /// With `=false`, does not wait until the objects are gone.
    #[arg(long, default_value_t = true)]
    wait: bool,
    /// Lists the objects, and asks first.
    #[arg(long, short)]
    interactive: bool,
    /// Prints only the names.
    #[arg(long, short, value_name = "FORMAT", value_parser = ["name"])]
    output: Option<String>,
    /// Raw URI to send the request to.
    #[arg(long, value_name = "URI")]
    raw: Option<String>,
    #[command(flatten)]
    dry_run: DryRunFlag,
}

/// The flags of all verbs that delete objects.
#[derive(Debug, Args)]
pub struct Deletion {
    /// Seconds that an object is given to terminate; negative for its own setting.
    #[arg(long, value_name = "SECONDS", default_value_t = -1)]
    pub grace_period: i64,
    /// What becomes of the dependents of a deleted object.
    #[arg(long, value_name = "HOW", default_value = "background", num_args = 0..=1, require_equals = true, default_missing_value = "background")]
    cascade: Cascade,
    /// How long to wait for a deletion; 0 for no limit.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration)]
    pub timeout: Duration,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Cascade {
    Background,
    Foreground,
    Orphan,
    #[value(hide = true)]
    True,
    #[value(hide = true)]
    False,
}

impl Cascade {
    /// Returns the propagation policy, and warns of a deprecated spelling.
    fn policy(self) -> &'static str {
        let (spelling, policy) = match self {
            Self::Background => return "Background",
            Self::Foreground => return "Foreground",
            Self::Orphan => return "Orphan",
            Self::True => (true, "Background"),
            Self::False => (false, "Orphan"),
        };
        eprintln!(
            "warning: --cascade={spelling} is deprecated (boolean value) and can be replaced with --cascade={}.",
            policy.to_lowercase()
        );
        policy
    }
}

impl Deletion {
    pub fn params(&self, dry_run: DryRun) -> DeleteParams {
        let mut params = DeleteParams::default().propagation(self.cascade.policy());
        params.grace_period_seconds = Some(self.grace_period).filter(|seconds| *seconds >= 0);
        params.dry_run.extend((dry_run == DryRun::Server).then(|| "All".to_owned()));
        params
    }
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let dry_run = options.dry_run.mode;
    if let Some(uri) = &options.raw {
        let has_others =
            !options.what.is_empty() || dry_run != DryRun::None || options.interactive || options.output.is_some();
        return crate::raw::request(session, http::Method::DELETE, uri, &options.selection, has_others).await;
    }

    let mut params = options.deletion.params(dry_run);
    params.grace_period_seconds = grace_period(params.grace_period_seconds, options.now, options.force)?;
    let found = options.selection.load(session, &options.what, Source::Name.into()).await?;
    if options.force {
        eprintln!(
            "Warning: Immediate deletion does not wait for confirmation that the running resource has been terminated. The resource may continue to run on the cluster indefinitely."
        );
    }
    if found.is_empty() || options.interactive && !confirm(&found.targets)? {
        println!("{}", if found.is_empty() { "No resources found" } else { "deletion is cancelled" });
        return Ok(());
    }

    let Found { targets, mut failures } = found;
    if session.explicit_namespace && targets.iter().any(|target| !target.resource.namespaced) {
        eprintln!("Warning: deleting cluster-scoped resources, not scoped to the provided namespace");
    }
    let mut requested = Vec::new();
    for target in targets {
        let result = if dry_run == DryRun::Client { Ok(String::new()) } else { request(&target, &params).await };
        let Some(uid) = failures.note(result) else { continue };
        match options.output {
            Some(_) => println!("{}", target.qualified_name()),
            None => println!("{}{}", deleted(&target, &params), dry_run.suffix()),
        }
        requested.push((target, uid));
    }
    if options.ignore_not_found || options.selection.is_bulk() {
        failures.ignore_not_found();
    }

    if failures.is_empty() && options.wait && dry_run == DryRun::None {
        let started = Instant::now();
        for (target, uid) in requested {
            failures.note(
                wait(&target, &uid, unless_zero(options.deletion.timeout).saturating_sub(started.elapsed())).await,
            );
        }
    }
    failures.finish()
}

/// Asks for the deletion, and returns the object's UID.
pub async fn request(target: &Target, params: &DeleteParams) -> Result<String> {
    let response = target.api.delete(target.name(), params).await;
    let response: Value =
        coracle_json::from_slice(&response.map_err(|error| with_origin(error.into(), "deleting", &target.origin))?)?;
    Ok(if response.kind() == "Status" { response.str_at(&["details", "uid"]) } else { response.uid() }.to_owned())
}

/// Waits until the object with this UID is gone, unless the user may not read it.
pub async fn wait(target: &Target, uid: &str, limit: Duration) -> Result<()> {
    match wait_for(&target.api, target.name(), limit, &mut |object| Ok(object.is_none_or(|it| it.uid() != uid))).await {
        Ok(false) => bail!("timed out waiting for the condition on {}", target.plural_name()),
        Err(error) if crate::errors::status(&error).is_none_or(|status| status.code != 403) => Err(error),
        _ => Ok(()),
    }
}

/// Returns a message such as `pod "web" force deleted from default namespace`.
pub fn deleted(target: &Target, params: &DeleteParams) -> String {
    let kind = target.resource.qualified_name("").replace('/', "");
    let forced = if params.grace_period_seconds == Some(0) { " force" } else { "" };
    let from = if target.resource.namespaced {
        format!(" from {} namespace", target.object.namespace())
    } else {
        String::new()
    };
    format!("{kind} {:?}{forced} deleted{from}", target.name())
}

fn grace_period(requested: Option<i64>, now: bool, force: bool) -> Result<Option<i64>> {
    ensure!(!now || requested.is_none(), "--now and --grace-period cannot be specified together");
    Ok(match requested.or(now.then_some(1)) {
        Some(1..) if force => bail!("--force and --grace-period greater than 0 cannot be specified together"),
        _ if force => Some(0),
        // Immediate deletion can leave two pods running under one name, so it requires --force.
        Some(0) => Some(1),
        other => other,
    })
}

fn confirm(targets: &[Target]) -> Result<bool> {
    println!("You are about to delete the following {} resource(s):", targets.len());
    targets.iter().for_each(|target| println!("{}", target.qualified_name()));
    print!("Do you want to continue? (y/N): ");
    std::io::stdout().flush()?;
    Ok(std::io::stdin().lines().next().transpose()?.is_some_and(|answer| answer.trim().eq_ignore_ascii_case("y")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn immediate_deletion_requires_force() {
        let periods = |force| [None, Some(0), Some(7)].map(|requested| grace_period(requested, false, force).ok());
        assert_eq!(periods(false), [Some(None), Some(Some(1)), Some(Some(7))]);
        assert_eq!(periods(true), [Some(Some(0)), Some(Some(0)), None]);
    }
}
