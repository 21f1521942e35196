//! The files through which a node offers its network to CNI add-ons: a configuration, and the plugin that it names.
//!
//! Istio and Linkerd append their plugin to the first configuration. Multus writes one that sorts before it, and runs ours
//! from there. Symlinks in the state directory record the files, and are created first.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use coracle_files::{Durability, Replace};
use coracle_json::{Value, json};

use super::POD_ANNOTATIONS;
use super::list::{self, type_of};

/// The name of the plugin's file, and its type in a configuration.
pub const PLUGIN: &str = "coracle";
const CONFIG_RECORD: &str = "chain";
const PLUGIN_RECORD: &str = "plugin";
/// Added to the name of a configuration, so that neither runtimes nor installers read it.
const SET_ASIDE: &str = "before-coracle";
/// How many earlier files of one name are kept, with a number after [`SET_ASIDE`].
const OLDER_COPIES_MAX: u32 = 10_000;
const SCRIPT_START: &str = "#!/bin/sh\n# Written by Coracle at each start.\n";
const SCRIPT_BYTES_MAX: u64 = 32 << 10;

/// What becomes of the configurations that a node finds in front of its own when it first writes that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// Another cluster has left them, so all are set aside.
    LeftBehind,
    /// Those that begin with our plugin are meant for this node, and stay.
    Prepared,
}

/// Writes the configuration `file`, whose plugin calls `socket`. It keeps the plugins that were appended, and leaves the
/// file of another running node alone.
pub fn install_config(file: &Path, socket: &Path, state_dir: &Path, found: Found) -> io::Result<()> {
    let other_socket = read_ours(file).and_then(|it| Some(PathBuf::from(it["plugins"][0]["socket"].as_str()?)));
    if other_socket.is_some_and(|other| other != socket && UnixStream::connect(other).is_ok()) {
        return Ok(());
    }

    let dir = file.parent().unwrap_or(file);
    [dir, state_dir].into_iter().try_for_each(fs::create_dir_all)?;
    if recorded_config(state_dir).as_deref() != Some(file) {
        uninstall(state_dir)?;
        set_aside_before(file, found)?;
        symlink(file, state_dir.join(CONFIG_RECORD))?;
    }

    let existing = read_ours(file);
    if existing.is_none() && file.exists() {
        // It is the operator's edit. If it is invalid, each new pod reports that.
        return Ok(());
    }
    let new = || json!({"cniVersion": "1.0.0", "name": PLUGIN, "plugins": [{"type": PLUGIN}]});
    let mut config = existing.clone().unwrap_or_else(new);
    let plugin = &mut config["plugins"][0];
    plugin["socket"] = json!(socket.to_string_lossy());
    plugin["capabilities"] = json!({"portMappings": true, POD_ANNOTATIONS: true});

    // Installers watch the file, and a restart on a full disk must not need a write.
    if existing.as_ref() == Some(&config) {
        return Ok(());
    }
    Replace::new(file, Durability::Synced).mode(0o600).write(config.to_string().as_bytes())
}

/// Like [`write_plugin`], and records the file for [`uninstall`].
pub fn install_plugin(file: &Path, binary: &Path, state_dir: &Path) -> io::Result<()> {
    let record = state_dir.join(PLUGIN_RECORD);
    if record.read_link().ok().as_deref() != Some(file) {
        remove_plugin(state_dir)?;
        symlink(file, record)?;
    }
    write_plugin(file, binary)
}

/// Writes a script that runs `binary`, unless the operator has put another file there.
///
/// A symlink would not do: Multus looks for the plugin in a container that mounts only this directory, and then runs it
/// in the host's root.
pub fn write_plugin(file: &Path, binary: &Path) -> io::Result<()> {
    let script = format!("{SCRIPT_START}exec '{}'\n", binary.to_string_lossy().replace('\'', r"'\''"));
    if file.exists() && read_script(file).is_none_or(|existing| existing == script) {
        return Ok(());
    }
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    Replace::new(file, Durability::Synced).mode(0o755).write(script.as_bytes())
}

/// Removes the recorded files, and puts back the configurations that were set aside.
pub fn uninstall(state_dir: &Path) -> io::Result<()> {
    // The configuration goes even if the plugin's directory has become read-only.
    remove_plugin(state_dir).and(remove_config(state_dir))
}

fn remove_config(state_dir: &Path) -> io::Result<()> {
    let Some(file) = recorded_config(state_dir) else { return Ok(()) };
    if file.exists() {
        fs::remove_file(&file)?;
    }

    for aside in list::files(file.parent().unwrap_or(&file), &[SET_ASIDE]) {
        let original = aside.with_extension("");
        if !original.exists() {
            fs::rename(aside, original)?;
        }
    }
    fs::remove_file(state_dir.join(CONFIG_RECORD))
}

/// Returns the path of the configuration that this node has written.
#[must_use]
pub fn recorded_config(state_dir: &Path) -> Option<PathBuf> {
    state_dir.join(CONFIG_RECORD).read_link().ok()
}

/// Returns whether an entry of a configuration stands for the node's network, and not for a bridge of its own.
pub(super) fn is_built_in(plugin: &Value) -> bool {
    type_of(plugin) == PLUGIN && plugin["subnets"].is_null()
}

