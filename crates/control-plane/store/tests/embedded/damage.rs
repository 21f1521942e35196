//! Whatever happens to the files, a store holds every acknowledged write, or refuses to open and says which file is at fault.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use coracle_store::{Durability, Embedded, Key, Limits, Options, Revision, Store, StoreError};
use expect_test::expect;
use proptest::prelude::*;

use crate::suite::{delete, put};

const OLD_LOG: &str = "log-1";
const SNAPSHOT: &str = "snapshot-2";
const LOG: &str = "log-2";
const MARK: &str = "mark";
/// What a log grows by.
const ROOM_BYTES: usize = 256 << 10;

type Files = BTreeMap<&'static str, Vec<u8>>;
/// Length of the value, and revision, of each key.
type Held = BTreeMap<String, (usize, u64)>;

fn options() -> Options {
    Options { limits: Limits { reserve_bytes: 0, ..Limits::default() }, ..Options::default() }
}

fn files(folder: &Path) -> Files {
    let read = |name| Some((name, std::fs::read(folder.join(name)).ok()?));
    [OLD_LOG, SNAPSHOT, LOG, "log-7", MARK].into_iter().filter_map(read).collect()
}

fn held(store: &dyn Store) -> Held {
    let entries = store.local_range("pods", "");
    let pair = |entry: &Arc<coracle_store::Entry>| (entry.name().to_owned(), (entry.value.len(), entry.modified.0));
    entries.iter().map(pair).collect()
}

fn write(folder: &Path, files: &Files) {
    std::fs::create_dir_all(folder).expect("folder");
    for (name, bytes) in files {
        std::fs::write(folder.join(name), bytes).expect("written");
    }
}

/// What lies there and what is held, each time that a write has been acknowledged.
struct History(Vec<(Files, Held)>);

/// The write after which there is a snapshot.
const SNAPSHOT_AT: usize = 18;

impl History {
    /// Half of the writes are in the snapshot too, the others in the log behind it.
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("folder");
        // One write is larger than all others together.
        let limits = Limits { log_bytes_min: 100_000, reserve_bytes: 0, ..Limits::default() };
        let store = Embedded::open(folder.path(), Options { limits, ..Options::default() }).expect("new");
        let mut all = Vec::new();
        for number in 0_usize..36 {
            let name = format!("n/{}", number % 13);
            let bytes = if number == SNAPSHOT_AT { 100_000 } else { (number % 7) * 900 + 7 };
            block(async {
                match number % 7 {
                    6 => delete(&store, "pods", &name).await,
                    _ => put(&store, "pods", &name, &"x".repeat(bytes), Durability::Synced).await,
                };
            });
            if number == SNAPSHOT_AT {
                crate::wait_for_files(folder.path(), &[OLD_LOG, LOG, SNAPSHOT]);
            }
            all.push((files(folder.path()), held(&store)));
        }
        Self(all)
    }

    fn last(&self) -> &(Files, Held) {
        self.0.last().expect("some")
    }
}

fn block<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().expect("runtime").block_on(future)
}

/// What the store holds, or why it does not open; then nothing may have been changed.
fn open(found: &Files, options: Options) -> Result<Held, String> {
    // In memory, as there are many of them and each is synced.
    let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("folder");
    write(folder.path(), found);
    match Embedded::open(folder.path(), options) {
        Ok(store) => {
            let all = held(&store);
            block(store.close());
            Ok(all)
        }
        Err(error @ StoreError::Damaged { .. }) => {
            assert!(&files(folder.path()) == found, "a refused start changes nothing: {error}");
            let place = folder.path().display().to_string();
            let text = error.to_string();
            assert!(text.starts_with(&place) && text.contains(&format!("Put the folder {place} back")), "{text}");
            Err(text.replace(&format!("{place}/"), "").replace(&place, "FOLDER"))
        }
        Err(error) => panic!("{error}"),
    }
}

fn with(found: &Files, name: &'static str, change: impl FnOnce(&mut Vec<u8>)) -> Files {
    let mut found = found.clone();
    change(found.get_mut(name).expect("a file"));
    found
}

fn without(found: &Files, name: &str) -> Files {
    found.iter().filter(|(other, _)| **other != name).map(|(name, bytes)| (*name, bytes.clone())).collect()
}

