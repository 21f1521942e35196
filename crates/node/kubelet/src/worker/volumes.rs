//! Decides when a pod's volumes are set up and refreshed, and whether its containers must wait for them.

use std::time::{Duration, Instant};

use coracle_api_types::Object as _;
use coracle_plan_pods::Waiting;
use k8s_openapi::api::core::v1::Container;

use super::{Worker, earliest};
use crate::clock::now;
use crate::execute::Interrupted;
use crate::{Error, volumes};

/// A busy API server is no failure, so a slow refresh is reported only once its retries are this far apart.
const SLOW_REFRESH_QUIET: Duration = Duration::from_secs(8);

impl Worker {
    /// Sets up volumes, and refreshes them when their sources change. The inner error is the time to retry.
    pub(super) async fn ensure_volumes(&mut self) -> Result<Result<(), Instant>, Interrupted> {
        let is_due = self.volumes.refresh.is_some_and(|refresh| refresh <= now());
        if !self.volumes_stale && !is_due {
            return Ok(Ok(()));
        }
        self.volumes_stale = false;

        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let references = coracle_plan_pods::references(&pod);
        ctx.config_maps.follow(pod.uid(), pod.namespace(), &references.config_maps);
        ctx.secrets.follow(pod.uid(), pod.namespace(), &references.secrets);

        if self.volumes.infos.is_empty() && self.runtime.ready_sandbox().is_some() {
            self.volumes = volumes::prepared::load(&ctx, &pod).await.unwrap_or_default();
        }
        let before = self.volumes.clone();
        let downward_values = self.downward_values();
        let (after, mut failures) =
            self.unless_terminating(volumes::set_up(&ctx, &pod, &downward_values, &before)).await?;
        volumes::events::report_mapped(&ctx, &pod, &before, &after);
        if after.is_set_up && (!before.is_set_up || after.by_name != before.by_name || after.disks != before.disks) {
            volumes::prepared::save(&ctx, &pod, &after).await;
        }
        self.volumes = after;
        if failures.is_empty() {
            self.volume_backoff.forget("");
            return Ok(Ok(()));
        }

        let now = now();
        self.volume_backoff.raise("", now, now);
        let (retry, delay) = self.volume_backoff.hold_since_raised("", now).unwrap_or((now, Duration::ZERO));
        failures.retain(|failure| !matches!(failure.error, Error::SlowRefresh) || delay >= SLOW_REFRESH_QUIET);
        volumes::events::report_failures(&ctx, &pod, &failures);
        self.volumes.refresh = earliest(self.volumes.refresh, Some(retry));

        // Containers that an earlier kubelet has started need their probes and stops meanwhile.
        if self.volumes.is_set_up || self.runtime.has_running() {
            return Ok(Ok(()));
        }
        self.volumes_stale = true;
        Ok(Err(retry))
    }

    /// Returns why a container must wait, if one of its volumes is gone. The next sync sets that volume up again.
    pub(crate) async fn wait_for_lost_volume(&mut self, container: &Container) -> Result<Option<Waiting>, Interrupted> {
        let search = volumes::presence::find_lost(&self.ctx, &self.pod, container, &self.volumes);
        let Some(volumes::Failure { volume, error }) = self.unless_terminating(search).await? else { return Ok(None) };

        self.volumes.mark_lost(&volume);
        self.volumes_stale = true;
        let message = format!("volume {volume:?} is not available: {error}");
        Ok(Some(Waiting { reason: "CreateContainerConfigError".to_owned(), message }))
    }
}
