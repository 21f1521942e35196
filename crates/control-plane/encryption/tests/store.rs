//! A store under encryption: what is on its disk, and what is read from that.

use std::path::Path;
use std::sync::Arc;

use coracle_encryption::{ClusterKey, Encryption};
use coracle_store::{Content, Embedded, Key, Options, Store, StoreError, Transaction, Write};

const SECRET: &str = "very-secret-value";

fn cluster_key() -> ClusterKey {
    ClusterKey::from_random([9; 32])
}

fn encryption(configuration: Option<&str>) -> Arc<Encryption> {
    Arc::new(Encryption::new(&cluster_key(), configuration).expect("a configuration"))
}

fn open(folder: &Path, encryption: Option<&Arc<Encryption>>) -> Result<Embedded, StoreError> {
    let seal = encryption.map(|encryption| Arc::clone(encryption) as _);
    Embedded::open(folder, Options { seal, ..Options::default() })
}

async fn put(store: &Embedded, collection: &str, name: &str) {
    let content = Content::plain(format!("{{\"data\":\"{SECRET}\"}}"));
    let write = Write::Put { key: Key::new(collection, name), content, ttl: None };
    store.commit(Transaction { writes: vec![write], ..Transaction::default() }).await.expect("committed");
}

fn value(store: &Embedded, collection: &str, name: &str) -> String {
    let entry = store.local_get(&Key::new(collection, name)).expect("an entry");
    String::from_utf8(entry.value.to_vec()).expect("text")
}

fn stale(store: &Embedded, collection: &str, name: &str) -> bool {
    store.is_stale(collection, &store.local_get(&Key::new(collection, name)).expect("an entry"))
}

/// All bytes of the store's files.
fn disk(folder: &Path) -> Vec<u8> {
    let files = std::fs::read_dir(folder).expect("folder");
    files.flat_map(|file| std::fs::read(file.expect("file").path()).expect("readable")).collect()
}

fn holds(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|part| part == text.as_bytes())
}

fn with(resources: &str, providers: &str) -> String {
    format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: [{{resources: [{resources}], providers: [{providers}]}}]\n"
    )
}

const OLD: &str = "aescbc: {keys: [{name: old, secret: AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=}]}";
const NEW: &str = "secretbox: {keys: [{name: new, secret: AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=}]}";

#[tokio::test]
async fn secrets_never_reach_the_disk_as_they_are() {
    let folder = tempfile::tempdir().expect("folder");
    let store = open(folder.path(), Some(&encryption(None))).expect("store");
    put(&store, "secrets", "a/b").await;
    assert!(holds(&disk(folder.path()), "k8s:enc:aesgcm:v1:cluster:") && !holds(&disk(folder.path()), SECRET));
    put(&store, "configmaps", "a/b").await;
    store.close().await;
    assert!(holds(&disk(folder.path()), SECRET), "only secrets");
    let store = open(folder.path(), Some(&encryption(None))).expect("store");
    assert!(value(&store, "secrets", "a/b").contains(SECRET) && !stale(&store, "secrets", "a/b"));
}

#[tokio::test]
async fn stores_of_before_are_read_and_change_with_the_next_write() {
    let folder = tempfile::tempdir().expect("folder");
    let store = open(folder.path(), None).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let store = open(folder.path(), Some(&encryption(None))).expect("store");
    assert!(value(&store, "secrets", "a/b").contains(SECRET) && stale(&store, "secrets", "a/b"));
    put(&store, "secrets", "a/b").await;
    assert!(!stale(&store, "secrets", "a/b"));
}

#[tokio::test]
async fn keys_rotate_under_an_open_store() {
    let folder = tempfile::tempdir().expect("folder");
    let encryption = encryption(Some(&with("secrets, '*.apps'", &format!("{{{OLD}}}"))));
    let store = open(folder.path(), Some(&encryption)).expect("store");
    put(&store, "secrets", "a/b").await;
    put(&store, "apps/deployments", "a/b").await;
    assert!(holds(&disk(folder.path()), "k8s:enc:aescbc:v1:old:") && !holds(&disk(folder.path()), SECRET));
    encryption.reload(&with("'*.*'", &format!("{{{NEW}}}, {{{OLD}}}"))).expect("reloaded");
    assert!(stale(&store, "secrets", "a/b") && stale(&store, "apps/deployments", "a/b"));
    put(&store, "secrets", "a/b").await;
    assert!(!stale(&store, "secrets", "a/b") && holds(&disk(folder.path()), "k8s:enc:secretbox:v1:new:"));
    assert!(encryption.reload("kind: Nothing").is_err());
    store.close().await;
    let store = open(folder.path(), Some(&encryption)).expect("store");
    assert!(value(&store, "apps/deployments", "a/b").contains(SECRET));
    assert!(!stale(&store, "secrets", "a/b"));
}

