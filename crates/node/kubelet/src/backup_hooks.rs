//! Runs the commands that prepare a pod for a backup, and makes sure that each is followed by the one that undoes it.
//!
//! Between the two, the backup holds the pod. The post hook runs when the backup releases the pod, when the backup stops
//! renewing its hold, or when the next kubelet finds the hook in the pod's directory.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_cri::{ContainerState, ContainerStatus};
use coracle_tasks::{Task, locked};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::context::{Ctx, blocking};
use crate::sandbox::LABEL_POD_UID;
use crate::{Error, Result};

/// In a pod's directory: the [`BackupHook`] that is still to run, in JSON.
const PENDING_FILE: &str = "post-backup-hook.v1";
/// A backup that has not renewed its holds for this long is gone.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// How long a new kubelet waits for the container of a post hook, which may be starting after a reboot.
const START_WAIT_MAX: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const OUTPUT_BYTES_MAX: usize = 200;

/// A command that runs in a container, with that container's user, capabilities and limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHook {
    /// The container's name.
    pub container: String,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// After this time the command is killed, and has failed.
    pub timeout: Duration,
}

/// A backup's request to prepare a pod.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupHold {
    /// Identifies the backup.
    pub holder: String,
    /// The pod's UID.
    pub uid: String,
    /// Runs at once.
    pub pre: Option<BackupHook>,
    /// Runs when the hold ends, even if `pre` has failed.
    pub post: Option<BackupHook>,
    /// The hold ends this long after `pre`, even if the backup still renews it.
    pub time_max: Duration,
}

/// By the pod's UID, each with its last renewal. An entry is `None` while its post hook runs.
pub(crate) type Holds = BTreeMap<String, Option<(BackupHold, Instant)>>;

/// Begins a hold, and returns the outcome of its pre hook.
pub(crate) async fn hold(ctx: &Ctx, hold: BackupHold) -> Result<()> {
    if ctx.workers.get(&hold.uid).is_none() {
        return Err(Error::message("the pod is not on its node"));
    }
    {
        let holds = &mut locked(&ctx.frozen).holds;
        if holds.contains_key(&hold.uid) {
            return Err(Error::message("another backup is running the pod's hooks"));
        }
        holds.insert(hold.uid.clone(), Some((hold.clone(), Instant::now())));
    }

    let prepared = prepare(ctx, &hold).await;
    let watch = ctx.stop.clone().run_until_cancelled_owned(release_when_abandoned(ctx.clone(), hold));
    drop(Task::finite("backup hold", watch).spawn());
    prepared
}

pub(crate) fn renew(ctx: &Ctx, holder: &str) {
    for (_, renewed) in locked(&ctx.frozen).holds.values_mut().flatten().filter(|(hold, _)| hold.holder == holder) {
        *renewed = Instant::now();
    }
}

/// Ends a hold, and returns the outcome of its post hook. Fails if the hold has ended already.
pub(crate) async fn release(ctx: &Ctx, holder: &str, uid: &str) -> Result<()> {
    let taken = locked(&ctx.frozen).holds.get_mut(uid).and_then(|it| it.take_if(|(hold, _)| hold.holder == holder));
    let (hold, _) = taken.ok_or_else(|| Error::message("the pod was not held until the end of the capture"))?;
    finish(ctx, uid, hold.post.as_ref()).await
}

/// Runs the post hooks that an earlier kubelet has left.
pub(crate) async fn resume(ctx: Ctx) {
    let pods_dir = ctx.pods_dir();
    let read = |dir: std::fs::DirEntry| {
        let hook: BackupHook = coracle_json::from_slice(&std::fs::read(dir.path().join(PENDING_FILE)).ok()?).ok()?;
        Some((dir.file_name().into_string().ok()?, hook))
    };
    let pending =
        blocking(move || Vec::from_iter(pods_dir.read_dir().into_iter().flatten().flatten().filter_map(read)));

    let ctx = &ctx;
    let resume_one = |(uid, hook): (String, BackupHook)| async move {
        if locked(&ctx.frozen).holds.entry(uid.clone()).or_default().is_some() {
            return;
        }

        let began = Instant::now();
        while find_container(ctx, &uid, &hook.container).await.is_err() && began.elapsed() < START_WAIT_MAX {
            sleep(POLL_INTERVAL).await;
        }
        report(ctx, &uid, finish(ctx, &uid, Some(&hook)).await);
    };
    join_all(pending.await.into_iter().map(resume_one)).await;
}

