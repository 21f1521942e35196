//! Tests of an encrypted store: what reaches the disk and what can be read back.

#![allow(clippy::disallowed_methods)]

use std::path::Path;
use std::sync::Arc;

use coracle_encryption::{ClusterKey, Encryption};
use coracle_store::{Content, Embedded, Key, Options, Store, StoreError, Transaction, Write};
use coracle_testkit::wait_for_async;

const SECRET: &str = "very-secret-value";

fn cluster_key() -> ClusterKey {
    ClusterKey::from_random([9; 32])
}

fn encryption(configuration: Option<&str>) -> Arc<Encryption> {
    Arc::new(Encryption::new(&cluster_key(), configuration).expect("a configuration"))
}

fn open(dir: &Path, encryption: Option<&Arc<Encryption>>) -> Result<Embedded, StoreError> {
    let seal = encryption.map(|encryption| Arc::clone(encryption) as _);
    Embedded::open(dir, Options { seal, ..Options::default() })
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

/// Returns the contents of all the store's files. After a change of keys, close the store first: it is replacing them.
fn disk(dir: &Path) -> Vec<u8> {
    let files = std::fs::read_dir(dir).expect("directory");
    files.flat_map(|file| std::fs::read(file.expect("file").path()).expect("readable")).collect()
}

fn contains_text(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|part| part == text.as_bytes())
}

fn config_with(resources: &str, providers: &str) -> String {
    format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: [{{resources: [{resources}], providers: [{providers}]}}]\n"
    )
}

const OLD: &str = "aescbc: {keys: [{name: old, secret: AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=}]}";
const NEW: &str = "secretbox: {keys: [{name: new, secret: AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=}]}";

#[tokio::test]
async fn encrypts_secrets_by_default() {
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path(), Some(&encryption(None))).expect("store");
    put(&store, "secrets", "a/b").await;
    assert!(
        contains_text(&disk(dir.path()), "k8s:enc:aesgcm:v1:cluster:") && !contains_text(&disk(dir.path()), SECRET)
    );
    put(&store, "configmaps", "a/b").await;
    store.close().await;
    assert!(contains_text(&disk(dir.path()), SECRET), "only secrets");
    let store = open(dir.path(), Some(&encryption(None))).expect("store");
    assert!(value(&store, "secrets", "a/b").contains(SECRET) && !stale(&store, "secrets", "a/b"));
}

#[tokio::test]
async fn reads_plaintext_and_encrypts_on_rewrite() {
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path(), None).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let store = open(dir.path(), Some(&encryption(None))).expect("store");
    assert!(value(&store, "secrets", "a/b").contains(SECRET) && stale(&store, "secrets", "a/b"));
    put(&store, "secrets", "a/b").await;
    assert!(!stale(&store, "secrets", "a/b"));
}

#[tokio::test]
async fn keys_rotate_under_an_open_store() {
    let dir = tempfile::tempdir().expect("directory");
    let encryption = encryption(Some(&config_with("secrets, '*.apps'", &format!("{{{OLD}}}"))));
    let store = open(dir.path(), Some(&encryption)).expect("store");
    put(&store, "secrets", "a/b").await;
    put(&store, "apps/deployments", "a/b").await;
    assert!(contains_text(&disk(dir.path()), "k8s:enc:aescbc:v1:old:") && !contains_text(&disk(dir.path()), SECRET));
    encryption.reload(&config_with("'*.*'", &format!("{{{NEW}}}, {{{OLD}}}"))).expect("reloaded");
    assert!(stale(&store, "secrets", "a/b") && stale(&store, "apps/deployments", "a/b"));
    put(&store, "secrets", "a/b").await;
    assert!(!stale(&store, "secrets", "a/b"));
    assert!(encryption.reload("kind: Nothing").is_err());
    store.close().await;
    assert!(contains_text(&disk(dir.path()), "k8s:enc:secretbox:v1:new:"));
    let store = open(dir.path(), Some(&encryption)).expect("store");
    assert!(value(&store, "apps/deployments", "a/b").contains(SECRET));
    assert!(!stale(&store, "secrets", "a/b"));
}

