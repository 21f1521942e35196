//! The suite of every store, run on the embedded one, and what only the embedded one promises.

mod damage;
mod suite;

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};

use coracle_store::{
    Content, Durability, Embedded, Held, Key, Limits, Opened, Options, Revision, Seal, SealId, Sealed, Store,
    StoreError, Transaction, Write,
};
use expect_test::expect;
use suite::{delete, put};

fn open(folder: &std::path::Path) -> Arc<dyn Store> {
    Arc::new(Embedded::open(folder, Options::default()).expect("open"))
}

#[tokio::test]
async fn suite_holds() {
    let mut folders = Vec::new();
    suite::all(|| {
        let folder = tempfile::tempdir().expect("folder");
        let store = open(folder.path());
        folders.push(folder);
        store
    })
    .await;
}

#[tokio::test]
async fn survives_close_and_refuses_a_second_opener() {
    let folder = tempfile::tempdir().expect("folder");
    let store = open(folder.path());
    put(&*store, "pods", "a/b", "1", Durability::Relaxed).await;
    put(&*store, "pods", "a/c", "2", Durability::Synced).await;
    delete(&*store, "pods", "a/c").await;
    let second = Embedded::open(folder.path(), Options::default());
    let message = second.err().expect("locked").to_string();
    assert!(message.contains(&format!("in use by process {}", std::process::id())), "{message}");
    let before = store.local_revision();
    store.close().await;
    let store = open(folder.path());
    assert_eq!(store.local_revision(), before);
    assert_eq!(store.local_range("pods", "").len(), 1);
    let entry = store.local_get(&Key::new("pods", "a/b")).expect("kept");
    assert_eq!(&entry.value[..], format!("1@{}", entry.modified).as_bytes());
    assert!(store.watch("pods", "", before).is_ok());
}

/// Holds up the thread that writes, as a slow disk does, until nobody is left who could let it go on.
struct Slow(Mutex<mpsc::Receiver<()>>);

impl Seal for Slow {
    fn seal(&self, _: &Key, _: &[u8]) -> Result<Sealed, String> {
        let _ = self.0.lock().expect("alone").recv();
        Ok(Sealed::default())
    }

    fn open(&self, _: &Key, _: &[u8]) -> Result<Opened, String> {
        Ok(Opened::default())
    }

    fn current(&self, _: &str) -> SealId {
        SealId::default()
    }
}

#[tokio::test]
async fn what_a_write_holds_outlives_its_caller() {
    let folder = tempfile::tempdir().expect("folder");
    let (go_on, waits) = mpsc::channel();
    let options = Options { seal: Some(Arc::new(Slow(Mutex::new(waits)))), ..Options::default() };
    let store = Embedded::open(folder.path(), options).expect("open");
    let held: Held = Arc::new(());
    let write = Write::Put { key: Key::new("pods", "a/b"), content: Content::plain("1"), ttl: None };
    let transaction = Transaction { writes: vec![write], held: Some(Arc::clone(&held)), ..Transaction::default() };
    tokio::select! {
        biased;
        early = store.commit(transaction) => panic!("{early:?}"),
        () = std::future::ready(()) => {}
    }
    assert_eq!(Arc::strong_count(&held), 2, "nobody waits any more, but it is being written");
    drop(go_on);
    delete(&store, "pods", "behind it").await;
    assert!(store.local_get(&Key::new("pods", "a/b")).is_some());
    assert_eq!(Arc::strong_count(&held), 1);
    store.close().await;
}

/// Its keys change.
struct Renewed(AtomicU64);

impl Seal for Renewed {
    fn seal(&self, _: &Key, _: &[u8]) -> Result<Sealed, String> {
        Ok(Sealed::default())
    }

