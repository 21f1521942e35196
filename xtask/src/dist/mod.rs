//! Release artifacts: a tarball, a Debian package and a container image of the static binary.

mod architecture;
mod image;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use architecture::Architecture;

/// Each shell, its completion file's name, and the directory in which Debian's build of the shell looks for it.
const COMPLETIONS: [(&str, &str, &str); 3] = [
    ("bash", "coracle", "usr/share/bash-completion/completions"),
    ("zsh", "_coracle", "usr/share/zsh/vendor-completions"),
    ("fish", "coracle.fish", "usr/share/fish/vendor_completions.d"),
];

/// Lets ordinary users' commands create user namespaces where AppArmor restricts that, as Ubuntu's profile for Podman does.
const APPARMOR_PROFILE: &str = "abi <abi/4.0>,

profile usr.bin.coracle /usr/bin/coracle flags=(unconfined) {
  userns,
}
";

/// Loads the profile, which AppArmor before 4.0 cannot parse and does not need.
/// After an upgrade, restarts a service that runs the package's binary. Pods keep running.
const POSTINST: &str = r#"#!/bin/sh
set -e
if [ "$1" = configure ] && [ -e /etc/apparmor.d/abi/4.0 ] && [ ! -e /etc/apparmor.d/coracle ]; then
  [ -e /etc/apparmor.d/usr.bin.coracle ] || cp /usr/share/coracle/apparmor /etc/apparmor.d/usr.bin.coracle
  apparmor_parser -r /etc/apparmor.d/usr.bin.coracle || echo "the AppArmor profile is not loaded: see coracle doctor" >&2
fi
if [ "$1" = configure ] && [ -d /run/systemd/system ] && grep -qs '^ExecStart=/usr/bin/coracle ' /etc/systemd/system/coracle.service; then
  systemctl try-restart coracle.service || echo "coracle.service failed to restart: see journalctl -u coracle" >&2
fi
"#;
/// Removes a service that would lose its binary, and the profile unless it was edited.
const PRERM: &str = r#"#!/bin/sh
set -e
if [ "$1" = remove ] && cmp -s /usr/share/coracle/apparmor /etc/apparmor.d/usr.bin.coracle; then
  apparmor_parser -R /etc/apparmor.d/usr.bin.coracle || true
  rm /etc/apparmor.d/usr.bin.coracle
fi
if [ "$1" = remove ] && [ -d /run/systemd/system ] && grep -qs '^ExecStart=/usr/bin/coracle ' /etc/systemd/system/coracle.service; then
  /usr/bin/coracle service uninstall
fi
"#;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Architecture to build for [default: this machine's]. Another one needs its Rust target, a cross compiler and qemu-user.
    #[arg(long)]
    arch: Option<Architecture>,
    /// Cargo's profile to build with.
    #[arg(long, default_value = "dist")]
    profile: String,
    /// Packages this static binary instead of building one.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["arch", "profile"])]
    binary: Option<PathBuf>,
    /// Directory for the artifacts [default: target/dist].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// What the tarball and the package contain.
struct Release {
    version: String,
    /// Debian's and Go's name: `amd64`.
    architecture: &'static str,
    binary: Vec<u8>,
    license: Vec<u8>,
    /// In the order of [`COMPLETIONS`].
    completions: Vec<String>,
    /// File names and contents, compressed with gzip.
    man_pages: Vec<(String, Vec<u8>)>,
}

/// Builds the artifacts and prints their paths.
pub fn run(options: &Options) -> Result<()> {
    let binary =
        std::path::absolute(options.binary.clone().map_or_else(|| build(&options.profile, options.arch), Ok)?)?;
    let release = Release::of(&binary)?;
    let out = std::path::absolute(options.out.clone().unwrap_or_else(|| workspace().join("target/dist")))?;
    fs::create_dir_all(&out).with_context(|| format!("create {}", out.display()))?;
    let staging = tempfile::tempdir_in(&out)?;
    println!("{}", tarball(&release, staging.path(), &out)?.display());
    println!("{}", deb(&release, &staging.path().join("deb"), &out)?.display());
    println!("{}", image::write(&binary, &release.version, release.architecture, &out)?.display());
    Ok(())
}

pub fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // For `.cargo/config.toml`, which makes the binary static.
    command.current_dir(workspace());
    // `cargo run` has described xtask in these. Build scripts that watch them would run again, and with them the long link.
    let describes_xtask = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(describes_xtask)) {
        command.env_remove(name);
    }
    command
}

/// Builds the binary and returns its path.
pub fn build(profile: &str, architecture: Option<Architecture>) -> Result<PathBuf> {
    let messages = build_messages(profile, architecture)?;
    let executable = |line: &str| {
        let message: coracle_json::Value = coracle_json::from_str(line).ok()?;
        message["executable"].as_str().map(PathBuf::from)
    };
    messages.lines().rev().find_map(executable).context("cargo built no executable")
}

/// Builds the binary and returns cargo's messages, one JSON object per line.
pub fn build_messages(profile: &str, architecture: Option<Architecture>) -> Result<String> {
    let mut cargo = cargo();
    cargo.args(["build", "--locked", "--package=coracle", "--message-format=json-render-diagnostics"]);
    cargo.arg(format!("--profile={profile}"));
    if let Some(architecture) = architecture {
        architecture.select(&mut cargo)?;
    }
    output(&mut cargo)
}

