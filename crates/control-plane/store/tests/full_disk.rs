//! A disk without room: writes fail with a reason, deletions work, and everything works again when there is room.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use coracle_store::{
    Condition, Content, Durability, Embedded, Expectation, Key, Limits, Options, Outcome, Store, StoreError,
    Transaction, Write,
};

const DISK_BYTES: u64 = 24 * 1024 * 1024;
const VALUE_BYTES: usize = 256 * 1024;
/// More than a log has to spare.
const LARGE_BYTES: usize = 2 * VALUE_BYTES;
const RESERVE_BYTES: u64 = 4 * 1024 * 1024;

/// A small file system of the test's own.
struct Small(PathBuf);

impl Small {
    fn mount(path: &Path) -> Self {
        std::fs::create_dir_all(path).expect("folder");
        let size = format!("size={DISK_BYTES}");
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "coracle-test"]).arg(path).status();
        assert!(mount.expect("mount is installed").success());
        Self(path.to_owned())
    }
}

impl Drop for Small {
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

fn open(small: &Small) -> Embedded {
    open_with(small, Limits::default())
}

fn open_with(small: &Small, limits: Limits) -> Embedded {
    let limits = Limits { reserve_bytes: RESERVE_BYTES, ..limits };
    Embedded::open(&small.0, Options { limits, ..Options::default() }).expect("store")
}

/// Takes all the room that there is.
fn fill(path: &Path) {
    let mut file = std::fs::File::create(path).expect("file");
    while file.write_all(&[7; 4096]).is_ok() {}
}

async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let limit = Instant::now() + Duration::from_secs(30);
    while !holds() {
        assert!(Instant::now() < limit, "{what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn delete(name: &str) -> Transaction {
    let key = Key::new("things", name);
    Transaction { writes: vec![Write::Delete { key }], ..Transaction::default() }
}

#[tokio::test]
async fn objects_can_be_deleted_when_nothing_else_goes() {
    let folder = tempfile::tempdir().expect("folder");
    let small = Small::mount(&folder.path().join("disk"));
    let store = open(&small);
    assert!(small.0.join("reserve").exists());
    let mut made = 0;
    let error = loop {
        match store.commit(put(&format!("n{made}"), VALUE_BYTES)).await {
            Ok(_) => made += 1,
            Err(error) => break error,
        }
        assert!(made < 200, "the disk never gets full");
    };
    assert!(matches!(error, StoreError::DiskFull { .. }), "{error}");
    assert!(matches!(store.trouble(), Some(StoreError::DiskFull { .. })));
    // Nothing of what failed can be seen.
    assert_eq!(store.local_count("things"), made);
    let error = store.commit(put("more", 10)).await.expect_err("no room");
    assert!(matches!(error, StoreError::DiskFull { .. }), "{error}");
    for number in 0..made {
        let outcome = store.commit(delete(&format!("n{number}"))).await.expect("deleted");
        assert!(matches!(outcome, Outcome::Committed { .. }));
    }
    assert_eq!(store.local_count("things"), 0);
    wait_until("the store does not notice that there is room", || store.trouble().is_none()).await;
    store.commit(put("again", 10)).await.expect("room");
    store.close().await;
}

#[tokio::test]
async fn a_copy_without_room_names_its_own_disk() {
    let folder = tempfile::tempdir().expect("folder");
    let (own, small) = (folder.path().join("own"), Small::mount(&folder.path().join("disk")));
    let store = Embedded::open(&own, Options::default()).expect("store");
    store.commit(put("a", 10)).await.expect("room");
    fill(&small.0.join("filler"));
    let error = Embedded::copy(&own, &small.0).expect_err("no room");
    assert!(matches!(&error, StoreError::DiskFull { path } if *path == small.0), "{error}");
    store.close().await;
}

#[tokio::test]
async fn nobody_hears_of_what_could_not_be_written() {
    let folder = tempfile::tempdir().expect("folder");
    let small = Small::mount(&folder.path().join("disk"));
    let store = open(&small);
    fill(&small.0.join("filler"));
    // Both wait for the thread that writes, which takes them together.
    let queued = |bytes| store.commit(Transaction { may_block: false, ..put("a", bytes) });
    let (first, second) = tokio::join!(queued(LARGE_BYTES), queued(10));
    first.expect_err("no room");
    assert!(!matches!(second, Ok(Outcome::Refused { .. })), "there is no such thing: {second:?}");
    store.close().await;
}

#[tokio::test]
async fn what_expires_while_writes_fail_expires_later() {
    let folder = tempfile::tempdir().expect("folder");
    let small = Small::mount(&folder.path().join("disk"));
    let store = open(&small);
    fill(&small.0.join("filler"));
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    // So it is due before the store looks by itself.
    wait_until("no second ends", || now().subsec_millis() > 600).await;
    let key = Key::new("things", "short");
    let content = Content::plain(vec![b'x'; 10]);
    let write = Write::Put { key: key.clone(), content, ttl: Some(Duration::from_secs(1)) };
    let made = now().as_secs();
    store.commit(Transaction { writes: vec![write], ..Transaction::default() }).await.expect("room in the log");
    wait_until("no second begins", || now().as_secs() > made).await;
    let large = Transaction { may_block: false, ..put("large", LARGE_BYTES) };
    store.commit(large).await.expect_err("no room");
    wait_until("it never expires", || store.local_get(&key).is_none()).await;
    store.close().await;
}

#[tokio::test]
async fn the_room_for_deletions_is_for_nothing_else() {
    let folder = tempfile::tempdir().expect("folder");
    let small = Small::mount(&folder.path().join("disk"));
    let store = open(&small);
    for name in ["a", "b"] {
        store.commit(put(name, LARGE_BYTES)).await.expect("room");
    }
    let (filler, greedy) = (small.0.join("filler"), small.0.join("greedy"));
    fill(&filler);
    // It does not grow, so it gets some of what was kept. Others do not.
    store.commit(replace("a", LARGE_BYTES)).await.expect("room was made");
    assert!(matches!(store.trouble(), Some(StoreError::DiskFull { .. })));
    store.commit(put("c", 10)).await.expect_err("no room");
    let mut updates = 0;
    while store.commit(replace("a", LARGE_BYTES)).await.is_ok() {
        updates += 1;
        assert!(updates < 100, "updates never end");
    }
    // Who else writes to the disk does not get it either.
    fill(&greedy);
    assert!(std::fs::metadata(small.0.join("reserve")).is_ok_and(|file| file.len() > 0), "everything is gone");
    store.commit(delete("b")).await.expect("deleted");
    store.close().await;
    // Another process finds out by itself.
    let store = open(&small);
    wait_until("the store does not notice that the disk is full", || store.trouble().is_some()).await;
    store.commit(put("c", 10)).await.expect_err("no room");
    store.commit(delete("a")).await.expect("deleted");
    std::fs::remove_file(&filler).expect("removed");
    std::fs::remove_file(&greedy).expect("removed");
    wait_until("the store does not notice that there is room", || store.trouble().is_none()).await;
    store.commit(put("c", 10)).await.expect("room");
    store.close().await;
}

#[tokio::test]
async fn a_shutdown_writes_out_what_waits() {
    let folder = tempfile::tempdir().expect("folder");
    let small = Small::mount(&folder.path().join("disk"));
    let store = open(&small);
    let relaxed = |name, bytes| Transaction { durability: Durability::Relaxed, ..put(name, bytes) };
    // The first one of its collection reaches the disk at once.
    store.commit(relaxed("a", 10)).await.expect("room");
    fill(&small.0.join("filler"));
    store.commit(relaxed("b", LARGE_BYTES)).await.expect("it waits");
    store.close().await;
    let store = open(&small);
    assert!(store.local_get(&Key::new("things", "b")).is_some());
    store.close().await;
}

/// No write fails here, so nothing but the snapshot itself tells that the disk is full.
#[tokio::test]
async fn the_reserve_helps_a_snapshot_after_a_restart() {
    let folder = tempfile::tempdir().expect("folder");
    let small = Small::mount(&folder.path().join("disk"));
    let store = open_with(&small, Limits { log_bytes_min: u64::MAX, ..Limits::default() });
    store.commit(put("kept", 10)).await.expect("room");
    while std::fs::metadata(small.0.join("log-1")).expect("log").len() <= Limits::default().log_bytes_min {
        store.commit(put("large", LARGE_BYTES)).await.expect("room");
        store.commit(delete("large")).await.expect("deleted");
    }
    store.close().await;
    // It holds on to the log.
    drop(store);
    fill(&small.0.join("filler"));
    let store = open(&small);
    store.commit(put("small", 10)).await.expect("room in the log");
    wait_until("the old log stays", || !small.0.join("log-1").exists()).await;
    store.commit(put("large", LARGE_BYTES)).await.expect("room");
    let reserve = || std::fs::metadata(small.0.join("reserve")).map_or(0, |file| file.len());
    wait_until("the reserve is not made whole", || reserve() == RESERVE_BYTES).await;
    store.close().await;
    let store = open(&small);
    assert!(store.local_get(&Key::new("things", "kept")).is_some());
    store.close().await;
}

#[tokio::test]
async fn deletions_free_a_disk_that_updates_have_filled() {
    let folder = tempfile::tempdir().expect("folder");
    let small = Small::mount(&folder.path().join("disk"));
    let store = open(&small);
    let mut made = 0;
    while store.commit(put(&format!("n{made}"), LARGE_BYTES)).await.is_ok() {
        made += 1;
    }
    while store.commit(replace("n0", LARGE_BYTES)).await.is_ok() {}
    for number in 0..made {
        store.commit(delete(&format!("n{number}"))).await.expect("deleted");
    }
    wait_until("the store stays full", || store.trouble().is_none()).await;
    store.commit(put("again", LARGE_BYTES)).await.expect("room");
    store.close().await;
}
