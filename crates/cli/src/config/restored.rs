//! The settings that `--from` has brought back. They are a configuration file in the data directory, which each start
//! reads below its own flags and files. So a later start or a service keeps the protections without repeating them.

mod plan;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use coracle_backup::{SavedStart, Schedule};
use coracle_bootstrap::{DataDir, RunningFlags, Setting, Source};

use self::plan::Plan;
use super::keys::Keys;
use super::{RESTORED, Resolved, file, merge, paths};
use crate::commands::components::{Sources, read_agent_kubelet_config};
use crate::flags::agent_kubelet::{name_of, own_name};
use crate::settings::{InBackup, Settings, Stored};

const DIR: &str = "restored-settings";
const FILE: &str = "config.yaml";
const HEADER: &str =
    "# Restored from a backup. Each start reads this file. Flags and your configuration file override it.\n";

impl Resolved {
    /// Adds the restored settings of the data directory, if it has any.
    pub fn add_restored(&mut self) -> Result<()> {
        self.data_dir().map_or(Ok(()), |data_dir| self.add_restored_of(&data_dir).map(drop))
    }

    /// Returns whether a file was read.
    fn add_restored_of(&mut self, data_dir: &DataDir) -> Result<bool> {
        let path = std::path::absolute(data_dir.root().join(DIR).join(FILE))?;
        // The start itself reports a data directory that it cannot enter.
        if self.files.contains(&path) || !path.parent().is_some_and(Path::exists) {
            return Ok(false);
        }
        let Some(text) = file::read(&path)? else { return Ok(false) };
        let mut content = file::parse(&text, &path)?;
        // Restored settings become flags, which would override the user's `--kubelet-config`.
        let overridden = Vec::from_iter(self.kubelet_flags().iter().map(|flag| own_name(name_of(flag))));
        content.settings.retain(|setting| !overridden.contains(&setting.key));
        let ended = content.settings.extract_if(.., |setting| self.ended.contains(&setting.key));
        self.ended_in_file.extend(ended.map(|setting| setting.key));
        self.warnings.extend(content.warnings);

        let keys = Keys::of(self.kind);
        let given = self.settings.len();
        merge::add_layer(self.kind, &keys, &mut self.settings, content.settings, &mut self.warnings);
        self.arguments.splice(..0, self.settings[given..].iter().flat_map(|setting| merge::arguments(&keys, setting)));
        self.files.push(path);
        Ok(true)
    }

    /// Returns the flags that stand for `--kubelet-config` and its drop-ins. The start itself reports an invalid file.
    fn kubelet_flags(&self) -> Vec<String> {
        let path_of = |key: &str| self.settings.iter().find(|it| it.key == key)?.values.last().map(PathBuf::from);
        let sources = Sources { file: path_of("kubelet-config"), drop_ins: path_of("kubelet-config-dir") };
        if sources.main().is_none() {
            return Vec::new();
        }
        read_agent_kubelet_config(&sources).map(|line| line.arguments).unwrap_or_default()
    }

    /// Returns the files that a backup is to hold, by their paths as the settings have them.
    pub(super) fn inputs(&self) -> BTreeMap<String, PathBuf> {
        self.files_of(&[InBackup::Restored, InBackup::Listed])
    }

    /// Returns the files that no backup may hold.
    pub(super) fn withheld(&self) -> Vec<PathBuf> {
        self.files_of(&[InBackup::Withheld]).into_values().collect()
    }

    fn files_of(&self, choices: &[InBackup]) -> BTreeMap<String, PathBuf> {
        let keys = Keys::of(self.kind);
        let is_chosen = |key: &str| keys.declaration(key).in_backup().is_some_and(|it| choices.contains(&it));

        let mut inputs = BTreeMap::new();
        for setting in self.settings.iter().filter(|it| is_chosen(&it.key)) {
            let Some(argument) = keys.find_input(&setting.key) else { continue };
            let named = setting.values.iter().flat_map(|value| paths::find(argument, value));
            inputs.extend(named.filter_map(|path| Some((path.to_owned(), std::path::absolute(path).ok()?))));
        }
        inputs
    }
}

