//! Decides which settings of a backup apply to the restored cluster, and what the user is told about the others.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_bootstrap::Source;
use coracle_json::{Value, json};

use crate::config::{keys, paths};
use crate::settings::{Entry, InBackup, Origin, Settings};

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The keys of the configuration file.
    pub restored: BTreeMap<String, Value>,
    /// The place to which no automatic backups may go yet.
    pub spared_place: Option<String>,
    pub notes: Vec<String>,
}

impl Plan {
    /// `given` are the settings of this start, which win. `locate` finds the file that a value of `original` names.
    pub fn new(original: &Settings, given: &Settings, locate: &dyn Fn(&str) -> Option<PathBuf>) -> Result<Self> {
        let copy = |path: &str| locate(path).map(|copy| copy.display().to_string()).ok_or(());
        let mut plan = Self { spared_place: shared_place_for_backups(original, given), ..Self::default() };
        plan.notes.extend(plan.spared_place.iter().map(|place| {
            format!(
                "Automatic backups are off, because the configuration file names the original's place for them: choose \
                 another place there, or start once with --backup-to={place} if this cluster replaces the original"
            )
        }));

        for entry in original.entries() {
            let key = &entry.key;
            let declaration = original.keys().declaration(key);
            let Some(in_backup) = declaration.in_backup() else { continue };
            let texts: Option<Vec<String>> = match original.keys().find_input(key) {
                Some(argument) => entry.texts.iter().map(|text| paths::replace(argument, text, copy).ok()).collect(),
                None => Some(entry.texts.clone()),
            };
            let replacement = given.entry(key);

            if in_backup != InBackup::Restored {
                if replacement.is_none() {
                    let shown = flag(&Entry { texts: texts.unwrap_or_else(|| entry.texts.clone()), ..entry.clone() });
                    let consequence = declaration.protection.as_ref().filter(|it| it.is_lost_without(entry));
                    let consequence = consequence.map(|it| format!(", so {}", it.consequence)).unwrap_or_default();
                    plan.notes.push(format!("Not restored, as a setting of the old machine: {shown}{consequence}"));
                }
                continue;
            }

            // What this start overrides is not stored, or a later start without that flag would bring it back. A file may
            // have other content under the same path.
            let has_path = |argument| entry.texts.iter().any(|text| !paths::find(argument, text).is_empty());
            let is_file = original.keys().find_input(key).is_some_and(has_path);
            let changed = replacement.filter(|it| is_file || it.value != entry.value);
            if let Some(winner) = changed.or_else(|| find_rival(given, key)) {
                plan.notes.push(format!(
                    "{} replaces the original's {}, which is not stored",
                    flag(winner),
                    flag(entry)
                ));
                continue;
            }

            let lacking = || format!("the backup lacks the file of {}: give that flag with a file", flag(entry));
            let texts = texts.with_context(lacking)?;
            let is_list = original.keys().find(key).is_some_and(keys::is_repeatable);
            plan.restored.insert(key.clone(), if is_list { json!(texts) } else { json!(texts.last()) });
        }
        Ok(plan)
    }
}

/// Returns the original's place for backups, if this start has it from a configuration file. A file that both clusters
/// read is no sign that the original is gone.
fn shared_place_for_backups(original: &Settings, given: &Settings) -> Option<String> {
    let entry = given.entry("backup-to")?;
    let [theirs, ours] = [original, given].map(|settings| settings.value("backup-to").to_string());
    let is_shared = !ours.is_empty() && Path::new(&theirs) == Path::new(&ours);
    (is_shared && entry.origin != Origin::Given(Source::CommandLine)).then_some(ours)
}

/// Returns a setting of the cluster that excludes `key`, as one way to authenticate may exclude another.
fn find_rival<'a>(given: &'a Settings, key: &str) -> Option<&'a Entry> {
    let keys = given.keys();
    let is_of_cluster = |entry: &&Entry| keys.declaration(&entry.key).in_backup() == Some(InBackup::Restored);
    given.entries().iter().filter(is_of_cluster).find(|entry| keys.conflict(&entry.key, key))
}

