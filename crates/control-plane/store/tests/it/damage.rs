//! After any damage to its files, a store either has every acknowledged write or refuses to open and names the bad
//! file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_store::{Durability, Embedded, Entry, Export, Key, Limits, Options, Revision, Store, StoreError};
use expect_test::expect;
use proptest::prelude::*;

use crate::suite::{delete, put};

const OLD_LOG: &str = "log-1";
const SNAPSHOT: &str = "snapshot-2";
const LOG: &str = "log-2";
const MARK: &str = "mark";
/// The preallocation step of a log.
const PREALLOCATE_BYTES: usize = 256 << 10;

type Files = BTreeMap<&'static str, Vec<u8>>;
/// The value length and revision of each key.
type Contents = BTreeMap<String, (usize, u64)>;

fn options() -> Options {
    Options { limits: Limits { reserve_bytes: 0, ..Limits::default() }, ..Options::default() }
}

fn files(dir: &Path) -> Files {
    let read = |name| Some((name, std::fs::read(dir.join(name)).ok()?));
    [OLD_LOG, SNAPSHOT, LOG, "log-7", MARK].into_iter().filter_map(read).collect()
}

fn contents(store: &dyn Store) -> Contents {
    let entries = store.local_range("pods", "");
    let pair = |entry: &Arc<Entry>| (entry.name().to_owned(), (entry.value.len(), entry.modified.0));
    entries.iter().map(pair).collect()
}

/// Returns the names, the oldest entry first. A restore or a data loss changes the revisions, but not their order.
fn order(contents: &Contents) -> Vec<String> {
    let mut names = Vec::from_iter(contents.keys().cloned());
    names.sort_by_key(|name| contents[name].1);
    names
}

/// Asserts that `new` has the values of `old` in the same order, at revisions above all of `old`.
#[track_caller]
fn assert_renumbered(new: &Contents, old: &Contents) {
    assert_eq!(order(new), order(old));
    let highest = old.values().map(|(_, revision)| *revision).max();
    let text_bytes = |(bytes, revision): (usize, u64)| bytes - revision.to_string().len();
    for (name, entry) in new {
        assert!(Some(entry.1) > highest && text_bytes(*entry) == text_bytes(old[name]), "{name}: {entry:?}");
    }
}

fn write(dir: &Path, files: &Files) {
    std::fs::create_dir_all(dir).expect("directory");
    for (name, bytes) in files {
        std::fs::write(dir.join(name), bytes).expect("written");
    }
}

/// The files and the store's contents after each acknowledged write.
struct History(Vec<(Files, Contents)>);

/// Index of the write that triggers a snapshot.
const SNAPSHOT_AT: usize = 18;

impl History {
    /// Builds a store with half of the writes in a snapshot and the rest in the log after it.
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("directory");
        // One write is larger than all the others together.
        let limits = Limits { log_bytes_min: 100_000, reserve_bytes: 0, ..Limits::default() };
        let store = Embedded::open(dir.path(), Options { limits, ..Options::default() }).expect("new");
        let mut steps = Vec::new();
        for number in 0_usize..36 {
            let name = format!("n/{}", number % 13);
            let bytes = if number == SNAPSHOT_AT { 100_000 } else { (number % 7) * 900 + 7 };
            block_on(async {
                match number % 7 {
                    6 => delete(&store, "pods", &name).await,
                    _ => put(&store, "pods", &name, &"x".repeat(bytes), Durability::Synced).await,
                };
            });
            if number == SNAPSHOT_AT {
                crate::wait_for_files(dir.path(), &[OLD_LOG, LOG, SNAPSHOT]);
            }
            steps.push((files(dir.path()), contents(&store)));
        }
        Self(steps)
    }

    fn last(&self) -> &(Files, Contents) {
        self.0.last().expect("not empty")
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().expect("runtime").block_on(future)
}

/// Opens a store from `image` and returns its contents or the error. Asserts that a failed open modifies nothing.
fn open(image: &Files, options: Options) -> Result<Contents, String> {
    // Use tmpfs, because the tests create and sync many stores.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("directory");
    write(dir.path(), image);
    match Embedded::open(dir.path(), options) {
        Ok(store) => {
            let expected = contents(&store);
            block_on(store.close());
            Ok(expected)
        }
        Err(error @ StoreError::Damaged { .. }) => {
            assert!(&files(dir.path()) == image, "a failed open must not modify files: {error}");
            let dir_name = dir.path().display().to_string();
            let text = error.to_string();
            assert!(text.starts_with(&dir_name) && text.contains("Put a backup in its place"), "{text}");
            Err(text.replace(&format!("{dir_name}/"), "").replace(&dir_name, "DIR"))
        }
        Err(error) => panic!("{error}"),
    }
}

