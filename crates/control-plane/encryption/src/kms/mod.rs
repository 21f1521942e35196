//! KMSv2 envelope encryption: a locally generated seed is encrypted by the plugin and stored with each value derived
//! from it. Source: KEP-3299, `k8s.io/apiserver/pkg/server/options/encryptionconfig/config.go`,
//! `.../encrypt/envelope/kmsv2`.
//!
//! One thread per plugin polls its status every minute (every ten seconds while it is unhealthy) and decrypts seeds on
//! demand. A new seed is generated when the key ID in the status changes.

mod grpc;
mod metrics;
mod seed;

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant, SystemTime};

use coracle_api_meta::names;
use coracle_grpc::Message;
use coracle_grpc::kms::{
    self, Annotations, DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, EncryptedObject as Object,
    StatusResponse,
};
use coracle_store::SealId;
use coracle_tasks::{locked, spawn_thread};
use grpc::{CallError, Plugin};
use metrics::{Direction, Metrics};
use seed::{Dek, SEED_BYTES};

use crate::KeyIds;
use crate::config::Kms as KmsConfig;
pub(crate) use metrics::{Family, MetricFamilies, hash, now_seconds};

const PREFIX: &str = "k8s:enc:kms:v2:";
/// Source: `kmsv2PluginHealthzPositiveInterval` and related constants.
const POSITIVE_INTERVAL: Duration = Duration::from_secs(60);
const NEGATIVE_INTERVAL: Duration = Duration::from_secs(10);
const POSITIVE_TTL: Duration = Duration::from_secs(20);
const NEGATIVE_TTL: Duration = Duration::from_secs(3);
/// How long a seed is used for writes after the last successful probe.
const WRITE_TTL: Duration = Duration::from_secs(180);
const KEY_ID_BYTES_MAX: usize = 1 << 10;
const SOURCE_BYTES_MAX: usize = 1 << 10;
const ANNOTATIONS_BYTES_MAX: usize = 32 << 10;
/// How long to wait for a plugin that starts with the server. Stored data is unreadable until it is up.
const START_TIME_MAX: Duration = Duration::from_secs(30);
const START_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Size of the DEK cache. Each restart and each key rotation adds a seed.
const DEKS_MAX: usize = 10_000;

/// The DEK state used for writes.
struct State {
    head: Object,
    dek: Arc<Dek>,
    id: SealId,
    expires: Instant,
    expires_at: SystemTime,
}

struct Health {
    result: Result<(), String>,
    /// Why the call itself failed. As upstream, a check that is answered from the cache reports only this.
    call_error: Option<String>,
    at: Instant,
}

/// State shared between the worker thread and the provider.
struct Shared {
    name: String,
    prefix: String,
    key_ids: Arc<KeyIds>,
    state: Mutex<Option<Arc<State>>>,
    health: Mutex<Option<Health>>,
    probed: Condvar,
    deks: Mutex<HashMap<Vec<u8>, Arc<Dek>>>,
    metrics: Metrics,
}

enum Request {
    Decrypt { object: Object, reply: SyncSender<Result<Vec<u8>, CallError>> },
    Probe { reply: SyncSender<()> },
}

/// A `kms` provider.
pub(crate) struct Kms {
    shared: Arc<Shared>,
    requests: Mutex<Sender<Request>>,
    timeout: Duration,
}

