//! Describes a request as a span.

use coracle_grpc::otlp::{self, KeyValue, Span, SpanStatus};
use data_encoding::HEXLOWER;
use http::StatusCode;

use crate::http::Ctx;

/// What a client has sent is cut to this length.
const TEXT_CHARS_MAX: usize = 256;

/// The header `traceparent`. Source: W3C Trace Context.
pub(super) struct Parent {
    trace_id: Vec<u8>,
    span_id: Vec<u8>,
    pub is_sampled: bool,
}

impl Parent {
    /// Only privileged users may decide about sampling, or add spans to a trace.
    pub(super) fn of(ctx: &Ctx) -> Option<Self> {
        let user = ctx.impersonator.as_ref().unwrap_or(&ctx.user);
        let header = ctx
            .headers
            .get("traceparent")
            .filter(|_| user.in_group("system:masters") || user.in_group("system:monitoring"))?;

        let mut fields = header.to_str().ok()?.strip_prefix("00-")?.split('-');
        let mut field =
            |bytes: usize| HEXLOWER.decode(fields.next()?.as_bytes()).ok().filter(|field| field.len() == bytes);
        Some(Self { trace_id: field(16)?, span_id: field(8)?, is_sampled: field(1)?[0] & 1 == 1 })
    }
}

pub(super) fn of(ctx: &Ctx, code: StatusCode, parent: Option<Parent>) -> Span {
    let short = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
    let mut attributes = vec![
        KeyValue::text("http.request.method", short(ctx.method.as_str())),
        KeyValue::text("url.path", short(ctx.uri.path())),
        KeyValue::text("user_agent.original", short(ctx.user_agent())),
        KeyValue::text("audit-id", ctx.audit_id.as_str()),
        KeyValue::number("http.response.status_code", code.as_u16().into()),
        KeyValue::number("waited_microseconds", ctx.wait_time().as_micros().try_into().unwrap_or(i64::MAX)),
    ];
    attributes.extend(ctx.peer_address.map(|address| KeyValue::text("client.address", address.to_string())));

    let (trace_id, parent_span_id) = match parent {
        Some(parent) => (parent.trace_id, parent.span_id),
        None => (rand::random::<[u8; 16]>().to_vec(), Vec::new()),
    };
    let start = u64::try_from(ctx.received.as_nanosecond()).unwrap_or(0);
    Span {
        trace_id,
        span_id: rand::random::<[u8; 8]>().to_vec(),
        parent_span_id,
        name: short(&name(ctx)),
        kind: otlp::KIND_SERVER,
        start_time_unix_nano: start,
        end_time_unix_nano: start.saturating_add(ctx.started.elapsed().as_nanos().try_into().unwrap_or(u64::MAX)),
        attributes,
        status: code.is_server_error().then_some(SpanStatus { code: otlp::STATUS_ERROR }),
    }
}

/// Returns the method and the path, with placeholders for names.
fn name(ctx: &Ctx) -> String {
    let info = &ctx.info;
    if !info.is_resource {
        return ctx.method.to_string();
    }

    let root = if info.group.is_empty() { "api" } else { "apis" };
    let namespace = if info.namespace.is_empty() { "" } else { "namespaces/{:namespace}" };
    let name = if info.name.is_empty() { "" } else { "{:name}" };
    let mut segments: Vec<&str> =
        vec![root, &info.group, &info.version, namespace, &info.resource, name, &info.subresource];
    segments.retain(|segment| !segment.is_empty());
    format!("{} /{}", ctx.method, segments.join("/"))
}