fn with(image: &Files, name: &'static str, change: impl FnOnce(&mut Vec<u8>)) -> Files {
    let mut image = image.clone();
    change(image.get_mut(name).expect("a file"));
    image
}

fn without(image: &Files, name: &str) -> Files {
    image.iter().filter(|(other, _)| **other != name).map(|(name, bytes)| (*name, bytes.clone())).collect()
}

#[test]
fn error_names_missing_or_empty_file() {
    let history = History::new();
    let (image, expected) = history.last();
    let later = without(image, OLD_LOG);
    assert_eq!((open(image, options()).as_ref(), open(&later, options()).as_ref()), (Ok(expected), Ok(expected)));
    let mut texts = String::new();
    for name in [SNAPSHOT, LOG, MARK] {
        for broken in [without(&later, name), with(&later, name, Vec::clear)] {
            let text = open(&broken, options()).expect_err(name);
            let (reason, _) = text.split_once(". Put a backup").expect("a remedy");
            texts += &format!("{reason}\n");
        }
    }
    expect![[r#"
        snapshot-2 is damaged: it is missing: writes up to revision 36 were acknowledged, but those after 0 are lost
        snapshot-2 is damaged: it is empty: writes up to revision 36 were acknowledged, but those after 0 are lost
        log-2 is damaged: it is missing: writes up to revision 36 were acknowledged, but those after 19 are lost
        log-2 is damaged: it is empty: writes up to revision 36 were acknowledged, but those after 19 are lost
        mark is damaged: it is missing, so there is no proof that log-2 has every acknowledged write
        mark is damaged: it is missing, so there is no proof that log-2 has every acknowledged write
    "#]]
    .assert_eq(&texts);
    let text = open(&without(image, LOG), options()).expect_err("the log is gone");
    expect!["log-2 is damaged: it is missing: writes up to revision 36 were acknowledged, but those after 19 are lost. Put a backup in its place with `coracle restore BACKUPS --replace`, where BACKUPS is the value of --backup-to or else DATA-DIR/backups, or start once with --accept-data-loss to continue with the readable data"].assert_eq(&text);
}

#[test]
fn tolerates_corrupt_redundant_file() {
    let history = History::new();
    let (image, expected) = history.last();
    // Either the old log or the snapshot is enough to rebuild the state.
    for redundant in [OLD_LOG, SNAPSHOT] {
        for broken in [without(image, redundant), with(image, redundant, |bytes| bytes[200] ^= 1)] {
            assert_eq!(open(&broken, options()).as_ref(), Ok(expected), "{redundant}");
        }
    }
    let neither = with(&without(image, OLD_LOG), SNAPSHOT, |bytes| bytes[200] ^= 1);
    open(&neither, options()).expect_err("no complete generation");
}

#[test]
fn mark_is_optional_after_clean_shutdown() {
    let dir = tempfile::tempdir().expect("directory");
    let store = Embedded::open(dir.path(), options()).expect("new");
    block_on(async {
        put(&store, "pods", "a", "1", Durability::Synced).await;
        put(&store, "pods", "b", "2", Durability::Relaxed).await;
    });
    let expected = contents(&store);
    block_on(store.close());
    let image = files(dir.path());
    for copy in [image.clone(), without(&image, MARK)] {
        assert_eq!(open(&copy, options()).as_ref(), Ok(&expected));
    }
    // A truncated log is detected.
    let older = with(&image, OLD_LOG, |bytes| bytes.truncate(120));
    open(&older, options()).expect_err("truncated log");
    let must_exist_options = || Options { must_exist: true, ..options() };
    open(&Files::new(), must_exist_options()).expect_err("no files");
    let emptied = with(&without(&image, MARK), OLD_LOG, Vec::clear);
    open(&emptied, must_exist_options()).expect_err("it is empty");
    assert!(!Embedded::exists(&dir.path().join("other")));
}

#[test]
fn accept_data_loss_opens_remaining_data() {
    let history = History::new();
    let (image, expected) = history.last();
    let accepting = || Options { accept_data_loss: true, ..options() };
    let (_, before) = &history.0[SNAPSHOT_AT];
    assert_renumbered(&open(&without(image, LOG), accepting()).expect("accepted"), before);
    assert_renumbered(&open(&without(image, MARK), accepting()).expect("accepted"), expected);
    assert_eq!(open(&without(&without(image, OLD_LOG), SNAPSHOT), accepting()), Ok(Contents::new()));
    // A stray file loses no data.
    let with_stray = image.clone().into_iter().chain([("log-7", b"junk".to_vec())]).collect();
    open(&with_stray, options()).expect_err("logs are missing");
    assert_renumbered(&open(&with_stray, accepting()).expect("accepted"), expected);
    // The recovered store accepts writes and reopens normally.
    let dir = tempfile::tempdir().expect("directory");
    write(dir.path(), &without(image, LOG));
    let store = Embedded::open(dir.path(), accepting()).expect("accepted");
    block_on(put(&store, "pods", "more", "1", Durability::Synced));
    let now = contents(&store);
    block_on(store.close());
    let store = Embedded::open(dir.path(), options()).expect("reopened");
    assert_eq!((contents(&store), now.len()), (now, before.len() + 1));
    block_on(store.close());
}

/// Returns the end offset of each frame in the log; there is one frame per commit.
fn ends(history: &History) -> Vec<usize> {
    let used = |(files, _): &(Files, Contents)| files[LOG].iter().rposition(|byte| *byte != 0).unwrap_or_default() + 1;
    history.0[SNAPSHOT_AT..].iter().map(used).collect()
}

#[test]
fn detects_truncated_log() {
    let history = History::new();
    let (image, _) = history.last();
    let last = *ends(&history).last().expect("not empty");
    for end in (1..last).step_by(97) {
        let text = open(&with(image, LOG, |bytes| bytes.truncate(end)), options()).expect_err("cut");
        assert!(text.starts_with("log-2 is damaged: it"), "{text}");
    }
}

#[test]
fn opens_after_power_failure() {
    let history = History::new();
    let (image, expected) = history.last();
    let ends = ends(&history);
    let last = *ends.last().expect("not empty");
    // A torn, unacknowledged write.
    for tail in [vec![0; 3 * PREALLOCATE_BYTES], vec![7; 5000], image[LOG][ends[1]..ends[2] - 3].to_vec()] {
        let torn = with(image, LOG, |bytes| bytes.splice(last.next_multiple_of(8).., tail).for_each(drop));
        assert_eq!(open(&torn, options()).as_ref(), Ok(expected));
    }
    // The mark is not synced, so it may be arbitrarily old.
    let (old_image, _) = &history.0[SNAPSHOT_AT];
    let (_, before) = &history.0[history.0.len() - 2];
    let with_old_mark = |mut image: Files| {
        image.insert(MARK, old_image[MARK].clone());
        image
    };
    assert_eq!(open(&with_old_mark(image.clone()), options()).as_ref(), Ok(expected));
    let begin = ends[ends.len() - 2].next_multiple_of(8);
    for at in (begin..last).step_by(213) {
        let cut = with(image, LOG, |bytes| bytes.truncate(at));
        let hole = with(image, LOG, |bytes| bytes.iter_mut().skip(at).take(512).for_each(|byte| *byte = 0));
        assert_eq!(open(&with_old_mark(cut), options()).as_ref(), Ok(before), "{at}");
        let actual = open(&with_old_mark(hole), options()).expect("opens");
        assert!(actual == *before || actual == *expected, "{at}: {actual:?}");
    }
    // A power failure cannot corrupt synced data, so that is an error.
    for at in (0..begin - 8).step_by(503) {
        let corrupt = with_old_mark(with(image, LOG, |bytes| bytes[at] ^= 1));
        open(&corrupt, options()).expect_err("corrupt");
    }
}

#[test]
fn copies_store_in_use() {
    let dir = tempfile::tempdir().expect("directory");
    let original = dir.path().join("own");
    let copy = dir.path().join("copy");
    let store = Embedded::open(&original, options()).expect("new");
    block_on(put(&store, "pods", "a", "1", Durability::Synced));
    Embedded::copy(&original, &copy).expect("copied");
    let expected = contents(&store);
    let last = block_on(put(&store, "pods", "b", "2", Durability::Synced));
    block_on(store.close());
    Embedded::copy(&original, &copy).expect_err("target exists");
    // A second restore of the same backup.
    let again = dir.path().join("again");
    write(&again, &files(&copy));
    let open_existing = |dir: &Path| Embedded::open(dir, Options { must_exist: true, ..options() }).expect("opens");
    let copied = open_existing(&copy);
    assert_renumbered(&contents(&copied), &expected);
    assert!(contents(&copied)["a"].1 > last.0, "a client may have seen a later version");
    let start = copied.local_revision();
    assert!(start > last && start.0 < 1 << 53, "{start} must be new and exact as a float");
    assert!(is_compacted(&copied, last), "the histories have diverged");
    let next = block_on(put(&copied, "pods", "c", "3", Durability::Synced));
    block_on(copied.close());
    // The revision jumps only on the first open.
    let copied = open_existing(&copy);
    assert_eq!(copied.local_revision(), next);
    assert!(is_compacted(&copied, last) && !is_compacted(&copied, start));
    block_on(copied.close());
    let again = open_existing(&again);
    assert!(again.local_revision() > next && is_compacted(&again, next), "{next}");
    block_on(again.close());
}

#[test]
fn a_store_is_read_while_it_is_written() {
    const WRITES: usize = 600;
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("directory");
    let store = Embedded::open(dir.path(), options()).expect("new");
    let acknowledged = AtomicUsize::new(0);

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 0..WRITES {
                block_on(put(&store, "pods", &index.to_string(), &"x".repeat(4000), Durability::Synced));
                acknowledged.store(index + 1, Ordering::SeqCst);
            }
        });
        while !writer.is_finished() {
            let count_min = acknowledged.load(Ordering::SeqCst);
            assert!(Embedded::read(dir.path(), &options()).expect("read").count() >= count_min);
        }
    });
    assert_eq!(Embedded::read(dir.path(), &options()).expect("read").count(), WRITES);
    block_on(store.close());
}

