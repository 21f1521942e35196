//! `certificate approve` and `deny`. Source: `kubectl/pkg/cmd/certificates`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use coracle_api_meta::ObjectExt as _;
use coracle_client::WriteParams;
use coracle_json::json;

use super::connection::Connection;
use super::discovery::Discovery;
use super::write::{TargetFlags, items};
use crate::kubectl_error;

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
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

pub async fn run(connection: &Connection, command: &Command) -> Result<ExitCode> {
    let (Requests { names }, condition, opposite, reason, verb) = match command {
        Command::Approve(requests) => (requests, "Approved", "Denied", "KubectlApprove", "approve"),
        Command::Deny(requests) => (requests, "Denied", "Approved", "KubectlDeny", "deny"),
    };
    let (discovery, outcome) = (Discovery::load(&connection.client).await?, condition.to_lowercase());
    let qualified = |name: &String| if name.contains('/') { name.clone() } else { format!("csr/{name}") };
    let names: Vec<String> = names.iter().map(qualified).collect();
    for mut target in TargetFlags::default().load(connection, &discovery, &names).await? {
        let (name, shown) = (target.object.name().to_owned(), target.qualified_name());
        ensure!(target.resource.kind == "CertificateSigningRequest", "error: {shown} is not a certificate request");
        let mut conditions = items(&target.object["status"]["conditions"]).to_vec();
        let has = |kind: &str| conditions.iter().any(|it| it["type"] == kind);
        ensure!(!has(opposite), "error: certificate signing request {name:?} is already {opposite}");
        if !has(condition) {
            let message = format!("This CSR was {outcome} by kubectl certificate {verb}.");
            conditions.push(json!({"type": condition, "status": "True", "reason": reason, "message": message}));
            target.object["status"]["conditions"] = conditions.into();
            let (body, params) = (target.object.to_string().into_bytes(), WriteParams::default());
            target.api.update(&name, "approval", body, &params).await.map_err(kubectl_error)?;
        }
        println!("{shown} {outcome}");
    }
    Ok(ExitCode::SUCCESS)
}