#[tokio::test]
async fn accept_data_loss_drops_undecryptable_objects() {
    let dir = tempfile::tempdir().expect("directory");
    let store =
        open(dir.path(), Some(&encryption(Some(&config_with("secrets", &format!("{{{OLD}}}")))))).expect("store");
    put(&store, "secrets", "a/b").await;
    put(&store, "configmaps", "a/b").await;
    store.close().await;
    drop(store);
    let other = encryption(Some(&config_with("secrets", &format!("{{{NEW}}}"))));
    let options = Options { seal: Some(Arc::clone(&other) as _), accept_data_loss: true, ..Options::default() };
    Embedded::open(dir.path(), options).expect("opens with the remaining data").close().await;
    let store = open(dir.path(), Some(&other)).expect("reopens without the flag");
    assert!(value(&store, "configmaps", "a/b").contains(SECRET));
    assert!(store.local_get(&Key::new("secrets", "a/b")).is_none());
}

/// Removing a key immediately loses nothing, because the in-memory state is rewritten with the new key.
#[tokio::test]
async fn old_key_can_be_removed_immediately() {
    let dir = tempfile::tempdir().expect("directory");
    let rotated = encryption(Some(&config_with("secrets", &format!("{{{OLD}}}"))));
    let store = open(dir.path(), Some(&rotated)).expect("store");
    put(&store, "secrets", "a/b").await;
    let new = config_with("secrets", &format!("{{{NEW}}}"));
    rotated.reload(&new).expect("reloaded");
    wait_for_async("everything to be rewritten", std::time::Duration::from_secs(120), async || {
        put(&store, "configmaps", "a/b").await;
        let mut files = std::fs::read_dir(dir.path()).expect("directory").flatten();
        // A snapshot has an extension until it is complete, and closing the store would cancel it.
        files
            .any(|file| file.file_name().to_string_lossy().starts_with("snapshot") && file.path().extension().is_none())
    })
    .await;
    store.close().await;
    drop(store);
    let store = open(dir.path(), Some(&encryption(Some(&new)))).expect("readable with the new key alone");
    assert!(value(&store, "secrets", "a/b").contains(SECRET) && !stale(&store, "secrets", "a/b"));
}

#[tokio::test]
async fn error_names_undecryptable_object() {
    let dir = tempfile::tempdir().expect("directory");
    let store =
        open(dir.path(), Some(&encryption(Some(&config_with("secrets", &format!("{{{OLD}}}")))))).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let error = open(dir.path(), Some(&encryption(None))).err().expect("not readable").to_string();
    assert_eq!(
        error,
        r#"failed to encrypt or decrypt secrets/a/b: no provider in the encryption configuration can decrypt "k8s:enc:aescbc:v1:old"; add the one that wrote it; to continue without the objects it encrypted, start once with --accept-data-loss"#
    );
    let other = Arc::new(Encryption::new(&ClusterKey::from_random([1; 32]), None).expect("encryption"));
    let other_dir = tempfile::tempdir().expect("directory");
    let store = open(other_dir.path(), Some(&encryption(None))).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let error = open(other_dir.path(), Some(&other)).err().expect("not readable").to_string();
    assert!(error.contains("written with another key"), "{error}");
}

/// The cluster key can decrypt under any configuration.
#[tokio::test]
async fn configuration_replaces_default_key() {
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path(), Some(&encryption(None))).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let store =
        open(dir.path(), Some(&encryption(Some(&config_with("secrets", &format!("{{{NEW}}}")))))).expect("store");
    assert!(value(&store, "secrets", "a/b").contains(SECRET) && stale(&store, "secrets", "a/b"));
}

mod plugin;

#[tokio::test]
async fn encrypts_with_kms_plugin() {
    let dir = tempfile::tempdir().expect("directory");
    let plugin = plugin::Plugin::start();
    let config = config_with("secrets", &plugin.provider("vault"));
    let seal = encryption(Some(&config));
    seal.check().expect("healthy");
    let store = open(dir.path(), Some(&seal)).expect("store");
    for name in ["ns/a", "ns/b"] {
        put(&store, "secrets", name).await;
    }
    assert_eq!((plugin.count("Encrypt"), plugin.count("Decrypt")), (1, 0), "a seed serves many writes");
    assert!(!stale(&store, "secrets", "ns/a"));
    // After the plugin rotates its key, earlier values are stale until they are rewritten.
    plugin.set(|state| state.key_id = "two".to_owned());
    seal.probe();
    assert!(stale(&store, "secrets", "ns/a"));
    put(&store, "secrets", "ns/a").await;
    assert!(!stale(&store, "secrets", "ns/a") && stale(&store, "secrets", "ns/b"));
    store.close().await;
    drop(store);
    let bytes = disk(dir.path());
    assert!(contains_text(&bytes, "k8s:enc:kms:v2:vault:") && !contains_text(&bytes, SECRET));
    // A new process reads both values, with one Decrypt call per seed.
    let seal = encryption(Some(&config));
    let again = open(dir.path(), Some(&seal)).expect("store");
    assert!(value(&again, "secrets", "ns/a").contains(SECRET) && value(&again, "secrets", "ns/b").contains(SECRET));
    assert_eq!(plugin.count("Decrypt"), 2);
    assert_eq!((plugin.count("Decrypt one"), plugin.count("Decrypt two")), (1, 1));
    let metrics = seal.metrics("a");
    for expected in [
        "apiserver_envelope_encryption_key_id_hash_total{apiserver_id_hash=\"a\",transformation_type=\"from_storage\",provider_name=\"vault\",key_id_hash=\"sha256:",
        "# HELP apiserver_envelope_encryption_dek_source_cache_size ",
        "apiserver_envelope_encryption_dek_source_cache_size{provider_name=\"vault\"} 3",
        "method_name=\"/v2.KeyManagementService/Decrypt\",grpc_status_code=\"OK\"} 2",
    ] {
        assert!(metrics.contains(expected), "{expected} in {metrics}");
    }
}

