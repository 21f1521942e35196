//! Admission for CONNECT requests, whose object is the connection options rather than the target. Source:
//! `PodExecOptions` and related types, `k8s.io/apiserver/pkg/endpoints/handlers/rest.go` (`ConnectResource`).

use coracle_api_meta::{Map, Status, Value};
use coracle_json::json;

use crate::admission::{Attempt, Operation};
use crate::registry::{Ctx, admit};
use crate::storage::resources::Target;

const STREAMS: [&str; 4] = ["stdin", "stdout", "stderr", "tty"];

/// Runs admission and returns the connection options, which webhooks may have changed.
pub(super) async fn admit(ctx: &Ctx, target: &Target) -> Result<Value, Status> {
    // A connection cannot be a dry run.
    if ctx.query.has("dryRun") {
        return Err(Status::bad_request("dryRun is not supported"));
    }
    let attempt = Attempt {
        ctx,
        chain: &ctx.registry.admission,
        target,
        operation: Operation::Connect,
        subresource: &ctx.info.subresource,
        name: &target.name,
        generate_name: "",
        old: None,
        dry_run: false,
    };
    let mut options = options(ctx, target)?;
    admit::mutate(ctx, &attempt, &mut options).await?;
    admit::validate(&attempt, &options).await?;
    Ok(options)
}

/// Returns the path after `proxy`, as it appears in the options.
pub(super) fn path(ctx: &Ctx) -> String {
    let rest = ctx.info.rest.as_str();
    let slash = if rest.is_empty() || rest.starts_with('/') { "" } else { "/" };
    format!("{slash}{rest}")
}

/// Converts the query to an options object.
fn options(ctx: &Ctx, target: &Target) -> Result<Value, Status> {
    let mut fields = Map::new();
    let kind = match ctx.info.subresource.as_str() {
        "exec" => "PodExecOptions",
        "attach" => "PodAttachOptions",
        "portforward" => "PodPortForwardOptions",
        _ => match target.resource.plural.as_str() {
            "nodes" => "NodeProxyOptions",
            "services" => "ServiceProxyOptions",
            _ => "PodProxyOptions",
        },
    };
    fields.insert("kind".to_owned(), kind.into());
    fields.insert("apiVersion".to_owned(), "v1".into());
    match kind {
        "PodPortForwardOptions" => {
            let ports = ctx.query.all("ports").flat_map(|list| list.split(','));
            let ports = ports.map(port).collect::<Result<Vec<u16>, Status>>()?;
            if !ports.is_empty() {
                fields.insert("ports".to_owned(), json!(ports));
            }
        }
        "PodExecOptions" | "PodAttachOptions" => {
            for stream in STREAMS.into_iter().filter(|stream| ctx.query.flag(stream)) {
                fields.insert(stream.to_owned(), true.into());
            }
            let container = ctx.query.get("container");
            if !container.is_empty() {
                fields.insert("container".to_owned(), container.into());
            }
            if kind == "PodExecOptions" {
                let command: Vec<&str> = ctx.query.all("command").collect();
                fields.insert("command".to_owned(), json!(command));
            }
        }
        _ => drop(fields.insert("path".to_owned(), path(ctx).into())),
    }
    Ok(Value::Object(fields))
}

/// Source: `Convert_Slice_string_To_Slice_int32`.
fn port(text: &str) -> Result<u16, Status> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_number).ok_or_else(|| {
        let message = if is_number { "value out of range" } else { "invalid syntax" };
        Status::bad_request(format!("cannot convert to []int32: strconv.ParseUint: parsing {text:?}: {message}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ports_like_go() {
        let parse = |text: &str| port(text).map_err(|status| (status.code, status.message));
        let rejected = |text: &str, message: &str| {
            Err((400, format!("cannot convert to []int32: strconv.ParseUint: parsing {text:?}: {message}")))
        };
        assert_eq!(parse("80"), Ok(80));
        assert_eq!(parse("+80"), rejected("+80", "invalid syntax"));
        assert_eq!(parse("65536"), rejected("65536", "value out of range"));
    }
}