async fn prepare(ctx: &Ctx, hold: &BackupHold) -> Result<()> {
    if let Some(post) = &hold.post {
        let file = ctx.pod_dir(&hold.uid).join(PENDING_FILE);
        let text = coracle_json::to_vec(post).expect("a hook is plain data");
        blocking(move || coracle_host::fs::replace(&file, &text, true)).await?;
    }
    run(ctx, &hold.uid, hold.pre.as_ref()).await
}

async fn release_when_abandoned(ctx: Ctx, hold: BackupHold) {
    let began = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let renewed = match locked(&ctx.frozen).holds.get(&hold.uid) {
            Some(Some((current, renewed))) if current.holder == hold.holder => *renewed,
            _ => return,
        };
        if renewed.elapsed() > SILENCE_MAX || began.elapsed() > hold.time_max {
            return report(&ctx, &hold.uid, release(&ctx, &hold.holder, &hold.uid).await);
        }
    }
}

async fn finish(ctx: &Ctx, uid: &str, post: Option<&BackupHook>) -> Result<()> {
    // A command would only time out in a frozen pod, and each freeze has a deadline.
    while locked(&ctx.frozen).contains(uid) {
        sleep(POLL_INTERVAL).await;
    }
    let outcome = run(ctx, uid, post).await;

    let file = ctx.pod_dir(uid).join(PENDING_FILE);
    let removed = blocking(move || coracle_host::fs::remove_all(&file)).await;
    locked(&ctx.frozen).holds.remove(uid);
    outcome.and(removed.map_err(Error::from))
}

async fn run(ctx: &Ctx, uid: &str, hook: Option<&BackupHook>) -> Result<()> {
    let Some(hook) = hook else { return Ok(()) };
    let id = find_container(ctx, uid, &hook.container).await?;

    let result = match timeout(hook.timeout, ctx.runtime.exec_sync(&id, &hook.command, Some(hook.timeout))).await {
        Ok(result) => result.map_err(|error| Error::message(error.to_string()))?,
        Err(_) => return Err(Error::message(format!("it timed out after {:?}", hook.timeout))),
    };
    if result.exit_code == 0 {
        return Ok(());
    }

    let end = String::from_utf8_lossy(&result.stderr[result.stderr.len().saturating_sub(OUTPUT_BYTES_MAX)..]);
    Err(Error::message(format!("it exited with {}: {:?}", result.exit_code, end.trim())))
}

async fn find_container(ctx: &Ctx, uid: &str, name: &str) -> Result<String> {
    let containers = ctx.runtime.list_containers().await.map_err(|error| Error::message(error.to_string()))?;
    let is_match = |it: &ContainerStatus| {
        let is_of_pod = it.labels.get(LABEL_POD_UID).is_some_and(|own| own == uid);
        is_of_pod && it.metadata.name == name && it.state == ContainerState::Running
    };
    let found = containers.into_iter().find(is_match);
    found.map(|it| it.id).ok_or_else(|| Error::message(format!("container {name} is not running")))
}

/// No backup is left to report the failure.
fn report(ctx: &Ctx, uid: &str, outcome: Result<()>) {
    let Err(error) = outcome else { return };
    match ctx.workers.get(uid).and_then(|inbox| inbox.snapshot().pod) {
        Some(pod) => ctx.warning(&pod, None, "FailedPostBackupHook", &error.to_string()),
        None => tracing::warn!(%error, object = uid, "the post hook of an interrupted backup failed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_of_a_pending_hook_is_read_and_written() {
        let text = r#"{"container":"db","command":["unlock"],"timeout":{"secs":30,"nanos":0}}"#;
        let hook: BackupHook = coracle_json::from_str(text).expect("a hook");
        assert_eq!(coracle_json::to_string(&hook).expect("JSON"), text);
    }
}
