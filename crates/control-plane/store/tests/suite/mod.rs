//! Tests that every `Store` implementation must pass.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_store::{
    Condition, Content, Durability, Entry, Expectation, Indexed, Key, Outcome, Range, Revision, Store, StoreError,
    Transaction, Write,
};

/// Stores `value@<revision>`. The commit may run inline or on the writer thread.
pub async fn put(store: &dyn Store, collection: &str, name: &str, value: &str, durability: Durability) -> Revision {
    let write = write(collection, name, value);
    let transaction = Transaction { writes: vec![write], durability, may_block: true, ..Transaction::default() };
    match store.commit(transaction).await {
        Ok(Outcome::Committed { revision, .. }) => revision,
        other => panic!("{other:?}"),
    }
}

pub async fn delete(store: &dyn Store, collection: &str, name: &str) -> Revision {
    let writes = vec![Write::Delete { key: Key::new(collection, name) }];
    match store.commit(Transaction { writes, ..Transaction::default() }).await {
        Ok(Outcome::Committed { revision, .. }) => revision,
        other => panic!("{other:?}"),
    }
}

fn write(collection: &str, name: &str, value: &str) -> Write {
    let text = format!("{value}@");
    let content = Content { revision_at: Some(text.len()), bytes: Bytes::from(text) };
    Write::Put { key: Key::new(collection, name), content, ttl: None }
}

pub async fn all(mut make: impl AsyncFnMut() -> Arc<dyn Store>) {
    transactions(&*make().await).await;
    writes_to_one_collection(&*make().await).await;
    ranges(&*make().await).await;
    watches(&*make().await).await;
    indexes(&*make().await).await;
    expiry(&*make().await).await;
}

async fn transactions(store: &dyn Store) {
    let key = Key::new("pods", "a/b");
    let expect = |condition| vec![Expectation { key: key.clone(), condition }];
    let create = Transaction {
        expect: expect(Condition::Absent),
        writes: vec![write("pods", "a/b", "1")],
        ..Default::default()
    };
    let Ok(Outcome::Committed { revision, entries }) = store.commit(create.clone()).await else { panic!("created") };
    let entry = entries[0].clone().expect("entry");
    assert_eq!((entry.created, entry.modified, entry.version), (revision, revision, 1));
    assert_eq!(&entry.value[..], format!("1@{revision}").as_bytes());
    let again = store.commit(create).await.expect("commit");
    assert!(matches!(again, Outcome::Refused { index: 0, current: Some(_) }), "{again:?}");
    let update = |at| Transaction {
        allowance: Default::default(),
        expect: expect(Condition::Modified(at)),
        writes: vec![write("pods", "a/b", "2"), write("nodes", "n", "3")],
        durability: Durability::Relaxed,
        may_block: true,
        guard: None,
    };
    let Ok(Outcome::Committed { revision: second, entries }) = store.commit(update(revision)).await else {
        panic!("updated")
    };
    assert!(second > revision && entries[1].as_ref().expect("both").modified == second);
    assert!(matches!(store.commit(update(revision)).await, Ok(Outcome::Refused { .. })));
    let deletion = delete(store, "pods", "a/b").await;
    assert!(deletion > second && store.get(&key).await.expect("get").is_none());
    assert_eq!(entry.value_at(deletion), format!("1@{deletion}"));
}

