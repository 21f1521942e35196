//! `auth can-i`. Source: `kubectl/pkg/cmd/auth/cani.go`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;
use http::{Request, header};

use super::connection::Connection;
use super::discovery::Discovery;
use super::output::{escape_control, padded};
use super::write::items;
use crate::kubectl_error;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints whether an action is allowed, and fails if it is not.
    CanI(Options),
}

#[derive(Debug, Args)]
pub struct Options {
    /// Such as `get`, `create` or `*`.
    #[arg(required_unless_present = "list", requires = "resource")]
    verb: Option<String>,
    /// `TYPE`, `TYPE/NAME`, or a path such as `/healthz`.
    resource: Option<String>,
    /// A subresource, such as `log` or `scale`.
    #[arg(long, value_name = "NAME", default_value = "")]
    subresource: String,
    /// Asks about all namespaces.
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Prints nothing.
    #[arg(long, short)]
    quiet: bool,
    /// Prints everything that is allowed in the namespace instead.
    #[arg(long, conflicts_with_all = ["verb", "subresource", "all_namespaces", "quiet"])]
    list: bool,
    /// Asks as this user, such as `system:serviceaccount:NAMESPACE:NAME`.
    #[arg(long = "as", value_name = "USER")]
    user: Option<String>,
    /// A group of that user.
    #[arg(long = "as-group", value_name = "GROUP", requires = "user")]
    groups: Vec<String>,
}

pub async fn run(connection: &Connection, Command::CanI(options): &Command) -> Result<ExitCode> {
    let (Some(verb), Some(resource)) = (&options.verb, &options.resource) else {
        return list(connection, options).await;
    };
    let spec = if resource.starts_with('/') {
        ensure!(options.subresource.is_empty(), "error: --subresource can not be used with NonResourceURL");
        json!({"nonResourceAttributes": {"verb": verb, "path": resource}})
    } else {
        let (kind, name) = resource.split_once('/').unwrap_or((resource, ""));
        let discovery = Discovery::load(&connection.client).await?;
        let (plural, group) = match discovery.find(kind) {
            Ok(found) => (found.gvr.resource.as_str(), found.gvr.group.as_str()),
            Err(_) => {
                if !options.quiet && !["*", "users", "groups"].contains(&kind) {
                    eprintln!("Warning: the server doesn't have a resource type '{kind}'");
                }
                kind.split_once('.').unwrap_or((kind, ""))
            }
        };
        let namespace = if options.all_namespaces { "" } else { connection.namespace.as_str() };
        json!({"resourceAttributes": {"namespace": namespace, "verb": verb, "group": group, "resource": plural,
            "subresource": &options.subresource, "name": name}})
    };
    let status = review(connection, options, "SelfSubjectAccessReview", spec).await?;
    let is_allowed = status["allowed"] == true;
    if !options.quiet {
        let said = ["no", status.str_at(&["reason"]), status.str_at(&["evaluationError"])];
        let said: Vec<&str> = said.into_iter().filter(|part| !part.is_empty()).collect();
        println!("{}", if is_allowed { "yes".to_owned() } else { escape_control(&said.join(" - ")) });
    }
    Ok(if is_allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn list(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let spec = json!({"namespace": &connection.namespace});
    let status = review(connection, options, "SelfSubjectRulesReview", spec).await?;
    if status["incomplete"] == true {
        eprintln!("Warning: the list may be incomplete: {}", escape_control(status.str_at(&["evaluationError"])));
    }
    let words = |list: &Value| items(list).iter().filter_map(Value::as_str).map(escape_control).collect::<Vec<_>>();
    let mut rows = vec![["Resources", "Non-Resource URLs", "Resource Names", "Verbs"].map(str::to_owned).to_vec()];
    for rule in items(&status["resourceRules"]).iter().chain(items(&status["nonResourceRules"])) {
        let cells = ["nonResourceURLs", "resourceNames", "verbs"].map(|it| format!("[{}]", words(&rule[it]).join(" ")));
        let mut resources = Vec::from_iter(rule.get("nonResourceURLs").map(|_| String::new()));
        for group in words(&rule["apiGroups"]) {
            for resource in words(&rule["resources"]) {
                let (name, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
                resources.push(format!("{name}{}{group}{subresource}", if group.is_empty() { "" } else { "." }));
            }
        }
        rows.extend(resources.into_iter().map(|resource| std::iter::once(resource).chain(cells.clone()).collect()));
    }
    print!("{}", padded(&rows));
    Ok(ExitCode::SUCCESS)
}

/// Submits a review and returns its status.
async fn review(connection: &Connection, options: &Options, kind: &str, spec: Value) -> Result<Value> {
    let path = format!("/apis/authorization.k8s.io/v1/{}s", kind.to_lowercase());
    let mut request = Request::post(path).header(header::CONTENT_TYPE, "application/json");
    if let Some(user) = &options.user {
        request = request.header("Impersonate-User", user);
    }
    for group in &options.groups {
        request = request.header("Impersonate-Group", group);
    }
    let body = json!({"apiVersion": "authorization.k8s.io/v1", "kind": kind, "spec": spec}).to_string();
    let response = connection.client.request(request.body(body.into())?).await.map_err(kubectl_error)?;
    Ok(coracle_json::from_slice::<Value>(&response)?["status"].clone())
}
