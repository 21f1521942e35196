//! Finds out what a binary is, and who owns the installed one.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use aws_lc_rs::digest;
use coracle_api_meta::KubeVersion;
use coracle_well_known::release::precedence;

use crate::protocol::{Binary, Role};

/// The running binary, even if its file was replaced.
pub(crate) const RUNNING: &str = "/proc/self/exe";
const RUN_TIME_MAX: Duration = Duration::from_secs(60);

/// A file that the administrator offers to the nodes of one architecture.
#[derive(Debug, Clone)]
pub struct Offer {
    pub(crate) path: PathBuf,
    pub(crate) architecture: &'static str,
    pub(crate) binary: Binary,
}

impl Offer {
    /// Reads the files. One must run on this machine. Nodes check that the others are of the same release.
    pub async fn read_all(paths: &[PathBuf]) -> Result<Vec<Self>> {
        let mut offers: Vec<Self> = Vec::new();
        for path in paths {
            let offer = coracle_tasks::blocking(|| Self::read(path)).with_context(|| path.display().to_string())?;
            let is_first = offers.iter().all(|other| other.architecture != offer.architecture);
            ensure!(is_first, "there are two files for {}: give one for each architecture", offer.architecture);
            offers.push(offer);
        }

        let architecture = coracle_host::info::architecture();
        let native = offers.iter().find(|offer| offer.architecture == architecture);
        let path = &native.with_context(|| format!("no file is for {architecture}, this machine's architecture"))?.path;
        let version = release_of(path).await.with_context(|| path.display().to_string())?;
        offers.iter_mut().for_each(|offer| offer.binary.version.clone_from(&version));
        Ok(offers)
    }

    fn read(path: &Path) -> Result<Self> {
        ensure!(path.metadata()?.is_file(), "it is not a file");
        let mut header = Vec::new();
        File::open(path)?.take(20).read_to_end(&mut header)?;
        Ok(Self { architecture: architecture(&header)?, binary: measure(path, "")?, path: std::path::absolute(path)? })
    }
}

/// Source: `e_machine` in elf(5).
fn architecture(header: &[u8]) -> Result<&'static str> {
    match header {
        [0x7f, b'E', b'L', b'F', .., 62, 0] => Ok("amd64"),
        [0x7f, b'E', b'L', b'F', .., 183, 0] => Ok("arm64"),
        _ => bail!("it is not a Linux binary for amd64 or arm64: if it is an archive or a package, unpack it first"),
    }
}

/// Reads a whole file for its digest and size.
pub(crate) fn measure(path: &Path, version: &str) -> Result<Binary> {
    let mut file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    let mut digest = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; 256 << 10];
    while let length @ 1.. = file.read(&mut buffer)? {
        digest.update(&buffer[..length]);
    }

    let sha256 = data_encoding::HEXLOWER.encode(digest.finish().as_ref());
    Ok(Binary { version: version.to_owned(), sha256, bytes: file.metadata()?.len() })
}

