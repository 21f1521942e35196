//! `certificate approve` and `deny`. Source: `kubectl/pkg/cmd/certificates`.

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use coracle_api_meta::ObjectExt as _;
use coracle_client::WriteParams;
use coracle_json::json;

use crate::output::PrintFlags;
use crate::selection::{Selection, Source, with_type};
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lets the signer issue the certificates.
    Approve(Requests),
    /// Refuses the certificates.
    Deny(Requests),
}

#[derive(Debug, Args)]
pub struct Requests {
    /// Names of CertificateSigningRequests.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    print: PrintFlags,
}

pub async fn run(session: &Session, command: &Command) -> Result<()> {
    let (Requests { names, selection, print }, condition, opposite, reason, verb) = match command {
        Command::Approve(requests) => (requests, "Approved", "Denied", "KubectlApprove", "approve"),
        Command::Deny(requests) => (requests, "Denied", "Approved", "KubectlDeny", "deny"),
    };
    let outcome = condition.to_lowercase();
    let printer = print.printer()?;
    let decide = async |mut target: crate::target::Target| {
        let original = target.object.clone();
        let name = target.object.name().to_owned();
        let shown = target.qualified_name();
        ensure!(target.resource.kind == "CertificateSigningRequest", "{shown} is not a certificate request");
        let mut conditions = target.object["status"]["conditions"].items().to_vec();
        let has = |kind: &str| conditions.iter().any(|it| it["type"] == kind);
        ensure!(!has(opposite), "certificate signing request {name:?} is already {opposite}");
        if !has(condition) {
            let message = format!("This CSR was {outcome} by kubectl certificate {verb}.");
            conditions.push(json!({"type": condition, "status": "True", "reason": reason, "message": message}));
            target.object["status"]["conditions"] = conditions.into();
            target.subresource = "approval".to_owned();
            target.update(&WriteParams::default()).await?;
        }
        printer.report(&original, &outcome)
    };
    selection.load(session, &with_type("csr", names, selection), Source::Server.into()).await?.each(decide).await
}
