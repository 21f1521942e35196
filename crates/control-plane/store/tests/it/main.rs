//! Runs the generic store suite on the embedded store, and tests its additional guarantees.

#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(clippy::disallowed_methods)]

mod damage;
mod quota;
mod repair;
#[path = "../suite/mod.rs"]
mod suite;

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};

use coracle_store::{
    Content, Durability, Embedded, Encryptor, Guard, Key, Limits, Opened, Options, Revision, SealId, Sealed, Store,
    StoreError, Transaction, Write,
};
use coracle_testkit::wait_for;
use expect_test::expect;
use suite::{delete, put};

fn open(dir: &std::path::Path) -> Arc<dyn Store> {
    Arc::new(Embedded::open(dir, Options::default()).expect("open"))
}

#[tokio::test]
async fn passes_store_suite() {
    let mut dirs = Vec::new();
    suite::all(async || {
        let dir = tempfile::tempdir().expect("directory");
        let store = open(dir.path());
        dirs.push(dir);
        store
    })
    .await;
}

#[tokio::test]
async fn survives_close_and_refuses_a_second_opener() {
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path());
    put(&*store, "pods", "a/b", "1", Durability::Relaxed).await;
    put(&*store, "pods", "a/c", "2", Durability::Synced).await;
    delete(&*store, "pods", "a/c").await;
    let second = Embedded::open(dir.path(), Options::default());
    let message = second.err().expect("locked").to_string();
    assert!(message.contains(&format!("in use by process {}", std::process::id())), "{message}");
    let before = store.local_revision();
    store.close().await;
    let store = open(dir.path());
    assert_eq!(store.local_revision(), before);
    assert_eq!(store.local_range("pods", "").len(), 1);
    let entry = store.local_get(&Key::new("pods", "a/b")).expect("kept");
    assert_eq!(&entry.value[..], format!("1@{}", entry.modified).as_bytes());
    assert!(store.watch("pods", "", before).is_ok());
}

/// A seal that blocks the writer thread, like a slow disk, until the sender is dropped.
struct BlockingSeal(Mutex<mpsc::Receiver<()>>);

impl Encryptor for BlockingSeal {
    fn seal(&self, _: &Key, _: &[u8]) -> Result<Sealed, coracle_store::SealError> {
        let _ = self.0.lock().expect("lock").recv();
        Ok(Sealed::default())
    }

    fn open(&self, _: &Key, _: &[u8]) -> Result<Opened, coracle_store::SealError> {
        Ok(Opened::default())
    }

    fn current(&self, _: &str) -> SealId {
        SealId::default()
    }
}

#[tokio::test]
async fn guard_outlives_cancelled_caller() {
    let dir = tempfile::tempdir().expect("directory");
    let (release, receiver) = mpsc::channel();
    let options = Options { seal: Some(Arc::new(BlockingSeal(Mutex::new(receiver)))), ..Options::default() };
    let store = Embedded::open(dir.path(), options).expect("open");
    let held: Guard = Arc::new(());
    let write = Write::Put { key: Key::new("pods", "a/b"), content: Content::plain("1"), ttl: None };
    let transaction = Transaction { writes: vec![write], guard: Some(Arc::clone(&held)), ..Transaction::default() };
    tokio::select! {
        biased;
        early = store.commit(transaction) => panic!("{early:?}"),
        () = std::future::ready(()) => {}
    }
    assert_eq!(Arc::strong_count(&held), 2, "the write outlives its cancelled caller");
    drop(release);
    delete(&store, "pods", "behind it").await;
    assert!(store.local_get(&Key::new("pods", "a/b")).is_some());
    assert_eq!(Arc::strong_count(&held), 1);
    store.close().await;
}

/// A seal whose edition the test can change.
struct RotatingSeal(AtomicU64);

impl Encryptor for RotatingSeal {
    fn seal(&self, _: &Key, _: &[u8]) -> Result<Sealed, coracle_store::SealError> {
        Ok(Sealed::default())
    }

    fn open(&self, _: &Key, _: &[u8]) -> Result<Opened, coracle_store::SealError> {
        Ok(Opened::default())
    }

    fn current(&self, _: &str) -> SealId {
        SealId::default()
    }

