//! Compatibility with registries and with the images that containerd accepts.

mod containerd;
mod image;
mod layers;
mod load;
mod mock;
mod origins;
mod placeholders;
mod protocol;
mod streaming;
mod tls;

use std::path::Path;
use std::process::Command;

use coracle_image::{Config, ImageStore};

/// Opens a store in `dir` whose hosts directory is `dir/certs.d`.
fn open_store(dir: &Path) -> ImageStore {
    let config = Config { dir: dir.join("store"), hosts_dirs: vec![dir.join("certs.d")], ..Config::default() };
    ImageStore::open(config).unwrap()
}

/// Writes a file and creates its directory.
fn write(path: &Path, content: impl AsRef<[u8]>) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, content).unwrap();
}

/// Runs a shell script in `dir` and returns its output.
fn shell(dir: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}
