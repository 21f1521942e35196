//! `/containerLogs/{namespace}/{pod}/{container}`.

use std::path::PathBuf;

use bytes::Bytes;
use coracle_api_types::Object;
use coracle_client::{Body, BoxError};
use coracle_cri::{ContainerState, ContainerStatus};
use coracle_plan_pods::logs::select_run;
use futures::StreamExt;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::mpsc;

use super::{query_first, query_flag};
use crate::context::Ctx;
use crate::fieldpath::find_container;
use crate::logs::{LogQuery, stream};

/// The number of chunks buffered for a slow client.
const CHUNKS_MAX: usize = 16;

/// The status and message of a failed request.
type HttpError = (StatusCode, String);

pub(super) async fn serve(
    ctx: &Ctx,
    namespace: &str,
    pod: &str,
    container: &str,
    query: &str,
) -> Result<Response<Body>, HttpError> {
    let parsed = parse(query).map_err(|error| (StatusCode::BAD_REQUEST, error))?;
    let found = find(ctx, namespace, pod, container, query_flag(query, "previous"))?;
    let LogFile { pod_uid: uid, container_id: id, path } = found;
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    if tokio::fs::metadata(&path).await.is_err() {
        // As upstream, this is no error, so one evicted pod does not end `kubectl logs --selector`.
        let text = format!("unable to retrieve container logs for {}://{id}", ctx.node.runtime_name);
        sender.try_send(text.into()).expect("an empty channel");
        return Ok(streamed(receiver));
    }
    let workers = ctx.workers.clone();
    let worker_uid = uid.clone();
    let ended = move || {
        let snapshot = workers.get(&worker_uid).map(|inbox| inbox.snapshot());
        let alive = |status: &ContainerStatus| status.id == id && status.state == ContainerState::Running;
        !snapshot.is_some_and(|snapshot| snapshot.runtime.containers.iter().any(alive))
    };
    let changes = ctx.workers.get(&uid).map(|inbox| inbox.changes());
    // A pod without a worker cannot change.
    let changes = changes.unwrap_or_else(|| tokio::sync::watch::channel(0).1);
    let work = stream(path, parsed, ended, changes, sender);
    let stop = ctx.stop.clone();
    coracle_tasks::Task::request("container log", async move {
        if let Some(Err(error)) = stop.run_until_cancelled(work).await {
            tracing::debug!(%error, "failed to stream container log");
        }
    })
    .spawn();
    Ok(streamed(receiver))
}

pub(super) fn streamed(receiver: mpsc::Receiver<Bytes>) -> Response<Body> {
    let chunks = futures::stream::unfold(receiver, |mut receiver| async {
        let chunk = receiver.recv().await?;
        Some((chunk, receiver))
    });
    let frames = chunks.map(|chunk| Ok::<_, BoxError>(Frame::data(chunk)));
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    let kind = http::HeaderValue::from_static("text/plain");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}

/// The log of one run of a container.
struct LogFile {
    pod_uid: String,
    container_id: String,
    path: PathBuf,
}

/// Finds the log of the run that the pod's status names. Source: kubelet `GetKubeletContainerLogs`.
fn find(ctx: &Ctx, namespace: &str, pod_name: &str, container: &str, previous: bool) -> Result<LogFile, HttpError> {
    let not_found = |message: String| Err((StatusCode::NOT_FOUND, message));
    let Some(snapshot) = ctx.workers.find(namespace, pod_name, "") else {
        return not_found(format!("pod \"{namespace}/{pod_name}\" not found\n"));
    };
    let Some(pod) = &snapshot.pod else { return not_found(format!("pod {pod_name:?} not found\n")) };
    let ephemeral = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    if find_container(pod, container).is_none() && !ephemeral.into_iter().any(|other| other.name == container) {
        return not_found(format!("container {container:?} not found in pod {:?}\n", pod.name()));
    }
    let status = snapshot.status.clone().unwrap_or_default();
    let run = select_run(pod_name, &status, container, previous)
        .map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
    let path = match snapshot.runtime.containers.iter().find(|status| status.id == run.container_id) {
        Some(status) => PathBuf::from(&status.log_path),
        // A new sandbox or RestartAllContainers removes containers and keeps their logs.
        None => ctx.pod_log_dir(pod).join(container).join(format!("{}.log", run.attempt)),
    };
    Ok(LogFile { pod_uid: pod.uid().to_owned(), container_id: run.container_id, path })
}

fn parse(query: &str) -> Result<LogQuery, String> {
    let number = |name: &str| -> Result<Option<i64>, String> {
        match query_first(query, name) {
            None => Ok(None),
            Some(text) => text.parse().map(Some).map_err(|_| format!("invalid value of {name}: {text:?}")),
        }
    };
    let since = match (number("sinceSeconds")?, query_first(query, "sinceTime")) {
        (Some(_), Some(_)) => return Err("at most one of `sinceTime` or `sinceSeconds` may be specified".to_owned()),
        (Some(seconds), None) => Timestamp::now().checked_sub(SignedDuration::from_secs(seconds)).ok(),
        (None, Some(text)) => Some(text.parse().map_err(|_| format!("invalid value of sinceTime: {text:?}"))?),
        (None, None) => None,
    };
    let positive = |value: Option<i64>| value.and_then(|value| u64::try_from(value).ok());
    Ok(LogQuery {
        follow: query_flag(query, "follow"),
        timestamps: query_flag(query, "timestamps"),
        since,
        tail_lines: positive(number("tailLines")?),
        limit_bytes: positive(number("limitBytes")?).filter(|limit| *limit > 0),
        stderr: match query_first(query, "stream").as_deref() {
            Some("Stdout") => Some(false),
            Some("Stderr") => Some(true),
            _ => None,
        },
    })
}