    fn edition(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

#[tokio::test]
async fn key_rotation_removes_old_generations() {
    let dir = tempfile::tempdir().expect("directory");
    let seal = Arc::new(RotatingSeal(AtomicU64::new(0)));
    let store = Embedded::open(dir.path(), Options { seal: Some(seal.clone()), ..Options::default() }).expect("open");
    put(&store, "secrets", "a/b", "1", Durability::Synced).await;
    seal.0.store(1, Ordering::SeqCst);
    put(&store, "secrets", "a/c", "2", Durability::Synced).await;
    wait_for_files(dir.path(), &["log-2", "snapshot-2"]);
    store.close().await;
}

#[tokio::test]
async fn refuses_other_formats() {
    let open_error = |name: &str, bytes: &[u8]| {
        let dir = tempfile::tempdir().expect("directory");
        std::fs::write(dir.path().join(name), bytes).expect("written");
        let error = Embedded::open(dir.path(), Options::default()).err().expect("refused").to_string();
        error.replace(&dir.path().display().to_string(), "DIR")
    };
    // The header of a file in format 99.
    let begin = [u64::from_le_bytes(*b"coracle-"), 99, 0x1f91411549ea26d9];
    let header: Vec<u8> = begin.into_iter().chain([0; 20]).flat_map(u64::to_le_bytes).collect();
    expect!["data directory DIR has format 99, but this version supports up to 4; run the newer version that wrote it"]
        .assert_eq(&open_error("log-1", &header));
    expect![
        "DIR/state.db was written by a pre-release version and cannot be read; remove the cluster with `coracle reset`"
    ]
    .assert_eq(&open_error("state.db", b"SQLite format 3"));
}

/// Returns the changes after `from`, as text.
fn replay(store: &dyn Store, collection: &str, from: Revision) -> Result<Vec<String>, StoreError> {
    let mut watch = store.watch(collection, "", from)?;
    let text = |entry: &Option<Arc<coracle_store::Entry>>| {
        entry.as_ref().map_or("-".to_owned(), |entry| String::from_utf8_lossy(&entry.value).into_owned())
    };
    let events = watch.try_next()?.events;
    Ok(events.iter().map(|event| format!("{event:?}: {} to {}", text(&event.prev), text(&event.entry))).collect())
}

#[tokio::test]
async fn history_survives_restart() {
    let dir = tempfile::tempdir().expect("directory");
    let mut store = open(dir.path());
    let start = store.local_revision();
    let mut revisions = vec![start];
    for number in 0..40 {
        let name = format!("a/{}", number % 7);
        revisions.push(match number % 5 {
            3 => delete(&*store, "pods", &name).await,
            _ => put(&*store, "pods", &name, &number.to_string(), Durability::Synced).await,
        });
        if number == 25 {
            store.close().await;
            store = open(dir.path());
        }
    }
    let expected: Vec<_> = revisions.iter().map(|from| replay(&*store, "pods", *from).expect("in history")).collect();
    assert!(expected[0].len() > 30, "{:?}", expected[0]);
    let at = coracle_store::Range { collection: "pods".into(), at: Some(revisions[20]), ..Default::default() };
    let old_entries = store.range(at.clone()).await.expect("in history").entries;
    store.close().await;
    let store = open(dir.path());
    let actual: Vec<_> = revisions.iter().map(|from| replay(&*store, "pods", *from).expect("in history")).collect();
    assert_eq!(actual, expected);
    let values =
        |entries: &[Arc<coracle_store::Entry>]| entries.iter().map(|entry| entry.value.clone()).collect::<Vec<_>>();
    assert_eq!(values(&store.range(at).await.expect("in history").entries), values(&old_entries));
    assert_eq!(replay(&*store, "nodes", start).expect("nothing happened"), Vec::<String>::new());
}

#[tokio::test]
async fn unpersisted_relaxed_writes_force_relist() {
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path());
    for name in ["a", "b"] {
        put(&*store, "leases", name, "1", Durability::Relaxed).await;
    }
    let synced = put(&*store, "pods", "a", "1", Durability::Synced).await;
    let first = put(&*store, "leases", "c", "1", Durability::Relaxed).await;
    let writes = vec![Write::Delete { key: Key::new("leases", "c") }];
    let gone = Transaction { writes, durability: Durability::Relaxed, ..Transaction::default() };
    store.commit(gone).await.expect("deleted");
    let last = put(&*store, "leases", "b", "2", Durability::Relaxed).await;
    store.close().await;
    let store = open(dir.path());
    for seen in [synced, first] {
        let missed = replay(&*store, "leases", seen);
        assert!(matches!(missed, Err(StoreError::Compacted { .. })), "{missed:?}");
    }
    assert_eq!(replay(&*store, "leases", Revision(last.0 - 1)).expect("history is complete").len(), 1);
    assert_eq!(replay(&*store, "pods", Revision(synced.0 - 1)).expect("history is complete").len(), 1);
    store.close().await;
}

#[tokio::test]
async fn replayed_history_is_bounded() {
    let dir = tempfile::tempdir().expect("directory");
    let limits = coracle_store::Limits { history_disk_bytes_max: 8 * 1024, ..Default::default() };
    let bounded = || {
        let options = Options { limits, ..Options::default() };
        Arc::new(Embedded::open(dir.path(), options).expect("open")) as Arc<dyn Store>
    };
    let store = bounded();
    let first = put(&*store, "pods", "a", "x", Durability::Synced).await;
    let mut last = first;
    for _ in 0..100 {
        last = put(&*store, "pods", "a", &"x".repeat(500), Durability::Synced).await;
    }
    store.close().await;
    let store = bounded();
    assert!(matches!(replay(&*store, "pods", first), Err(StoreError::Compacted { .. })));
    assert_eq!(replay(&*store, "pods", Revision(last.0 - 4)).expect("kept").len(), 4);
}

/// Waits until the logs and snapshots in `dir` are exactly `expected`.
fn wait_for_files(dir: &std::path::Path, expected: &[&str]) {
    wait_for(&format!("the files {expected:?}"), std::time::Duration::from_secs(60), || {
        let names = std::fs::read_dir(dir).expect("directory").flatten().map(|entry| entry.file_name());
        let mut actual: Vec<String> = names.map(|name| name.to_string_lossy().into_owned()).collect();
        actual.retain(|name| name.starts_with("log") || name.starts_with("snapshot"));
        actual.sort();
        if actual == expected { Ok(()) } else { Err(actual.join(", ")) }
    });
}

#[tokio::test]
async fn snapshot_replaces_long_log() {
    let dir = tempfile::tempdir().expect("directory");
    let limits = Limits { log_bytes_min: 10_000, reserve_bytes: 0, ..Limits::default() };
    let opened = |limits| {
        let options = Options { limits, ..Options::default() };
        Arc::new(Embedded::open(dir.path(), options).expect("open")) as Arc<dyn Store>
    };
    let store = opened(limits);
    let mut last = Revision(0);
    put(&*store, "leases", "l", "x", Durability::Relaxed).await;
    for number in 0..12 {
        last = put(&*store, "pods", &format!("a/{}", number % 3), &"x".repeat(1000), Durability::Synced).await;
    }
    // The old log is retained so that watches can resume.
    wait_for_files(dir.path(), &["log-1", "log-2", "snapshot-2"]);
    put(&*store, "pods", "a/4", "new", Durability::Synced).await;
    let all = store.local_range("pods", "");
    store.close().await;
    let store = opened(limits);
    assert_eq!(format!("{:?}", store.local_range("pods", "")), format!("{all:?}"));
    assert_eq!(store.local_count("leases"), 1);
    assert_eq!(replay(&*store, "pods", Revision(last.0 - 5)).expect("in history").len(), 6);
    store.close().await;
    // Without the old log the state is the same, but the history is lost.
    std::fs::remove_file(dir.path().join("log-1")).expect("removed");
    let store = opened(limits);
    assert_eq!(format!("{:?}", store.local_range("pods", "")), format!("{all:?}"));
    assert!(matches!(replay(&*store, "pods", Revision(last.0 - 5)), Err(StoreError::Compacted { .. })));
    // With no retention, old generations are removed as soon as there is a newer snapshot.
    store.close().await;
    let store = opened(Limits { history_disk_bytes_max: 0, ..limits });
    for _ in 0..12 {
        put(&*store, "pods", "a/1", &"y".repeat(1000), Durability::Synced).await;
    }
    wait_for_files(dir.path(), &["log-3", "snapshot-3"]);
    store.close().await;
}

const CHILD: &str = "STORE_TEST_CHILD_DIR";

/// The child process of the test below.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "not a test"]
async fn subprocess_writes_until_killed() {
    let dir = std::env::var(CHILD).expect(CHILD);
    let store = open(dir.as_ref());
    put(&*store, "leases", "l", "x", Durability::Relaxed).await;
    let writers = (0..8).map(|writer| {
        let store = Arc::clone(&store);
        tokio::spawn(async move {
            for number in 0.. {
                let name = format!("{writer}/{number}");
                let revision = put(&*store, "pods", &name, "x", Durability::Synced).await;
                println!("\nacked {name} {revision}");
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.expect("writer");
    }
}

#[test]
fn kill_loses_no_acknowledged_write() {
    let dir = tempfile::tempdir().expect("directory");
    let mut last = 0;
    for round in 0..3 {
        let acked = run_and_kill(dir.path(), 200 + round * 50);
        let store = Embedded::open(dir.path(), Options::default()).expect("open after kill");
        for (name, revision) in &acked {
            let entry = store.local_get(&Key::new("pods", name.as_str())).unwrap_or_else(|| panic!("{name} is lost"));
            assert!(entry.modified.0 >= *revision, "{name}");
        }
        let first = acked.iter().map(|(_, revision)| *revision).min().expect("not empty");
        let events = replay(&store, "pods", Revision(first)).expect("history is there after a kill");
        assert!(events.len() + 1 >= acked.len().min(512), "{} of {}", events.len(), acked.len());
        // The crash may have lost relaxed writes, so their watchers must relist.
        let lost = replay(&store, "leases", Revision(store.local_revision().0 - 1));
        assert!(matches!(lost, Err(StoreError::Compacted { .. })), "{lost:?}");
        let highest = acked.iter().map(|(_, revision)| *revision).max().expect("not empty");
        assert!(highest > last && store.local_revision().0 >= highest, "revisions never repeat");
        last = highest;
        block_on(store.close());
    }
}

/// A copy of the files of an open store is what a crash of its process leaves.
#[tokio::test]
async fn a_crash_keeps_what_the_kernel_has_without_a_write_to_the_log() {
    let crash = |dir: &std::path::Path| {
        let copy = tempfile::tempdir().expect("directory");
        for file in std::fs::read_dir(dir).expect("files").flatten().filter(|file| file.file_name() != "reserve") {
            std::fs::copy(file.path(), copy.path().join(file.file_name())).expect("copied");
        }
        copy
    };
    let renewed =
        |store: &dyn Store| Vec::from_iter(store.local_range("leases", "").iter().map(|entry| entry.value.clone()));
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path());
    for round in 0..3 {
        put(&*store, "leases", "a", "acquired", Durability::Written).await;
        put(&*store, "pods", "a", "x", Durability::Synced).await;
        let log = std::fs::read(dir.path().join("log-1")).expect("the log");
        for name in ["a", "b", "a", "a", "b"].iter().take(2 * round + 1) {
            put(&*store, "leases", name, "renewed", Durability::Written).await;
        }
        assert!(std::fs::read(dir.path().join("log-1")).expect("the log") == log);

        let first = crash(dir.path());
        let restarted = open(first.path());
        let second = crash(first.path());
        let restarted_again = open(second.path());
        for reopened in [restarted, restarted_again] {
            assert_eq!(renewed(&*reopened), renewed(&*store));
            reopened.close().await;
        }
    }
    store.close().await;
}

const CHILD_OF_FEW_FILES: &str = "STORE_TEST_FEW_FILES_DIR";

/// The child process of the test below.
#[tokio::test]
#[ignore = "not a test"]
async fn subprocess_runs_out_of_files() {
    let dir = std::env::var(CHILD_OF_FEW_FILES).expect(CHILD_OF_FEW_FILES);
    let limits = Limits { log_bytes_min: 1000, reserve_bytes: 0, ..Limits::default() };
    let store = Embedded::open(dir.as_ref(), Options { limits, ..Options::default() }).expect("open");
    let mut others = Vec::new();
    while let Ok(file) = std::fs::File::open("/dev/null") {
        others.push(file);
    }
    // Leave one descriptor: enough to create the next log, but not to finish opening it.
    drop(others.pop());
    put(&store, "pods", "a", &"x".repeat(2000), Durability::Synced).await;
    for _ in 0..2 {
        // After the second reply the writer thread has run its maintenance.
        delete(&store, "pods", "none").await;
    }
    drop(others);
    put(&store, "pods", "b", "x", Durability::Synced).await;
    std::process::exit(0);
}

#[test]
fn failed_log_rotation_loses_no_write() {
    let dir = tempfile::tempdir().expect("directory");
    let child = Command::new("sh")
        .args(["-c", "ulimit -n 64 && exec \"$0\" --ignored --exact subprocess_runs_out_of_files --nocapture"])
        .arg(std::env::current_exe().expect("test binary"))
        .env(CHILD_OF_FEW_FILES, dir.path())
        .status();
    assert!(child.expect("child").success());
    let store = Embedded::open(dir.path(), Options::default()).expect("intact");
    assert_eq!(store.local_count("pods"), 2);
    block_on(store.close());
}

fn block_on(future: impl Future<Output = ()>) {
    tokio::runtime::Runtime::new().expect("runtime").block_on(future);
}

fn run_and_kill(dir: &std::path::Path, lines: usize) -> Vec<(String, u64)> {
    let mut child = Command::new(std::env::current_exe().expect("test binary"))
        .args(["--ignored", "--exact", "subprocess_writes_until_killed", "--nocapture"])
        .env(CHILD, dir)
        .stdout(Stdio::piped())
        .spawn()
        .expect("child");
    let mut output = BufReader::new(child.stdout.take().expect("stdout")).lines();
    let mut acked = Vec::new();
    while acked.len() < lines {
        let line = output.next().expect("more output").expect("utf-8");
        if let Some((name, revision)) = line.strip_prefix("acked ").and_then(|rest| rest.split_once(' ')) {
            acked.push((name.to_owned(), revision.parse().expect("number")));
        }
    }
    child.kill().expect("kill");
    child.wait().expect("wait");
    acked
}