impl Kms {
    pub(crate) fn start(config: &KmsConfig, key_ids: &Arc<KeyIds>) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            name: config.name.clone(),
            prefix: format!("{PREFIX}{}:", config.name),
            key_ids: Arc::clone(key_ids),
            state: Mutex::default(),
            health: Mutex::default(),
            probed: Condvar::new(),
            deks: Mutex::default(),
            metrics: Metrics::default(),
        });
        let timeout = config.timeout();
        let plugin = Plugin::new(&config.socket(), timeout)?;
        let (requests, receiver) = channel();
        let worker = Worker { plugin, shared: Arc::clone(&shared), version: String::new() };
        spawn_thread("kms", move || worker.run(&receiver))?;
        Ok(Self { shared, requests: Mutex::new(requests), timeout })
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.shared.prefix
    }

    /// Returns the ID of the key used for writes, or the default if the plugin has not responded yet.
    pub(crate) fn current(&self) -> SealId {
        self.wait_for_first_probe();
        locked(&self.shared.state).as_ref().map_or_else(SealId::default, |state| state.id)
    }

    pub(crate) fn seal(&self, value: &[u8], path: &[u8]) -> Result<(Vec<u8>, SealId), String> {
        self.wait_for_first_probe();
        let state = locked(&self.shared.state).clone();
        let Some(state) = state else {
            let reason = locked(&self.shared.health).as_ref().and_then(|health| health.result.clone().err());
            return Err(reason.unwrap_or_else(|| format!("kmsv2 Provider {} has not responded yet", self.shared.name)));
        };
        if Instant::now() > state.expires {
            let at = jiff::Timestamp::try_from(state.expires_at).map(|at| at.to_string()).unwrap_or_default();
            return Err(format!("encryptedDEKSource with keyID hash {:?} expired at {at}", hash(&state.head.key_id)));
        }
        let data = state.dek.seal(value, path)?;
        self.shared.metrics.used(Direction::ToStorage, &state.head.key_id);
        let mut stored = self.shared.prefix.clone().into_bytes();
        stored.extend(Object { data, ..state.head.clone() }.encode_to_vec());
        Ok((stored, state.id))
    }

    /// Decrypts `stored`, which excludes the prefix.
    pub(crate) fn open(&self, stored: &[u8], path: &[u8]) -> Result<(Vec<u8>, SealId), String> {
        let object = Object::decode(stored).map_err(|_| "the stored data is not an encrypted object")?;
        check(&object)?;
        if object.data.is_empty() {
            return Err("encrypted data is empty".to_owned());
        }
        let dek = self.dek(&object)?;
        self.shared.metrics.used(Direction::FromStorage, &object.key_id);
        Ok((dek.open(&object.data, path)?, self.shared.id(&object)))
    }

    fn dek(&self, object: &Object) -> Result<Arc<Dek>, String> {
        let key = cache_key(object);
        if let Some(dek) = locked(&self.shared.deks).get(&key) {
            return Ok(Arc::clone(dek));
        }
        let header = Object { data: Vec::new(), ..object.clone() };
        let started = Instant::now();
        let plaintext = loop {
            match self.request(|reply| Request::Decrypt { object: header.clone(), reply }) {
                Some(Ok(plaintext)) => break plaintext,
                // The plugin may still be starting.
                Some(Err(error))
                    if error.code == "Unavailable"
                        && !self.was_ever_healthy()
                        && started.elapsed() < START_TIME_MAX =>
                {
                    std::thread::sleep(START_RETRY_INTERVAL);
                }
                Some(Err(error)) => return Err(format!("failed to decrypt DEK, error: {error}")),
                None => return Err("failed to decrypt DEK, error: the plugin is not responding".to_owned()),
            }
        };
        let dek = Arc::new(Dek::new(object.source_type, plaintext)?);
        self.shared.cache_dek(key, &dek);
        Ok(dek)
    }

    fn request<T>(&self, request: impl FnOnce(SyncSender<T>) -> Request) -> Option<T> {
        let (reply, response) = sync_channel(1);
        locked(&self.requests).send(request(reply)).ok()?;
        // Other requests may be queued first, and a probe makes up to two calls.
        response.recv_timeout(self.timeout * 4).ok()
    }

    fn was_ever_healthy(&self) -> bool {
        locked(&self.shared.state).is_some()
    }

    fn wait_for_first_probe(&self) {
        let health = locked(&self.shared.health);
        let _ = self.shared.probed.wait_timeout_while(health, self.timeout * 3, |health| health.is_none());
    }

    /// Returns whether the cached health is too old. May block.
    pub(crate) fn needs_probe(&self) -> bool {
        let fresh = |health: &Health| {
            let ttl = if health.result.is_ok() { POSITIVE_TTL } else { NEGATIVE_TTL };
            health.at.elapsed() < ttl
        };
        self.wait_for_first_probe();
        !locked(&self.shared.health).as_ref().is_some_and(fresh)
    }

    /// Returns the plugin's health: from a new probe, or else from the cache. May block.
    pub(crate) fn check(&self, probes: bool) -> Result<(), String> {
        self.wait_for_first_probe();
        if probes {
            self.probe();
        }
        let health = locked(&self.shared.health);
        let health = health.as_ref().ok_or("the plugin is not responding")?;
        health.call_error.clone().filter(|_| !probes).map_or_else(|| health.result.clone(), Err)
    }

    /// Probes the plugin immediately.
    pub(crate) fn probe(&self) {
        let _ = self.request(|reply| Request::Probe { reply });
    }

    pub(crate) fn render(&self, out: &mut MetricFamilies, server: &str) {
        let deks = locked(&self.shared.deks).len();
        self.shared.metrics.render(out, server, &self.shared.name, deks);
    }
}

