//! `cluster-info dump`.

use std::fs::{DirBuilder, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use coracle_api_meta::{ObjectExt as _, Value};

use crate::connection::is_path_segment;
use crate::listing::{Listing, query};
use crate::output::{Format, PrintFlags, Printer};
use crate::pod;
use crate::session::Session;

/// The names of the files, which are those of the resources but for the dash.
const LISTS: [&str; 6] = ["events", "replication-controllers", "services", "daemonsets", "deployments", "replicasets"];

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints the nodes, workloads, Events and logs.
    Dump(Options),
}

#[derive(Debug, Args)]
pub struct Options {
    /// Writes files into this directory instead.
    #[arg(long, value_name = "DIR")]
    output_directory: Option<PathBuf>,
    /// Namespaces to dump [default: kube-system and the current one].
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    namespaces: Vec<String>,
    /// Dumps all namespaces.
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    #[command(flatten)]
    print: PrintFlags,
}

pub async fn run(session: &Session, Command::Dump(options): &Command) -> Result<()> {
    let printer = options.print.printer_or(Format::Json)?;
    let namespaces = match options.namespaces.as_slice() {
        _ if options.all_namespaces => Listing::default()
            .objects(&session.core("namespaces", ""))
            .await?
            .iter()
            .map(|it| it.name().to_owned())
            .collect(),
        [] => vec!["kube-system".to_owned(), session.namespace.clone()],
        named => named.to_vec(),
    };

    options.list(session, &printer, "", "nodes").await?;
    for namespace in &namespaces {
        for name in LISTS {
            options.list(session, &printer, namespace, name).await?;
        }
        for pod in options.list(session, &printer, namespace, "pods").await?["items"].items() {
            let mut out = options.open(&[namespace, pod.name()], "logs.txt")?;
            for name in pod::containers(pod).map(|container| container.str_at(&["name"])) {
                let title = format!("logs for container {name} of pod {} ====", pod.object_key());
                writeln!(out, "==== START {title}")?;
                match session.client.get(&(pod::path(pod, "log") + &query(&[("container", name)]))).await {
                    Ok(log) => out.write_all(&log)?,
                    Err(error) => writeln!(out, "Request log error: {error}")?,
                }
                writeln!(out, "==== END {title}")?;
            }
        }
    }
    if let Some(dir) = options.directory() {
        println!("Cluster info dumped to {}", dir.display());
    }
    Ok(())
}

impl Options {
    fn directory(&self) -> Option<&PathBuf> {
        self.output_directory.as_ref().filter(|dir| dir.as_os_str() != "-")
    }

    async fn list(&self, session: &Session, printer: &Printer, namespace: &str, name: &str) -> Result<Value> {
        let api = session.discovery().await?.find(&name.replace('-', ""))?.api(&session.client, namespace);
        let list = session.client.get_json(&api.path("", "")).await?;
        let extension = match printer.format {
            _ if self.directory().is_none() => return printer.print(&list).map(|()| list),
            Format::Json => "json",
            Format::Yaml => "yaml",
            _ => "txt",
        };
        self.open(&[namespace], &format!("{name}.{extension}"))?.write_all(printer.render(&list)?.as_bytes())?;
        Ok(list)
    }

    fn open(&self, parents: &[&str], name: &str) -> Result<Box<dyn Write>> {
        let Some(mut path) = self.directory().cloned() else { return Ok(Box::new(std::io::stdout())) };
        ensure!(parents.iter().all(|name| is_path_segment(name)), "invalid name in {parents:?}");
        path.extend(parents);
        Ok(Box::new(create_private(&path, name).with_context(|| format!("write to {}", path.display()))?))
    }
}

/// Creates a file that only its owner can read, because logs and variables can hold secrets.
fn create_private(directory: &Path, name: &str) -> std::io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(directory.join(name))?;
    // The file of an earlier dump keeps its mode.
    file.set_permissions(Permissions::from_mode(0o600))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_can_read_a_dump() {
        let root = tempfile::tempdir().expect("a directory");
        let directory = root.path().join("default/web");
        let mode = |path: &Path| path.metadata().expect("exists").permissions().mode() & 0o777;

        let earlier = create_private(&directory, "logs.txt").expect("created");
        earlier.set_permissions(Permissions::from_mode(0o644)).expect("changed");
        create_private(&directory, "logs.txt").expect("created again");

        assert_eq!(mode(&directory.join("logs.txt")), 0o600);
        assert_eq!([mode(&directory), mode(&root.path().join("default"))], [0o700; 2]);
    }
}
