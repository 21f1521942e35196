//! Release artifacts: a tarball, a Debian package, an RPM and a container image of the static binary.

mod architecture;
mod image;
mod notices;
mod system;
mod training;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use architecture::Architecture;

/// Cargo's profile for the packages.
const PROFILE: &str = "dist";
/// Each shell, and the name of its completion file.
const COMPLETIONS: [(&str, &str); 3] = [("bash", "coracle"), ("zsh", "_coracle"), ("fish", "coracle.fish")];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Architecture to build for [default: this machine's]. Another one needs its Rust target, a cross compiler and qemu-user.
    #[arg(long)]
    arch: Option<Architecture>,
    /// Cargo's profile to build with.
    #[arg(long, default_value = PROFILE)]
    profile: String,
    /// Leaves out the profile-guided optimization, which needs root. So do another architecture and another profile.
    #[arg(long)]
    untrained: bool,
    /// Packages this static binary instead of building one.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["arch", "profile", "untrained"])]
    binary: Option<PathBuf>,
    /// Directory for the artifacts [default: target/dist].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

impl Options {
    /// The training runs containers, which an emulator of one program cannot.
    fn trains(&self) -> bool {
        !self.untrained && self.profile == PROFILE && self.arch.is_none_or(Architecture::is_native)
    }
}

/// What the packages contain.
struct Release {
    version: String,
    architecture: Architecture,
    binary: Vec<u8>,
    license: Vec<u8>,
    /// File names and contents of the licenses and the list of all that is linked.
    notices: Vec<(&'static str, Vec<u8>)>,
    /// In the order of [`COMPLETIONS`].
    completions: Vec<String>,
    /// File names and contents, compressed with gzip.
    man_pages: Vec<(String, Vec<u8>)>,
}

/// Builds the artifacts and prints their paths.
pub fn run(options: &Options) -> Result<()> {
    // Before the long build, which a missing tool would waste.
    let about = notices::program()?;
    let binary = match &options.binary {
        Some(binary) => binary.clone(),
        None if options.trains() => training::build()?,
        None => build(&options.profile, options.arch)?,
    };
    let out = options.out.clone().unwrap_or_else(|| workspace().join("target/dist"));
    package(&std::path::absolute(binary)?, &about, &std::path::absolute(out)?)
}

/// Builds the artifacts of a release for this machine in `out`.
pub fn release(out: PathBuf) -> Result<()> {
    run(&Options { arch: None, profile: PROFILE.to_owned(), untrained: false, binary: None, out: Some(out) })
}

fn package(binary: &Path, about: &Path, out: &Path) -> Result<()> {
    let release = Release::of(binary, about)?;
    fs::create_dir_all(out).with_context(|| format!("create {}", out.display()))?;
    let staging = tempfile::tempdir_in(out)?;

    let texts = [("LICENSE", release.license.clone())].into_iter().chain(release.notices.clone()).collect::<Vec<_>>();
    let mut files = vec![
        tarball(&release, staging.path(), out)?,
        system::deb(&release, &staging.path().join("deb"), out)?,
        image::write(binary, &release.version, release.architecture.name(), &texts, out)?,
    ];
    files.extend(system::rpm(&release, &staging.path().join("rpm"), out)?);

    files.iter().for_each(|file| println!("{}", file.display()));
    write_checksums(files, out)
}

pub fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn cargo() -> Command {
    builder(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// Returns a command for a program that builds the workspace.
pub fn builder(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    // For `.cargo/config.toml`, which makes the binary static.
    command.current_dir(workspace());
    // `cargo run` has described xtask in these. Build scripts that watch them would run again, and with them the long link.
    let describes_xtask = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(describes_xtask)) {
        command.env_remove(name);
    }
    command
}

/// Returns a command that builds the binary and prints cargo's messages.
fn cargo_build(profile: &str) -> Command {
    let mut cargo = cargo();
    cargo.args(["build", "--locked", "--package=coracle", "--message-format=json-render-diagnostics"]);
    cargo.arg(format!("--profile={profile}"));
    cargo
}

/// Returns the path of the binary from cargo's messages.
fn executable_of(messages: &str) -> Result<PathBuf> {
    let executable = |line: &str| {
        let message: coracle_json::Value = coracle_json::from_str(line).ok()?;
        message["executable"].as_str().map(PathBuf::from)
    };
    messages.lines().rev().find_map(executable).context("cargo built no executable")
}

/// Builds the binary without training it, and returns its path.
pub fn build(profile: &str, architecture: Option<Architecture>) -> Result<PathBuf> {
    executable_of(&build_messages(profile, architecture)?)
}

/// Builds the binary and returns cargo's messages, one JSON object per line.
pub fn build_messages(profile: &str, architecture: Option<Architecture>) -> Result<String> {
    let mut cargo = cargo_build(profile);
    if let Some(architecture) = architecture {
        architecture.select(&mut cargo)?;
    }
    output(&mut cargo)
}

/// Returns the version that a binary reports.
pub fn version_of(binary: &Path) -> Result<String> {
    let text = output(Command::new(binary).arg("--version"))?;
    let version = text.trim().strip_prefix("coracle ");
    Ok(version.with_context(|| format!("{} is not Coracle's binary", binary.display()))?.to_owned())
}

/// Returns the commit that a binary names.
pub fn commit_of(binary: &Path) -> Result<String> {
    let text = output(Command::new(binary).arg("version"))?;
    let commit = text.lines().find_map(|line| line.strip_prefix("commit "));
    let commit = commit.filter(|commit| commit.len() >= 8 && commit.bytes().all(|byte| byte.is_ascii_hexdigit()));
    Ok(commit.with_context(|| format!("{} names no commit: build it in a clone", binary.display()))?.to_owned())
}

impl Release {
    fn of(binary: &Path, about: &Path) -> Result<Self> {
        let mut readelf = Command::new("readelf");
        readelf.env("LC_ALL", "C").args(["--file-header", "--program-headers", "--wide"]).arg(binary);
        let architecture = Architecture::of_binary(&output(&mut readelf)?);
        let architecture = architecture.with_context(|| format!("cannot package {}", binary.display()))?;
        let version = output(architecture.command(binary)?.arg("--version"))?;
        let version = version.trim().strip_prefix("coracle ").context("the binary is not coracle")?.to_owned();
        let completions =
            COMPLETIONS.iter().map(|(shell, _)| output(architecture.command(binary)?.args(["completion", shell])));
        Ok(Self {
            notices: notices::collect(about, &version, architecture)?,
            version,
            architecture,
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
    let name = format!("coracle-{}-linux-{}", release.version, release.architecture.name());
    let root = staging.join(&name);
    install(&root, "coracle", &release.binary, 0o755)?;
    install(&root, "LICENSE", &release.license, 0o644)?;
    release.notices.iter().try_for_each(|(file, text)| install(&root, file, text, 0o644))?;
    for ((_, file), script) in COMPLETIONS.iter().zip(&release.completions) {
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

/// Makes `out` a release that the install script can use. Earlier files in it are left out.
fn write_checksums(mut files: Vec<PathBuf>, out: &Path) -> Result<()> {
    let script = out.join("install.sh");
    fs::copy(workspace().join("packaging/install.sh"), &script)?;
    files.push(script);

    let names = files.iter().filter_map(|file| file.file_name());
    Ok(fs::write(out.join("SHA256SUMS"), output(Command::new("sha256sum").args(names).current_dir(out))?)?)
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
    use clap::{Args as _, FromArgMatches as _};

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
    fn trains_the_packages_of_this_machine_unless_told_otherwise() {
        let trains = |arguments: &[&str]| {
            let matches =
                Options::augment_args(clap::Command::new("dist").no_binary_name(true)).get_matches_from(arguments);
            Options::from_arg_matches(&matches).expect("options").trains()
        };
        assert!(trains(&[]));
        assert_ne!(trains(&["--arch=amd64"]), trains(&["--arch=arm64"]));
        assert!(!trains(&["--untrained"]) && !trains(&["--profile=release"]));
    }

    #[test]
    fn the_build_does_not_inherit_the_description_of_xtask() {
        let command = cargo();
        let removed: Vec<_> = command.get_envs().filter(|(_, value)| value.is_none()).map(|(name, _)| name).collect();
        assert!(removed.contains(&"CARGO_PKG_NAME".as_ref()) && removed.contains(&"CARGO_MANIFEST_DIR".as_ref()));
        assert!(!removed.contains(&"CARGO_HOME".as_ref()));
    }
}