impl Shared {
    fn id(&self, object: &Object) -> SealId {
        self.key_ids.id(&format!("{}{}:", self.prefix, object.source_type), object.key_id.as_bytes())
    }

    fn cache_dek(&self, key: Vec<u8>, dek: &Arc<Dek>) {
        let mut deks = locked(&self.deks);
        if deks.len() >= DEKS_MAX {
            deks.clear();
        }
        deks.insert(key, Arc::clone(dek));
    }
}

/// Returns the DEK cache key: the object without its data.
fn cache_key(object: &Object) -> Vec<u8> {
    Object { data: Vec::new(), ..object.clone() }.encode_to_vec()
}

fn check_key_id(key_id: &str) -> Result<(), (&'static str, String)> {
    match key_id.len() {
        0 => Err(("empty", "keyID is empty".to_owned())),
        len if len > KEY_ID_BYTES_MAX => {
            Err(("too_long", format!("keyID is {len} bytes, which exceeds the max size of {KEY_ID_BYTES_MAX}")))
        }
        _ => Ok(()),
    }
}

fn check_annotations(annotations: &Annotations) -> Result<(), String> {
    let size: usize = annotations.iter().map(|(key, value)| key.len() + value.len()).sum();
    if size > ANNOTATIONS_BYTES_MAX {
        return Err(format!(
            "total size of annotations is {size}, which exceeds the max size of {ANNOTATIONS_BYTES_MAX}"
        ));
    }
    let invalid = annotations.keys().find(|key| !key.contains('.') || !names::is_dns1123_subdomain(key).is_empty());
    invalid.map_or(Ok(()), |key| {
        Err(format!(
            "annotations: Invalid value: {key:?}: should be a domain with at least two segments separated by dots"
        ))
    })
}

/// Source: `ValidateEncryptedObject`.
fn check(object: &Object) -> Result<(), String> {
    if object.source_type > 1 {
        return Err(format!("unknown encryptedDEKSourceType: {}", object.source_type));
    }
    match object.source.len() {
        0 => return Err("failed to validate encrypted DEK source: encrypted DEK source is empty".to_owned()),
        len if len > SOURCE_BYTES_MAX => {
            return Err(format!(
                "failed to validate encrypted DEK source: encrypted DEK source is {len} bytes, which exceeds the max size of {SOURCE_BYTES_MAX}"
            ));
        }
        _ => {}
    }
    check_key_id(&object.key_id).map_err(|(_, reason)| format!("failed to validate key id: {reason}"))?;
    check_annotations(&object.annotations).map_err(|reason| format!("failed to validate annotations: {reason}"))
}

/// The thread that calls the plugin.
struct Worker {
    plugin: Plugin,
    shared: Arc<Shared>,
    /// The API version in the first status response.
    version: String,
}

impl Worker {
    fn run(mut self, receiver: &Receiver<Request>) {
        let mut interval = self.probe();
        let mut due = Instant::now() + interval;
        loop {
            match receiver.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Ok(Request::Decrypt { object, reply }) => {
                    let _ = reply.send(self.decrypt(&object));
                    continue;
                }
                Ok(Request::Probe { reply }) => {
                    interval = self.probe();
                    let _ = reply.send(());
                }
                Err(RecvTimeoutError::Timeout) => interval = self.probe(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
            due = Instant::now() + interval;
        }
    }

    fn call<R: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + 'static,
    ) -> Result<R, CallError> {
        let started = Instant::now();
        let response = self.plugin.call(method, message);
        let code = response.as_ref().map_or_else(|error| error.code, |_| "OK");
        self.shared.metrics.called(method.rsplit('/').next().unwrap_or(method), code, started.elapsed());
        response
    }

    fn decrypt(&mut self, object: &Object) -> Result<Vec<u8>, CallError> {
        let Object { source: ciphertext, key_id, annotations, .. } = object.clone();
        let request = DecryptRequest { ciphertext, uid: uuid::Uuid::new_v4().to_string(), key_id, annotations };
        self.call(kms::DECRYPT, request).map(|response: DecryptResponse| response.plaintext)
    }

