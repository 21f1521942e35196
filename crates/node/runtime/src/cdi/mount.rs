//! The mounts of a CDI spec. Each option is applied, harmless or refused. Source: runc `parseMountOptions`.

use std::path::{Path, PathBuf};

use coracle_host::mount::Restriction;
use serde::Deserialize;

use crate::prepare::check_target;
use crate::spec::{MountSource, MountSpec, Propagation};

/// Each also has a recursive form, with the prefix `r`.
const APPLIED: &str = "ro rw bind private slave shared suid nosuid dev nodev exec noexec symfollow nosymfollow";
/// These only concern time stamps and the kernel's log, or name a default.
const HARMLESS: &str = "atime noatime diratime nodiratime relatime norelatime strictatime nostrictatime lazytime nolazytime \
    iversion noiversion silent loud defaults async nomand";

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Mount {
    host_path: PathBuf,
    container_path: PathBuf,
    r#type: String,
    options: Vec<String>,
}

impl Mount {
    pub(super) fn spec(&self) -> Result<MountSpec, String> {
        self.check_options()?;
        let source = self.source()?;
        let target = Path::new("/").join(&self.container_path);
        check_target(&target, &source).map_err(|error| error.to_string())?;

        let propagation = match self.options.iter().rev().find_map(|option| find(option, "private slave shared")) {
            Some("shared") => Propagation::Bidirectional,
            Some("slave") => Propagation::HostToContainer,
            _ => Propagation::Private,
        };
        let is_on = |on: &str, off: &str| self.is_last(on, off) || self.is_last(&format!("r{on}"), &format!("r{off}"));
        let is_wanted =
            |restriction: &Restriction| is_on(restriction.option(), restriction.option().trim_start_matches("no"));
        Ok(MountSpec {
            source,
            target,
            readonly: is_on("ro", "rw"),
            recursive_readonly: self.is_last("rro", "rrw"),
            restrictions: Restriction::ALL.into_iter().filter(is_wanted).collect(),
            propagation,
        })
    }

    pub(super) fn check_options(&self) -> Result<(), String> {
        for option in self.options.iter().filter(|option| !option.is_empty()) {
            // The kernel checks these.
            let is_for_tmpfs = self.r#type == "tmpfs" && option.contains('=');
            if !is_for_tmpfs && find(option, APPLIED).is_none() && find(option, HARMLESS).is_none() {
                return Err(format!("the mount option {option:?} is not supported"));
            }
        }
        Ok(())
    }

    fn source(&self) -> Result<MountSource, String> {
        match self.r#type.as_str() {
            "tmpfs" => {
                let pairs = self.options.iter().filter_map(|option| option.split_once('='));
                let options = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
                Ok(MountSource::Tmpfs { options, exec: !self.is_last("noexec", "exec") })
            }
            "" | "bind" | "none" => {
                let path = self.host_path.canonicalize();
                let path = path.map_err(|error| format!("mount {}: {error}", self.host_path.display()))?;
                let has = |name: &str| self.options.iter().any(|option| option == name);
                let omits_submounts = has("bind") && !has("rbind") && path.is_dir();
                Ok(if omits_submounts { MountSource::SingleMount(path) } else { MountSource::Path(path) })
            }
            other => Err(format!("mounts of type {other} are not supported, only bind and tmpfs")),
        }
    }

    /// Returns whether the option `on` is there, and no `off` follows it.
    fn is_last(&self, on: &str, off: &str) -> bool {
        self.options.iter().rfind(|option| *option == on || *option == off).is_some_and(|option| option == on)
    }
}

/// Finds an option or its recursive form among names that are separated by spaces.
fn find(option: &str, names: &'static str) -> Option<&'static str> {
    names.split(' ').find(|name| option == *name || option.strip_prefix('r') == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(options: &str) -> Result<MountSpec, String> {
        let options = options.split(',').map(str::to_owned).collect();
        Mount { host_path: "/".into(), container_path: "/host".into(), options, ..Mount::default() }.spec()
    }

    #[test]
    fn options_apply_and_the_last_wins() {
        let strict = spec("rw,ro,bind,nosuid,rnodev,noexec,nosymfollow,noatime").unwrap();
        assert!(strict.readonly && matches!(strict.source, MountSource::SingleMount(_)));
        assert_eq!(strict.restrictions, Restriction::ALL);

        let loose = spec("rbind,noexec,exec,rshared,rprivate").unwrap();
        assert!(loose.restrictions.is_empty() && matches!(loose.source, MountSource::Path(_)));
        assert_eq!(loose.propagation, Propagation::Private);
    }

    #[test]
    fn other_options_are_refused_by_name() {
        for option in ["idmap", "runbindable", "sync", "tmpcopyup", "RO", "mode=700"] {
            assert_eq!(spec(option), Err(format!("the mount option {option:?} is not supported")));
        }
    }

    #[test]
    fn each_of_upstreams_options_is_known() {
        let mut refused = coracle_api_keys::upstream_names("runc-mount").unwrap();
        assert!(APPLIED.split(' ').chain(HARMLESS.split(' ')).all(|option| refused.contains(option)));

        refused.retain(|option| spec(option).is_err());
        assert_eq!(
            Vec::from_iter(refused).join(" "),
            "dirsync idmap mand remount ridmap runbindable sync tmpcopyup unbindable"
        );
    }
}
