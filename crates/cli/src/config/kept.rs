//! The key and the target of automatic backups, which a start that omits their flags takes from the last one.

use std::path::PathBuf;

use coracle_bootstrap::{DataDir, RunningFlags, Setting, Source};

use super::{Kind, Resolved};

const KEY: &str = "backup-key-file";
const TARGET: &str = "backup-to";

/// Returns whether the next start depends on a setting. One that is removed from a file is meant to end.
pub(super) fn is_kept(setting: &Setting) -> bool {
    setting.source == Source::CommandLine
        && ([KEY, TARGET].contains(&setting.key.as_str()) || setting.key.starts_with("s3-"))
}

impl Resolved {
    /// Adds those flags, as if they had been typed. An empty value ends one.
    pub fn keep_backup_flags(&mut self) {
        let default = || coracle_location::default_data_dir(coracle_instance::is_root());
        let root = self.text("data-dir").map(PathBuf::from).or_else(|| self.text("name").is_none().then(default));
        let last = root.filter(|_| self.kind != Kind::Join).and_then(|root| RunningFlags::last(&DataDir::new(&root)));
        let last = Vec::from_iter(last.unwrap_or_default().settings.into_iter().filter(is_kept));

        let interval = self.text("backup-interval").and_then(|text| crate::flags::api::duration(text).ok());
        let keeps_target = self.text(TARGET).is_none() && !interval.is_some_and(|it| it.is_zero());
        let had_s3 = last.iter().any(|it| it.key == TARGET && it.values.concat().starts_with("s3://"));
        for setting in last {
            let applies = setting.key == KEY || (keeps_target && (setting.key == TARGET || had_s3));
            if applies && self.text(&setting.key).is_none() {
                let flag = format!("--{}={}", setting.key, setting.values.concat());
                self.arguments.insert(0, flag);
                self.settings.push(setting);
            }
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
