//! `/metrics` and the endpoints below it.

use coracle_client::Body;
use http::{HeaderValue, Response, StatusCode, header};

use super::text;
use crate::context::Ctx;
use crate::metrics::cadvisor::Workloads;
use crate::metrics::{self, cadvisor, kubelet, resource};

/// Prometheus 3 rejects a scrape whose content type it does not know.
const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Serves the endpoint whose path below `/metrics` is `path`.
pub(super) async fn serve(ctx: &Ctx, path: &[&str]) -> Response<Body> {
    let ctx = ctx.clone();
    let rendered = match path {
        [] => coracle_tasks::spawn_blocking(move || kubelet::render(&ctx)).await,
        ["cadvisor"] => {
            let workloads = Workloads::list(&*ctx.runtime, ctx.runtime.list_container_stats().await).await;
            coracle_tasks::spawn_blocking(move || cadvisor::render(&ctx, &workloads)).await
        }
        ["resource"] => {
            let workloads = Workloads::list(&*ctx.runtime, ctx.runtime.list_container_cpu_and_memory().await).await;
            coracle_tasks::spawn_blocking(move || resource::render(&workloads, &ctx.ceiling)).await
        }
        ["probes"] => Ok(ctx.metrics.render_probes()),
        ["slis"] => Ok(metrics::render_slis()),
        _ => return text(StatusCode::NOT_FOUND, "404 page not found\n"),
    };
    match rendered {
        Ok(body) => {
            let mut response = text(StatusCode::OK, body);
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
            response
        }
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("failed to collect metrics: {error}")),
    }
}