/// Returns a text that changes whenever the file does.
pub(crate) fn stamp(path: &Path) -> Option<String> {
    let file = path.metadata().ok()?;
    Some(format!("{}:{}:{}:{}.{}", file.dev(), file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

/// Runs a binary for its release. Fails if a node could not try it.
pub(crate) async fn release_of(path: &Path) -> Result<String> {
    ensure!(path.metadata()?.mode() & 0o111 != 0, "it is not executable: run `chmod +x` on it");
    let is_noexec = rustix::fs::statvfs(path)?.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC);
    ensure!(!is_noexec, "it cannot run in {}, which is mounted with noexec", path.parent().unwrap_or(path).display());
    parse_version(&output(path, &["version"]).await.context("it does not run")?)
}

/// Fails if a binary cannot run a cluster of this Kubernetes version.
pub(crate) async fn check_serves(path: &Path, version: KubeVersion) -> Result<()> {
    let printed = output(path, &["version"]).await?;
    let listed = printed.lines().find_map(|line| line.strip_prefix("serves Kubernetes "));
    ensure!(
        listed.unwrap_or_default().split(", ").any(|served| served == version.to_string()),
        "the binary does not serve Kubernetes {version}, and a cluster's version is never lowered: restore a backup instead"
    );
    Ok(())
}

/// Has a binary read the settings of a node that starts with `arguments`, in this process's environment.
pub(crate) async fn check_settings(path: &Path, arguments: &[String]) -> Result<()> {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).chain(["--dry-run"]).collect();
    output(path, &arguments).await.map(drop)
}

/// Returns the end of what a binary has printed, from its error on. Warnings come before that.
fn last_error(stderr: &str) -> String {
    const LINES_MAX: usize = 4;
    let lines: Vec<&str> = stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let start = lines.iter().rposition(|line| line.starts_with("coracle: ") || line.starts_with("error: "));
    let rest = &lines[start.unwrap_or(lines.len().saturating_sub(LINES_MAX))..];
    match &rest[..rest.len().min(LINES_MAX)] {
        [] => "it printed no error".to_owned(),
        lines => lines.join(" ").trim_start_matches("coracle: ").to_owned(),
    }
}

fn parse_version(output: &str) -> Result<String> {
    let field = |name: &str| output.lines().find_map(|line| line.strip_prefix(name));
    let version = field("coracle ").filter(|version| precedence(version).is_some());
    let (version, format) = version.zip(field("data format ")).context("it is not Coracle")?;
    ensure!(
        format == coracle_bootstrap::FORMAT_VERSION.to_string(),
        "it has the data format {format}, from which a node cannot go back: take a backup, and install it on each machine"
    );
    Ok(version.to_owned())
}

async fn output(path: &Path, arguments: &[&str]) -> Result<String> {
    let mut command = tokio::process::Command::new(path);
    command.arg0("coracle").args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(RUN_TIME_MAX, command.output()).await;
    let output = output.ok().with_context(|| format!("it has not ended within {} s", RUN_TIME_MAX.as_secs()))??;
    ensure!(output.status.success(), "{} ({})", last_error(&String::from_utf8_lossy(&output.stderr)), output.status);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the path from which this process was started, which may be another file by now.
pub(crate) fn installed_path() -> Result<PathBuf> {
    let path = std::env::current_exe().context("find this binary")?;
    let replaced = path.to_str().and_then(|text| text.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(replaced.unwrap_or(path))
}

/// Returns whether this process runs the file at `path`.
pub(crate) fn is_running(path: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    identity(path).is_some_and(|file| identity(Path::new(RUNNING)) == Some(file))
}

/// Returns who may replace the installed binary.
pub(crate) fn role_of(path: &Path) -> Role {
    if is_packaged(path) {
        return Role::Manual(format!("{} belongs to a package: install the new package or image", path.display()));
    }
    match rustix::fs::access(path.parent().unwrap_or(path), rustix::fs::Access::WRITE_OK) {
        Ok(()) => Role::Managed,
        Err(error) => Role::Manual(format!("replace {} and restart Coracle, which gets: {error}", path.display())),
    }
}

/// Goes by the directory, which works for every package manager. Source: Filesystem Hierarchy Standard 3.0, chapter 4.
fn is_packaged(path: &Path) -> bool {
    let dirs =
        ["/usr/bin", "/usr/sbin", "/usr/lib", "/usr/lib64", "/usr/libexec", "/bin", "/sbin", "/nix", "/gnu", "/snap"];
    dirs.iter().any(|dir| path.starts_with(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packages_binary_is_left_to_its_owner() {
        assert!(matches!(role_of(Path::new("/usr/bin/coracle")), Role::Manual(step) if step.contains("package")));
        assert!(!is_packaged(Path::new("/usr/local/bin/coracle")));
    }

    #[test]
    fn another_program_or_data_format_is_rejected() {
        let printed = |format| format!("coracle 0.4.0\nKubernetes v1.36.2\ndata format {format}\n");
        assert_eq!(parse_version(&printed(coracle_bootstrap::FORMAT_VERSION)).expect("valid"), "0.4.0");
        assert!(parse_version(&printed(coracle_bootstrap::FORMAT_VERSION + 1)).is_err());
        assert!(parse_version("git version 2.39.5").is_err());
    }
}