/// A watch can resume after any of them, and a transaction that is refused leaves none of them.
async fn writes_to_one_collection(store: &dyn Store) {
    put(store, "quotas", "gone", "0", Durability::Synced).await;
    let start = put(store, "quotas", "b", "0", Durability::Synced).await;
    let expect = vec![
        Expectation { key: Key::new("pods", "a"), condition: Condition::Absent },
        Expectation { key: Key::new("quotas", "b"), condition: Condition::Modified(start) },
    ];
    let gone = Write::Delete { key: Key::new("quotas", "gone") };
    let writes = vec![
        write("pods", "a", "1"),
        write("quotas", "a", "1"),
        write("quotas", "b", "1"),
        gone,
        write("quotas", "c", "1"),
    ];
    let transaction = Transaction { expect, writes, ..Transaction::default() };
    let Ok(Outcome::Committed { revision, entries }) = store.commit(transaction.clone()).await else {
        panic!("committed")
    };
    let names = Vec::from_iter(entries.iter().map(|entry| entry.as_deref().map(Entry::name)));
    assert_eq!(names, [Some("a"), Some("a"), Some("b"), None, Some("c")]);
    assert_eq!(entries[0].as_ref().map(|entry| entry.modified), Some(revision));
    assert!(matches!(store.commit(transaction).await, Ok(Outcome::Refused { index: 0, .. })));

    let events_after =
        |revision| store.watch("quotas", "", revision).and_then(|mut watch| watch.try_next()).expect("batch").events;
    let remaining = Vec::from_iter(events_after(start).iter().map(|event| events_after(event.revision).len()));
    assert_eq!(remaining, [3, 2, 1, 0]);
}

