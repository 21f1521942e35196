//! On a full disk, writes fail with a clear error, deletions succeed, and the store recovers once space is freed.

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coracle_store::{
    Condition, Content, Durability, Embedded, Expectation, Key, Limits, Options, Outcome, Store, StoreError,
    Transaction, Write,
};
use coracle_testkit::wait_for_async;

const DISK_BYTES: u64 = 24 * 1024 * 1024;
const VALUE_BYTES: usize = 256 * 1024;
/// Larger than the preallocated space of a log.
const LARGE_BYTES: usize = 2 * VALUE_BYTES;
const RESERVE_BYTES: u64 = 4 * 1024 * 1024;

/// A small tmpfs mounted for one test.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: &Path) -> Self {
        std::fs::create_dir_all(path).expect("directory");
        let size = format!("size={DISK_BYTES}");
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "coracle-test"]).arg(path).status();
        assert!(mount.expect("mount is installed").success());
        Self(path.to_owned())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn put(name: &str, bytes: usize) -> Transaction {
    let key = Key::new("things", name);
    Transaction {
        expect: vec![Expectation { key: key.clone(), condition: Condition::Absent }],
        writes: vec![Write::Put { key, content: Content::plain(vec![b'x'; bytes]), ttl: None }],
        may_block: true,
        ..Transaction::default()
    }
}

fn replace(name: &str, bytes: usize) -> Transaction {
    Transaction { expect: Vec::new(), ..put(name, bytes) }
}

fn open(disk: &SmallDisk) -> Embedded {
    open_with(disk, Limits::default())
}

fn open_with(disk: &SmallDisk, limits: Limits) -> Embedded {
    let limits = Limits { reserve_bytes: RESERVE_BYTES, log_headroom_bytes: 0, ..limits };
    Embedded::open(&disk.0, Options { limits, ..Options::default() }).expect("store")
}

fn open_with_headroom(disk: &SmallDisk) -> Embedded {
    let limits = Limits { reserve_bytes: RESERVE_BYTES, log_headroom_bytes: RESERVE_BYTES, ..Limits::default() };
    Embedded::open(&disk.0, Options { limits, ..Options::default() }).expect("store")
}

/// Writes a file that takes all free space.
fn fill(path: &Path) {
    let mut file = std::fs::File::create(path).expect("file");
    while file.write_all(&[7; 4096]).is_ok() {}
}

async fn wait_until(message: &str, mut condition: impl FnMut() -> bool) {
    wait_for_async(message, Duration::from_secs(60), async || condition()).await;
}

fn delete(name: &str) -> Transaction {
    let key = Key::new("things", name);
    Transaction { writes: vec![Write::Delete { key }], ..Transaction::default() }
}

#[tokio::test]
async fn deletes_succeed_on_full_disk() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let store = open(&disk);
    assert!(disk.0.join("reserve").exists());
    let mut created = 0;
    let error = loop {
        match store.commit(put(&format!("n{created}"), VALUE_BYTES)).await {
            Ok(_) => created += 1,
            Err(error) => break error,
        }
        assert!(created < 200, "the disk never gets full");
    };
    assert!(matches!(error, StoreError::DiskFull { .. }), "{error}");
    assert!(matches!(store.write_error(), Some(StoreError::DiskFull { .. })));
    // The failed write is not visible.
    assert_eq!(store.local_count("things"), created);
    let error = store.commit(put("more", 10)).await.expect_err("disk full");
    assert!(matches!(error, StoreError::DiskFull { .. }), "{error}");
    for number in 0..created {
        let outcome = store.commit(delete(&format!("n{number}"))).await.expect("deleted");
        assert!(matches!(outcome, Outcome::Committed { .. }));
    }
    assert_eq!(store.local_count("things"), 0);
    wait_until("the store does not notice that space was freed", || store.write_error().is_none()).await;
    store.commit(put("again", 10)).await.expect("space available");
    store.close().await;
}

