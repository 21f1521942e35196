//! `create`, from a manifest or from flags.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{Error, WriteParams};

use super::connection::Connection;
use super::discovery::Discovery;
use super::generate::Generator;
use super::write::{DryRun, WriteFlags};
use super::{manifest, token};
use crate::kubectl_error;
use crate::server_error::with_file_name;

const MANAGER: &str = "kubectl-create";

#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub struct Options {
    #[command(subcommand)]
    generator: Option<Subject>,
    /// Manifest file, directory or URL, or `-` for standard input.
    #[arg(long = "filename", short = 'f', value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Reads directories recursively.
    #[arg(long, short = 'R')]
    recursive: bool,
    /// How to handle unknown fields: `strict`, `warn` or `ignore`.
    #[arg(long, value_name = "HOW", default_value = "strict")]
    validate: String,
    #[command(flatten)]
    write: WriteFlags,
}

#[derive(Debug, Subcommand)]
enum Subject {
    #[command(flatten)]
    Object(Generator),
    /// Prints a new token of a ServiceAccount.
    Token(token::Options),
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let (discovery, write) = (Discovery::load(&connection.client).await?, &options.write);
    if let Some(generator) = &options.generator {
        anyhow::ensure!(options.files.is_empty(), "error: -f cannot be combined with a subcommand");
        let object = match generator {
            Subject::Object(generator) => generator.object(connection, &discovery).await?,
            Subject::Token(options) => return token::run(connection, options, write).await,
        };
        let resource =
            object.gvk().and_then(|gvk| discovery.find_kind(&gvk)).context("error: the server lacks this kind")?;
        let fail = |error| match error {
            Error::Api(status) => anyhow::anyhow!("error: failed to create the object: {}", status.message),
            other => kubectl_error(other),
        };
        write.report(resource, &write.create(connection, resource, object, (MANAGER, fail)).await?, "created")?;
        return Ok(ExitCode::SUCCESS);
    }
    let params = write_params(write.dry_run, &options.validate, MANAGER)?;
    let mut code = ExitCode::SUCCESS;
    for mut document in manifest::read(&options.files, options.recursive).await? {
        let (resource, namespace) = document.resolve(&discovery, connection)?;
        if write.dry_run == DryRun::Client {
            if resource.namespaced {
                document.object.set_meta("namespace", namespace);
            }
            write.report(resource, &document.object, "created")?;
            continue;
        }
        let api = resource.api(&connection.client, &namespace);
        match api.create(document.object.to_string().into_bytes(), &params).await {
            Ok(response) => write.report(resource, &coracle_json::from_slice::<Value>(&response)?, "created")?,
            Err(error) => {
                eprintln!("{}", with_file_name(kubectl_error(error), "creating", &document.origin));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

/// Builds write parameters from the flags that several verbs share.
pub fn write_params(dry_run: DryRun, validate: &str, manager: &str) -> Result<WriteParams> {
    let field_validation = match validate.to_lowercase().as_str() {
        "strict" | "true" => "Strict",
        "warn" => "Warn",
        "ignore" | "false" => "Ignore",
        other => anyhow::bail!("error: invalid validation directive {other:?}: strict, warn or ignore"),
    };
    let dry_run = dry_run != DryRun::None;
    Ok(WriteParams { dry_run, field_manager: manager.to_owned(), field_validation: field_validation.to_owned() })
}
