//! Runs the generic store suite on real etcd, and tests what is specific to that engine.

use std::sync::Arc;
use std::time::Duration;

use coracle_store::Durability::Synced;
use coracle_store::{
    Allowance, Condition, Content, Embedded, Encryptor, Etcd, EtcdOptions, Expectation, Key, Opened, Options, Outcome,
    Range, Revision, SealId, Sealed, Store, StoreError, Transaction, Write,
};
use coracle_testkit::{EtcdServer, wait_for_async};

use crate::suite;
use crate::suite::{delete, put};

const WAIT_MAX: Duration = Duration::from_secs(120);

fn start() -> EtcdServer {
    EtcdServer::start(&[]).expect("etcd")
}

fn options(server: &EtcdServer) -> EtcdOptions {
    let defaults = EtcdOptions::new(vec![server.url()]);
    EtcdOptions { request_timeout: WAIT_MAX, outage_timeout: WAIT_MAX, open_timeout: WAIT_MAX, ..defaults }
}

async fn open(server: &EtcdServer) -> Etcd {
    Etcd::open(options(server)).await.expect("open")
}

async fn open_error(options: EtcdOptions) -> String {
    Etcd::open(options).await.err().expect("an error").to_string()
}

async fn names(store: &dyn Store, collection: &str) -> Vec<String> {
    let page = store.range(Range { collection: collection.into(), ..Range::default() }).await.expect("range");
    page.entries.iter().map(|entry| entry.name().to_owned()).collect()
}

async fn try_put(store: &dyn Store, name: &str, bytes: usize) -> Result<Outcome, StoreError> {
    let write = Write::Put { key: Key::new("pods", name), content: Content::plain(vec![b'x'; bytes]), ttl: None };
    store.commit(Transaction { writes: vec![write], ..Transaction::default() }).await
}

/// Runs `change` while etcd listens on another address, where open stores cannot reach it.
async fn out_of_reach(server: &mut EtcdServer, change: impl AsyncFnOnce(&EtcdServer)) {
    let address = server.address;
    server.address = std::net::TcpListener::bind((address.ip(), 0)).and_then(|free| free.local_addr()).expect("port");
    server.restart().expect("restart");
    change(server).await;
    server.address = address;
    server.restart().expect("restart");
}

#[tokio::test]
async fn passes_store_suite() {
    let server = start();
    let mut count = 0;
    suite::all(async || {
        count += 1;
        let options = EtcdOptions { prefix: format!("/suite-{count}"), ..options(&server) };
        Arc::new(Etcd::open(options).await.expect("open")) as Arc<dyn Store>
    })
    .await;
}

#[tokio::test]
async fn reads_see_the_writes_of_other_handles() {
    let server = start();
    let (a, b) = tokio::join!(open(&server), open(&server));
    let unrelated = Etcd::open(EtcdOptions { prefix: "/other".to_owned(), ..options(&server) }).await.expect("open");
    let key = Key::new("pods", "a");
    for _ in 0..50 {
        let written = put(&a, "pods", "a", "x", Synced).await;
        // The latest revision then has no event for `b`.
        put(&unrelated, "pods", "b", "x", Synced).await;
        assert_eq!(b.get(&key).await.expect("get").expect("entry").modified, written);
    }
    assert_eq!(names(&b, "pods").await, ["a"]);
}

