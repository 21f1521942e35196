//! The size limit.

use coracle_store::{Allowance, Content, Embedded, Key, Limits, Options, Store, StoreError, Transaction, Write};

use crate::suite::delete;

fn open(dir: &std::path::Path, bytes_max: u64) -> Embedded {
    let limits = Limits { bytes_max, ..Limits::default() };
    Embedded::open(dir, Options { limits, ..Options::default() }).expect("open")
}

async fn fits(store: &Embedded, name: &str, bytes: usize, allowance: Allowance) -> bool {
    let content = Content { bytes: vec![b'x'; bytes].into(), revision_at: Some(0) };
    let writes = vec![Write::Put { key: Key::new("maps", name), content, ttl: None }];
    match store.commit(Transaction { writes, allowance, ..Transaction::default() }).await {
        Ok(_) => true,
        Err(StoreError::OverLimit { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn concurrent_writes_stop_at_their_share_and_leave_room_for_others() {
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path(), 100_000);
    let names = Vec::from_iter((0..20).map(|number| format!("greedy/{number}")));
    futures::future::join_all(names.iter().map(|name| fits(&store, name, 10_000, Allowance::Share))).await;
    assert_eq!(store.local_count("maps"), 8);
    assert!(store.write_error().is_none(), "the server stays ready");
    assert!(fits(&store, "other/a", 10_000, Allowance::Share).await);

    delete(&store, "maps", "other/a").await;
    delete(&store, "maps", "greedy/0").await;
    assert!(fits(&store, "greedy/new", 10_000, Allowance::Share).await);
}

#[tokio::test]
async fn a_larger_store_opens_and_can_shrink() {
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path(), 1_000_000);
    assert!(fits(&store, "a/large", 100_000, Allowance::Share).await);
    store.close().await;

    let store = open(dir.path(), 10_000);
    for (name, bytes, allowance, expected) in [
        ("a/large", 100_000, Allowance::Share, true),
        ("a/large", 100_001, Allowance::Share, false),
        ("b/new", 1000, Allowance::Share, false),
        ("small/new", 1, Allowance::Share, true),
        ("system/lease", 1000, Allowance::Reserve, true),
        ("system/large", 30_000, Allowance::Reserve, false),
        ("a/large", 200_000, Allowance::Unlimited, true),
        ("a/large", 1, Allowance::Share, true),
        ("b/new", 1000, Allowance::Share, true),
    ] {
        assert_eq!(fits(&store, name, bytes, allowance).await, expected, "{name} with {bytes} bytes");
    }
}

#[tokio::test]
async fn what_readers_derive_counts_also_after_a_restart() {
    let dir = tempfile::tempdir().expect("directory");
    let derived_bytes = |_: &str, value: &[u8]| 1000 * value.iter().filter(|byte| **byte == b'x').count();
    let limits = Limits { bytes_max: 1_000_000, derived_bytes, ..Limits::default() };
    for _ in 0..2 {
        let store = Embedded::open(dir.path(), Options { limits, ..Options::default() }).expect("open");
        assert!(fits(&store, "a/first", 800, Allowance::Share).await);
        assert!(!fits(&store, "a/second", 200, Allowance::Share).await);
        store.close().await;
    }
}

/// Opens a store whose readers derive six times as much as they read, as from a workload.
fn open_with_readers(dir: &std::path::Path, bytes_max: u64, memory_bytes_max: u64) -> Embedded {
    let derived_bytes = |_: &str, value: &[u8]| 6 * value.iter().filter(|byte| **byte == b'x').count();
    let limits = Limits { bytes_max, memory_bytes_max, derived_bytes, ..Limits::default() };
    Embedded::open(dir, Options { limits, ..Options::default() }).expect("open")
}

/// Returns how many objects of ordinary size the namespace `a` can have.
async fn fill(store: &Embedded) -> usize {
    while fits(store, &format!("a/{}", store.local_count("maps")), 4000, Allowance::Share).await {}
    store.local_count("maps")
}

#[tokio::test]
async fn ordinary_objects_count_with_what_is_derived_only_for_the_memory() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("directory"));
    assert_eq!(fill(&open(dirs[0].path(), 100_000)).await, 20);
    assert_eq!(fill(&open_with_readers(dirs[1].path(), 100_000, u64::MAX)).await, 20);
    assert_eq!(fill(&open_with_readers(dirs[2].path(), u64::MAX, 100_000)).await, 3);
}

#[tokio::test]
async fn a_store_that_was_filled_without_a_limit_on_memory_has_room() {
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path(), 100_000);
    assert_eq!(fill(&store).await, 20);
    store.close().await;

    let store = open_with_readers(dir.path(), u64::MAX, 400_000);
    assert!(fits(&store, "a/0", 4100, Allowance::Share).await, "an update");
    assert_eq!(fill(&store).await, 22);
    assert!(fits(&store, "a/pod", 4000, Allowance::Reserve).await);
    assert!(fits(&store, "system/lease", 500, Allowance::Reserve).await);
}

#[tokio::test]
async fn restarts_make_no_more_room_in_memory() {
    let dir = tempfile::tempdir().expect("directory");
    let derived_bytes = |_: &str, value: &[u8]| 6 * value.iter().filter(|byte| **byte == b'x').count();
    let mut limits = Limits { bytes_max: u64::MAX, memory_bytes_max: 1_000_000, derived_bytes, ..Limits::default() };
    let mut counts = Vec::new();
    for _ in 0..3 {
        let store = Embedded::open(dir.path(), Options { limits, ..Options::default() }).expect("open");
        assert!(fits(&store, &format!("system/{}", counts.len()), 1, Allowance::Reserve).await);
        fill(&store).await;
        // Small namespaces take their part of the reserve.
        while fits(&store, &format!("n{}/a", store.local_count("maps")), 4000, Allowance::Share).await {}

        counts.push(store.local_count("maps") - counts.len());
        limits.earlier_memory_bytes_max = store.memory_bytes_max();
        store.close().await;
    }
    assert_eq!((limits.earlier_memory_bytes_max, &counts[..]), (1_000_000, &[counts[0]; 3][..]));
}

#[tokio::test]
async fn the_largest_history_yields_to_the_others() {
    let dir = tempfile::tempdir().expect("directory");
    let limits = Limits { history_total_bytes_max: 100_000, ..Limits::default() };
    let store = Embedded::open(dir.path(), Options { limits, ..Options::default() }).expect("open");
    let start = store.local_revision();
    let writes = vec![Write::Put { key: Key::new("pods", "b/small"), content: Content::plain("x"), ttl: None }];
    store.commit(Transaction { writes, ..Transaction::default() }).await.expect("commit");

    for _ in 0..5 {
        assert!(fits(&store, "a/large", 30_000, Allowance::Share).await);
    }
    assert!(matches!(store.watch("maps", "", start), Err(StoreError::Compacted { .. })));
    assert!(store.watch("pods", "", start).is_ok());
}