#[test]
fn a_copy_survives_a_failure_of_its_first_start() {
    let history = History::new();
    let (image, expected) = history.last();
    let dir = tempfile::tempdir().expect("directory");
    let copy = dir.path().join("copy");
    write(dir.path(), image);
    Embedded::copy(dir.path(), &copy).expect("copied");

    let obstacle = copy.join("snapshot-3.new");
    std::fs::create_dir(&obstacle).expect("made");
    assert!(Embedded::open(&copy, options()).is_err());
    std::fs::remove_dir(&obstacle).expect("removed");

    let store = Embedded::open(&copy, options()).expect("opens");
    let first = contents(&store);
    assert_renumbered(&first, expected);
    block_on(store.close());
    let store = Embedded::open(&copy, options()).expect("reopens");
    assert_eq!(contents(&store), first);
    block_on(store.close());
}

#[test]
fn each_import_of_one_export_gets_new_revisions_even_if_the_clock_is_behind() {
    let history = History::new();
    let dir = tempfile::tempdir().expect("directory");
    write(dir.path(), &history.last().0);
    let entries = || {
        let export = Embedded::read(dir.path(), &options()).expect("read");
        let copy = |(collection, old): &(Arc<str>, Arc<Entry>)| {
            let mut entry = Entry::default();
            entry.value = old.value.clone();
            entry.modified = old.modified;
            entry.revision_at = old.revision_at;
            (Key::new(Arc::clone(collection), old.name()), entry)
        };
        Vec::from_iter(export.entries().iter().map(copy))
    };

    // The second is in the year 2096.
    for backup_revision in [Revision(36), Revision(4_000_000_000_000_000)] {
        let mut seen = BTreeSet::new();
        for attempt in 0..2 {
            let target = dir.path().join(format!("{backup_revision}-{attempt}"));
            block_on(Embedded::import(&target, options(), Export::new(backup_revision, entries()))).expect("imported");
            let store = Embedded::open(&target, options()).expect("opens");
            assert_renumbered(&contents(&store), &history.last().1);

            for entry in store.local_range("pods", "") {
                assert!(entry.value.ends_with(format!("@{}", entry.modified).as_bytes()));
                assert!(entry.modified.0 > backup_revision.0 + 1_000_000_000 && seen.insert(entry.modified));
            }
            let last = store.local_revision();
            block_on(store.close());

            std::fs::remove_file(target.join(MARK)).expect("removed");
            assert_eq!(Embedded::last_known_revision(&target), last);
        }
    }
}

