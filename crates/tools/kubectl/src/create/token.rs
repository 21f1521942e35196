//! `create token`. Source: `kubectl/pkg/cmd/create/create_token.go`.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use coracle_api_meta::{Gvr, ObjectExt as _, Value, duration};
use coracle_client::DynamicApi;
use coracle_json::json;

use super::connection::Connection;
use super::output::{self, Format};
use super::write::{DryRun, WriteFlags, set_some};

#[derive(Debug, Args)]
pub struct Options {
    /// Name of the ServiceAccount.
    name: String,
    /// An audience of the token [default: the API server].
    #[arg(long)]
    audience: Vec<String>,
    /// How long the token is valid, such as `30m` [default: the server's choice].
    #[arg(long)]
    duration: Option<String>,
    /// Kind of the object with which the token ends.
    #[arg(long, value_name = "KIND", requires = "bound_object_name", value_parser = ["Node", "Pod", "Secret"])]
    bound_object_kind: Option<String>,
    /// Name of that object.
    #[arg(long, value_name = "NAME", requires = "bound_object_kind")]
    bound_object_name: Option<String>,
    /// UID of that object.
    #[arg(long, value_name = "UID", requires = "bound_object_kind")]
    bound_object_uid: Option<String>,
}

pub async fn run(connection: &Connection, options: &Options, write: &WriteFlags) -> Result<ExitCode> {
    ensure!(write.dry_run == DryRun::None, "error: a token cannot be created in a dry run");
    let mut spec = json!({"audiences": &options.audience});
    if let Some(text) = &options.duration {
        let duration = duration::parse_setting(text).filter(|duration| duration.subsec_nanos() == 0);
        let seconds = duration.context("error: --duration must be a whole number of seconds, such as 90s or 1h")?;
        set_some(&mut spec, "expirationSeconds", Some(seconds.as_secs()).filter(|seconds| *seconds > 0).into());
    }
    if let Some(kind) = &options.bound_object_kind {
        spec["boundObjectRef"] = json!({"apiVersion": "v1", "kind": kind, "name": &options.bound_object_name});
        set_some(&mut spec["boundObjectRef"], "uid", json!(&options.bound_object_uid));
    }
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
    let api = DynamicApi::namespaced(&connection.client, &Gvr::new("", "v1", "serviceaccounts"), &connection.namespace);
    let response = api.create_subresource(&options.name, "token", request.to_string().into_bytes()).await;
    let response = response.map_err(|error| anyhow!("error: failed to create token: {}", error.with_causes()))?;
    let response: Value = coracle_json::from_slice(&response)?;
    let text = match write.output.as_deref() {
        None if std::io::stdout().is_terminal() => format!("{}\n", response.str_at(&["status", "token"])),
        None => response.str_at(&["status", "token"]).to_owned(),
        format => output::print(&Format::parse(format)?, &response, |request: &Value| {
            format!("tokenrequest.authentication.k8s.io/{}", request.name())
        })?,
    };
    print!("{text}");
    Ok(ExitCode::SUCCESS)
}
