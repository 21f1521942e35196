//! Tests of backup files with real machines, a real database and a real S3 server.

mod damages;
mod disaster;
mod live;
mod losses;
mod moves;
mod one_machine;
mod replicas;
mod restic;
mod round_trip;
mod s3;
mod stops;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::cluster::host::Host;

/// Returns the directory with PostgreSQL and rclone.
pub fn tools() -> Result<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/backup-tools");
    dir.canonicalize().context("target/backup-tools: run scripts/setup")
}

/// Fills in `TOOLS` and `PREFIX`, the two directories at which a pod mounts the host's PostgreSQL.
pub fn with_tools(host: &Host, manifest: &str) -> Result<String> {
    let tools = tools()?.display().to_string();
    // PostgreSQL looks for time zones where it was installed.
    let prefix = host
        .sh(&format!("{tools}/bin/pg_config --configure | grep -o -- '--with-system-tzdata=[^ ]*/share/zoneinfo'"))?;
    let prefix = prefix.trim_start_matches("--with-system-tzdata=").trim_end_matches("/share/zoneinfo");
    Ok(manifest.replace("TOOLS", &tools).replace("PREFIX", prefix))
}

#[test]
fn format_1_restores_with_its_volume_and_image() {
    let dir = crate::no_node::TestDir::new();
    let from = concat!("--from=", env!("CARGO_MANIFEST_DIR"), "/tests/backup-1/plain.backup");
    let _running = dir.start_with(&dir.path("data"), &[from]);
    let volume = PathBuf::from(dir.kubectl(&["get", "pv", "-o", "jsonpath={.items[*].spec.local.path}"]));
    assert!(volume.starts_with(dir.path("data/volumes")), "{volume:?}");
    assert_eq!(std::fs::read_to_string(volume.join("link")).expect("read"), "kept\n");
    let file = volume.join("second").metadata().expect("exists");
    assert_eq!((file.uid(), file.gid(), file.nlink()), (1234, 5678, 2));
    assert_eq!(dir.kubectl(&["-n", "shop", "get", "secret", "password", "-o", "jsonpath={.data.value}"]), "c2VzYW1l");
    assert!(std::fs::read_to_string(dir.path("data/node/images/index.json")).expect("read").contains("note:1"));
}

#[test]
fn formats_2_and_3_restore_with_their_volumes() {
    for (fixture, notes) in [
        ("backup-2/whole.backup", Some("noted\n")),
        ("backup-2/incomplete.backup", None),
        ("backup-3/whole.backup", Some("noted\n")),
        ("backup-3/whole.stream", Some("noted\n")),
    ] {
        let dir = crate::no_node::TestDir::new();
        let from = format!("--from={}/tests/{fixture}", env!("CARGO_MANIFEST_DIR"));
        let _running = dir.start_with(&dir.path("data"), &[&from]);

        let volume = PathBuf::from(dir.kubectl(&["get", "pv", "-o", "jsonpath={.items[*].spec.local.path}"]));
        assert_eq!(std::fs::read_to_string(volume.join("second")).expect("read"), "kept\n", "{fixture}");
        let restored = std::fs::read_to_string(dir.path("data/engine/volumes/notes/_data/file"));
        assert_eq!(restored.ok().as_deref(), notes, "{fixture}");
        assert_eq!(
            dir.kubectl(&["-n", "shop", "get", "secret", "password", "-o", "jsonpath={.data.value}"]),
            "c2VzYW1l"
        );
    }
}
