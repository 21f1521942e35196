//! `create token`. Source: `kubectl/pkg/cmd/create/create_token.go`.

use std::io::IsTerminal as _;

use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use coracle_api_meta::{Gvr, ObjectExt as _, Value, duration};
use coracle_client::DynamicApi;
use coracle_json::json;

use crate::connection::Connection;
use crate::fields::set_some;
use crate::output::Printer;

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

pub async fn run(connection: &Connection, options: &Options, printer: &Printer) -> Result<()> {
    let mut spec = json!({"audiences": &options.audience});
    if let Some(text) = &options.duration {
        let duration = duration::parse_setting(text).filter(|duration| duration.subsec_nanos() == 0);
        let seconds = duration.context("--duration must be a whole number of seconds, such as 90s or 1h")?;
        set_some(&mut spec, "expirationSeconds", Some(seconds.as_secs()).filter(|seconds| *seconds > 0).into());
    }
    if let Some(kind) = &options.bound_object_kind {
        spec["boundObjectRef"] = json!({"apiVersion": "v1", "kind": kind, "name": &options.bound_object_name});
        set_some(&mut spec["boundObjectRef"], "uid", json!(&options.bound_object_uid));
    }
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
    let api = DynamicApi::namespaced(&connection.client, &Gvr::new("", "v1", "serviceaccounts"), &connection.namespace);
    let response = api.create_subresource(&options.name, "token", request.to_string().into_bytes()).await;
    let response = response.map_err(|error| anyhow!("failed to create token: {}", error.with_causes()))?;
    let response: Value = coracle_json::from_slice(&response)?;
    if !printer.is_default() {
        return printer.print(&response);
    }
    print!("{}{}", response.str_at(&["status", "token"]), if std::io::stdout().is_terminal() { "\n" } else { "" });
    Ok(())
}
