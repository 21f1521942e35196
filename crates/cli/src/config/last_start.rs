//! Completes a command line with what [`Settings::resolve`] takes from the last start.

use std::path::PathBuf;

use coracle_bootstrap::{DataDir, RunningFlags, Setting, Source};

use super::keys::{Keys, key_of};
use super::{Kind, Resolved, merge};
use crate::settings::{Carry, Origin, Settings, Store, Stored};

impl Resolved {
    /// Adds the settings that `flags.json` keeps. They reach the flags' parsers as the keys of a file do.
    pub fn continue_last_start(&mut self) {
        self.continue_from(self.data_dir().and_then(|data_dir| RunningFlags::last(&data_dir)));
    }

    /// Returns `None` for a named cluster. The `up` that it runs gets its own data directory.
    pub(super) fn data_dir(&self) -> Option<DataDir> {
        if self.arguments.iter().any(|flag| flag == "--name" || flag.starts_with("--name=")) {
            return None;
        }
        let given = self.settings.iter().find(|it| it.key == "data-dir").and_then(|it| it.values.last());
        let default = || coracle_location::default_data_dir(coracle_instance::is_root());
        Some(DataDir::new(&given.map_or_else(default, PathBuf::from)))
    }

    fn continue_from(&mut self, last_start: Option<RunningFlags>) {
        let stored = Stored { last_start, ..Stored::default() };
        let settings = Settings::resolve(&self.record(), &[], &stored);
        let keys = settings.keys();
        for entry in settings.entries() {
            let Origin::LastStart(carry) = entry.origin else { continue };
            let setting = Setting { key: entry.key.clone(), values: entry.texts.clone(), source: Source::CommandLine };
            if carry == Carry::Use {
                self.arguments.splice(..0, merge::arguments(keys, &setting));
            }
            self.kept.push(entry.key.clone());
            self.settings.push(setting);
        }

        // An empty value ends a setting.
        self.settings.retain(|it| !(is_kept(keys, it) && it.values == [""]));
        // The next start may be in another directory.
        let files = self.settings.iter_mut().filter(|it| is_kept(keys, it) && keys.is_input_file(&it.key));
        for value in files.flat_map(|it| &mut it.values) {
            if let Ok(path) = std::path::absolute(&*value) {
                *value = path.display().to_string();
            }
        }

        let Some(last) = &stored.last_start else { return };
        let values = |all: &[Setting], key: &str| all.iter().find(|it| it.key == key).map(|it| it.values.clone());
        let recorded = keys.arguments().map(key_of).filter(|key| is_kept_in_record(keys, key));
        let unchanged = recorded.filter(|key| values(&self.settings, key) == values(&last.settings, key));
        self.unchanged = unchanged.map(str::to_owned).collect();
    }
}

/// Returns whether the next start depends on a record, which must then survive a power failure.
pub(super) fn is_needed_by_next_start(record: &RunningFlags) -> bool {
    let keys = Keys::of(Kind::named(&record.command));
    record.settings.iter().any(|setting| is_kept(&keys, setting))
}

fn is_kept(keys: &Keys, setting: &Setting) -> bool {
    setting.source == Source::CommandLine && is_kept_in_record(keys, &setting.key)
}

fn is_kept_in_record(keys: &Keys, key: &str) -> bool {
    matches!(keys.declaration(key).lifetime.store(), Some(Store::LastStart(_)))
}

#[cfg(test)]
mod tests {
    use coracle_bootstrap::{RunningFlags, Setting, Source};
    use expect_test::expect;

    use crate::config::{Kind, Location, resolve};

    #[test]
    fn each_start_continues_the_backups_of_the_last() -> anyhow::Result<()> {
        let mut last = RunningFlags::default();
        let mut starts = String::new();
        for line in [
            "--backup-key-file=/key --backup-to=s3://b --s3-region=r --backup-keep=99 --max-pods=9",
            "--backup-max-size=5000 --backup-interval=1m",
            "",
            "--backup-interval=0s",
            "",
            "--backup-keep=50",
            "--backup-to=/mnt --backup-key-file=",
            "--backup-to=",
            "",
        ] {
            let flags = line.split_whitespace().map(str::to_owned).collect();
            let mut resolved = resolve(Some(Kind::Up), flags, Location::None)?;
            resolved.continue_from(Some(last));
            Kind::Up.command().try_get_matches_from(&resolved.arguments)?;

            last = resolved.record();
            resolved.arguments.sort();
            starts += &(resolved.arguments.join(" ").replace("--backup-", "") + "\n");
        }
        expect![[r"
            keep=99 key-file=/key to=s3://b --max-pods=9 --s3-region=r
            interval=1m keep=99 key-file=/key max-size=5000 to=s3://b --s3-region=r
            interval=1m keep=99 key-file=/key max-size=5000 to=s3://b --s3-region=r
            interval=0s key-file=/key
            interval=0s key-file=/key
            keep=50 key-file=/key max-size=5000 to=s3://b --s3-region=r
            keep=50 key-file= max-size=5000 to=/mnt
            keep=50 max-size=5000 to=
            keep=50 max-size=5000
        "]]
        .assert_eq(&starts);
        Ok(())
    }

    #[test]
    fn a_kept_setting_is_shown_as_such() -> anyhow::Result<()> {
        let start = |flag: &str| resolve(Some(Kind::Up), vec![flag.to_owned()], Location::None);
        let mut second = start("--backup-keep=9")?;
        second.continue_from(Some(start("--backup-to=/mnt")?.record()));

        let data_dir = coracle_bootstrap::DataDir::new(std::path::Path::new("/nonexistent"));
        let shown = crate::config::show::render(&second.record(), &data_dir, false)?;
        let origin = |key: &str| shown.lines().find(|line| line.starts_with(key))?.split("# ").nth(1);
        assert_eq!(["backup-keep", "backup-to"].map(origin), [Some("command line"), Some("kept from the last start")]);
        Ok(())
    }

    #[test]
    fn a_key_of_a_file_ends_only_when_that_file_is_read_without_it() -> anyhow::Result<()> {
        let path = std::path::PathBuf::from("/nonexistent/config.yaml");
        let settings = ["backup-key-file", "audit-log-path"].map(|key| Setting {
            key: key.to_owned(),
            values: vec!["/file".to_owned()],
            source: Source::File("config.yaml:1".to_owned()),
        });
        let last = RunningFlags { file: Some(path.clone()), settings: settings.into(), ..RunningFlags::default() };

        for (location, expected) in [(Location::None, "--backup-key-file=/file"), (Location::Default(path), "")] {
            let mut resolved = resolve(Some(Kind::Up), Vec::new(), location)?;
            resolved.continue_from(Some(last.clone()));
            assert_eq!(resolved.arguments.join(" "), expected);
        }
        Ok(())
    }
}
