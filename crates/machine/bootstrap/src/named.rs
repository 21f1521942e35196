//! Where the clusters of `up --name` are: the data directory of each is `coracle-clusters/NAME/data`.

use std::path::{Path, PathBuf};

use crate::DataDir;

const HOME: &str = "coracle-clusters";
const DATA: &str = "data";

/// Returns the directory of this user's named clusters, which is beside the default data directory.
#[must_use]
pub fn home(is_root: bool) -> PathBuf {
    DataDir::default_path(is_root).with_file_name(HOME)
}

/// Returns the data directory of the cluster `name`.
#[must_use]
pub fn data_dir(home: &Path, name: &str) -> DataDir {
    DataDir::new(&home.join(name).join(DATA))
}

/// Returns the names of the entries of `home`, sorted.
#[must_use]
pub fn names(home: &Path) -> Vec<String> {
    let entries = home.read_dir().into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// Returns the name of the cluster in a data directory, if it has one.
#[must_use]
pub fn name_of(data_dir: &Path) -> Option<&str> {
    let dir = data_dir.parent().filter(|_| data_dir.ends_with(DATA))?;
    dir.file_name()?.to_str().filter(|_| dir.parent().is_some_and(|home| home.ends_with(HOME)))
}

/// Explains why the cluster in `data_dir`, with or without a name, refuses connections: with the error of its last
/// start, or else with how to start it. Returns `None` if it runs, or is starting.
#[must_use]
pub fn why_stopped(data_dir: &DataDir) -> Option<String> {
    let root = data_dir.root();
    let cluster = name_of(root).map_or_else(|| format!("in {}", root.display()), str::to_owned);
    if let Some(error) = data_dir.start_error() {
        return Some(format!("the cluster {cluster} is not running, because its last start failed: {error}"));
    }
    if data_dir.lock_holder().is_some() {
        return None;
    }

    let is_closed = root.read_dir().is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied);
    let advice = match name_of(root) {
        _ if is_closed => "`sudo coracle status` says whether its start has failed, or how to start it".to_owned(),
        Some(name) => format!("start it with `coracle cluster start {name}`"),
        None => "start it with `systemctl start coracle` if it is a service, or else with its `coracle up` or \
                 `coracle init` command"
            .to_owned(),
    };
    Some(format!("the cluster {cluster} is not running: {advice}"))
}