impl Release {
    fn of(binary: &Path) -> Result<Self> {
        let mut readelf = Command::new("readelf");
        readelf.env("LC_ALL", "C").args(["--file-header", "--program-headers", "--wide"]).arg(binary);
        let architecture = Architecture::of_binary(&output(&mut readelf)?);
        let architecture = architecture.with_context(|| format!("cannot package {}", binary.display()))?;
        let version = output(architecture.command(binary)?.arg("--version"))?;
        let version = version.trim().strip_prefix("coracle ").context("the binary is not coracle")?.to_owned();
        let completions =
            COMPLETIONS.iter().map(|(shell, ..)| output(architecture.command(binary)?.args(["completion", shell])));
        Ok(Self {
            version,
            architecture: architecture.name(),
            binary: fs::read(binary)?,
            license: fs::read(workspace().join("LICENSE"))?,
            completions: completions.collect::<Result<_>>()?,
            man_pages: man_pages(architecture.command(binary)?)?,
        })
    }
}

fn man_pages(mut coracle: Command) -> Result<Vec<(String, Vec<u8>)>> {
    let dir = tempfile::tempdir()?;
    output(coracle.arg("man-pages").arg(dir.path()))?;
    output(Command::new("gzip").arg("-9nr").arg(dir.path()))?;
    let read = |entry: fs::DirEntry| Ok((entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path())?));
    fs::read_dir(dir.path())?.map(|entry| read(entry?)).collect()
}

fn tarball(release: &Release, staging: &Path, out: &Path) -> Result<PathBuf> {
    let name = format!("coracle-{}-linux-{}", release.version, release.architecture);
    let root = staging.join(&name);
    install(&root, "coracle", &release.binary, 0o755)?;
    install(&root, "LICENSE", &release.license, 0o644)?;
    for ((_, file, _), script) in COMPLETIONS.iter().zip(&release.completions) {
        install(&root, &format!("completions/{file}"), script.as_bytes(), 0o644)?;
    }
    for (file, page) in &release.man_pages {
        install(&root, &format!("man/man1/{file}"), page, 0o644)?;
    }
    let path = out.join(format!("{name}.tar.gz"));
    let mut tar = Command::new("tar");
    output(tar.args(["--owner=0", "--group=0", "--sort=name", "-czf"]).arg(&path).arg("-C").arg(staging).arg(name))?;
    Ok(path)
}

fn deb(release: &Release, root: &Path, out: &Path) -> Result<PathBuf> {
    // In Debian, `~` sorts a pre-release before its release.
    let (version, architecture) = (release.version.replace('-', "~"), release.architecture);
    let control = format!(
        "Package: coracle
Version: {version}
Architecture: {architecture}
Maintainer: The Coracle developers
Installed-Size: {}
Recommends: ca-certificates, passt, uidmap
Suggests: apparmor
Section: admin
Priority: optional
Description: Kubernetes in one binary
 API server, scheduler, controllers, kubelet, container runtime, pod network
 and DNS. Run \"coracle service install\" to start a cluster at boot.
",
        release.binary.len().div_ceil(1024)
    );
    install(root, "DEBIAN/control", control.as_bytes(), 0o644)?;
    install(root, "DEBIAN/postinst", POSTINST.as_bytes(), 0o755)?;
    install(root, "DEBIAN/prerm", PRERM.as_bytes(), 0o755)?;
    install(root, "usr/bin/coracle", &release.binary, 0o755)?;
    install(root, "usr/share/coracle/apparmor", APPARMOR_PROFILE.as_bytes(), 0o644)?;
    install(root, "usr/share/doc/coracle/copyright", &release.license, 0o644)?;
    for ((_, file, dir), script) in COMPLETIONS.iter().zip(&release.completions) {
        install(root, &format!("{dir}/{file}"), script.as_bytes(), 0o644)?;
    }
    for (file, page) in &release.man_pages {
        install(root, &format!("usr/share/man/man1/{file}"), page, 0o644)?;
    }
    let path = out.join(format!("coracle_{version}_{architecture}.deb"));
    // Every release of dpkg reads gzip.
    output(Command::new("dpkg-deb").args(["--root-owner-group", "-Zgzip", "--build"]).arg(root).arg(&path))?;
    Ok(path)
}

/// Writes a file below `root`, with permissions that do not depend on the umask.
fn install(root: &Path, path: &str, contents: &[u8], mode: u32) -> Result<()> {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap_or(root))?;
    fs::write(&path, contents).with_context(|| format!("write {}", path.display()))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
    for dir in path.ancestors().skip(1).take_while(|dir| dir.starts_with(root)) {
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Runs a command and returns its standard output. Fails if the command does.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.stderr(Stdio::inherit()).output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cargo_install_installs_one_binary() {
        let metadata = output(cargo().args(["metadata", "--no-deps", "--offline", "--format-version=1"]));
        let metadata: coracle_json::Value = coracle_json::from_str(&metadata.expect("cargo metadata")).expect("JSON");
        let packages = metadata["packages"].as_array().expect("packages");
        let package = packages.iter().find(|package| package["name"] == "coracle").expect("package coracle");
        let targets = package["targets"].as_array().expect("targets").iter();
        let binaries: Vec<_> = targets.filter(|target| target["kind"][0] == "bin").map(|bin| &bin["name"]).collect();
        assert!(binaries.len() == 1 && binaries[0] == "coracle", "{binaries:?}");
    }

    #[test]
    fn the_build_does_not_inherit_the_description_of_xtask() {
        let command = cargo();
        let removed: Vec<_> = command.get_envs().filter(|(_, value)| value.is_none()).map(|(name, _)| name).collect();
        assert!(removed.contains(&"CARGO_PKG_NAME".as_ref()) && removed.contains(&"CARGO_MANIFEST_DIR".as_ref()));
        assert!(!removed.contains(&"CARGO_HOME".as_ref()));
    }
}
