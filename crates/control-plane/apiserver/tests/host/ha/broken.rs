//! Tests on an engine with deliberate defects: the checker finds each anomaly, and a slow write holds up no unrelated one.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_json::json;
use coracle_store::{Entry, Etcd, Key, Outcome, Page, Range, Revision, Store, StoreError, Transaction, Watch};
use futures::future::join_all;
use http::Method;

use crate::ha::checker::{Anomaly, Findings, check};
use crate::ha::servers::{Pair, call, create, until};
use crate::ha::workload::Workload;

const ROUND_TIME: Duration = Duration::from_millis(1200);
/// On a busy machine, a round lasts until it has this many writes.
const ROUND_WRITES_MIN: u64 = 15;
const ROUNDS_MAX: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Defect {
    None,
    /// Reads do not wait for the mirror.
    StaleReads,
    /// Writes are unconditional.
    NoConditions,
    /// Only the condition on the written object counts, not those on its allocations.
    OneCondition,
    /// Watches start this many revisions from where they should.
    WatchOffset(i64),
    /// Writes of Secrets wait for as long as this defect is set.
    HeldSecrets,
}

/// The last field counts the writes that were held.
struct Broken(Etcd, Arc<Mutex<Defect>>, Arc<AtomicUsize>);

impl Broken {
    fn defect(&self) -> Defect {
        *self.1.lock().expect("defect")
    }
}

#[async_trait::async_trait]
impl Store for Broken {
    async fn commit(&self, mut transaction: Transaction) -> Result<Outcome, StoreError> {
        match self.defect() {
            Defect::NoConditions => transaction.expect.clear(),
            Defect::OneCondition => transaction.expect.truncate(1),
            Defect::HeldSecrets if transaction.writes.iter().any(|write| &*write.key().collection == "secrets") => {
                self.2.fetch_add(1, Ordering::SeqCst);
                while self.defect() == Defect::HeldSecrets {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
            _ => {}
        }
        self.0.commit(transaction).await
    }
    async fn revision(&self) -> Result<Revision, StoreError> {
        if self.defect() == Defect::StaleReads { Ok(self.local_revision()) } else { self.0.revision().await }
    }
    fn watch(&self, collection: &str, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        let offset = match self.defect() {
            Defect::WatchOffset(offset) if collection == "configmaps" => offset,
            _ => 0,
        };
        self.0.watch(collection, prefix, Revision(after.0.saturating_add_signed(offset)))
    }
    async fn get(&self, key: &Key) -> Result<Option<Arc<Entry>>, StoreError> {
        self.0.get(key).await
    }
    async fn range(&self, range: Range) -> Result<Page, StoreError> {
        self.0.range(range).await
    }
    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.0.compact(revision).await
    }
    fn local_get(&self, key: &Key) -> Option<Arc<Entry>> {
        self.0.local_get(key)
    }
    fn local_range(&self, collection: &str, prefix: &str) -> Vec<Arc<Entry>> {
        self.0.local_range(collection, prefix)
    }
    fn local_page(&self, range: &Range) -> Result<Page, StoreError> {
        self.0.local_page(range)
    }
    fn local_export(&self) -> coracle_store::Export {
        self.0.local_export()
    }
    fn local_size(&self, collection: &str) -> (usize, usize) {
        self.0.local_size(collection)
    }
    fn local_revision(&self) -> Revision {
        self.0.local_revision()
    }
    fn write_error(&self) -> Option<StoreError> {
        self.0.write_error()
    }
    fn local_collection_revision(&self, collection: &str) -> Revision {
        self.0.local_collection_revision(collection)
    }
    fn changes(&self, collection: &str) -> tokio::sync::watch::Receiver<Revision> {
        self.0.changes(collection)
    }
    fn is_shared(&self) -> bool {
        true
    }
    async fn close(&self) {
        self.0.close().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn checker_finds_the_defects_of_a_broken_engine() {
    let current = Arc::new(Mutex::new(Defect::None));
    let pair = Pair::start(|store| Arc::new(Broken(store, Arc::clone(&current), Arc::default())), |_| {}).await;
    let mut rounds = 0;
    let mut round = async |defect: Defect| {
        rounds += 1;
        let workload = Workload::new(&format!("round-{rounds}"));
        *current.lock().expect("defect") = defect;
        let stop = async {
            tokio::time::sleep(ROUND_TIME).await;
            let writes = || workload.commits.iter().map(|commits| commits.load(Ordering::SeqCst)).sum::<u64>();
            until("the round has enough writes", async || writes() >= ROUND_WRITES_MIN).await;
            // Otherwise a watcher might never get the last event.
            *current.lock().expect("defect") = Defect::None;
            workload.stop.store(true, Ordering::SeqCst);
        };
        tokio::join!(workload.run(&pair.clients), stop);
        check(&workload.history.into_inner().expect("history"))
    };
    assert_eq!(round(Defect::None).await, Findings::new());
    for (defect, anomaly) in [
        (Defect::WatchOffset(5), Anomaly::LostEvent),
        (Defect::WatchOffset(-5), Anomaly::RepeatedOrReorderedEvent),
        (Defect::StaleReads, Anomaly::NotLinearizable),
        (Defect::OneCondition, Anomaly::DuplicateAllocation),
        (Defect::NoConditions, Anomaly::LostWrite),
    ] {
        // A defect shows only if requests overlap in the right way.
        let mut misses = 0;
        while !round(defect).await.contains_key(&anomaly) {
            misses += 1;
            assert!(misses < ROUNDS_MAX, "the checker does not report {anomaly:?} for {defect:?}");
        }
        println!("{defect:?}: found in round {}", misses + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_delays_only_the_writes_that_it_counts() {
    let defect = Arc::new(Mutex::new(Defect::HeldSecrets));
    let held = Arc::<AtomicUsize>::default();
    let pair = Pair::start(|store| Arc::new(Broken(store, Arc::clone(&defect), Arc::clone(&held))), |_| {}).await;
    let client = &pair.clients[0];
    let quotas = "/api/v1/namespaces/kube-public/resourcequotas";
    let hard = json!({"pods": "5"});
    create(client, quotas, json!({"metadata": {"name": "q"}, "spec": {"hard": hard.clone()}})).await.expect("quota");
    let status = json!({"status": {"hard": hard, "used": {"pods": "0"}}});
    call(client, Method::PATCH, &format!("{quotas}/q/status"), &status).await.expect("status");
    let secrets = [("default", "a"), ("default", "b"), ("kube-public", "a"), ("kube-public", "b")];
    let creates = secrets.map(async |(namespace, name)| {
        create(client, &format!("/api/v1/namespaces/{namespace}/secrets"), json!({"metadata": {"name": name}})).await
    });
    let release = async {
        until("all writes reach the store together", async || held.load(Ordering::SeqCst) == secrets.len()).await;
        *defect.lock().expect("defect") = Defect::None;
    };
    let (created, ()) = tokio::join!(join_all(creates), release);
    assert!(created.iter().all(Result::is_ok), "{created:?}");
}