#[tokio::test]
async fn a_namespace_leaves_room_for_others_on_every_server() {
    let server = start();
    let mut limited = options(&server);
    limited.limits.bytes_max = 100_000;
    let fits = async |store: &Etcd, name: &str| {
        let content = Content::plain(vec![b'x'; 10_000]);
        let writes = vec![Write::Put { key: Key::new("pods", name), content, ttl: None }];
        match store.commit(Transaction { writes, allowance: Allowance::Share, ..Transaction::default() }).await {
            Ok(_) => true,
            Err(StoreError::OverLimit { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    };

    let first = Etcd::open(limited.clone()).await.expect("open");
    let names = Vec::from_iter((0..20).map(|number| format!("greedy/{number}")));
    futures::future::join_all(names.iter().map(|name| fits(&first, name))).await;
    // A write counts twice between its event and its response, so there may be room left.
    for name in &names {
        fits(&first, name).await;
    }
    assert_eq!(first.local_count("pods"), 8);

    let second = Etcd::open(limited).await.expect("open");
    assert!(!fits(&second, "greedy/new").await);
    delete(&first, "pods", "greedy/0").await;
    second.revision().await.expect("revision");
    assert!(fits(&second, "greedy/new").await && fits(&second, "other/a").await);
}

/// etcd refuses the last step, which is too large.
#[tokio::test]
async fn the_earlier_steps_of_a_failed_transaction_are_undone() {
    let server = EtcdServer::start(&["--max-request-bytes=10000"]).expect("etcd");
    let store = open(&server).await;
    put(&store, "quotas", "b", "before", Synced).await;

    let write = |collection, name, bytes: Vec<u8>| {
        let content = Content { bytes: bytes.into(), revision_at: Some(0) };
        Write::Put { key: Key::new(collection, name), content, ttl: None }
    };
    let incompressible = (0..50_000_u32).flat_map(|number| number.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    let mut writes = vec![write("pods", "a", incompressible)];
    writes.extend(["a", "b", "c"].map(|name| write("quotas", name, b"after".to_vec())));
    let result = store.commit(Transaction { writes, ..Transaction::default() }).await;
    assert!(matches!(result, Err(StoreError::EtcdTooLarge)), "{result:?}");

    assert_eq!(names(&store, "quotas").await, ["b"]);
    let restored = store.local_get(&Key::new("quotas", "b")).expect("b");
    assert_eq!(restored.value, format!("before@{}", restored.modified));
    assert_eq!(restored.version, 3);
}

#[tokio::test]
async fn loads_several_pages() {
    let server = start();
    let store = open(&server).await;
    for batch in 0..21 {
        let key = |index| Key::new("pods", format!("{batch}-{index}"));
        let writes = (0..100).map(|index| Write::Put { key: key(index), content: Content::default(), ttl: None });
        store.commit(Transaction { writes: writes.collect(), ..Transaction::default() }).await.expect("commit");
    }
    assert_eq!(open(&server).await.local_count("pods"), 2100);
}

#[tokio::test]
async fn fails_during_an_outage_and_resumes_its_watches() {
    let mut server = start();
    let store =
        Etcd::open(EtcdOptions { outage_timeout: Duration::from_secs(2), ..options(&server) }).await.expect("open");
    let mut watch = store.watch("pods", "", store.local_revision()).expect("watch");
    out_of_reach(&mut server, async |server| {
        wait_for_async("the outage is reported", WAIT_MAX, async || store.write_error().is_some()).await;
        assert!(matches!(try_put(&store, "lost", 1).await, Err(StoreError::Unavailable { .. })));
        assert!(matches!(store.revision().await, Err(StoreError::Unavailable { .. })));
        put(&open(server).await, "pods", "a", "x", Synced).await;
    })
    .await;
    wait_for_async("the store recovers", WAIT_MAX, async || store.revision().await.is_ok()).await;
    let events = watch.try_next().expect("events").events;
    assert_eq!(events.iter().map(|event| &*event.name).collect::<Vec<_>>(), ["a"]);
}

#[tokio::test]
async fn reloads_after_its_watch_was_compacted() {
    let mut server = start();
    let store = open(&server).await;
    let before = put(&store, "pods", "deleted", "x", Synced).await;
    let mut watch = store.watch("pods", "", before).expect("watch");
    out_of_reach(&mut server, async |server| {
        let other = open(server).await;
        delete(&other, "pods", "deleted").await;
        let latest = put(&other, "pods", "created", "x", Synced).await;
        server.ctl(&["compact", "--physical", &latest.to_string()]).expect("compact");
    })
    .await;
    assert_eq!(names(&store, "pods").await, ["created"]);
    assert!(matches!(watch.next().await, Err(StoreError::Compacted { .. })));
}

#[tokio::test]
async fn revisions_rise_after_etcd_is_restored() {
    // With five later writes, etcd's revision has passed the mirror's again when the store reconnects.
    for later_writes in [0, 5] {
        let mut server = start();
        let store = open(&server).await;
        let snapshot = server.dir().join("snapshot");
        let kept = put(&store, "pods", "kept", "x", Synced).await;
        server.ctl(&["snapshot", "save", snapshot.to_str().expect("path")]).expect("snapshot");
        let lost = put(&store, "pods", "lost", "x", Synced).await;
        let mut watch = store.watch("pods", "", lost).expect("watch");
        server.restore(&snapshot).expect("restore");
        out_of_reach(&mut server, async |server| {
            let other = open(server).await;
            for _ in 0..later_writes {
                put(&other, "nodes", "n", "x", Synced).await;
            }
        })
        .await;
        assert_eq!(names(&store, "pods").await, ["kept"]);
        assert!(matches!(watch.next().await, Err(StoreError::Compacted { .. })));
        assert!(put(&store, "pods", "new", "x", Synced).await > Revision(lost.0 + 1000));
        let key = Key::new("pods", "kept");
        let expect = vec![Expectation { key: key.clone(), condition: Condition::Modified(kept) }];
        let outdated =
            store.commit(Transaction { expect, writes: vec![Write::Delete { key }], ..Default::default() }).await;
        assert!(matches!(outdated, Ok(Outcome::Refused { .. })), "{outdated:?}");
    }
}

#[tokio::test]
async fn compacts_etcd_periodically() {
    let server = start();
    let options = EtcdOptions { compaction_interval: Duration::from_millis(100), ..options(&server) };
    let store = Etcd::open(options).await.expect("open");
    let old = put(&store, "pods", "a", "x", Synced).await;
    put(&store, "pods", "a", "y", Synced).await;
    let read = || server.ctl(&["get", "a", "--rev", &old.to_string()]);
    wait_for_async("etcd is compacted", WAIT_MAX, async || {
        read().is_err_and(|error| error.to_string().contains("compacted"))
    })
    .await;
}

#[tokio::test]
async fn serves_while_each_sync_is_slow() {
    // This raises etcd's own limit on a request, which a busy machine would exceed.
    let server = EtcdServer::start(&["--election-timeout=4000"]).expect("etcd");
    let store = Etcd::open(EtcdOptions::new(vec![server.url()])).await.expect("open");
    let _slow = server.slow_down(Duration::from_millis(1200)).expect("strace");
    let is_done = std::cell::Cell::new(false);
    let write = async {
        for name in ["a", "b"] {
            put(&store, "pods", name, "x", Synced).await;
        }
        is_done.set(true);
    };
    let read = async {
        while !is_done.get() {
            store.revision().await.expect("a read");
            assert!(store.write_error().is_none());
        }
    };
    tokio::join!(write, read);
}

#[tokio::test]
async fn compresses_what_is_too_large_once_all_servers_can_read_it() {
    let server = start();
    let sealed = EtcdOptions { seal: Some(Arc::new(Shift(1))), ..options(&server) };
    let store = Etcd::open(sealed.clone()).await.expect("open");
    let announce = async |features: &'static str| {
        let write = Write::Put { key: Key::new(Etcd::SERVERS, "a"), content: Content::plain(features), ttl: None };
        store.commit(Transaction { writes: vec![write], ..Transaction::default() }).await.expect("commit");
    };
    announce("").await;
    let too_large = try_put(&store, "large", 3 << 20).await.expect_err("too large").to_string();
    assert!(too_large.starts_with("etcdserver: request is too large"), "{too_large}");
    announce(Etcd::SERVER_FEATURES).await;
    try_put(&store, "large", 3 << 20).await.expect("compressed");
    let copy = EtcdOptions { prefix: "/copy".to_owned(), ..sealed };
    Etcd::import(copy.clone(), store.export().await.expect("export"), false).await.expect("import");
    let entry = Etcd::open(copy).await.expect("open").local_get(&Key::new("pods", "large")).expect("entry");
    assert!(entry.value == vec![b'x'; 3 << 20]);
}

#[tokio::test]
async fn full_etcd_allows_reads_and_deletions() {
    let server = EtcdServer::start(&["--quota-backend-bytes=4000000"]).expect("etcd");
    let store = open(&server).await;
    wait_for_async("etcd is full", WAIT_MAX, async || {
        matches!(try_put(&store, "a", 500_000).await, Err(StoreError::EtcdFull))
    })
    .await;
    assert_eq!(names(&store, "pods").await, ["a"]);
    let latest = delete(&store, "pods", "a").await.to_string();
    for command in [&["compact", "--physical", &latest][..], &["defrag"], &["alarm", "disarm"]] {
        server.ctl(command).expect("etcdctl");
    }
    put(&store, "pods", "b", "x", Synced).await;
}

/// Adds its key to every byte.
struct Shift(u8);

impl Encryptor for Shift {
    fn seal(&self, _: &Key, value: &[u8]) -> Result<Sealed, coracle_store::SealError> {
        let shifted = value.iter().map(|byte| byte.wrapping_add(self.0));
        Ok(Sealed { value: Some([self.0].into_iter().chain(shifted).collect()), id: SealId(1) })
    }

    fn open(&self, _: &Key, stored: &[u8]) -> Result<Opened, coracle_store::SealError> {
        let shifted =
            stored.strip_prefix(&[self.0]).ok_or_else(|| coracle_store::SealError("unknown key".to_owned()))?;
        Ok(Opened { value: Some(shifted.iter().map(|byte| byte.wrapping_sub(self.0)).collect()), id: SealId(1) })
    }

    fn current(&self, _: &str) -> SealId {
        SealId(1)
    }
}

#[tokio::test]
async fn encrypts_values_and_rejects_other_clusters() {
    let server = start();
    let base = EtcdOptions { cluster_id: "one".to_owned(), ..options(&server) };
    let sealed = |key| EtcdOptions { seal: Some(Arc::new(Shift(key))), ..base.clone() };
    assert!(
        open_error(EtcdOptions { must_exist: true, ..sealed(1) }).await.contains("does not have the cluster's data")
    );
    let revision = put(&Etcd::open(sealed(1)).await.expect("open"), "secrets", "a", "password", Synced).await;
    let stored = server.ctl(&["get", "--prefix", "/coracle"]).expect("get");
    assert!(stored.contains("secrets:a") && !stored.contains("password"), "{stored}");
    let entry = Etcd::open(sealed(1)).await.expect("open").local_get(&Key::new("secrets", "a")).expect("entry");
    assert_eq!(entry.value, format!("password@{revision}"));
    assert_eq!(open_error(sealed(2)).await, "failed to encrypt or decrypt secrets/a: unknown key");
    assert!(open_error(EtcdOptions { cluster_id: "other".to_owned(), ..sealed(1) }).await.contains("another cluster"));
}

#[tokio::test]
async fn uses_tls_and_skips_unreachable_members() {
    let dir = tempfile::tempdir().expect("directory");
    let script = "new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        for ca in ca other; do $new -subj /CN=$ca -keyout $ca.key -out $ca.crt; done
        $new -subj /CN=leaf -keyout leaf.key -out leaf.crt -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:$0";
    let path = |name: &str| dir.path().join(name);
    // The certificate names the address, so that is chosen first.
    let mut plain = start();
    plain.kill();
    let mut bash = std::process::Command::new("bash");
    let issued = bash.args(["-ec", script, &plain.address.ip().to_string()]).current_dir(&dir).output();
    assert!(issued.as_ref().expect("bash").status.success(), "{issued:?}");
    let flags = [("cert-file", "leaf.crt"), ("key-file", "leaf.key"), ("trusted-ca-file", "ca.crt")];
    let flags = flags.map(|(flag, file)| format!("--{flag}={}", path(file).display()));
    let mut server = EtcdServer::start(&[&flags[0], &flags[1], &flags[2], "--client-cert-auth"]).expect("etcd");
    let unreachable = server.url();
    server.address = plain.address;
    server.restart().expect("restart");

    let good = EtcdOptions {
        servers: vec![unreachable, server.url()],
        ca_file: Some(path("ca.crt")),
        identity_files: Some((path("leaf.crt"), path("leaf.key"))),
        ..options(&server)
    };
    put(&Etcd::open(good.clone()).await.expect("open"), "pods", "a", "x", Synced).await;
    let once = EtcdOptions { open_timeout: Duration::ZERO, ..good };
    for bad in [
        EtcdOptions { ca_file: Some(path("other.crt")), ..once.clone() },
        EtcdOptions { identity_files: None, ..once.clone() },
    ] {
        assert!(open_error(bad).await.contains(&server.url()));
    }
    assert!(open_error(EtcdOptions { ca_file: Some(path("leaf.key")), ..once }).await.contains("no PEM certificate"));
}

#[tokio::test]
async fn moves_data_between_engines() {
    let server = start();
    let embedded = Embedded::open(&server.dir().join("source"), Options::default()).expect("open");
    for index in 0..150 {
        put(&embedded, "pods", &format!("a/{}", 999 - index), "x", Synced).await;
    }
    let key = Key::new("events", "a");
    let ttl = Some(Duration::from_secs(3600));
    let writes = vec![Write::Put { key: key.clone(), content: Content::plain("e"), ttl }];
    embedded.commit(Transaction { writes, ..Transaction::default() }).await.expect("commit");
    let check = |store: &dyn Store, above: Revision| {
        let pods = store.local_range("pods", "");
        assert_eq!(pods.len(), 150);
        assert!(pods.iter().all(|entry| entry.value == format!("x@{}", entry.modified)));
        let revisions = std::collections::BTreeSet::from_iter(pods.iter().map(|entry| entry.modified));
        assert!(revisions.first() > Some(&above), "a revision has gone back");
        assert_eq!(revisions.len(), pods.len(), "two entries share a revision");
        let event = store.local_get(&key).expect("event");
        assert!(revisions.last() <= Some(&event.modified), "the order between collections is kept");
        assert!(event.expires_at.is_some());
        assert!(matches!(store.watch("pods", "", above), Err(StoreError::Compacted { .. })));
    };

    Etcd::import(options(&server), embedded.export(), false).await.expect("import");
    let store = open(&server).await;
    check(&store, embedded.local_revision());
    let backup = server.dir().join("backup");
    Embedded::import(&backup, Options::default(), store.export().await.expect("export")).await.expect("import");
    check(&Embedded::open(&backup, Options::default()).expect("open"), embedded.local_revision());

    let later = put(&store, "pods", "later", "x", Synced).await;
    let refused = Etcd::import(options(&server), embedded.export(), false).await.expect_err("in use");
    assert!(refused.to_string().contains("--replace"), "{refused}");
    Etcd::import(options(&server), embedded.export(), true).await.expect("replace");
    store.revision().await.expect("the open store reloads");
    check(&store, later);

    let last = put(&store, "leases", "primary", "x", Synced).await;
    let keep_all = |present: Option<coracle_store::Export>| {
        assert_eq!(server.ctl(&["get", "/coracle/data/header"]).expect("get").trim(), "", "no server can write");
        present.expect("the last entries")
    };
    Etcd::replace(options(&server), Box::new(keep_all)).await.expect("replace");
    let merged = open(&server).await;
    check(&merged, last);
    assert_eq!(merged.local_range("leases", "").len(), 1);

    server.ctl(&["del", "/coracle/data/header"]).expect("delete");
    assert!(open_error(options(&server)).await.contains("is incomplete"));
}