#[tokio::test]
async fn what_a_lost_key_wrote_can_be_left_out() {
    let folder = tempfile::tempdir().expect("folder");
    let store = open(folder.path(), Some(&encryption(Some(&with("secrets", &format!("{{{OLD}}}")))))).expect("store");
    put(&store, "secrets", "a/b").await;
    put(&store, "configmaps", "a/b").await;
    store.close().await;
    drop(store);
    let other = encryption(Some(&with("secrets", &format!("{{{NEW}}}"))));
    let options = Options { seal: Some(Arc::clone(&other) as _), accept_data_loss: true, ..Options::default() };
    Embedded::open(folder.path(), options).expect("what is left").close().await;
    let store = open(folder.path(), Some(&other)).expect("once is enough");
    assert!(value(&store, "configmaps", "a/b").contains(SECRET));
    assert!(store.local_get(&Key::new("secrets", "a/b")).is_none());
}

/// Whoever takes a key away too early loses nothing: what memory holds is written with the next one.
#[tokio::test]
async fn a_key_may_go_at_once() {
    let folder = tempfile::tempdir().expect("folder");
    let rotated = encryption(Some(&with("secrets", &format!("{{{OLD}}}"))));
    let store = open(folder.path(), Some(&rotated)).expect("store");
    put(&store, "secrets", "a/b").await;
    let new = with("secrets", &format!("{{{NEW}}}"));
    rotated.reload(&new).expect("reloaded");
    for count in 0.. {
        put(&store, "configmaps", "a/b").await;
        let snapshots = std::fs::read_dir(folder.path()).expect("folder").flatten();
        if snapshots.filter(|file| file.file_name().to_string_lossy().starts_with("snapshot")).count() > 0 {
            break;
        }
        assert!(count < 600, "everything is written anew");
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    store.close().await;
    drop(store);
    let store = open(folder.path(), Some(&encryption(Some(&new)))).expect("readable with the new key alone");
    assert!(value(&store, "secrets", "a/b").contains(SECRET) && !stale(&store, "secrets", "a/b"));
}

#[tokio::test]
async fn what_cannot_be_read_is_named() {
    let folder = tempfile::tempdir().expect("folder");
    let store = open(folder.path(), Some(&encryption(Some(&with("secrets", &format!("{{{OLD}}}")))))).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let error = open(folder.path(), Some(&encryption(None))).err().expect("not readable").to_string();
    assert_eq!(
        error,
        r#"seal or open secrets/a/b: no provider of the encryption configuration reads "k8s:enc:aescbc:v1:old"; add the one that wrote it; to go on without what it wrote, start once with --accept-data-loss"#
    );
    let other = Arc::new(Encryption::new(&ClusterKey::from_random([1; 32]), None).expect("encryption"));
    let other_folder = tempfile::tempdir().expect("folder");
    let store = open(other_folder.path(), Some(&encryption(None))).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let error = open(other_folder.path(), Some(&other)).err().expect("not readable").to_string();
    assert!(error.contains("written with another key"), "{error}");
}

/// The cluster's own key stays readable, whatever the configuration says.
#[tokio::test]
async fn a_configuration_takes_over_from_the_default() {
    let folder = tempfile::tempdir().expect("folder");
    let store = open(folder.path(), Some(&encryption(None))).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let store = open(folder.path(), Some(&encryption(Some(&with("secrets", &format!("{{{NEW}}}")))))).expect("store");
    assert!(value(&store, "secrets", "a/b").contains(SECRET) && stale(&store, "secrets", "a/b"));
}

mod plugin;

#[tokio::test]
async fn a_plugin_keeps_the_key() {
    let (folder, plugin) = (tempfile::tempdir().expect("folder"), plugin::Plugin::start());
    let config = with("secrets", &plugin.provider("vault"));
    let own = encryption(Some(&config));
    own.check().expect("well");
    let store = open(folder.path(), Some(&own)).expect("store");
    for name in ["ns/a", "ns/b"] {
        put(&store, "secrets", name).await;
    }
    assert_eq!((plugin.count("Encrypt"), plugin.count("Decrypt")), (1, 0), "a seed serves many writes");
    assert!(!stale(&store, "secrets", "ns/a"));
    // The plug-in changes its key: what was written before is stale until it is written again.
    plugin.set(|state| state.key_id = "two".to_owned());
    own.probe();
    assert!(stale(&store, "secrets", "ns/a"));
    put(&store, "secrets", "ns/a").await;
    assert!(!stale(&store, "secrets", "ns/a") && stale(&store, "secrets", "ns/b"));
    store.close().await;
    drop(store);
    let bytes = disk(folder.path());
    assert!(holds(&bytes, "k8s:enc:kms:v2:vault:") && !holds(&bytes, SECRET));
    // Another process reads both, and asks once for each seed.
    let own = encryption(Some(&config));
    let again = open(folder.path(), Some(&own)).expect("store");
    assert!(value(&again, "secrets", "ns/a").contains(SECRET) && value(&again, "secrets", "ns/b").contains(SECRET));
    assert_eq!(plugin.count("Decrypt"), 2);
    assert_eq!((plugin.count("Decrypt one"), plugin.count("Decrypt two")), (1, 1));
    let metrics = own.metrics();
    for wanted in [
        "apiserver_envelope_encryption_key_id_hash_total{transformation_type=\"from_storage\",provider_name=\"vault\",key_id_hash=\"sha256:",
        "apiserver_envelope_encryption_dek_source_cache_size{provider_name=\"vault\"} 3",
        "method_name=\"/v2.KeyManagementService/Decrypt\",grpc_status_code=\"OK\"} 2",
    ] {
        assert!(metrics.contains(wanted), "{wanted} in {metrics}");
    }
}

#[tokio::test]
async fn a_plugin_that_is_not_well_is_told_of() {
    let (folder, plugin) = (tempfile::tempdir().expect("folder"), plugin::Plugin::start());
    plugin.set(|state| state.healthz = "sealed".to_owned());
    let own = encryption(Some(&with("secrets", &plugin.provider("vault"))));
    assert_eq!(
        own.check().expect_err("not well"),
        "kms-provider-0: kmsv2 Provider vault is not healthy, error: got unexpected healthz status: sealed"
    );
    // A key that is no name makes no seed; the one of before goes on.
    plugin.set(|state| {
        state.healthz = "ok".to_owned();
        state.key_id = String::new();
    });
    own.probe();
    let why = own.check().expect_err("not well");
    assert!(why.ends_with("got invalid KMSv2 KeyID hash \"\": keyID is empty"), "{why}");
    let store = open(folder.path(), Some(&own)).expect("store");
    put(&store, "secrets", "ns/a").await;
    assert!(own.metrics().contains("invalid_key_id_from_status_total{provider_name=\"vault\",error=\"empty\"} 1"));
}

#[tokio::test]
async fn a_configuration_that_cannot_be_used_is_not_taken() {
    let folder = tempfile::tempdir().expect("folder");
    let own = encryption(Some(&with("secrets", &format!("{{{OLD}}}"))));
    let store = open(folder.path(), Some(&own)).expect("store");
    let missing = "{kms: {apiVersion: v2, name: gone, endpoint: 'unix:///nowhere/kms.sock'}}";
    let refused = own.reload(&with("secrets", &format!("{missing}, {{{OLD}}}"))).expect_err("no plug-in");
    assert!(
        refused.to_string().contains("failed to perform status section of the healthz check for KMS Provider gone")
    );
    own.reload("nonsense").expect_err("no configuration");
    put(&store, "secrets", "ns/a").await;
    own.reload(&with("secrets", &format!("{{{NEW}}}, {{{OLD}}}"))).expect("taken");
    assert!(stale(&store, "secrets", "ns/a"));
    let metrics = own.metrics();
    assert!(metrics.contains("apiserver_encryption_config_controller_automatic_reloads_total{status=\"failure\"} 2\n"));
    assert!(metrics.contains("apiserver_encryption_config_controller_automatic_reloads_total{status=\"success\"} 1\n"));
}

#[tokio::test]
async fn a_start_with_other_keys_leaves_nothing_of_the_old_ones() {
    let folder = tempfile::tempdir().expect("folder");
    let store = open(folder.path(), Some(&encryption(Some(&with("secrets", "{identity: {}}"))))).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let new = encryption(Some(&with("secrets", &format!("{{{NEW}}}, {{identity: {{}}}}"))));
    let store = open(folder.path(), Some(&new)).expect("store");
    let end = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while folder.path().join("log-1").exists() {
        assert!(std::time::Instant::now() < end, "everything is written anew");
        put(&store, "secrets", "a/other").await;
    }
    store.close().await;
    assert!(!holds(&disk(folder.path()), SECRET));
    assert!(value(&open(folder.path(), Some(&new)).expect("store"), "secrets", "a/b").contains(SECRET));
}