/// Writes the settings of a backup into a locked data directory. Returns what the user must know.
pub fn write(start: Option<&SavedStart>, data_dir: &DataDir) -> Result<Vec<String>> {
    let Some(start) = start else {
        let note = "This backup holds no settings of the original's last start: give its protections, such as --admission-control-config-file, again";
        return Ok(vec![note.to_owned()]);
    };
    let dir = data_dir.root().join(DIR);
    start.unpack(&dir)?;

    // This machine may have a file that the backup lacks.
    let locate = |value: &str| {
        start
            .copy_of(value, &dir)
            .or_else(|| Some(PathBuf::from(value)).filter(|path| path.is_absolute() && path.exists()))
    };
    let original = original_settings(start, &locate)?;
    let kubelet_flags = super::current().map(Resolved::kubelet_flags).unwrap_or_default();
    let mut plan = Plan::new(&original, &super::settings_with(&kubelet_flags, &Stored::default()), &locate)?;
    let unknown = start.settings.keys().filter(|key| original.keys().find(key).is_none());
    plan.notes
        .extend(unknown.map(|key| format!("Not restored: --{}, which this release does not have", key.escape_debug())));

    plan.spared_place.iter().try_for_each(|place| Schedule::spare(place, data_dir))?;
    if !plan.restored.is_empty() {
        let path = dir.join(FILE);
        let lines = plan.restored.iter().map(|(key, value)| format!("{key}: {value}\n"));
        SavedStart::write_new(&path, format!("{HEADER}{}", String::from_iter(lines)).as_bytes())?;
        let keys = Vec::from_iter(plan.restored.into_keys()).join(", ");
        plan.notes
            .insert(0, format!("These settings are restored in {}, for this and later starts: {keys}", path.display()));
    }
    Ok(plan.notes)
}

/// Adds what [`write()`] has written to the settings of this process. Returns the new command line, if there is one.
pub fn adopt(data_dir: &DataDir) -> Result<Option<Vec<String>>> {
    let mut resolved = super::current().context("this command has no settings")?.clone();
    resolved.warnings.clear();
    if !resolved.add_restored_of(data_dir)? {
        return Ok(None);
    }
    resolved.warnings.iter().for_each(|warning| complain!("coracle: warning: {warning}"));

    let resolved = RESTORED.get_or_init(|| resolved);
    Ok(Some([&["coracle", resolved.kind.name()].map(str::to_owned), resolved.arguments.as_slice()].concat()))
}

/// Includes the fields of the original's `--kubelet-config`, which mixes protections with settings of its machine.
fn original_settings(start: &SavedStart, locate: &dyn Fn(&str) -> Option<PathBuf>) -> Result<Settings> {
    let [file, drop_ins] = ["kubelet-config", "kubelet-config-dir"].map(|key| locate(start.settings.get(key)?.last()?));
    let mut kubelet_flags = Vec::new();
    if file.is_some() || drop_ins.is_some() {
        let read = read_agent_kubelet_config(&Sources { file, drop_ins });
        match read {
            Ok(line) => kubelet_flags = line.arguments,
            Err(reason) if super::settings().entry("kubelet-config").is_none() => {
                return Err(anyhow!("the original's --kubelet-config: {reason}: give that flag with another file"));
            }
            Err(_) => {}
        }
    }

    let settings =
        start.settings.clone().into_iter().map(|(key, values)| Setting { key, values, source: Source::CommandLine });
    let record =
        RunningFlags { command: start.command.clone(), settings: settings.collect(), ..RunningFlags::default() };
    Ok(Settings::resolve(&record, &kubelet_flags, &Stored::default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Kind, Location, resolve};

    #[test]
    fn the_users_kubelet_config_overrides_restored_settings() -> Result<()> {
        let dir = tempfile::tempdir()?;
        SavedStart::write_new(&dir.path().join(DIR).join(FILE), b"pod-max-pids: 500\nseccomp-default: true\n")?;
        let own = dir.path().join("kubelet.yaml");
        let text = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\npodPidsLimit: 100\n";
        std::fs::write(&own, text)?;

        let flags = vec![format!("--kubelet-config={}", own.display())];
        let mut resolved = resolve(Some(Kind::Up), flags, Location::None)?;
        resolved.add_restored_of(&DataDir::new(dir.path()))?;
        let has = |key: &str| resolved.arguments.iter().any(|flag| name_of(flag) == key);
        assert!(has("seccomp-default") && !has("pod-max-pids"), "{:?}", resolved.arguments);
        Ok(())
    }
}
