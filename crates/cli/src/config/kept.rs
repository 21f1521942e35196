//! The settings of automatic backups, which a start that omits their flags takes from the last one.
//!
//! With the defaults it would write unencrypted backups, to another place, or delete those beyond the default count.

use std::path::PathBuf;

use coracle_bootstrap::{DataDir, RunningFlags, Setting, Source};

use super::{Kind, Resolved};

const KEY: &str = "backup-key-file";
const INTERVAL: &str = "backup-interval";
const TARGET: &str = "backup-to";
/// An interval of zero excludes these.
const STORAGE: [&str; 3] = [TARGET, "backup-keep", "backup-max-size"];

/// Returns whether the next start depends on a setting. One that is removed from a file is meant to end.
pub(super) fn is_kept(setting: &Setting) -> bool {
    let key = setting.key.as_str();
    setting.source == Source::CommandLine && ([KEY, INTERVAL].contains(&key) || STORAGE.contains(&key) || is_s3(key))
}

impl Resolved {
    /// Adds those flags, as if they had been typed. An empty value ends the key or the target.
    pub fn keep_backup_flags(&mut self) {
        let default = || coracle_location::default_data_dir(coracle_instance::is_root());
        let root = self.text("data-dir").map(PathBuf::from).or_else(|| self.text("name").is_none().then(default));
        let last = root.filter(|_| self.kind != Kind::Join).and_then(|root| RunningFlags::last(&DataDir::new(&root)));
        self.keep(last.unwrap_or_default());
    }

    fn keep(&mut self, record: RunningFlags) {
        let mut last = record.settings;
        // Nobody has removed a key from a file that this start does not read, as when `--config` is omitted.
        if record.file.as_deref() != self.location.path() {
            let of_file = last.iter_mut().filter(|it| matches!(it.source, Source::File(_)));
            of_file.for_each(|it| it.source = Source::CommandLine);
        }

        let had_s3 = last.iter().any(|it| it.key == TARGET && it.values.concat().starts_with("s3://"));
        let keeps_s3 = had_s3 && self.text(TARGET).is_none();
        // A start that says where or how many to keep wants backups again.
        let wants_backups = STORAGE.iter().any(|key| self.text(key).is_some_and(|value| !value.is_empty()));
        let has_ended = |it: &Setting| (is_s3(&it.key) && !keeps_s3) || (wants_backups && turns_off(it));
        last.retain(|it| is_kept(it) && self.text(&it.key).is_none() && !has_ended(it));

        let is_off = self.settings.iter().chain(&last).any(turns_off);
        for setting in last {
            // While backups are off these are only recorded, for the start that turns them on again.
            if !(is_off && (STORAGE.contains(&setting.key.as_str()) || is_s3(&setting.key))) {
                self.arguments.insert(0, format!("--{}={}", setting.key, setting.values.concat()));
            }
            self.kept.push(setting.key.clone());
            self.settings.push(setting);
        }

        self.settings.retain(|it| !(is_kept(it) && it.values == [""]));
        // The next start may be in another directory.
        let files = self.settings.iter_mut().filter(|it| is_kept(it) && it.key.ends_with("-file"));
        for value in files.flat_map(|it| &mut it.values) {
            if let Ok(path) = std::path::absolute(&*value) {
                *value = path.display().to_string();
            }
        }
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.settings.iter().find(|it| it.key == key)?.values.last().map(String::as_str)
    }
}

fn is_s3(key: &str) -> bool {
    key.starts_with("s3-")
}

fn turns_off(setting: &Setting) -> bool {
    setting.key == INTERVAL && crate::flags::api::duration(&setting.values.concat()).is_ok_and(|it| it.is_zero())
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
            resolved.keep(last);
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
        second.keep(start("--backup-to=/mnt")?.record());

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
            resolved.keep(last.clone());
            assert_eq!(resolved.arguments.join(" "), expected);
        }
        Ok(())
    }
}
