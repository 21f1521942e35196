//! `create -f`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use coracle_api_meta::{Value, object::ObjectExt as _};
use coracle_client::WriteParams;

use super::connection::{Connection, kubectl_error};
use super::discovery::Discovery;
use super::manifest;

#[derive(Debug, Args)]
pub struct Options {
    /// Manifest file or directory, or `-` for standard input.
    #[arg(long = "filename", short = 'f', value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Reads directories recursively.
    #[arg(long, short = 'R')]
    recursive: bool,
    /// With `server`, submits the request without persisting anything.
    #[arg(long, value_name = "HOW", default_value = "none")]
    dry_run: String,
    /// How to handle unknown fields: `strict`, `warn` or `ignore`.
    #[arg(long, value_name = "HOW", default_value = "strict")]
    validate: String,
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let discovery = Discovery::load(&connection.client).await?;
    let params = write_params(&options.dry_run, &options.validate, "kubectl-create")?;
    let mut code = ExitCode::SUCCESS;
    for document in manifest::read(&options.files, options.recursive)? {
        let (resource, namespace) = document.resolve(&discovery, connection)?;
        let api = resource.api(&connection.client, &namespace);
        match api.create(document.object.to_string().into_bytes(), &params).await {
            Ok(response) => {
                let created: Value = coracle_json::from_slice(&response)?;
                println!(
                    "{} created{}",
                    resource.qualified_name(created.name()),
                    if params.dry_run { " (server dry run)" } else { "" }
                );
            }
            Err(error) => {
                eprintln!("{}", with_file_name(&kubectl_error(error).to_string(), "creating", &document.origin));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

/// Adds the file name to a server error: `Error from server (AlreadyExists): error when creating "a.yaml": ...`
pub fn with_file_name(text: &str, verb: &str, origin: &str) -> String {
    let origin = if origin == "standard input" { "STDIN" } else { origin };
    match text.split_once(": ") {
        Some((head, rest)) if head.starts_with("Error from server") && !rest.starts_with("error when") => {
            format!("{head}: error when {verb} {origin:?}: {rest}")
        }
        _ => text.to_owned(),
    }
}

/// Builds write parameters from the flags that several verbs share.
pub fn write_params(dry_run: &str, validate: &str, manager: &str) -> Result<WriteParams> {
    let field_validation = match validate.to_lowercase().as_str() {
        "strict" | "true" => "Strict",
        "warn" => "Warn",
        "ignore" | "false" => "Ignore",
        other => anyhow::bail!("error: invalid validation directive {other:?}: strict, warn or ignore"),
    };
    let dry_run = match dry_run {
        "none" | "false" => false,
        "server" => true,
        other => anyhow::bail!("error: invalid dry-run value ({other}). Must be \"none\" or \"server\""),
    };
    Ok(WriteParams { dry_run, field_manager: manager.to_owned(), field_validation: field_validation.to_owned() })
}