#[test]
fn copy_of_damaged_store_matches_open() {
    let history = History::new();
    let (image, expected) = history.last();
    let copied = |image: &Files| {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("directory");
        let original = dir.path().join("own");
        let copy = dir.path().join("copy");
        write(&original, image);
        let read = Embedded::read(&original, &Options { must_exist: true, ..options() }).map(|export| export.count());
        let outcome = Embedded::copy(&original, &copy);
        assert_eq!(read.is_ok(), outcome.is_ok(), "{read:?}, but as a copy {outcome:?}");
        outcome?;
        assert!(&files(&original) == image);
        let store = Embedded::open(&copy, Options { must_exist: true, ..options() })?;
        let expected = contents(&store);
        block_on(store.close());
        Ok::<_, StoreError>(expected)
    };
    let log_bytes = image[LOG].iter().rposition(|byte| *byte != 0).expect("frames");
    let mut corrupt =
        vec![image.clone(), with(image, LOG, |bytes| bytes.truncate(log_bytes / 2)), without(image, MARK)];
    for (name, step) in [(OLD_LOG, 9973), (SNAPSHOT, 9973), (LOG, 1511), (MARK, 512)] {
        let bytes = if name == LOG { log_bytes } else { image[name].len() };
        corrupt.extend((17..bytes).step_by(step).map(|at| with(image, name, |bytes| bytes[at] ^= 1)));
    }
    corrupt.extend([OLD_LOG, SNAPSHOT, LOG].map(|name| without(image, name)));
    let mut rejected = 0;
    for (number, image) in corrupt.iter().enumerate() {
        match (open(image, options()), copied(image)) {
            (Ok(opened), Ok(copied)) => {
                assert_eq!(&opened, expected, "{number}");
                assert_renumbered(&copied, expected);
            }
            (Err(_), Err(_)) => rejected += 1,
            (opened, copied) => panic!("{number}: {opened:?}, but as a copy {copied:?}"),
        }
    }
    assert!(0 < rejected && rejected < corrupt.len());
}

