//! Installing, updating and removing the service.

use std::fs;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_backup::S3Options;
use coracle_bootstrap::DataDir;
use coracle_files::{Durability, Replace};

use super::systemd::{self, systemctl};
use super::{UNIT, replaced, running, unit};
use crate::commands::up::Options;
use crate::settings::Repeater;

const UNIT_FILE: &str = "/etc/systemd/system/coracle.service";
/// A binary elsewhere may be rebuilt, unmounted or writable by its user, so the service runs a copy.
const SYSTEM_DIRS: [&str; 7] =
    ["/usr/local/bin", "/usr/local/sbin", "/usr/bin", "/usr/sbin", "/bin", "/sbin", "/opt/bin"];
const BINARY_COPY: &str = "/usr/local/bin/coracle";
const PROXY_VARIABLES: [&str; 3] = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];
const PATH_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];

/// The contents of the service's files.
struct Files {
    unit: String,
    environment: String,
}

impl Files {
    /// Returns `None` if the service is not installed.
    fn read() -> Result<Option<Self>> {
        let read = |path: &str| ignore_missing(fs::read_to_string(path)).with_context(|| format!("read {path}"));
        coracle_files::check_kind(Path::new(UNIT_FILE), "a unit that runs Coracle", |head| {
            String::from_utf8_lossy(head).contains("coracle")
        })
        .context(UNIT_FILE)?;
        let environment = read(unit::ENVIRONMENT_FILE)?.unwrap_or_default();
        Ok(read(UNIT_FILE)?.map(|unit| Self { unit, environment }))
    }

    /// Writes the files and (re)starts the service; returns when it is ready.
    fn activate(&self) -> Result<()> {
        replace(Path::new(unit::ENVIRONMENT_FILE), self.environment.as_bytes(), 0o600)?;
        replace(Path::new(UNIT_FILE), self.unit.as_bytes(), 0o644)?;
        // This also reloads systemd's configuration.
        systemctl(&["enable", UNIT])?;
        systemctl(&["restart", UNIT])
    }
}

/// Installs or updates the service of a control plane, which runs `up` or `init`.
pub async fn install_cluster(subcommand: &str, options: &Options, flags: Vec<String>) -> Result<()> {
    ensure!(
        !options.accept_data_loss,
        "--accept-data-loss must not apply to every start: run `coracle up --accept-data-loss` once instead"
    );
    ensure!(
        options.backups.from.is_none(),
        "--from must not apply to every start: run `coracle up --from` once, stop it, and omit the flag here"
    );
    options.check()?;
    systemd::check_available()?;
    let data_dir = options.data_dir()?;
    options.preflight(&data_dir)?;
    crate::config::compare_with_last_start(&data_dir);
    let kubeconfigs = options.kubeconfigs.targets()?;
    let mut flags = crate::config::for_later_starts(flags, Repeater::Service);
    flags.extend((subcommand == "init").then(|| "--foreground".to_owned()));
    flags.extend(options.kubeconfigs.flags_from_environment()?);
    let verb = activate(subcommand, &flags, &data_dir, options.backups.uses_s3(), options.has_node()).await?;
    say!("{verb} {UNIT}. The cluster in {} is ready and starts at boot.", data_dir.root().display());
    let written = coracle_bootstrap::recorded_kubeconfigs(&data_dir)?;
    for target in &kubeconfigs {
        if written.iter().any(|file| file.path == target.path)
            && let Ok(name) = coracle_bootstrap::context_name(target, data_dir.root())
        {
            say!("The context `{name}` is in {}.", target.path.display());
        } else {
            say!("The context could not be written to {}; the log says why.", target.path.display());
        }
    }
    say!("Log: journalctl -u coracle");
    Ok(())
}

/// Makes the service run a subcommand, unless it does so already. If it does not start, the previous configuration is
/// restored. Returns the verb that describes the change. AWS's variables are stored only with `uses_s3`.
pub async fn activate(
    subcommand: &str,
    flags: &[String],
    data_dir: &DataDir,
    uses_s3: bool,
    has_node: bool,
) -> Result<&'static str> {
    let files = Files {
        unit: unit::unit(&binary_path()?, subcommand, flags, data_dir.root())?,
        environment: environment(uses_s3, |name| std::env::var(name).ok())?,
    };
    let previous = Files::read()?;
    if let Some(previous) = &previous {
        let is_same = previous.environment == files.environment
            && replaced::has_same_effect(&previous.unit, &files.unit, crate::config::is_kept);
        let is_current = is_same && running::is_current(data_dir, &binary_path()?);
        if is_current && (!has_node || running::is_registered(data_dir).await?) {
            systemctl(&["enable", UNIT])?;
            return Ok("Nothing has changed in");
        }

        let names_data_dir = flags.iter().any(|flag| flag.starts_with("--data-dir="));
        if !names_data_dir && !crate::config::is_from_file("data-dir") {
            replaced::check_same_data_dir(&previous.unit, &files.unit)?;
        }

        let mut dropped = replaced::dropped_flags(&previous.unit, &files.unit);
        dropped.retain(|flag| !crate::config::is_from_file(flag.trim_start_matches('-')));
        dropped.extend(replaced::dropped_variables(&previous.environment, &files.environment));
        for setting in dropped {
            complain!("coracle: warning: the installed service has {setting}, which this command omits and removes");
        }
    }

    install_binary()?;
    let cursor = systemd::journal_cursor();
    if let Err(error) = files.activate() {
        let journal = systemd::journal_since(cursor.as_deref());
        let cause = if journal.is_empty() { format!("{error:#}") } else { journal };
        bail!("{UNIT} failed to start:\n{cause}\n{}", roll_back(previous.as_ref()));
    }
    Ok(if previous.is_some() { "Updated" } else { "Installed" })
}

