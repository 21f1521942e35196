//! Selects the run of a container whose log a request gets.

use k8s_openapi::api::core::v1::{ContainerState, ContainerStatus, PodStatus};

/// Why a container has no logs to show, in upstream's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NoLogs(String);

/// One run of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The runtime's container ID, without the `runtime://` prefix.
    pub container_id: String,
    /// The restart count of the run. It names the log file, which outlives the container.
    pub attempt: u32,
}

/// Returns the run that the pod's status names for `container`: the one in `lastState` if `previous` is set.
/// Source: kubelet `validateContainerLogStatus`.
///
/// # Errors
/// The message for the client if there is no such run.
pub fn select_run(pod: &str, status: &PodStatus, container: &str, previous: bool) -> Result<Run, NoLogs> {
    let subject = format!("container {container:?} in pod {pod:?}");
    let lists = [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    let Some(status) = lists.into_iter().flatten().flatten().find(|status| status.name == container) else {
        return Err(NoLogs(format!("{subject} is not available")));
    };
    let state = status.state.clone().unwrap_or_default();
    let last_state = status.last_state.clone().unwrap_or_default();
    let id = if previous {
        terminated_id(&last_state).ok_or_else(|| NoLogs(format!("previous terminated {subject} not found")))?
    } else if state.running.is_some() {
        status.container_id.as_deref().ok_or_else(|| NoLogs(format!("{subject} is not available")))?
    } else if state.terminated.is_some() || last_state.terminated.is_some() {
        let id = terminated_id(&state).or_else(|| terminated_id(&last_state));
        id.ok_or_else(|| NoLogs(format!("{subject} is terminated")))?
    } else {
        return Err(NoLogs(
            match state.waiting.as_ref().map(|waiting| waiting.reason.as_deref().unwrap_or_default()) {
                Some("ErrImagePull") => format!("{subject} is waiting to start: image can't be pulled"),
                Some("ImagePullBackOff") => format!("{subject} is waiting to start: trying and failing to pull image"),
                Some(reason) => format!("{subject} is waiting to start: {reason}"),
                None => format!("{subject} is waiting to start - no logs yet"),
            },
        ));
    };
    Ok(run_of(status, id))
}

fn terminated_id(state: &ContainerState) -> Option<&str> {
    state.terminated.as_ref()?.container_id.as_deref().filter(|id| !id.is_empty())
}

fn run_of(status: &ContainerStatus, id: &str) -> Run {
    let restarts = u32::try_from(status.restart_count).unwrap_or(0);
    let is_latest = status.container_id.as_deref() == Some(id);
    Run {
        container_id: id.split_once("://").map_or(id, |(_, id)| id).to_owned(),
        attempt: if is_latest { restarts } else { restarts.saturating_sub(1) },
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};

    use super::*;

    /// Returns the outcome without and with `previous` for a container whose latest run is `c2`.
    fn outcomes(state: &Value, last_state: &Value) -> [String; 2] {
        let status = json!({"containerStatuses": [{
            "name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 2, "containerID": "x://c2",
            "state": state, "lastState": last_state,
        }]});
        let status = coracle_json::from_value(status).expect("valid status");
        [false, true].map(|previous| match select_run("p", &status, "c", previous) {
            Ok(run) => format!("{} {}.log", run.container_id, run.attempt),
            Err(NoLogs(message)) => message,
        })
    }

    #[test]
    fn selects_the_run_that_the_status_names() {
        let exited = |id: &str| json!({"terminated": {"exitCode": 1, "containerID": id}});
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let no_previous = r#"previous terminated container "c" in pod "p" not found"#;
        let pulling = r#"container "c" in pod "p" is waiting to start: image can't be pulled"#;
        for (state, last_state, expected) in [
            (json!({"running": {}}), exited("x://c1"), ["c2 2.log", "c1 1.log"]),
            (exited("x://c2"), exited("x://c1"), ["c2 2.log", "c1 1.log"]),
            (waiting("CrashLoopBackOff"), exited("x://c2"), ["c2 2.log", "c2 2.log"]),
            (waiting("ErrImagePull"), exited("x://c2"), ["c2 2.log", "c2 2.log"]),
            (exited(""), exited("x://c1"), ["c1 1.log", "c1 1.log"]),
            (exited("x://c2"), json!({}), ["c2 2.log", no_previous]),
            (exited(""), json!({}), [r#"container "c" in pod "p" is terminated"#, no_previous]),
            (waiting("ErrImagePull"), json!({}), [pulling, no_previous]),
        ] {
            assert_eq!(outcomes(&state, &last_state), expected, "{state} after {last_state}");
        }
    }
}