#[tokio::test]
async fn reports_unhealthy_plugin() {
    let dir = tempfile::tempdir().expect("directory");
    let plugin = plugin::Plugin::start();
    plugin.set(|state| state.healthz = "sealed".to_owned());
    let seal = encryption(Some(&config_with("secrets", &plugin.provider("vault"))));
    assert_eq!(
        seal.check().expect_err("unhealthy").to_string(),
        "kms-provider-0: kmsv2 Provider vault is not healthy, error: got unexpected healthz status: sealed"
    );
    // An invalid key ID produces no new seed, so the previous one stays in use.
    plugin.set(|state| {
        state.healthz = "ok".to_owned();
        state.key_id = String::new();
    });
    seal.probe();
    let reason = seal.check().expect_err("unhealthy").to_string();
    assert!(reason.ends_with("got invalid KMSv2 KeyID hash \"\": keyID is empty"), "{reason}");
    let store = open(dir.path(), Some(&seal)).expect("store");
    put(&store, "secrets", "ns/a").await;
    let metrics = seal.metrics("a");
    assert!(metrics.contains("invalid_key_id_from_status_total{provider_name=\"vault\",error=\"empty\"} 1"));
}

#[tokio::test]
async fn rejects_unusable_reload() {
    let dir = tempfile::tempdir().expect("directory");
    let seal = encryption(Some(&config_with("secrets", &format!("{{{OLD}}}"))));
    let store = open(dir.path(), Some(&seal)).expect("store");
    let missing = "{kms: {apiVersion: v2, name: gone, endpoint: 'unix:///nowhere/kms.sock'}}";
    let error = seal.reload(&config_with("secrets", &format!("{missing}, {{{OLD}}}"))).expect_err("no plugin");
    assert!(error.to_string().contains("failed to perform status section of the healthz check for KMS Provider gone"));
    seal.reload("nonsense").expect_err("no configuration");
    put(&store, "secrets", "ns/a").await;
    seal.reload(&config_with("secrets", &format!("{{{NEW}}}, {{{OLD}}}"))).expect("reloaded");
    assert!(stale(&store, "secrets", "ns/a"));
    let metrics = seal.metrics("a");
    let reloads = "apiserver_encryption_config_controller_automatic_reloads_total";
    assert!(metrics.contains(&format!("{reloads}{{apiserver_id_hash=\"a\",status=\"failure\"}} 2\n")));
    assert!(metrics.contains(&format!("{reloads}{{apiserver_id_hash=\"a\",status=\"success\"}} 1\n")));
}

#[tokio::test]
async fn restart_with_new_keys_rewrites_old_data() {
    let dir = tempfile::tempdir().expect("directory");
    let store = open(dir.path(), Some(&encryption(Some(&config_with("secrets", "{identity: {}}"))))).expect("store");
    put(&store, "secrets", "a/b").await;
    store.close().await;
    let new = encryption(Some(&config_with("secrets", &format!("{{{NEW}}}, {{identity: {{}}}}"))));
    let store = open(dir.path(), Some(&new)).expect("store");
    let end = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while dir.path().join("log-1").exists() {
        assert!(std::time::Instant::now() < end, "everything is rewritten");
        put(&store, "secrets", "a/other").await;
    }
    store.close().await;
    assert!(!contains_text(&disk(dir.path()), SECRET));
    assert!(value(&open(dir.path(), Some(&new)).expect("store"), "secrets", "a/b").contains(SECRET));
}
