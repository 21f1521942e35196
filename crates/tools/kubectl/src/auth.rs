//! `auth can-i` and `auth whoami`. Source: `kubectl/pkg/cmd/auth`.

mod reconcile;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_format::go_text;
use coracle_json::json;

use crate::errors::Exit;
use crate::fields::set_some;
use crate::output::{PrintFlags, escape_control, padded};
use crate::session::Session;

const RESOURCE_VERBS: &str =
    "* get list watch create update patch delete deletecollection use bind impersonate approve sign escalate attest";
const PATH_VERBS: &str = "* get put post head options delete patch";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints whether an action is allowed, and fails if it is not.
    CanI(Options),
    /// Creates the roles and bindings of manifests, or adds the rules and subjects that they lack.
    Reconcile(reconcile::Options),
    /// Prints who the server takes you for.
    Whoami(PrintFlags),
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
    /// Omits the headers of --list.
    #[arg(long)]
    no_headers: bool,
}

pub async fn run(session: &Session, command: &Command) -> Result<()> {
    match command {
        Command::CanI(options) => can_i(session, options).await,
        Command::Reconcile(options) => reconcile::run(session, options).await,
        Command::Whoami(print) => whoami(session, print).await,
    }
}

async fn can_i(session: &Session, options: &Options) -> Result<()> {
    let (Some(verb), Some(resource)) = (&options.verb, &options.resource) else {
        return list(session, options).await;
    };
    ensure!(!options.no_headers, "--no-headers cannot be set without --list specified");

    let spec = if resource.starts_with('/') {
        ensure!(options.subresource.is_empty(), "--subresource can not be used with NonResourceURL");
        json!({"nonResourceAttributes": {"verb": verb, "path": resource}})
    } else {
        let (kind, name) = resource.split_once('/').unwrap_or((resource, ""));
        let discovery = session.discovery().await?;
        let (plural, group) = match discovery.find(kind) {
            Ok(found) => {
                let Gvr { resource, group, .. } = &found.gvr;
                if !found.namespaced && !options.all_namespaces {
                    let in_group = if group.is_empty() { String::new() } else { format!(" in group '{group}'") };
                    eprintln!("Warning: resource '{resource}' is not namespace scoped{in_group}\n");
                }
                (resource.as_str(), group.as_str())
            }
            Err(_) => {
                if !options.quiet && !["*", "users", "groups"].contains(&kind) {
                    eprintln!("Warning: the server doesn't have a resource type '{kind}'\n");
                }
                kind.split_once('.').unwrap_or((kind, ""))
            }
        };
        let namespace = if options.all_namespaces { "" } else { session.namespace.as_str() };
        json!({"resourceAttributes": {"namespace": namespace, "verb": verb, "group": group, "resource": plural,
            "subresource": &options.subresource, "name": name}})
    };
    let known = if resource.starts_with('/') { PATH_VERBS } else { RESOURCE_VERBS };
    if !options.all_namespaces && !known.split(' ').any(|it| it == verb) {
        eprintln!("Warning: verb '{verb}' is not a known verb\n");
    }

    let status = &review(session, "authorization", "SelfSubjectAccessReview", spec).await?["status"];
    let is_allowed = status["allowed"] == true;
    if !options.quiet {
        let said = ["no", status.str_at(&["reason"]), status.str_at(&["evaluationError"])];
        let said: Vec<&str> = said.into_iter().filter(|part| !part.is_empty()).collect();
        println!("{}", if is_allowed { "yes".to_owned() } else { escape_control(&said.join(" - ")) });
    }
    if is_allowed { Ok(()) } else { Err(Exit(1).into()) }
}

async fn list(session: &Session, options: &Options) -> Result<()> {
    let spec = json!({"namespace": &session.namespace});
    let status = &review(session, "authorization", "SelfSubjectRulesReview", spec).await?["status"];
    if status["incomplete"] == true {
        eprintln!("Warning: the list may be incomplete: {}", escape_control(status.str_at(&["evaluationError"])));
    }

    let heading = (!options.no_headers).then(|| "Resources\tNon-Resource URLs\tResource Names\tVerbs".to_owned());
    let rules = [status["resourceRules"].items(), status["nonResourceRules"].items()].concat();
    let lines = heading.into_iter().chain(crate::describe::rule_lines(&rules));
    print!("{}", padded(&lines.map(|line| line.split('\t').map(escape_control).collect()).collect::<Vec<_>>()));
    Ok(())
}

async fn whoami(session: &Session, print: &PrintFlags) -> Result<()> {
    let printer = print.printer()?;
    let response = review(session, "authentication", "SelfSubjectReview", Value::Null).await?;
    if !printer.is_default() {
        return printer.print(&response);
    }

    let user = &response["status"]["userInfo"];
    let known = ["Username", "UID", "Groups"]
        .into_iter()
        .filter_map(|title| Some((title.to_owned(), user.get(title.to_lowercase())?)));
    let extra = user["extra"].as_object().into_iter().flatten().map(|(key, values)| (format!("Extra: {key}"), values));
    let mut rows = vec![vec!["ATTRIBUTE".to_owned(), "VALUE".to_owned()]];
    rows.extend(known.chain(extra).map(|(title, value)| vec![title, escape_control(&go_text(value))]));
    print!("{}", padded(&rows));
    Ok(())
}

async fn review(session: &Session, group: &str, kind: &str, spec: Value) -> Result<Value> {
    let mut review = json!({"apiVersion": format!("{group}.k8s.io/v1"), "kind": kind});
    set_some(&mut review, "spec", spec);
    let path = format!("/apis/{}/{}s", review.api_version(), kind.to_lowercase());
    let response =
        session.client.call(http::Method::POST, &path, "application/json", review.to_string().into()).await?;
    Ok(coracle_json::from_slice(&response)?)
}