    /// Probes the plugin and returns the delay until the next probe.
    fn probe(&mut self) -> Duration {
        let name = self.shared.name.clone();
        let status = self.call::<StatusResponse>(kms::STATUS, ());
        let call_error = status.as_ref().err().map(ToString::to_string);
        let result = match status {
            Ok(status) => self
                .check_status(&status)
                .map_err(|reason| format!("kmsv2 Provider {name} is not healthy, error: {reason}")),
            Err(error) => Err(format!(
                "failed to perform status section of the healthz check for KMS Provider {name}, error: {error}"
            )),
        };
        if let Err(reason) = &result {
            tracing::warn!(%reason, "kms plugin failed health check probe");
        }
        let interval = if result.is_ok() { POSITIVE_INTERVAL } else { NEGATIVE_INTERVAL };
        *locked(&self.shared.health) = Some(Health { result, call_error, at: Instant::now() });
        self.shared.probed.notify_all();
        interval
    }

    fn check_status(&mut self, status: &StatusResponse) -> Result<(), String> {
        let mut errors = Vec::new();
        if status.healthz != "ok" {
            errors.push(format!("got unexpected healthz status: {}", status.healthz));
        }
        if !matches!(status.version.as_str(), "v2" | "v2beta1") {
            errors.push(format!("expected KMSv2 API version v2, got {}", status.version));
        } else if self.version.is_empty() {
            self.version.clone_from(&status.version);
        } else if self.version != status.version {
            errors.push(format!(
                "KMSv2 API version should not change after the initial status response version {}, got {}",
                self.version, status.version
            ));
        }
        match check_key_id(&status.key_id) {
            Err((code, reason)) => {
                self.shared.metrics.invalid(code);
                let key_hash = if status.key_id.is_empty() { String::new() } else { hash(&status.key_id) };
                errors.push(format!("got invalid KMSv2 KeyID hash {key_hash:?}: {reason}"));
            }
            Ok(()) => {
                self.shared.metrics.reported(&status.key_id);
                errors.extend(self.rotate(&status.key_id).err());
            }
        }
        match errors.as_slice() {
            [] => Ok(()),
            [one] => Err(one.clone()),
            all => Err(format!("[{}]", all.join(", "))),
        }
    }

    /// Extends the current seed's lifetime, or generates a new seed if the plugin's key changed.
    fn rotate(&mut self, key_id: &str) -> Result<(), String> {
        let expires = Instant::now() + WRITE_TTL;
        let expires_at = SystemTime::now() + WRITE_TTL;
        let current = locked(&self.shared.state).clone();
        if let Some(current) = current.filter(|current| current.head.key_id == key_id) {
            let state = State {
                head: current.head.clone(),
                dek: Arc::clone(&current.dek),
                id: current.id,
                expires,
                expires_at,
            };
            *locked(&self.shared.state) = Some(Arc::new(state));
            return Ok(());
        }
        let failed = |reason: String, encrypt: &str| {
            let key_hash = if encrypt.is_empty() { String::new() } else { hash(encrypt) };
            format!(
                "failed to rotate DEK, errGen={reason}, statusKeyIDHash={:?}, encryptKeyIDHash={key_hash:?}",
                hash(key_id)
            )
        };
        let (head, dek) = self.make_seed().map_err(|reason| failed(reason, ""))?;
        if head.key_id != key_id {
            return Err(failed("<nil>".to_owned(), &head.key_id));
        }
        let id = self.shared.id(&head);
        self.shared.cache_dek(cache_key(&head), &dek);
        *locked(&self.shared.state) = Some(Arc::new(State { head, dek, id, expires, expires_at }));
        Ok(())
    }

    fn make_seed(&mut self) -> Result<(Object, Arc<Dek>), String> {
        let mut seed = vec![0; SEED_BYTES];
        aws_lc_rs::rand::fill(&mut seed).map_err(|_| "unable to read sufficient random bytes".to_owned())?;
        let request = EncryptRequest { plaintext: seed.clone(), uid: uuid::Uuid::new_v4().to_string() };
        let response = self.call::<EncryptResponse>(kms::ENCRYPT, request);
        let EncryptResponse { ciphertext, key_id, annotations } =
            response.map_err(|error| format!("failed to encrypt DEK, error: {error}"))?;
        let head = Object { data: Vec::new(), key_id, source: ciphertext, annotations, source_type: 1 };
        check(&head)?;
        Ok((head, Arc::new(Dek::new(1, seed)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_failure_has_only_the_error_of_the_call() {
        let config = "{apiVersion: v2, name: gone, endpoint: 'unix:///nonexistent/kms.sock', timeout: 1m}";
        let kms = Kms::start(&coracle_api_meta::yaml::from_str(config).expect("a provider"), &Arc::default())
            .expect("started");

        assert!(kms.check(true).is_err_and(|error| error.starts_with("failed to perform status section")));
        assert!(kms.check(false).is_err_and(|error| error.starts_with("rpc error: code = Unavailable")));
    }
}
