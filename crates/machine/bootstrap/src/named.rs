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

/// Returns the advice for a user whose cluster in `data_dir`, with or without a name, refuses connections.
#[must_use]
pub fn how_to_start(data_dir: &Path) -> String {
    match name_of(data_dir) {
        Some(name) => format!("the cluster {name} is not running: start it with `coracle cluster start {name}`"),
        None => format!(
            "the cluster in {} is not running: start it with `systemctl start coracle` if it is a service, or else with \
             its `coracle up` or `coracle init` command",
            data_dir.display()
        ),
    }
}
