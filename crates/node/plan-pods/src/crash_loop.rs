//! The delay before a container that keeps exiting is restarted. Source: kubelet `doBackOff`.
//!
//! Each run has an annotation in the runtime with the delay that follows it, so a restart of the kubelet resets no back-off.

use std::time::{Duration, Instant};

use coracle_cri::{ContainerState, ContainerStatus};
use k8s_openapi::api::core::v1::Container;

use crate::View;
use crate::backoff::{CONTAINER_BACKOFF_FIRST, CONTAINER_BACKOFF_MAX, RESET_AFTER};
use crate::plan::has_changed;

/// The container annotation that holds [`crate::Start::next_delay`], in milliseconds. Without it, the delay is zero.
pub const RESTART_DELAY_ANNOTATION: &str = "io.coracle.container.restartDelay";

/// The back-off of a container that has exited before.
pub(crate) struct CrashLoop {
    pub delay: Duration,
    /// When the delay is over.
    pub until: Instant,
    /// The delay after the next run.
    pub next_delay: Duration,
}

impl CrashLoop {
    /// Returns `None` if the container has never exited.
    pub(crate) fn of(view: &View<'_>, container: &Container) -> Option<Self> {
        let exited = view.runtime.latest_exited(&container.name)?;
        // If it is about to be killed, this one still runs.
        let last = view.runtime.runs(&container.name).find(|status| status.state != ContainerState::Created)?;

        let delay_max = view.node.restart_delay_max.unwrap_or(CONTAINER_BACKOFF_MAX);
        let delay = delay_after(view, container, last).min(delay_max);
        Some(Self {
            delay,
            until: view.records.run(exited).exited.unwrap_or(view.instant) + delay,
            next_delay: (delay * 2).max(CONTAINER_BACKOFF_FIRST).min(delay_max),
        })
    }
}

/// A long run or a new image ends the crash loop.
fn delay_after(view: &View<'_>, container: &Container, status: &ContainerStatus) -> Duration {
    let run = view.records.run(status);
    let lasted = run.exited.unwrap_or(view.instant).saturating_duration_since(run.started.unwrap_or(view.instant));
    if lasted > RESET_AFTER || has_changed(container, status) {
        return Duration::ZERO;
    }

    let millis = status.annotations.get(RESTART_DELAY_ANNOTATION).and_then(|text| text.parse().ok());
    Duration::from_millis(millis.unwrap_or(0))
}
