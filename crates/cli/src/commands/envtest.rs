//! `coracle envtest`: the programs that controller-runtime's envtest starts.
//!
//! envtest starts `etcd`, waits for its `/health`, and gives its URL to `kube-apiserver`. Our `etcd` stores nothing. It only
//! reports its data directory, in which the API server then keeps the embedded store. So the data lasts as long as it would
//! in etcd, and envtest removes it. Source: controller-runtime `pkg/internal/testing/controlplane`.

mod owners;

use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use coracle_api_meta::KubeVersion;
use coracle_files::{Durability, Replace};
use coracle_http_client::{Proxies, url};
use coracle_json::{Value, json};

use super::up::shell_word;
use crate::flags::values::{absolute, address};

/// The name of each program, and the command that it runs.
const PROGRAMS: [(&str, &str); 3] =
    [("etcd", "envtest etcd --"), ("kube-apiserver", "envtest apiserver --"), ("kubectl", "kubectl")];
const HEADER: &str = "#!/bin/sh\n# Written by `coracle envtest`.\n";
/// The field of the response to `/health` that a real etcd lacks.
const DATA_DIR_FIELD: &str = "coracleDataDir";
const HEALTH_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
pub struct Options {
    /// Where to write the programs [default: a directory in ~/.cache/coracle].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The Kubernetes version that the API server serves, from 1.34 to 1.37 [default: 1.37].
    #[arg(long, value_name = "VERSION", value_parser = crate::flags::kubernetes_version::known)]
    kubernetes_version: Option<KubeVersion>,
    #[command(subcommand)]
    program: Option<Program>,
}

#[derive(Debug, Subcommand)]
enum Program {
    #[command(hide = true)]
    Etcd { flags: Vec<String> },
    #[command(hide = true)]
    Apiserver { flags: Vec<String> },
}

pub async fn run(options: Options) -> Result<()> {
    let binary = std::env::current_exe().context("find this binary")?;
    match options.program {
        None => {
            let dir = absolute(&options.dir.map_or_else(|| default_dir(&binary, options.kubernetes_version), Ok)?)?;
            write_programs(&dir, &binary, options.kubernetes_version)?;
            say!("{}", dir.display());
            Ok(())
        }
        Some(Program::Etcd { flags }) => report_data_dir(&flags).await,
        Some(Program::Apiserver { flags }) => {
            let flags = with_store(flags).await?;
            Err(std::process::Command::new(binary).arg("apiserver").args(flags).exec()).context("run the API server")
        }
    }
}

/// Each binary and version has a directory of its own, so that suites on two of them can run at once.
fn default_dir(binary: &Path, version: Option<KubeVersion>) -> Result<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty()).map(PathBuf::from);
    let cache = cache.or_else(|| Some(Path::new(&std::env::var_os("HOME")?).join(".cache")));
    let hash = coracle_api_meta::fnv::hash64(&[binary.as_os_str().as_encoded_bytes()]);
    let suffix = version.map(|version| format!("-{version}")).unwrap_or_default();
    Ok(cache.context("$HOME is not set: pass --dir")?.join(format!("coracle/envtest-{hash:016x}{suffix}")))
}

fn write_programs(dir: &Path, binary: &Path, version: Option<KubeVersion>) -> Result<()> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(dir)
        .with_context(|| format!("create {}", dir.display()))?;
    owners::check(dir)?;
    for path in PROGRAMS.map(|(name, _)| dir.join(name)) {
        coracle_files::check_kind(&path, "a program of `coracle envtest`", |head| head.starts_with(HEADER.as_bytes()))
            .with_context(|| path.display().to_string())?;
    }

    for (name, command) in PROGRAMS {
        let path = dir.join(name);
        let flag = version.filter(|_| name == "kube-apiserver").map(|version| format!(" --emulated-version={version}"));
        let flag = flag.unwrap_or_default();
        let script = format!("{HEADER}exec {} {command}{flag} \"$@\"\n", shell_word(&binary.to_string_lossy()));
        // A file cannot be run while it is open for writing, and another suite may be starting this one.
        if std::fs::read_to_string(&path).is_ok_and(|present| present == script) {
            continue;
        }
        let replace = Replace::new(&path, Durability::Cached).via(dir.join(format!(".{name}.{}", std::process::id())));
        replace.mode(0o755).write(script.as_bytes()).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

/// envtest writes every flag as `--name=value`.
fn value_of<'a>(flags: &'a [String], prefix: &str) -> Option<&'a str> {
    flags.iter().rev().find_map(|flag| flag.strip_prefix(prefix))
}

async fn report_data_dir(flags: &[String]) -> Result<()> {
    // envtest looks in the help for optional flags.
    if flags == ["--help"] {
        say!("Stands in for etcd in envtest. It takes --listen-client-urls=URL and --data-dir=DIR.");
        return Ok(());
    }
    let required = |prefix: &str| value_of(flags, prefix).with_context(|| format!("{prefix}... is required"));
    let data_dir = absolute(Path::new(required("--data-dir=")?))?;
    let origin = url::Origin::of(&url::parse(required("--listen-client-urls=")?)?);

    let listener = tokio::net::TcpListener::bind(address(&origin.to_string())?).await;
    let health = json!({"health": "true", (DATA_DIR_FIELD): data_dir.display().to_string()});
    super::demo::respond_with(listener.with_context(|| format!("listen on {origin}"))?, health.to_string().into()).await
}

/// Adds a data directory to the API server's flags. A suite that brings a real etcd keeps using it.
async fn with_store(mut flags: Vec<String>) -> Result<Vec<String>> {
    const SERVERS: &str = "--etcd-servers=";
    let Some(server) = value_of(&flags, SERVERS) else { return Ok(flags) };
    let (health, _) =
        coracle_http_client::fetch(&format!("{server}/health"), Proxies::default(), HEALTH_BYTES_MAX).await?;
    let health: Value = coracle_json::from_slice(&health).context("read etcd's health")?;

    let parent = match health[DATA_DIR_FIELD].as_str() {
        Some(data_dir) => {
            flags.retain(|flag| !flag.starts_with(SERVERS));
            data_dir
        }
        None => value_of(&flags, "--cert-dir=").context("--cert-dir is required with a real etcd")?,
    };
    let data_dir = format!("--data-dir={parent}/coracle");
    flags.insert(0, data_dir);
    Ok(flags)
}