#[test]
fn a_missing_or_emptied_file_is_named() {
    let history = History::new();
    let (found, all) = history.last();
    let later = without(found, OLD_LOG);
    assert_eq!((open(found, options()).as_ref(), open(&later, options()).as_ref()), (Ok(all), Ok(all)));
    let mut texts = String::new();
    for name in [SNAPSHOT, LOG, MARK] {
        for broken in [without(&later, name), with(&later, name, Vec::clear)] {
            let text = open(&broken, options()).expect_err(name);
            let (why, _) = text.split_once(". Put").expect("a remedy");
            texts += &format!("{why}\n");
        }
    }
    expect![[r#"
        snapshot-2 is damaged: it is gone: writes up to revision 36 were acknowledged, those after 0 are gone
        snapshot-2 is damaged: it is empty: writes up to revision 36 were acknowledged, those after 0 are gone
        log-2 is damaged: it is gone: writes up to revision 36 were acknowledged, those after 19 are gone
        log-2 is damaged: it is empty: writes up to revision 36 were acknowledged, those after 19 are gone
        mark is damaged: it is gone, and nothing else tells whether log-2 holds every acknowledged write
        mark is damaged: it is gone, and nothing else tells whether log-2 holds every acknowledged write
    "#]]
    .assert_eq(&texts);
    let text = open(&without(found, LOG), options()).expect_err("the log is gone");
    expect!["log-2 is damaged: it is gone: writes up to revision 36 were acknowledged, those after 19 are gone. Put the folder FOLDER back from a copy, start once with --accept-data-loss to go on with what can be read, or remove the cluster with `coracle reset`"].assert_eq(&text);
}

#[test]
fn the_past_may_be_spoilt() {
    let history = History::new();
    let (found, all) = history.last();
    // Each of the two tells what there is: the old log with the whole past, or the snapshot.
    for spare in [OLD_LOG, SNAPSHOT] {
        for broken in [without(found, spare), with(found, spare, |bytes| bytes[200] ^= 1)] {
            assert_eq!(open(&broken, options()).as_ref(), Ok(all), "{spare}");
        }
    }
    let neither = with(&without(found, OLD_LOG), SNAPSHOT, |bytes| bytes[200] ^= 1);
    open(&neither, options()).expect_err("nothing is whole");
}

#[test]
fn a_log_vouches_for_itself_after_a_shutdown() {
    let folder = tempfile::tempdir().expect("folder");
    let store = Embedded::open(folder.path(), options()).expect("new");
    block(async {
        put(&store, "pods", "a", "1", Durability::Synced).await;
        put(&store, "pods", "b", "2", Durability::Relaxed).await;
    });
    let all = held(&store);
    block(store.close());
    let found = files(folder.path());
    for copy in [found.clone(), without(&found, MARK)] {
        assert_eq!(open(&copy, options()).as_ref(), Ok(&all));
    }
    // What was there before is not all of it.
    let older = with(&found, OLD_LOG, |bytes| bytes.truncate(120));
    open(&older, options()).expect_err("an older file");
    let begun = || Options { must_exist: true, ..options() };
    open(&Files::new(), begun()).expect_err("nothing is there");
    let emptied = with(&without(&found, MARK), OLD_LOG, Vec::clear);
    open(&emptied, begun()).expect_err("it is empty");
    assert!(!Embedded::exists(&folder.path().join("other")));
}

#[test]
fn losses_can_be_accepted() {
    let history = History::new();
    let (found, all) = history.last();
    let accepting = || Options { accept_data_loss: true, ..options() };
    let (_, before) = &history.0[SNAPSHOT_AT];
    assert_eq!(open(&without(found, LOG), accepting()).as_ref(), Ok(before));
    assert_eq!(open(&without(found, MARK), accepting()).as_ref(), Ok(all));
    assert_eq!(open(&without(&without(found, OLD_LOG), SNAPSHOT), accepting()), Ok(Held::new()));
    // Something that never belonged to it costs nothing.
    let stranger = found.clone().into_iter().chain([("log-7", b"junk".to_vec())]).collect();
    open(&stranger, options()).expect_err("logs are missing");
    assert_eq!(open(&stranger, accepting()).as_ref(), Ok(all));
    // It goes on from there.
    let folder = tempfile::tempdir().expect("folder");
    write(folder.path(), &without(found, LOG));
    let store = Embedded::open(folder.path(), accepting()).expect("accepted");
    block(put(&store, "pods", "more", "1", Durability::Synced));
    let now = held(&store);
    block(store.close());
    let store = Embedded::open(folder.path(), options()).expect("whole again");
    assert_eq!((held(&store), now.len()), (now, before.len() + 1));
    block(store.close());
}

/// Where the frames of a log end: each commit is one.
fn ends(history: &History) -> Vec<usize> {
    let used = |(files, _): &(Files, Held)| files[LOG].iter().rposition(|byte| *byte != 0).unwrap_or_default() + 1;
    history.0[SNAPSHOT_AT..].iter().map(used).collect()
}

#[test]
fn a_log_that_is_cut_anywhere_lacks_writes() {
    let history = History::new();
    let (found, _) = history.last();
    let last = *ends(&history).last().expect("some");
    for end in (1..last).step_by(97) {
        let text = open(&with(found, LOG, |bytes| bytes.truncate(end)), options()).expect_err("cut");
        assert!(text.starts_with("log-2 is damaged: it"), "{text}");
    }
}

#[test]
fn what_a_power_failure_leaves_opens() {
    let history = History::new();
    let (found, all) = history.last();
    let ends = ends(&history);
    let last = *ends.last().expect("some");
    // The tail of a write that was not acknowledged.
    for tail in [vec![0; 3 * ROOM_BYTES], vec![7; 5000], found[LOG][ends[1]..ends[2] - 3].to_vec()] {
        let torn = with(found, LOG, |bytes| bytes.splice(last.next_multiple_of(8).., tail).for_each(drop));
        assert_eq!(open(&torn, options()).as_ref(), Ok(all));
    }
    // The mark is not synced, and may be as old as it likes.
    let (long_ago, _) = &history.0[SNAPSHOT_AT];
    let (_, before) = &history.0[history.0.len() - 2];
    let aged = |mut found: Files| {
        found.insert(MARK, long_ago[MARK].clone());
        found
    };
    assert_eq!(open(&aged(found.clone()), options()).as_ref(), Ok(all));
    let begin = ends[ends.len() - 2].next_multiple_of(8);
    for at in (begin..last).step_by(213) {
        let cut = with(found, LOG, |bytes| bytes.truncate(at));
        let hole = with(found, LOG, |bytes| bytes.iter_mut().skip(at).take(512).for_each(|byte| *byte = 0));
        assert_eq!(open(&aged(cut), options()).as_ref(), Ok(before), "{at}");
        let held = open(&aged(hole), options()).expect("opens");
        assert!(held == *before || held == *all, "{at}: {held:?}");
    }
    // No power failure spoils what was synced.
    for at in (0..begin - 8).step_by(503) {
        let spoilt = aged(with(found, LOG, |bytes| bytes[at] ^= 1));
        open(&spoilt, options()).expect_err("spoilt");
    }
}

#[test]
fn a_copy_of_a_store_in_use_is_whole() {
    let folder = tempfile::tempdir().expect("folder");
    let (own, copy) = (folder.path().join("own"), folder.path().join("copy"));
    let store = Embedded::open(&own, options()).expect("new");
    block(put(&store, "pods", "a", "1", Durability::Synced));
    Embedded::copy(&own, &copy).expect("copied");
    let all = held(&store);
    let last = block(put(&store, "pods", "b", "2", Durability::Synced));
    block(store.close());
    Embedded::copy(&own, &copy).expect_err("there is one already");
    // What somebody does with a second copy of it.
    let again = folder.path().join("again");
    write(&again, &files(&copy));
    let begun = |folder: &Path| Embedded::open(folder, Options { must_exist: true, ..options() }).expect("opens");
    let copied = begun(&copy);
    assert_eq!(held(&copied), all);
    let start = copied.local_revision();
    assert!(start > last && start.0 < 1 << 53, "clients take {start}, and nobody saw it");
    assert!(forgot(&copied, last), "what followed here is not what follows there");
    let next = block(put(&copied, "pods", "c", "3", Durability::Synced));
    block(copied.close());
    // Once is enough.
    let copied = begun(&copy);
    assert_eq!(copied.local_revision(), next);
    assert!(forgot(&copied, last) && !forgot(&copied, start));
    block(copied.close());
    let again = begun(&again);
    assert!(again.local_revision() > next && forgot(&again, next), "{next}");
    block(again.close());
}

#[test]
fn a_damaged_store_is_copied_as_it_would_open() {
    let history = History::new();
    let (found, all) = history.last();
    let copied = |found: &Files| {
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("folder");
        let (own, copy) = (folder.path().join("own"), folder.path().join("copy"));
        write(&own, found);
        Embedded::copy(&own, &copy)?;
        assert!(&files(&own) == found);
        let store = Embedded::open(&copy, Options { must_exist: true, ..options() })?;
        let all = held(&store);
        block(store.close());
        Ok::<_, StoreError>(all)
    };
    let log_bytes = found[LOG].iter().rposition(|byte| *byte != 0).expect("frames");
    let mut spoilt = vec![found.clone(), with(found, LOG, |bytes| bytes.truncate(log_bytes / 2)), without(found, MARK)];
    for (name, step) in [(OLD_LOG, 9973), (SNAPSHOT, 9973), (LOG, 1511), (MARK, 512)] {
        let bytes = if name == LOG { log_bytes } else { found[name].len() };
        spoilt.extend((17..bytes).step_by(step).map(|at| with(found, name, |bytes| bytes[at] ^= 1)));
    }
    spoilt.extend([OLD_LOG, SNAPSHOT, LOG].map(|name| without(found, name)));
    let mut refused = 0;
    for (number, found) in spoilt.iter().enumerate() {
        match (open(found, options()), copied(found)) {
            (Ok(opened), Ok(copied)) => assert_eq!((&opened, &copied), (all, all), "{number}"),
            (Err(_), Err(_)) => refused += 1,
            (opened, copied) => panic!("{number}: {opened:?}, but as a copy {copied:?}"),
        }
    }
    assert!(0 < refused && refused < spoilt.len());
}

/// Whether a watch cannot begin there.
fn forgot(store: &Embedded, after: Revision) -> bool {
    matches!(store.watch("pods", "", after), Err(StoreError::Compacted { .. }))
}

#[test]
fn who_saw_writes_that_are_lost_begins_anew() {
    let history = History::new();
    let (found, all) = history.last();
    let seen = Revision(all.values().map(|(_, revision)| *revision).max().expect("some"));
    for left in [without(found, LOG), Files::new()] {
        let folder = tempfile::tempdir().expect("folder");
        write(folder.path(), &left);
        for accept_data_loss in [true, false] {
            let options = Options { must_exist: true, accept_data_loss, ..options() };
            let store = Embedded::open(folder.path(), options).expect("opens");
            assert!(store.local_revision() > seen && forgot(&store, seen));
            block(store.close());
        }
    }
}

#[test]
fn a_start_that_fails_loses_no_more() {
    let history = History::new();
    let (found, all) = history.last();
    let folder = tempfile::tempdir().expect("folder");
    let left = without(found, MARK);
    write(folder.path(), &left);
    let accepting = || Options { accept_data_loss: true, ..options() };
    // Where a folder stands, no file can be made.
    let in_the_way = folder.path().join("snapshot-3.new");
    std::fs::create_dir(&in_the_way).expect("made");
    assert!(Embedded::open(folder.path(), accepting()).is_err());
    assert!(files(folder.path()) == left, "nothing is changed");
    std::fs::remove_dir(&in_the_way).expect("removed");
    let store = Embedded::open(folder.path(), accepting()).expect("accepted");
    assert_eq!(&held(&store), all);
    block(store.close());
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
fn damage_anywhere_is_never_swallowed() {
    let history = History::new();
    let (found, all) = history.last();
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig { cases: 250, ..ProptestConfig::default() });
    let cases = (prop::sample::select(vec![OLD_LOG, SNAPSHOT, LOG]), any::<prop::sample::Index>(), damage());
    let alone = without(found, OLD_LOG);
    let checked = runner.run(&cases, |(name, index, damage)| {
        let found = if name == SNAPSHOT { &alone } else { found };
        let broken = with(found, name, |bytes| {
            let at = index.index(bytes.len());
            match damage {
                Damage::Flip(bits) => bytes[at] ^= bits,
                Damage::Cut => bytes.truncate(at),
                Damage::Zero(count) => bytes.iter_mut().skip(at).take(count).for_each(|byte| *byte = 0),
            }
        });
        if let Ok(held) = open(&broken, options()) {
            prop_assert_eq!(&held, all);
        }
        Ok(())
    });
    checked.expect("told");
    let missing = Key::new("pods", "n/8");
    assert!(!all.contains_key(&*missing.name), "deletions are among the writes");
}