fn set_aside_before(own: &Path, found: Found) -> io::Result<()> {
    for file in list::configurations(own.parent().unwrap_or(own)) {
        if file.as_path() > own || (found == Found::Prepared && read_ours(&file).is_some()) {
            continue;
        }

        let mut aside = file.clone().into_os_string();
        aside.push(format!(".{SET_ASIDE}"));
        // An add-on has written the file again since an earlier cluster set it aside, as Multus does in each cluster.
        if Path::new(&aside).exists() {
            let mut names = (1..=OLDER_COPIES_MAX).map(|number| format!("{}.{number}", aside.display()));
            let too_many = || io::Error::new(ErrorKind::AlreadyExists, format!("remove {}.*", aside.display()));
            fs::rename(&aside, names.find(|name| !Path::new(name).exists()).ok_or_else(too_many)?)?;
        }
        fs::rename(&file, &aside)?;
        tracing::warn!("renamed an earlier CNI configuration to {}, so that it does not take over", aside.display());
    }
    Ok(())
}

fn remove_plugin(state_dir: &Path) -> io::Result<()> {
    let record = state_dir.join(PLUGIN_RECORD);
    let Ok(file) = record.read_link() else { return Ok(()) };
    if read_script(&file).is_some() {
        fs::remove_file(file)?;
    }
    fs::remove_file(record)
}

fn read_ours(file: &Path) -> Option<Value> {
    list::read(file).ok().filter(|config| is_built_in(&config["plugins"][0]))
}

fn read_script(file: &Path) -> Option<String> {
    file.metadata().ok().filter(|metadata| metadata.len() <= SCRIPT_BYTES_MAX)?;
    fs::read_to_string(file).ok().filter(|text| text.starts_with(SCRIPT_START))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As 0.5.0 has written it, with the plugin of a mesh.
    const OLD: &str = r#"{"cniVersion":"1.0.0","name":"coracle","plugins":[{"type":"coracle"},{"type":"mesh"}]}"#;

    #[test]
    fn what_another_cluster_left_is_set_aside_once_and_comes_back() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [multus, own, podman, state] = ["00.conf", "10.conflist", "87.conf", "state"].map(|it| dir.path().join(it));
        [&multus, &own, &podman].into_iter().try_for_each(|file| fs::write(file, OLD))?;
        let install = || install_config(&own, &state.join("socket"), &state, Found::LeftBehind);

        install()?;
        assert_eq!(list::configurations(dir.path()), [own.clone(), podman]);
        assert!(!fs::read_to_string(&own)?.contains("mesh"));

        fs::write(&multus, "new")?;
        install()?;
        uninstall(&state)?;
        assert_eq!([fs::read_to_string(multus)?, fs::read_to_string(&own)?], ["new", OLD]);
        Ok(())
    }

    #[test]
    fn the_configuration_goes_even_if_the_plugin_cannot() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [own, plugin, state] = ["10.conflist", "coracle", "state"].map(|it| dir.path().join(it));
        install_config(&own, &state.join("socket"), &state, Found::LeftBehind)?;
        write_plugin(&plugin, Path::new("/bin/coracle"))?;
        // Even root can read this path but not remove it.
        let open = fs::File::open(&plugin)?;
        symlink(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&open)), state.join(PLUGIN_RECORD))?;

        assert!(uninstall(&state).is_err());
        assert!(!own.exists() && state.join(PLUGIN_RECORD).is_symlink());
        Ok(())
    }

    #[test]
    fn each_new_cluster_sets_aside_what_the_add_on_of_the_last_has_left() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [multus, own, state] = ["00.conf", "10.conflist", "state"].map(|it| dir.path().join(it));
        for cluster in ["a", "b", "c", "d"] {
            install_config(&own, &state.join("socket"), &state, Found::LeftBehind)?;
            assert!(!multus.exists());
            fs::write(&multus, cluster)?;
            uninstall(&state)?;
        }

        let read = |end: &str| fs::read_to_string(dir.path().join(format!("00.conf.before-coracle{end}")));
        assert_eq!([read(".1")?, read(".2")?, read("")?], ["a", "b", "c"]);
        Ok(())
    }

    #[test]
    fn an_older_file_gains_the_socket_and_that_of_a_running_node_stays() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [file, socket, other] = ["10.conflist", "socket", "other"].map(|it| dir.path().join(it));
        fs::write(&file, OLD)?;
        symlink(&file, dir.path().join(CONFIG_RECORD))?;
        install_config(&file, &socket, dir.path(), Found::Prepared)?;

        let _listener = std::os::unix::net::UnixListener::bind(&socket)?;
        install_config(&file, &other.join("socket"), &other, Found::LeftBehind)?;
        uninstall(&other)?;
        let config = read_ours(&file).expect("the configuration");
        assert_eq!(config["plugins"][0]["socket"].as_str(), socket.to_str());
        assert_eq!(type_of(&config["plugins"][1]), "mesh");
        Ok(())
    }

    #[test]
    fn only_our_own_plugin_file_is_replaced_or_removed() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("bin/coracle");
        ["/old", "/it's new"].into_iter().try_for_each(|binary| install_plugin(&file, binary.as_ref(), dir.path()))?;
        assert!(fs::read_to_string(&file)?.ends_with("exec '/it'\\''s new'\n"));

        fs::write(&file, "the binary")?;
        install_plugin(&file, &file, dir.path())?;
        uninstall(dir.path())?;
        assert_eq!(fs::read_to_string(&file)?, "the binary");
        Ok(())
    }
}
