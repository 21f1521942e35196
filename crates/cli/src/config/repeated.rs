//! Stops a repeated command that would drop a protection only because it omits a flag.

use anyhow::{Result, bail};
use coracle_bootstrap::{DataDir, RunningFlags, Setting, Source};

use super::keys::Keys;
use super::{Resolved, merge, paths};
use crate::commands::up::shell_word;
use crate::settings::{Origin, Repeater, Settings, protections};

const PUBLISH: &str = "publish";

/// Fails with the command that keeps the last start's protections, unless nobody has typed this one.
pub fn check_keeps_protections(data_dir: &DataDir) -> Result<()> {
    let typed = crate::process_list::given_arguments();
    let is_automatic = crate::commands::service::is_supervised()
        || coracle_upgrade::guard::parent_if_guard().is_some()
        || typed.first().is_some_and(|command| command == coracle_local_nodes::COMMAND);
    match (super::current(), RunningFlags::last(data_dir)) {
        (Some(current), Some(last)) if !is_automatic => current.check_against(last, data_dir, &typed),
        _ => Ok(()),
    }
}

impl Resolved {
    fn check_against(&self, mut last: RunningFlags, data_dir: &DataDir, typed: &[String]) -> Result<()> {
        let keys = Keys::of(self.kind);
        make_paths_absolute(&mut last, &keys);
        let [before, now] = [&last, &self.record()]
            .map(|record| Settings::in_effect(record, data_dir).unwrap_or_else(|_| Settings::given(record)));

        let mappings = self.omitted_mappings(&before, &now);
        let mut lost = protections::dropped_by_key(&before, &now);
        lost.retain(|(key, _)| {
            if *key == PUBLISH && !mappings.is_empty() {
                return true;
            }
            let is_omitted = before.entry(key).is_some_and(|entry| match &entry.origin {
                Origin::Given(source) => self.omits(key, source, &last),
                Origin::KubeletFile(_) => now.kubelet_file().is_none() && !self.names(key),
                Origin::LastStart(_) | Origin::Kept(_) => false,
            });
            is_omitted && keys.declaration(key).is_dropped_by_omission()
        });
        if lost.is_empty() {
            return Ok(());
        }

        let reasons: Vec<&str> = lost.iter().map(|(_, sentence)| sentence.as_str()).collect();
        let command: Vec<String> =
            typed.iter().chain(&self.omitted_flags(&last, &keys)).chain(&mappings).map(|word| quote(word)).collect();
        let endings: Vec<String> = lost.iter().map(|(key, _)| ending(key, &now)).collect();
        bail!(
            "this command would drop a protection:\n  {}\nTo keep the last start's settings, run:\n  coracle {}\nTo drop it, add: {}",
            reasons.join("\n  "),
            command.join(" "),
            endings.join(" ")
        )
    }

    /// Returns the flags for the mappings that this command line omits, although it has other mappings.
    fn omitted_mappings(&self, before: &Settings, now: &Settings) -> Vec<String> {
        let is_typed = self.settings.iter().any(|it| it.key == PUBLISH && matches!(it.source, Source::CommandLine));
        if !is_typed || self.ended.iter().any(|ended| ended == PUBLISH) {
            return Vec::new();
        }
        let omitted = protections::omitted_mappings(&before.value(PUBLISH), &now.value(PUBLISH));
        omitted.iter().map(|mapping| format!("--{PUBLISH}={mapping}")).collect()
    }

    fn names(&self, key: &str) -> bool {
        self.ended.iter().any(|ended| ended == key) || self.settings.iter().any(|setting| setting.key == key)
    }

    /// Removing a key from a file that this start reads too is a decision, and no omission.
    fn omits(&self, key: &str, source: &Source, last: &RunningFlags) -> bool {
        let is_read = match source {
            Source::CommandLine => false,
            Source::File(_) => last.file.as_deref() == self.location.path(),
            Source::Kubeadm(_) => self.settings.iter().any(|setting| matches!(setting.source, Source::Kubeadm(_))),
        };
        !is_read && !self.names(key)
    }

    /// Returns all that this command lacks, because a protection may need other flags.
    fn omitted_flags(&self, last: &RunningFlags, keys: &Keys) -> Vec<String> {
        let is_lost = |setting: &&Setting| {
            let lifetime = keys.declaration(&setting.key).lifetime;
            let has_rival = self.settings.iter().any(|given| keys.conflict(&given.key, &setting.key));
            // The data directory is the same, or this record would not have been found.
            let lasts =
                lifetime.store().is_none() && lifetime.is_repeated_by(Repeater::Restart) && setting.key != "data-dir";
            lasts && !has_rival && self.omits(&setting.key, &setting.source, last)
        };
        let omitted: Vec<&Setting> = last.settings.iter().filter(is_lost).collect();

        // A file that this command can name saves listing its keys.
        let is_from_file = |setting: &Setting| matches!(setting.source, Source::File(_));
        let can_name_file = !self.names("config") && self.files.is_empty() && omitted.iter().any(|it| is_from_file(it));
        let file = if can_name_file { last.file.as_deref().filter(|file| file.exists()) } else { None };

        let listed = omitted.into_iter().filter(|setting| file.is_none() || !is_from_file(setting));
        let mut flags: Vec<String> = listed.flat_map(|setting| merge::arguments(keys, setting)).collect();
        flags.extend(file.map(|file| format!("--config={}", file.display())));
        flags
    }
}