    fn open(&self, _: &Key, _: &[u8]) -> Result<Opened, String> {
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
async fn nothing_stays_that_was_sealed_with_older_keys() {
    let folder = tempfile::tempdir().expect("folder");
    let seal = Arc::new(Renewed(AtomicU64::new(0)));
    let store =
        Embedded::open(folder.path(), Options { seal: Some(seal.clone()), ..Options::default() }).expect("open");
    put(&store, "secrets", "a/b", "1", Durability::Synced).await;
    seal.0.store(1, Ordering::SeqCst);
    put(&store, "secrets", "a/c", "2", Durability::Synced).await;
    wait_for_files(folder.path(), &["log-2", "snapshot-2"]);
    store.close().await;
}

#[tokio::test]
async fn refuses_other_formats() {
    let refused = |name: &str, bytes: &[u8]| {
        let folder = tempfile::tempdir().expect("folder");
        std::fs::write(folder.path().join(name), bytes).expect("written");
        let error = Embedded::open(folder.path(), Options::default()).err().expect("refused").to_string();
        error.replace(&folder.path().display().to_string(), "FOLDER")
    };
    // How a file of format 99 would begin.
    let begin = [u64::from_le_bytes(*b"coracle-"), 99, 0x1f91411549ea26d9];
    let header: Vec<u8> = begin.into_iter().chain([0; 20]).flat_map(u64::to_le_bytes).collect();
    expect!["data folder FOLDER has format 99, this program reads up to 4; run the newer version that wrote it"]
        .assert_eq(&refused("log-1", &header));
    expect!["FOLDER/state.db was written by a version from before the first release, which this one cannot read; remove the cluster with `coracle reset`"]
        .assert_eq(&refused("state.db", b"SQLite format 3"));
}

/// Changes after `from`, as far as they are known.
fn replay(store: &dyn Store, collection: &str, from: Revision) -> Result<Vec<String>, StoreError> {
    let mut watch = store.watch(collection, "", from)?;
    let text = |entry: &Option<Arc<coracle_store::Entry>>| {
        entry.as_ref().map_or("-".to_owned(), |entry| String::from_utf8_lossy(&entry.value).into_owned())
    };
    let events = watch.now()?.events;
    Ok(events.iter().map(|event| format!("{event:?}: {} to {}", text(&event.prev), text(&event.entry))).collect())
}

#[tokio::test]
async fn history_outlives_the_process() {
    let folder = tempfile::tempdir().expect("folder");
    let mut store = open(folder.path());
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
            store = open(folder.path());
        }
    }
    let expected: Vec<_> = revisions.iter().map(|from| replay(&*store, "pods", *from).expect("known")).collect();
    assert!(expected[0].len() > 30, "{:?}", expected[0]);
    let at = coracle_store::Range { collection: "pods".into(), at: Some(revisions[20]), ..Default::default() };
    let then = store.range(at.clone()).await.expect("known").entries;
    store.close().await;
    let store = open(folder.path());
    let found: Vec<_> = revisions.iter().map(|from| replay(&*store, "pods", *from).expect("known")).collect();
    assert_eq!(found, expected);
    let values =
        |entries: &[Arc<coracle_store::Entry>]| entries.iter().map(|own| own.value.clone()).collect::<Vec<_>>();
    assert_eq!(values(&store.range(at).await.expect("known").entries), values(&then));
    assert_eq!(replay(&*store, "nodes", start).expect("nothing happened"), Vec::<String>::new());
}

#[tokio::test]
async fn nobody_misses_what_never_reached_the_disk() {
    let folder = tempfile::tempdir().expect("folder");
    let store = open(folder.path());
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
    let store = open(folder.path());
    for seen in [synced, first] {
        let missed = replay(&*store, "leases", seen);
        assert!(matches!(missed, Err(StoreError::Compacted { .. })), "{missed:?}");
    }
    assert_eq!(replay(&*store, "leases", Revision(last.0 - 1)).expect("all is known").len(), 1);
    assert_eq!(replay(&*store, "pods", Revision(synced.0 - 1)).expect("all is known").len(), 1);
    store.close().await;
}