#[tokio::test]
async fn writes_continue_while_another_process_keeps_the_disk_full() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let store = open_with_headroom(&disk);
    for number in 0..12 {
        fill(&disk.0.join(format!("filler{number}")));
        store.commit(put(&format!("n{number}"), VALUE_BYTES)).await.expect("space in the log");
    }
    assert!(store.write_error().is_none());
    store.close().await;
    assert_eq!(open_with_headroom(&disk).local_count("things"), 12);
}

#[tokio::test]
async fn headroom_survives_a_start_on_a_full_disk() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    open_with_headroom(&disk).close().await;
    // A torn write, which must still be discarded.
    let torn = [7; 64];
    let at = 100_000;
    let log = std::fs::File::options().read(true).write(true).open(disk.0.join("log-1")).expect("log");
    log.write_all_at(&torn, at).expect("written");
    fill(&disk.0.join("filler"));
    let store = open_with_headroom(&disk);
    let mut found = torn;
    log.read_exact_at(&mut found, at).expect("read");
    assert_eq!(found, [0; 64]);
    fill(&disk.0.join("greedy"));
    for number in 0..12 {
        store.commit(put(&format!("n{number}"), VALUE_BYTES)).await.expect("space in the log");
    }
    store.close().await;
    assert_eq!(open_with_headroom(&disk).local_count("things"), 12);
}

#[tokio::test]
async fn headroom_returns_with_the_first_commit_after_space_is_freed() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let filler = disk.0.join("filler");
    // Leaves space for the reserve, but not for the headroom.
    std::fs::write(&filler, vec![7; 17 << 20]).expect("written");
    let store = open_with_headroom(&disk);
    std::fs::remove_file(&filler).expect("removed");
    store.commit(put("small", 10)).await.expect("space available");
    fill(&filler);
    store.commit(put("large", LARGE_BYTES)).await.expect("space in the log");
    store.close().await;
}

#[tokio::test]
async fn failed_copy_names_target_disk() {
    let dir = tempfile::tempdir().expect("directory");
    let original = dir.path().join("own");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let store = Embedded::open(&original, Options::default()).expect("store");
    store.commit(put("a", 10)).await.expect("space available");
    fill(&disk.0.join("filler"));
    let error = Embedded::copy(&original, &disk.0).expect_err("disk full");
    assert!(matches!(&error, StoreError::DiskFull { path } if *path == disk.0), "{error}");
    store.close().await;
}

#[tokio::test]
async fn failed_write_causes_no_conflict() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let store = open(&disk);
    fill(&disk.0.join("filler"));
    // Both are queued for the writer thread, which commits them in one batch.
    let queued = |bytes| store.commit(Transaction { may_block: false, ..put("a", bytes) });
    let (first, second) = tokio::join!(queued(LARGE_BYTES), queued(10));
    first.expect_err("disk full");
    assert!(!matches!(second, Ok(Outcome::Refused { .. })), "conflict with a failed write: {second:?}");
    store.close().await;
}

#[tokio::test]
async fn expiry_is_retried_after_failed_commit() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let store = open(&disk);
    fill(&disk.0.join("filler"));
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    // Start late in a second, so that the entry expires before the store's own timer fires.
    wait_until("the clock does not advance", || now().subsec_millis() > 600).await;
    let key = Key::new("things", "short");
    let content = Content::plain(vec![b'x'; 10]);
    let write = Write::Put { key: key.clone(), content, ttl: Some(Duration::from_secs(1)) };
    let created_at = now().as_secs();
    store.commit(Transaction { writes: vec![write], ..Transaction::default() }).await.expect("space in the log");
    wait_until("the clock does not advance", || now().as_secs() > created_at).await;
    let large = Transaction { may_block: false, ..put("large", LARGE_BYTES) };
    store.commit(large).await.expect_err("disk full");
    wait_until("it never expires", || store.local_get(&key).is_none()).await;
    store.close().await;
}