async fn ranges(store: &dyn Store) {
    for name in ["a/1", "a/2", "a/3", "b/1"] {
        put(store, "pods", name, "x", Durability::Synced).await;
    }
    let then = store.revision().await.expect("revision");
    delete(store, "pods", "a/2").await;
    put(store, "pods", "a/3", "y", Durability::Synced).await;
    put(store, "pods", "a/4", "y", Durability::Synced).await;
    let read = async |prefix: &str, after: Option<&str>, limit, at| {
        let prefix = prefix.to_owned();
        let after = after.map(str::to_owned);
        let range = Range { collection: "pods".into(), prefix, after, limit, at, ..Range::default() };
        let page = store.range(range).await.expect("range");
        let text: Vec<String> = page.entries.iter().map(|e| format!("{}={}", e.name(), e.value[0] as char)).collect();
        (text.join(" "), page.remaining)
    };
    assert_eq!(read("", None, 0, None).await, ("a/1=x a/3=y a/4=y b/1=x".to_owned(), 0));
    assert_eq!(read("a/", None, 2, None).await, ("a/1=x a/3=y".to_owned(), 1));
    assert_eq!(read("a/", Some("a/3"), 2, None).await, ("a/4=y".to_owned(), 0));
    assert_eq!(read("", None, 0, Some(then)).await, ("a/1=x a/2=x a/3=x b/1=x".to_owned(), 0));
    assert_eq!(read("a/", Some("a/1"), 1, Some(then)).await, ("a/2=x".to_owned(), 1));
    for (name, tags) in [("a/1", 0b011), ("b/1", 0b110)] {
        store.local_get(&Key::new("pods", name)).expect("entry").tags.set(tags).expect("the first");
    }
    let tagged = async |tags, at| {
        let page = store.range(Range { collection: "pods".into(), tags, at, ..Range::default() }).await.expect("range");
        page.entries.iter().map(|entry| entry.name()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(tagged(0b010, None).await, "a/1 a/3 a/4 b/1");
    assert_eq!(tagged(0b011, None).await, "a/1 a/3 a/4");
    assert_eq!(tagged(0b100, Some(then)).await, "a/2 a/3 b/1");
    store.compact(store.revision().await.expect("revision")).await.expect("compact");
    let range = |at| Range { collection: "pods".into(), at: Some(at), ..Range::default() };
    assert!(matches!(store.range(range(then)).await, Err(StoreError::Compacted { .. })));
    assert!(matches!(store.range(range(Revision(u64::MAX))).await, Err(StoreError::Future { .. })));
}

async fn watches(store: &dyn Store) {
    let start = put(store, "pods", "a/1", "x", Durability::Synced).await;
    let mut watch = store.watch("pods", "a/", start).expect("watch");
    put(store, "pods", "a/1", "y", Durability::Relaxed).await;
    put(store, "pods", "b/1", "y", Durability::Synced).await;
    put(store, "nodes", "a/1", "y", Durability::Synced).await;
    let deleted = delete(store, "pods", "a/1").await;
    let mut seen = Vec::new();
    while seen.len() < 2 {
        seen.extend(watch.next().await.expect("batch").events);
    }
    let text: Vec<String> = seen.iter().map(|event| format!("{event:?}")).collect();
    assert_eq!(text, [format!("{} update a/1", start.0 + 1), format!("{deleted} delete a/1")]);
    assert_eq!(seen[1].prev.as_ref().map(|prev| prev.value[0]), Some(b'y'));
    let waiting = tokio::time::timeout(Duration::from_millis(20), watch.next()).await;
    assert!(waiting.is_err(), "nothing more happened");
    assert_eq!(watch.try_next().expect("position").revision, store.local_revision());
    let mut other = store.watch("none-yet", "", start).expect("watch");
    put(store, "none-yet", "x", "y", Durability::Synced).await;
    assert_eq!(other.next().await.expect("batch").events.len(), 1);
    // Batches are limited in size, so a slow watcher holds little memory.
    let before = store.local_revision();
    let large = "x".repeat(700_000);
    for name in ["1", "2", "3"] {
        put(store, "large", name, &large, Durability::Relaxed).await;
    }
    let mut slow = store.watch("large", "", before).expect("watch");
    let batches = [slow.next().await, slow.next().await];
    assert_eq!(batches.map(|batch| batch.expect("batch").events.len()), [2, 1]);
}

/// The first byte of a value stands for a pod's node.
async fn indexes(store: &dyn Store) {
    let on = |node| Indexed::new(|value| String::from_utf8_lossy(&value[..1]).into_owned(), node);
    let start = store.local_revision();
    for (name, node) in [("a/1", "x"), ("a/2", "y"), ("b/1", "x")] {
        put(store, "pods", name, node, Durability::Relaxed).await;
    }
    let listed = async |node, prefix: &str| {
        let range =
            Range { collection: "pods".into(), prefix: prefix.into(), indexed: Some(on(node)), ..Range::default() };
        let page = store.range(range).await.expect("range");
        page.entries.iter().map(|entry| entry.name()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!([listed("x", "").await, listed("x", "b/").await], ["a/1 b/1", "b/1"]);
    let watch = || store.watch("pods", "", start).expect("watch");
    let mut on_x = watch().only_indexed(on("x"));
    let mut on_z = watch().only_indexed(on("z"));
    let mut named = watch().only_name("a/2");
    let seen = |watch: &mut coracle_store::Watch| {
        let batch = watch.try_next().expect("batch");
        assert_eq!(batch.revision, store.local_revision());
        batch.events.iter().map(|event| &*event.name).collect::<Vec<_>>().join(" ")
    };
    assert_eq!([seen(&mut on_x), seen(&mut on_z), seen(&mut named)], ["a/1 b/1", "", "a/2"]);
    let (woken, _) = tokio::join!(on_z.next(), put(store, "pods", "a/1", "z", Durability::Relaxed));
    assert_eq!(woken.expect("batch").events.len(), 1);
    delete(store, "pods", "a/2").await;
    put(store, "pods", "a/22", "y", Durability::Relaxed).await;
    assert_eq!([seen(&mut on_x), seen(&mut on_z), seen(&mut named)], ["a/1", "", "a/2"]);
    assert_eq!([listed("x", "").await, listed("y", "").await, listed("z", "").await], ["b/1", "a/22", "a/1"]);
    // More changes than a topic remembers.
    for _ in 0..200 {
        put(store, "pods", "b/1", "x", Durability::Relaxed).await;
    }
    assert_eq!(on_x.try_next().expect("batch").events.len(), 200);
}

async fn expiry(store: &dyn Store) {
    let start = store.local_revision();
    let Write::Put { key, content, .. } = write("events", "a", "x") else { unreachable!() };
    let writes = vec![Write::Put { key, content, ttl: Some(Duration::from_secs(1)) }];
    store.commit(Transaction { writes, durability: Durability::Relaxed, ..Default::default() }).await.expect("put");
    let mut watch = store.watch("events", "", start).expect("watch");
    let mut seen = Vec::new();
    while seen.len() < 2 {
        let batch = tokio::time::timeout(Duration::from_secs(120), watch.next()).await.expect("expires in time");
        seen.extend(batch.expect("batch").events);
    }
    assert!(seen[1].entry.is_none() && store.local_get(&Key::new("events", "a")).is_none());
}
