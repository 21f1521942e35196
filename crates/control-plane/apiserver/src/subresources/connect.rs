//! Admission of connections: what is asked about is how to connect, not to what.
//! Source: `PodExecOptions` and its like, `k8s.io/apiserver/pkg/endpoints/handlers/rest.go` (`ConnectResource`).

use coracle_api_meta::{Map, Status, Value};
use coracle_json::json;

use crate::http::Ctx;
use crate::registry::admit::{Attempt, Operation};
use crate::registry::{Target, admit};

const STREAMS: [&str; 4] = ["stdin", "stdout", "stderr", "tty"];

/// How to connect: as the request says, unless hooks change that. Refused when admission refuses the connection.
pub(super) async fn admit(ctx: &Ctx, target: &Target) -> Result<Value, Status> {
    // Or it would be done for real.
    if ctx.query.has("dryRun") {
        return Err(Status::bad_request("dryRun is not supported"));
    }
    let attempt = Attempt {
        ctx,
        target,
        operation: Operation::Connect,
        subresource: &ctx.info.subresource,
        name: &target.name,
        generate_name: "",
        old: None,
        dry_run: false,
    };
    let mut options = options(ctx, target)?;
    admit::mutate(&attempt, &mut options).await?;
    admit::validate(&attempt, &options).await?;
    Ok(options)
}

/// What follows `proxy` in the path, as options have it.
pub(super) fn path(ctx: &Ctx) -> String {
    let rest = ctx.info.rest.as_str();
    let slash = if rest.is_empty() || rest.starts_with('/') { "" } else { "/" };
    format!("{slash}{rest}")
}

/// The query as the object that it stands for.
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
        let why = if is_number { "value out of range" } else { "invalid syntax" };
        Status::bad_request(format!("cannot convert to []int32: strconv.ParseUint: parsing {text:?}: {why}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_numbers() {
        let told = |text: &str| port(text).map_err(|status| (status.code, status.message));
        let refused = |text: &str, why: &str| {
            Err((400, format!("cannot convert to []int32: strconv.ParseUint: parsing {text:?}: {why}")))
        };
        assert_eq!(told("80"), Ok(80));
        assert_eq!(told("+80"), refused("+80", "invalid syntax"));
        assert_eq!(told("65536"), refused("65536", "value out of range"));
    }
}
