//! A store whose files are deleted or damaged while it is open writes them again from memory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_store::{Durability, Embedded, Limits, Options, Store};
use coracle_testkit::wait_for_async;

use crate::suite::put;

const WAIT_MAX: Duration = Duration::from_secs(60);

fn options() -> Options {
    Options { limits: Limits { log_bytes_min: 15_000, reserve_bytes: 0, ..Limits::default() }, ..Options::default() }
}

/// Returns a store with two pods in a snapshot and a log, and a Lease that is only in memory.
async fn filled(root: &Path) -> (Embedded, PathBuf) {
    let dir = root.join("store");
    let store = Embedded::open(&dir, options()).expect("new");
    put(&store, "pods", "large", &"x".repeat(10_000), Durability::Synced).await;
    put(&store, "pods", "large", &"x".repeat(10_000), Durability::Synced).await;
    crate::wait_for_files(&dir, &["log-1", "log-2", "snapshot-2"]);
    put(&store, "pods", "small", "x", Durability::Synced).await;
    for _ in 0..2 {
        put(&store, "leases", "lease", "x", Durability::Relaxed).await;
    }
    (store, dir)
}

fn assert_complete(dir: &Path, what: &str) {
    let store = Embedded::open(dir, Options { must_exist: true, ..options() }).expect(what);
    assert_eq!([store.local_size("pods").0, store.local_size("leases").0], [2, 1], "{what}");
}

#[tokio::test]
async fn files_are_written_again_before_a_shutdown() {
    type Damage = fn(&Path) -> std::io::Result<()>;
    let remove: Damage = |path| std::fs::remove_file(path);
    let empty: Damage = |path| std::fs::write(path, "");
    let replace: Damage = |path| {
        std::fs::copy(path, path.with_extension("copy"))?;
        std::fs::rename(path.with_extension("copy"), path)
    };
    let remove_all: Damage = |path| std::fs::remove_dir_all(path);
    let cases: [(Damage, &[&str]); 6] = [
        (remove, &["log-1", "log-2"]),
        (remove, &["log-1", "snapshot-2"]),
        (empty, &["log-2"]),
        (replace, &["log-2"]),
        (remove, &["mark", "lock"]),
        (remove_all, &[""]),
    ];
    for (index, (damage, names)) in cases.into_iter().enumerate() {
        let root = tempfile::tempdir().expect("directory");
        let (store, dir) = filled(root.path()).await;
        names.iter().for_each(|name| damage(&dir.join(name)).expect("damage"));
        store.close().await;
        assert_complete(&dir, &format!("case {index}"));
    }
}

#[tokio::test]
async fn a_reader_that_finds_damage_has_the_files_written_again() {
    use std::os::unix::fs::FileExt as _;

    for names in [&["log-2"][..], &["log-1", "snapshot-2"]] {
        let root = tempfile::tempdir().expect("directory");
        let (store, dir) = filled(root.path()).await;
        for name in names {
            let file = std::fs::OpenOptions::new().write(true).open(dir.join(name)).expect(name);
            file.write_all_at(&[0xff; 16], 104).expect("damage");
        }

        let reader = std::thread::spawn({
            let dir = dir.clone();
            move || Embedded::read(&dir, &options()).expect("a repaired store").count()
        });
        // Without writes, the store would notice the request only at its next timer.
        wait_for_async("the reader has finished", WAIT_MAX, async || {
            put(&store, "pods", "small", "x", Durability::Synced).await;
            reader.is_finished()
        })
        .await;
        assert_eq!(reader.join().expect("the reader"), 3, "{names:?}");
        store.close().await;
        assert_complete(&dir, names[0]);
    }
}

#[tokio::test]
async fn a_crash_after_the_repair_loses_nothing() {
    let root = tempfile::tempdir().expect("directory");
    let (store, dir) = filled(root.path()).await;
    std::fs::remove_dir_all(&dir).expect("deleted");
    wait_for_async("the store is rewritten", WAIT_MAX, async || {
        put(&store, "nodes", "node", "x", Durability::Synced).await;
        dir.join("log-3").exists()
    })
    .await;
    assert!(Embedded::open(&dir, options()).is_err(), "the directory is locked again");

    let crashed = root.path().join("crashed");
    std::fs::create_dir(&crashed).expect("directory");
    for name in ["mark", "snapshot-3", "log-3"] {
        std::fs::copy(dir.join(name), crashed.join(name)).expect(name);
    }
    assert_complete(&crashed, "after a crash");
}

#[tokio::test]
async fn a_moved_directory_is_not_replaced_and_refuses_writes_until_it_is_back() {
    let root = tempfile::tempdir().expect("directory");
    let (store, dir) = filled(root.path()).await;
    let moved = root.path().join("moved");
    std::fs::rename(&dir, &moved).expect("moved");
    let accepts_writes = async || store.commit(coracle_store::Transaction::default()).await.is_ok();

    wait_for_async("writes are refused", WAIT_MAX, async || !accepts_writes().await).await;
    assert!(store.write_error().expect("a problem").to_string().contains("has been moved"));
    assert!(!dir.exists());

    std::fs::rename(&moved, &dir).expect("moved back");
    wait_for_async("writes are accepted", WAIT_MAX, accepts_writes).await;
    assert!(store.write_error().is_none());
    store.close().await;
    assert_complete(&dir, "after the move");
}