fn flag(entry: &Entry) -> String {
    format!("--{}={}", entry.key, entry.texts.join(",").escape_debug())
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::config::{Kind, Location, resolve};

    fn settings(line: &str, source: &Source) -> Result<Settings> {
        let mut record =
            resolve(Some(Kind::Up), line.split_whitespace().map(str::to_owned).collect(), Location::None)?.record();
        record.settings.iter_mut().for_each(|setting| setting.source = source.clone());
        Ok(Settings::given(&record))
    }

    fn plan(original: &str, given: &str, source: &Source) -> Result<Plan> {
        let locate = |value: &str| (value == "saved").then(|| PathBuf::from("/copy"));
        Plan::new(&settings(original, source)?, &settings(given, source)?, &locate)
    }

    #[test]
    fn protections_come_back_and_the_machines_settings_are_listed() -> Result<()> {
        let original = "--audit-policy-file=saved --profiling=false --backup-to=/mnt --node-ip=192.0.2.1 --node-name=a";
        let plan = plan(original, "--profiling=true", &Source::CommandLine)?;
        assert_eq!(json!(plan.restored), json!({"audit-policy-file": "/copy"}));
        expect![[r"
            --profiling=true replaces the original's --profiling=false, which is not stored
            Not restored, as a setting of the old machine: --backup-to=/mnt, so no automatic backup leaves the data directory
            Not restored, as a setting of the old machine: --node-ip=192.0.2.1"]]
        .assert_eq(&plan.notes.join("\n"));
        Ok(())
    }

    #[test]
    fn a_missing_file_stops_the_restore_and_a_shared_place_for_backups_is_spared() -> Result<()> {
        let file = Source::File("config.yaml:1".to_owned());
        assert!(plan("--audit-policy-file=lost", "", &file).is_err());
        assert!(plan("--audit-policy-file=lost", "--audit-policy-file=new", &file).is_ok());

        for (place, source, is_spared) in
            [("/mnt/", &file, true), ("/other", &file, false), ("/mnt", &Source::CommandLine, false)]
        {
            let plan = plan("--backup-to=/mnt", &format!("--backup-to={place}"), source)?;
            assert_eq!(plan.spared_place.is_some(), is_spared, "{place}");
        }
        Ok(())
    }

    #[test]
    fn a_setting_that_the_start_overrides_is_not_stored() -> Result<()> {
        for (original, given, is_stored) in [
            ("--token-auth-file=saved", "", true),
            ("--token-auth-file=saved", "--token-auth-file=new", false),
            ("--token-auth-file=saved", "--token-auth-file=saved", false),
            ("--anonymous-auth=false", "--anonymous-auth=false", true),
        ] {
            assert_eq!(plan(original, given, &Source::CommandLine)?.restored.len(), usize::from(is_stored), "{given}");
        }
        Ok(())
    }

    #[test]
    fn a_backup_holds_no_key_to_itself() -> Result<()> {
        let names = ["audit-policy-file", "backup-key-file", "encryption-provider-config", "s3-credentials-file"];
        let resolved = resolve(Some(Kind::Up), names.map(|name| format!("--{name}={name}")).into(), Location::None)?;
        assert_eq!(Vec::from_iter(resolved.inputs().into_keys()), ["audit-policy-file"]);
        assert_eq!(resolved.withheld().len(), 3);
        Ok(())
    }

    #[test]
    fn each_path_of_a_value_is_saved_and_leads_to_its_copy() -> Result<()> {
        let line = "--tls-sni-cert-key=a.crt,a.key:a.test,b.test --image-credential-provider-config=providers \
                    --image-credential-provider-bin-dir=bin --registry-config-dir=certs.d --data-dir=data";
        let resolved = resolve(Some(Kind::Up), line.split_whitespace().map(str::to_owned).collect(), Location::None)?;
        assert_eq!(Vec::from_iter(resolved.inputs().into_keys()), ["a.crt", "a.key", "certs.d", "providers"]);

        let notes = plan("--tls-sni-cert-key=saved,saved:a.test,b.test", "", &Source::CommandLine)?.notes;
        assert!(notes.concat().ends_with("--tls-sni-cert-key=/copy,/copy:a.test,b.test"), "{notes:?}");
        Ok(())
    }
}