#[tokio::test]
async fn history_of_the_time_before_is_bounded() {
    let folder = tempfile::tempdir().expect("folder");
    let limits = coracle_store::Limits { history_disk_bytes_max: 8 * 1024, ..Default::default() };
    let bounded = || {
        let options = Options { limits, ..Options::default() };
        Arc::new(Embedded::open(folder.path(), options).expect("open")) as Arc<dyn Store>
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

/// Waits until the folder holds exactly these files beside lock and mark.
fn wait_for_files(folder: &std::path::Path, wanted: &[&str]) {
    let limit = std::time::Instant::now() + std::time::Duration::from_secs(20);
    loop {
        let names = std::fs::read_dir(folder).expect("folder").flatten().map(|entry| entry.file_name());
        let mut found: Vec<String> = names.map(|name| name.to_string_lossy().into_owned()).collect();
        found.retain(|name| name.starts_with("log") || name.starts_with("snapshot"));
        found.sort();
        if found == wanted {
            return;
        }
        assert!(std::time::Instant::now() < limit, "{found:?} and not {wanted:?}");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

#[tokio::test]
async fn a_snapshot_takes_the_place_of_a_long_log() {
    let folder = tempfile::tempdir().expect("folder");
    let limits = Limits { log_bytes_min: 10_000, reserve_bytes: 0, ..Limits::default() };
    let opened = |limits| {
        let options = Options { limits, ..Options::default() };
        Arc::new(Embedded::open(folder.path(), options).expect("open")) as Arc<dyn Store>
    };
    let store = opened(limits);
    let mut last = Revision(0);
    put(&*store, "leases", "l", "x", Durability::Relaxed).await;
    for number in 0..12 {
        last = put(&*store, "pods", &format!("a/{}", number % 3), &"x".repeat(1000), Durability::Synced).await;
    }
    // The old log is kept for those who come back.
    wait_for_files(folder.path(), &["log-1", "log-2", "snapshot-2"]);
    put(&*store, "pods", "a/4", "new", Durability::Synced).await;
    let all = store.local_range("pods", "");
    store.close().await;
    let store = opened(limits);
    assert_eq!(format!("{:?}", store.local_range("pods", "")), format!("{all:?}"));
    assert_eq!(store.local_count("leases"), 1);
    assert_eq!(replay(&*store, "pods", Revision(last.0 - 5)).expect("known").len(), 6);
    store.close().await;
    // Without the old log there is as much, but for the past.
    std::fs::remove_file(folder.path().join("log-1")).expect("removed");
    let store = opened(limits);
    assert_eq!(format!("{:?}", store.local_range("pods", "")), format!("{all:?}"));
    assert!(matches!(replay(&*store, "pods", Revision(last.0 - 5)), Err(StoreError::Compacted { .. })));
    // Where nothing is kept for long, it goes once there is a newer one.
    store.close().await;
    let store = opened(Limits { history_disk_bytes_max: 0, ..limits });
    for _ in 0..12 {
        put(&*store, "pods", "a/1", &"y".repeat(1000), Durability::Synced).await;
    }
    wait_for_files(folder.path(), &["log-3", "snapshot-3"]);
    store.close().await;
}

const CHILD: &str = "STORE_TEST_CHILD_FOLDER";

/// Does nothing unless it runs as the child of the test below.
#[tokio::test(flavor = "multi_thread")]
async fn child_writes_until_killed() {
    let Ok(folder) = std::env::var(CHILD) else { return };
    let store = open(folder.as_ref());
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
    let folder = tempfile::tempdir().expect("folder");
    let mut last = 0;
    for round in 0..3 {
        let acked = run_and_kill(folder.path(), 200 + round * 50);
        let store = Embedded::open(folder.path(), Options::default()).expect("open after kill");
        for (name, revision) in &acked {
            let entry = store.local_get(&Key::new("pods", name.as_str())).unwrap_or_else(|| panic!("{name} is lost"));
            assert!(entry.modified.0 >= *revision, "{name}");
        }
        let first = acked.iter().map(|(_, revision)| *revision).min().expect("some");
        let events = replay(&store, "pods", Revision(first)).expect("history is there after a kill");
        assert!(events.len() + 1 >= acked.len().min(512), "{} of {}", events.len(), acked.len());
        // What a crash may have lost is not known: those who saw it start over.
        let lost = replay(&store, "leases", Revision(store.local_revision().0 - 1));
        assert!(matches!(lost, Err(StoreError::Compacted { .. })), "{lost:?}");
        let highest = acked.iter().map(|(_, revision)| *revision).max().expect("some");
        assert!(highest > last && store.local_revision().0 >= highest, "revisions never repeat");
        last = highest;
        futures_block(store.close());
    }
}

const CHILD_OF_FEW_FILES: &str = "STORE_TEST_FEW_FILES_FOLDER";

/// Does nothing unless it runs as the child of the test below.
#[tokio::test]
async fn child_runs_out_of_files() {
    let Ok(folder) = std::env::var(CHILD_OF_FEW_FILES) else { return };
    let limits = Limits { log_bytes_min: 1000, reserve_bytes: 0, ..Limits::default() };
    let store = Embedded::open(folder.as_ref(), Options { limits, ..Options::default() }).expect("open");
    let mut others = Vec::new();
    while let Ok(file) = std::fs::File::open("/dev/null") {
        others.push(file);
    }
    // The next log can be made, and no more.
    drop(others.pop());
    put(&store, "pods", "a", &"x".repeat(2000), Durability::Synced).await;
    for _ in 0..2 {
        // After the second answer the thread that writes has looked for what there is to do.
        delete(&store, "pods", "none").await;
    }
    drop(others);
    put(&store, "pods", "b", "x", Durability::Synced).await;
    std::process::exit(0);
}

#[test]
fn a_log_that_could_not_be_begun_hides_no_write() {
    let folder = tempfile::tempdir().expect("folder");
    let child = Command::new("sh")
        .args(["-c", "ulimit -n 64 && exec \"$0\" --exact child_runs_out_of_files --nocapture"])
        .arg(std::env::current_exe().expect("own path"))
        .env(CHILD_OF_FEW_FILES, folder.path())
        .status();
    assert!(child.expect("child").success());
    let store = Embedded::open(folder.path(), Options::default()).expect("whole");
    assert_eq!(store.local_count("pods"), 2);
    futures_block(store.close());
}

fn futures_block(future: impl Future<Output = ()>) {
    tokio::runtime::Runtime::new().expect("runtime").block_on(future);
}

fn run_and_kill(folder: &std::path::Path, lines: usize) -> Vec<(String, u64)> {
    let mut child = Command::new(std::env::current_exe().expect("own path"))
        .args(["--exact", "child_writes_until_killed", "--nocapture"])
        .env(CHILD, folder)
        .stdout(Stdio::piped())
        .spawn()
        .expect("child");
    let mut output = BufReader::new(child.stdout.take().expect("stdout")).lines();
    let mut acked = Vec::new();
    while acked.len() < lines {
        let line = output.next().expect("output goes on").expect("utf-8");
        if let Some((name, revision)) = line.strip_prefix("acked ").and_then(|rest| rest.split_once(' ')) {
            acked.push((name.to_owned(), revision.parse().expect("number")));
        }
    }
    child.kill().expect("kill");
    child.wait().expect("wait");
    acked
}