/// Stops and removes the service.
pub fn uninstall() -> Result<()> {
    systemd::check_available()?;
    if Files::read()?.is_none() {
        say!("{UNIT} is not installed.");
        return Ok(());
    }
    remove()?;
    say!("Removed {UNIT}. Pods keep running and the data stays: `coracle reset` removes both.");
    Ok(())
}

/// Undoes a failed installation and returns a sentence about the result.
fn roll_back(previous: Option<&Files>) -> String {
    let result = match previous {
        Some(files) => files.activate().map(|()| "The service runs with its previous configuration."),
        None => remove().map(|()| "The service was not installed."),
    };
    result.map_or_else(|error| format!("Restoring the previous state failed too: {error:#}"), str::to_owned)
}

fn remove() -> Result<()> {
    systemctl(&["disable", "--now", UNIT])?;
    for path in [UNIT_FILE, unit::ENVIRONMENT_FILE] {
        ignore_missing(fs::remove_file(path)).with_context(|| format!("remove {path}"))?;
    }
    // Fails unless the unit is in the failed state.
    let _ = systemctl(&["reset-failed", UNIT]);
    systemctl(&["daemon-reload"])
}

/// Returns the binary that a unit runs.
fn binary_path() -> Result<PathBuf> {
    let current = std::env::current_exe().context("find this binary")?;
    Ok(if is_system_binary(&current) { current } else { PathBuf::from(BINARY_COPY) })
}

/// Copies this binary to [`binary_path`] unless it is there, and returns that path.
pub(super) fn install_binary() -> Result<PathBuf> {
    let current = std::env::current_exe().context("find this binary")?;
    let binary = binary_path()?;
    if binary != current {
        replace(&binary, fs::File::open("/proc/self/exe").context("open this binary")?, 0o755)?;
        say!("Copied {} to {BINARY_COPY}.", current.display());
    }
    Ok(binary)
}

fn is_system_binary(path: &Path) -> bool {
    let in_system_dir = SYSTEM_DIRS.iter().any(|dir| path.parent() == Some(Path::new(dir)));
    in_system_dir && fs::metadata(path).is_ok_and(|metadata| metadata.uid() == 0)
}

/// Renders the variables of this process that affect image pulls and backups.
fn environment(uses_s3: bool, variable: impl Fn(&str) -> Option<String>) -> Result<String> {
    let lookup = |name: String| variable(&name).filter(|value| !value.is_empty()).map(|value| (name, value));
    let proxies = PROXY_VARIABLES.iter().flat_map(|name| [(*name).to_owned(), name.to_ascii_lowercase()]);
    let of_s3 = S3Options::VARIABLES.into_iter().filter(|_| uses_s3).map(str::to_owned);
    let mut variables: Vec<(String, String)> = proxies.chain(of_s3).filter_map(lookup).collect();

    let files = PATH_VARIABLES.into_iter().chain(S3Options::FILE_VARIABLES.into_iter().filter(|_| uses_s3));
    for (name, paths) in files.map(str::to_owned).filter_map(lookup) {
        let paths =
            paths.split(':').map(|path| Ok(crate::flags::values::absolute(Path::new(path))?.display().to_string()));
        variables.push((name, paths.collect::<Result<Vec<_>>>()?.join(":")));
    }

    // Its empty value has a meaning.
    let name = crate::flags::kubeconfigs::ADMIN_CONF_VARIABLE;
    if let Some(path) = variable(name) {
        let absolute = std::path::absolute(&path).map_or(path, |path| path.display().to_string());
        variables.push((name.to_owned(), absolute));
    }
    unit::environment(&variables)
}

/// Replaces a file atomically, which also works for a running binary.
pub(super) fn replace(path: &Path, mut contents: impl Read, mode: u32) -> Result<()> {
    let mut write = || {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        Replace::new(path, Durability::Whole).mode(mode).write_with(|mut file| {
            std::io::copy(&mut contents, &mut file)?;
            // Regardless of the umask.
            file.set_permissions(fs::Permissions::from_mode(mode))
        })
    };
    write().map(drop).with_context(|| format!("write {}", path.display()))
}

fn ignore_missing<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_of_aws_are_stored_only_for_backups_to_s3() -> Result<()> {
        let variable = |name: &str| ["AWS_REGION", "AWS_CA_BUNDLE"].contains(&name).then(|| "/x".to_owned());
        assert_eq!(environment(true, variable)?, "AWS_REGION=\"/x\"\nAWS_CA_BUNDLE=\"/x\"\n");
        assert_eq!(environment(false, variable)?, "");
        Ok(())
    }
}
