//! The preferences in `kuberc` that protect a user: which credential plugins may run, and the defaults of flags.
//! Source: `k8s.io/kubectl/pkg/kuberc`.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Command;
use coracle_api_keys::{Case, KUBERC};
use coracle_api_meta::{ObjectExt as _, Value, yaml};

use crate::line::{Line, flag};

#[derive(Debug, Default)]
pub struct Preferences {
    document: Value,
    unknown_keys: BTreeSet<String>,
}

impl Preferences {
    /// Reads `$KUBERC`, or else `~/.kube/kuberc` if it exists.
    pub fn load() -> Result<Self> {
        let Some(path) = path() else { return Ok(Self::default()) };
        let read = || Self::parse(&coracle_api_meta::text::decode(std::fs::read(&path)?)?);
        read().with_context(|| format!("kuberc {}", path.display()))
    }

    /// Of several documents, the first of the current version counts.
    pub fn parse(text: &str) -> Result<Self> {
        let documents = yaml::all(text)?.into_iter().filter(|document| !document.is_null());
        let chosen = documents.min_by_key(|document| document.api_version() != "kubectl.config.k8s.io/v1beta1");
        let Some(mut document) = chosen else { return Ok(Self::default()) };
        ensure!(document.kind() == "Preference", "its kind must be Preference");

        let unknown_keys = KUBERC.check(&mut document, Case::Exact)?;
        Ok(Self { document, unknown_keys })
    }

    /// Adds the default of each flag that the line lacks, and warns of unknown keys.
    pub fn apply(&self, root: &Command, line: &mut Line) -> Result<()> {
        self.unknown_keys.iter().for_each(|key| eprintln!("Warning: the key {key} in kuberc has no effect"));

        let name = line.path.join(" ");
        let verb = line.path.iter().fold(root, |verb, word| verb.find_subcommand(word).unwrap_or(verb));
        // The subcommands of `create` inherit flags such as `--dry-run`.
        let parent = line.path.first().and_then(|word| root.find_subcommand(word)).unwrap_or(verb);
        let entries = self.document["defaults"].as_array().into_iter().flatten();
        let own = entries.filter(|entry| entry.str_at(&["command"]) == name);
        for option in own.flat_map(|entry| entry["options"].as_array().into_iter().flatten()) {
            let value = option["default"].as_str().context("kuberc: put each default in quotes")?;
            let long = format!("--{}", option.str_at(&["name"]));
            let (command, words) = match [verb, parent].into_iter().find(|command| flag(command, &long).is_some()) {
                Some(command) => (command, &mut line.own),
                None => (root, &mut line.globals),
            };

            let id_of = |word: &str| flag(command, word).map(|(argument, _)| argument.get_id());
            let id = id_of(&long).with_context(|| {
                format!("kuberc: `{name}` has no flag {long}: remove that default, or set KUBERC=off")
            })?;
            if !words.iter().take_while(|word| *word != "--").any(|word| id_of(word) == Some(id)) {
                words.insert(0, format!("{long}={value}"));
            }
        }
        Ok(())
    }

    /// Fails unless the policy lets this credential plugin run.
    pub fn check_plugin(&self, program: &Path) -> Result<()> {
        let policy = &self.document["credentialPluginPolicy"];
        let allowlist = &self.document["credentialPluginAllowlist"];
        match if policy.is_null() { Some("") } else { policy.as_str() } {
            Some("" | "AllowAll") => {
                ensure!(
                    allowlist.is_null(),
                    "kuberc: credentialPluginAllowlist needs the credentialPluginPolicy Allowlist"
                );
            }
            Some("DenyAll") => bail!("plugin {program:?} not allowed: policy set to \"DenyAll\" in kuberc"),
            Some("Allowlist") => {
                let entries = allowlist.as_array().into_iter().flatten();
                let mut names = entries.filter_map(|entry| entry["command"].as_str().or(entry["name"].as_str()));
                ensure!(
                    names.any(|name| locate(Path::new(name)) == locate(program)),
                    "{program:?} is not permitted by the credential plugin allowlist in kuberc"
                );
            }
            _ => bail!("kuberc: credentialPluginPolicy must be AllowAll, DenyAll or Allowlist"),
        }
        Ok(())
    }
}

fn path() -> Option<PathBuf> {
    if std::env::var("KUBECTL_KUBERC").is_ok_and(|value| value.eq_ignore_ascii_case("false")) {
        return None;
    }
    match std::env::var_os("KUBERC").filter(|path| !path.is_empty()) {
        Some(path) if path == "off" => None,
        Some(path) => Some(path.into()),
        None => Some(Path::new(&std::env::var_os("HOME")?).join(".kube/kuberc")).filter(|path| path.exists()),
    }
}

/// Looks a name without a slash up in `$PATH`.
fn locate(program: &Path) -> PathBuf {
    if program.components().count() > 1 {
        return program.to_owned();
    }
    let is_program =
        |path: &PathBuf| path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&dirs).map(|dir| dir.join(program)).find(is_program).unwrap_or_else(|| program.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_policy_decides_which_plugin_runs() -> Result<()> {
        for (keys, is_allowed) in [
            ("", true),
            ("credentialPluginPolicy: DenyAll", false),
            ("credentialPluginPolicy: denyall", false),
            ("credentialPluginPolicy: Allowlist", false),
            ("credentialPluginAllowlist: [{command: other}]", false),
            ("credentialPluginPolicy: Allowlist, credentialPluginAllowlist: [{command: /elsewhere/sh}]", false),
            ("credentialPluginPolicy: Allowlist, credentialPluginAllowlist: [{command: other}, {name: sh}]", true),
        ] {
            let preferences = Preferences::parse(&format!("{{kind: Preference, {keys}}}"))?;
            assert_eq!(preferences.check_plugin(&locate(Path::new("sh"))).is_ok(), is_allowed, "{keys}");
        }
        Ok(())
    }

    #[test]
    fn a_default_can_name_an_inherited_flag() -> Result<()> {
        let text =
            "{kind: Preference, defaults: [{command: create namespace, options: [{name: output, default: yaml}]}]}";
        let root = crate::line::command();
        for (typed, expected) in [("create ns a", "--output=yaml a"), ("create ns a -ojson", "a -ojson")] {
            let mut line = Line::split(&root, &Vec::from_iter(typed.split(' ').map(str::to_owned)));
            Preferences::parse(text)?.apply(&root, &mut line)?;
            assert_eq!(line.own.join(" "), expected);
        }
        Ok(())
    }

    #[test]
    fn a_default_applies_unless_the_flag_is_given() -> Result<()> {
        let text = "{kind: Preference, defaults: [{command: delete, options: [{name: interactive, default: 'true'}]}]}";
        let root = crate::line::command();
        for (typed, expected) in
            [("delete pod a", "--interactive=true pod a"), ("delete pod a -i", "pod a -i"), ("get pod", "pod")]
        {
            let mut line = Line::split(&root, &Vec::from_iter(typed.split(' ').map(str::to_owned)));
            Preferences::parse(text)?.apply(&root, &mut line)?;
            assert_eq!(line.own.join(" "), expected);
        }
        Ok(())
    }
}