#[tokio::test]
async fn reserve_is_kept_for_deletions() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let store = open(&disk);
    for name in ["a", "b"] {
        store.commit(put(name, LARGE_BYTES)).await.expect("space available");
    }
    let filler = disk.0.join("filler");
    let greedy = disk.0.join("greedy");
    fill(&filler);
    // An update that does not grow the object may use the reserve. Other writes may not.
    store.commit(replace("a", LARGE_BYTES)).await.expect("the reserve is released");
    assert!(matches!(store.write_error(), Some(StoreError::DiskFull { .. })));
    store.commit(put("c", 10)).await.expect_err("disk full");
    let mut updates = 0;
    while store.commit(replace("a", LARGE_BYTES)).await.is_ok() {
        updates += 1;
        assert!(updates < 100, "updates never end");
    }
    // Another process that fills the disk cannot take the reserve either.
    fill(&greedy);
    assert!(std::fs::metadata(disk.0.join("reserve")).is_ok_and(|file| file.len() > 0), "the reserve is exhausted");
    store.commit(delete("b")).await.expect("deleted");
    store.close().await;
    // A reopened store detects the full disk by itself.
    let store = open(&disk);
    wait_until("the store does not notice that the disk is full", || store.write_error().is_some()).await;
    store.commit(put("c", 10)).await.expect_err("disk full");
    store.commit(delete("a")).await.expect("deleted");
    std::fs::remove_file(&filler).expect("removed");
    std::fs::remove_file(&greedy).expect("removed");
    wait_until("the store does not notice that space was freed", || store.write_error().is_none()).await;
    store.commit(put("c", 10)).await.expect("space available");
    store.close().await;
}

#[tokio::test]
async fn shutdown_flushes_pending_writes() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let store = open(&disk);
    let relaxed = |name, bytes| Transaction { durability: Durability::Relaxed, ..put(name, bytes) };
    // The first relaxed write of a collection is synced immediately.
    store.commit(relaxed("a", 10)).await.expect("space available");
    fill(&disk.0.join("filler"));
    store.commit(relaxed("b", LARGE_BYTES)).await.expect("pending");
    store.close().await;
    let store = open(&disk);
    assert!(store.local_get(&Key::new("things", "b")).is_some());
    store.close().await;
}

/// No write fails here, so only the snapshot can reveal that the disk is full.
#[tokio::test]
async fn snapshot_uses_reserve_after_restart() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let store = open_with(&disk, Limits { log_bytes_min: u64::MAX, ..Limits::default() });
    store.commit(put("kept", 10)).await.expect("space available");
    while std::fs::metadata(disk.0.join("log-1")).expect("log").len() <= Limits::default().log_bytes_min {
        store.commit(put("large", LARGE_BYTES)).await.expect("space available");
        store.commit(delete("large")).await.expect("deleted");
    }
    store.close().await;
    // The handle keeps the log open.
    drop(store);
    fill(&disk.0.join("filler"));
    let store = open(&disk);
    store.commit(put("small", 10)).await.expect("space in the log");
    wait_until("the old log stays", || !disk.0.join("log-1").exists()).await;
    store.commit(put("large", LARGE_BYTES)).await.expect("space available");
    let reserve = || std::fs::metadata(disk.0.join("reserve")).map_or(0, |file| file.len());
    wait_until("the reserve is not restored", || reserve() == RESERVE_BYTES).await;
    store.close().await;
    let store = open(&disk);
    assert!(store.local_get(&Key::new("things", "kept")).is_some());
    store.close().await;
}

#[tokio::test]
async fn deletions_free_disk_filled_by_updates() {
    let dir = tempfile::tempdir().expect("directory");
    let disk = SmallDisk::mount(&dir.path().join("disk"));
    let store = open(&disk);
    let mut created = 0;
    while store.commit(put(&format!("n{created}"), LARGE_BYTES)).await.is_ok() {
        created += 1;
    }
    while store.commit(replace("n0", LARGE_BYTES)).await.is_ok() {}
    for number in 0..created {
        store.commit(delete(&format!("n{number}"))).await.expect("deleted");
    }
    wait_until("the store stays full", || store.write_error().is_none()).await;
    store.commit(put("again", LARGE_BYTES)).await.expect("space available");
    store.close().await;
}
