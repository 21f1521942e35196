//! Whether the containers of a data directory are confined: the file `node/selinux`, which holds `on` or `off`.
//!
//! Labels keep containers from the host's files, which existing workloads may depend on. So only a data directory that has
//! never run a container gets `on` by itself. The node and the engine share the setting.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use coracle_host::Context as _;

use crate::policy::{self, Unusable};
use crate::{Error, Labels, Result};

const FILE: &str = "node/selinux";
/// The runtime and the engine create these before their first container.
const SIGNS_OF_USE: [&str; 2] = ["node/runtime", "engine/containers"];

/// What a data directory says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setting {
    /// Containers are confined.
    On,
    /// The operator has turned it off.
    Off,
    /// Nothing is stored, and containers have run without labels.
    Existing,
    /// Nothing is stored, and no container has run.
    New,
}

/// Returns the path of the setting.
#[must_use]
pub fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(FILE)
}

/// Reads the setting.
pub fn read(data_dir: &Path) -> Result<Setting> {
    let path = path(data_dir);
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let is_used = SIGNS_OF_USE.iter().any(|name| data_dir.join(name).exists());
            return Ok(if is_used { Setting::Existing } else { Setting::New });
        }
        result => result.context(|| format!("read {}", path.display()))?,
    };
    match text.trim() {
        "on" => Ok(Setting::On),
        "off" => Ok(Setting::Off),
        _ => Err(Error::InvalidSetting(path)),
    }
}

/// Stores the operator's choice, or else the default of a new data directory. It must precede the creation of the runtime's
/// and the engine's directories. Fails if `requested` is true and the host cannot confine containers.
pub fn initialize(data_dir: &Path, requested: Option<bool>) -> Result<()> {
    store(data_dir, requested, policy::load().map(drop))
}

/// Returns the policy's labels if new containers are to be confined. Fails if they are and the policy has become unusable.
pub fn labels_for(data_dir: &Path) -> Result<Option<Labels>> {
    if !crate::is_enabled() || read(data_dir)? != Setting::On {
        return Ok(None);
    }
    Ok(Some(policy::load()?))
}

fn store(data_dir: &Path, requested: Option<bool>, support: std::result::Result<(), Unusable>) -> Result<()> {
    let inherited = if support.is_ok() { of_machine(data_dir)? } else { None };
    let text = match (requested.or(inherited), support) {
        (Some(true), Err(reason)) => return Err(reason.into()),
        (Some(true), Ok(())) => "on\n",
        (Some(false), _) => "off\n",
        (None, Ok(())) if read(data_dir)? == Setting::New => "on\n",
        (None, _) => return Ok(()),
    };

    let path = path(data_dir);
    // A restart on a full disk must not need a write.
    if std::fs::read_to_string(&path).is_ok_and(|stored| stored == text) {
        return Ok(());
    }
    let dir = path.parent().unwrap_or(data_dir);
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .context(|| format!("create {}", dir.display()))?;
    Ok(coracle_host::fs::replace(&path, text.as_bytes(), true)?)
}

/// The further nodes of `up --nodes` have no flags of their own, and follow the node in whose data directory they are.
fn of_machine(data_dir: &Path) -> Result<Option<bool>> {
    let machine = data_dir.parent().filter(|dir| dir.ends_with("local-nodes")).and_then(Path::parent);
    let setting = machine.map(read).transpose()?.filter(|setting| *setting != Setting::New);
    Ok(setting.map(|setting| setting == Setting::On))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one start for each of `starts`, and returns the setting afterwards.
    fn after(used_by: Option<&str>, starts: &[(Option<bool>, bool)]) -> Result<Setting> {
        let dir = tempfile::tempdir().expect("a directory");
        let create = |name: &str| std::fs::create_dir_all(dir.path().join(name)).expect("a directory");
        used_by.into_iter().for_each(create);
        for (requested, is_usable) in starts {
            store(dir.path(), *requested, if *is_usable { Ok(()) } else { Err(Unusable::NoModule) })?;
            create("node/runtime");
        }
        read(dir.path())
    }

    #[test]
    fn only_a_new_data_directory_turns_it_on_by_itself() -> Result<()> {
        assert_eq!(after(None, &[(None, true), (None, true)])?, Setting::On);
        assert_eq!(after(Some("node/images"), &[(None, true)])?, Setting::On);
        for dir in SIGNS_OF_USE {
            assert_eq!(after(Some(dir), &[(None, true)])?, Setting::Existing);
        }
        // The policy was installed after the first start.
        assert_eq!(after(None, &[(None, false), (None, true)])?, Setting::Existing);
        Ok(())
    }

    #[test]
    fn a_local_node_follows_its_machine() -> Result<()> {
        let machine = tempfile::tempdir().expect("a directory");
        let node = machine.path().join("local-nodes/a");
        for (is_on, expected) in [(false, Setting::Off), (true, Setting::On)] {
            store(machine.path(), Some(is_on), Ok(()))?;
            store(&node, None, Ok(()))?;
            assert_eq!(read(&node)?, expected);
        }
        Ok(())
    }

    #[test]
    fn a_choice_lasts_and_is_refused_where_it_would_protect_nothing() -> Result<()> {
        assert_eq!(after(Some("node/runtime"), &[(Some(true), true), (None, true)])?, Setting::On);
        assert_eq!(after(None, &[(Some(false), true), (None, true)])?, Setting::Off);
        assert!(matches!(after(None, &[(Some(true), false)]), Err(Error::Unusable(Unusable::NoModule))));
        Ok(())
    }
}