/// The last start may have had another working directory.
fn make_paths_absolute(record: &mut RunningFlags, keys: &Keys) {
    for setting in &mut record.settings {
        let Some(argument) = keys.find_input(&setting.key) else { continue };
        for value in &mut setting.values {
            let absolute =
                |path: &str| anyhow::Ok(record.inputs.get(path).map_or(path.to_owned(), |it| it.display().to_string()));
            if let Ok(replaced) = paths::replace(argument, value, absolute) {
                *value = replaced;
            }
        }
    }
}

/// Returns the flag that asks for a setting's default.
fn ending(key: &str, now: &Settings) -> String {
    match now.keys().find(key) {
        Some(argument) if super::keys::is_bool(argument) => format!("--{key}={}", now.value(key)),
        _ => format!("--{key}="),
    }
}

fn quote(word: &str) -> String {
    match word.split_once('=') {
        Some((flag, value)) if flag.starts_with("--") => format!("{flag}={}", shell_word(value)),
        _ => shell_word(word),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::config::{Kind, Location, resolve};

    fn start(kind: Kind, line: &str) -> Resolved {
        resolve(Some(kind), line.split_whitespace().map(str::to_owned).collect(), Location::None).expect("valid flags")
    }

    /// Returns the refusal, or nothing.
    fn repeat(kind: Kind, last: &str, now: &str) -> String {
        let typed: Vec<String> = [kind.name()].into_iter().chain(now.split_whitespace()).map(str::to_owned).collect();
        let data_dir = DataDir::new("/nonexistent".as_ref());
        let checked = start(kind, now).check_against(start(kind, last).record(), &data_dir, &typed);
        checked.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn an_omission_stops_and_prints_the_command_that_keeps_the_protection() {
        let last = "--seccomp-default --oidc-issuer-url https://a.test --oidc-client-id b --upload-certs --network udp";
        expect![[r#"
            this command would drop a protection:
              the last start had --seccomp-default=true, and this one does not: containers get a seccomp profile only if they ask
              the last start had --oidc-issuer-url=https://a.test, and this one does not: this flag configures no issuer
            To keep the last start's settings, run:
              coracle init --stacked-etcd --seccomp-default=true --oidc-issuer-url=https://a.test --oidc-client-id=b
            To drop it, add: --seccomp-default=false --oidc-issuer-url="#]]
        .assert_eq(&repeat(Kind::Init, last, "--stacked-etcd"));
    }

    #[test]
    fn only_an_omission_that_weakens_stops() {
        for (kind, last, now, stops) in [
            (Kind::Join, "--seccomp-default", "", true),
            (Kind::Join, "--seccomp-default", "--seccomp-default=false", false),
            (Kind::Join, "--manual-upgrades", "--manual-upgrades=false", false),
            (Kind::Join, "--max-pods 5", "", false),
            (Kind::Init, "--audit-policy-file /p", "--audit-policy-file=", false),
            (Kind::Init, "--enable-admission-plugins A,B", "--enable-admission-plugins A", false),
            (Kind::Init, "--backup-to /b", "", false),
            (Kind::Up, "--publish=127.0.0.1:8080:80", "", true),
            (Kind::Up, "--publish=[::1]:53:53/udp", "", true),
            (Kind::Up, "--publish=127.0.0.1:8080:80", "-p 8080:80", false),
            (Kind::Up, "--publish=127.0.0.1:8080:80", "-dp127.0.0.1:8080:80", false),
            (Kind::Up, "--publish=127.0.0.1:8080:80", "--publish=", false),
            (Kind::Up, "--publish=8080:80", "", false),
            (Kind::Up, "-p 127.0.0.1:8080:80 -p 127.0.0.1:53:53", "-p 127.0.0.1:53:53", true),
            (Kind::Up, "-p 127.0.0.1:8080:80 -p 127.0.0.1:53:53", "-p 127.0.0.1:53:53 --publish=", false),
            (Kind::Up, "-p 127.0.0.1:8080:80", "-p 127.0.0.1:8081:80/tcp", false),
        ] {
            assert_eq!(!repeat(kind, last, now).is_empty(), stops, "{last}, then {now}");
        }
    }

    #[test]
    fn each_protection_can_be_ended_by_name() {
        let defaults = Settings::given(&start(Kind::Init, "").record());
        let keys = defaults.keys();
        for key in keys.arguments().map(super::super::keys::key_of) {
            if keys.declaration(key).is_dropped_by_omission() {
                let resolved = start(Kind::Init, &ending(key, &defaults));
                assert!(resolved.names(key), "{key}");
                Kind::Init.command().try_get_matches_from(&resolved.arguments).expect(key);
            }
        }
    }

    #[test]
    fn omitting_a_file_stops_and_editing_it_does_not() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("file.yaml");
        let kubelet = "{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, seccompDefault: true}";
        for (key, text) in [("kubelet-config", kubelet), ("config", "seccomp-default: true")] {
            std::fs::write(&path, text)?;
            let flag = format!("--{key}={}", path.display());
            assert!(repeat(Kind::Join, &flag, "").contains(&format!("coracle join {flag}\n")), "{key}");
        }

        let flag = format!("--config={}", path.display());
        let ended = start(Kind::Join, &format!("{flag} --seccomp-default="));
        assert!(ended.for_later_starts(Vec::new(), Repeater::Service).contains(&"--seccomp-default=".to_owned()));

        let last = start(Kind::Join, &flag).record();
        std::fs::write(&path, "max-pods: 5")?;
        start(Kind::Join, &flag).check_against(last, &DataDir::new(dir.path()), &[])
    }
}