/// Returns whether a watch from `after` fails as compacted.
fn is_compacted(store: &Embedded, after: Revision) -> bool {
    matches!(store.watch("pods", "", after), Err(StoreError::Compacted { .. }))
}

#[test]
fn data_loss_forces_watchers_to_relist() {
    let history = History::new();
    let (image, expected) = history.last();
    let seen = Revision(expected.values().map(|(_, revision)| *revision).max().expect("not empty"));
    for remaining in [without(image, LOG), Files::new()] {
        let dir = tempfile::tempdir().expect("directory");
        write(dir.path(), &remaining);
        for accept_data_loss in [true, false] {
            let options = Options { must_exist: true, accept_data_loss, ..options() };
            let store = Embedded::open(dir.path(), options).expect("opens");
            assert!(store.local_revision() > seen && is_compacted(&store, seen));
            block_on(store.close());
        }
    }
}

#[test]
fn failed_recovery_modifies_nothing() {
    let history = History::new();
    let (image, expected) = history.last();
    let dir = tempfile::tempdir().expect("directory");
    let remaining = without(image, MARK);
    write(dir.path(), &remaining);
    let accepting = || Options { accept_data_loss: true, ..options() };
    // A directory at this path makes creating the file fail.
    let obstacle = dir.path().join("snapshot-3.new");
    std::fs::create_dir(&obstacle).expect("made");
    assert!(Embedded::open(dir.path(), accepting()).is_err());
    assert!(files(dir.path()) == remaining, "nothing is changed");
    std::fs::remove_dir(&obstacle).expect("removed");
    let store = Embedded::open(dir.path(), accepting()).expect("accepted");
    assert_renumbered(&contents(&store), expected);
    block_on(store.close());
}

#[derive(Debug, Clone)]
enum Damage {
    Flip(u8),
    Cut,
    Zero(usize),
}

fn damage() -> impl Strategy<Value = Damage> {
    prop_oneof![(1..=255_u8).prop_map(Damage::Flip), Just(Damage::Cut), (1..10_000_usize).prop_map(Damage::Zero),]
}

#[test]
fn random_damage_is_never_silent() {
    let history = History::new();
    let (image, expected) = history.last();
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig { cases: 250, ..ProptestConfig::default() });
    let cases = (prop::sample::select(vec![OLD_LOG, SNAPSHOT, LOG]), any::<prop::sample::Index>(), damage());
    let alone = without(image, OLD_LOG);
    let checked = runner.run(&cases, |(name, index, damage)| {
        let image = if name == SNAPSHOT { &alone } else { image };
        let broken = with(image, name, |bytes| {
            let at = index.index(bytes.len());
            match damage {
                Damage::Flip(bits) => bytes[at] ^= bits,
                Damage::Cut => bytes.truncate(at),
                Damage::Zero(count) => bytes.iter_mut().skip(at).take(count).for_each(|byte| *byte = 0),
            }
        });
        if let Ok(actual) = open(&broken, options()) {
            prop_assert_eq!(&actual, expected);
        }
        Ok(())
    });
    checked.expect("damage is detected");
    let missing = Key::new("pods", "n/8");
    assert!(!expected.contains_key(&*missing.name), "deletions are among the writes");
}
