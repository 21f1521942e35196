//! Keys that a plug-in keeps: a seed is made here, encrypted by the plug-in, and stored beside each value that it encrypts.
//! Source: KEP-3299, `k8s.io/apiserver/pkg/server/options/encryptionconfig/config.go`, `.../encrypt/envelope/kmsv2`.
//!
//! One thread per plug-in asks it: every minute for its status, every ten seconds while that is bad, and in between for what
//! values need that are read. The name of the plug-in's key in its status says when a new seed is due.

mod grpc;
mod metrics;
mod seed;
mod wire;

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use coracle_api_meta::names;
use coracle_store::SealId;

use crate::Names;
use crate::config::Kms as KmsConfig;
use grpc::{CallError, Plugin};
use metrics::{Counts, Direction};
pub(crate) use metrics::{Families, hash, now_seconds};
use seed::{Dek, SEED_BYTES};
use wire::{Annotations, Encrypted, Object, Status};

const PREFIX: &str = "k8s:enc:kms:v2:";
/// Source: `kmsv2PluginHealthzPositiveInterval` and its like.
const POSITIVE_INTERVAL: Duration = Duration::from_secs(60);
const NEGATIVE_INTERVAL: Duration = Duration::from_secs(10);
const POSITIVE_TTL: Duration = Duration::from_secs(20);
const NEGATIVE_TTL: Duration = Duration::from_secs(3);
/// How long a seed is written with after the plug-in was last well.
const WRITE_TTL: Duration = Duration::from_secs(180);
const KEY_ID_BYTES_MAX: usize = 1 << 10;
const SOURCE_BYTES_MAX: usize = 1 << 10;
const ANNOTATIONS_BYTES_MAX: usize = 32 << 10;
/// A plug-in may start with the server: what is stored cannot be read before it does.
const START_TIME_MAX: Duration = Duration::from_secs(30);
const START_PAUSE: Duration = Duration::from_millis(200);
/// Seeds that are kept; each restart and each change of the key makes one.
const DEKS_MAX: usize = 10_000;

/// What new values are written with.
struct State {
    head: Object,
    dek: Arc<Dek>,
    id: SealId,
    expires: Instant,
    expires_at: SystemTime,
}

struct Health {
    answer: Result<(), String>,
    at: Instant,
}

/// What the thread and the users of a provider share.
struct Shared {
    name: String,
    prefix: String,
    names: Arc<Names>,
    state: Mutex<Option<Arc<State>>>,
    health: Mutex<Option<Health>>,
    probed: Condvar,
    deks: Mutex<HashMap<Vec<u8>, Arc<Dek>>>,
    counts: Counts,
}

enum Ask {
    Decrypt { object: Object, reply: SyncSender<Result<Vec<u8>, CallError>> },
    Probe { reply: SyncSender<()> },
}

/// One provider of kind `kms`.
pub(crate) struct Kms {
    shared: Arc<Shared>,
    asks: Mutex<Sender<Ask>>,
    timeout: Duration,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Kms {
    pub(crate) fn start(config: &KmsConfig, names: &Arc<Names>) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            name: config.name.clone(),
            prefix: format!("{PREFIX}{}:", config.name),
            names: Arc::clone(names),
            state: Mutex::default(),
            health: Mutex::default(),
            probed: Condvar::new(),
            deks: Mutex::default(),
            counts: Counts::default(),
        });
        let timeout = config.timeout();
        let plugin = Plugin::new(&config.socket(), timeout)?;
        let (asks, asked) = channel();
        let own = Worker { plugin, shared: Arc::clone(&shared), version: String::new() };
        std::thread::Builder::new().name("kms".to_owned()).spawn(move || own.run(&asked))?;
        Ok(Self { shared, asks: Mutex::new(asks), timeout })
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.shared.prefix
    }

    /// The key of new values; none before the plug-in has answered.
    pub(crate) fn current(&self) -> SealId {
        self.wait_for_first_probe();
        lock(&self.shared.state).as_ref().map_or_else(SealId::default, |state| state.id)
    }

    pub(crate) fn seal(&self, value: &[u8], path: &[u8]) -> Result<(Vec<u8>, SealId), String> {
        self.wait_for_first_probe();
        let state = lock(&self.shared.state).clone();
        let Some(state) = state else {
            let why = lock(&self.shared.health).as_ref().and_then(|health| health.answer.clone().err());
            return Err(why.unwrap_or_else(|| format!("kmsv2 Provider {} has not answered yet", self.shared.name)));
        };
        if Instant::now() > state.expires {
            let at = jiff::Timestamp::try_from(state.expires_at).map(|at| at.to_string()).unwrap_or_default();
            return Err(format!("encryptedDEKSource with keyID hash {:?} expired at {at}", hash(&state.head.key_id)));
        }
        let data = state.dek.seal(value, path)?;
        self.shared.counts.used(Direction::ToStorage, &state.head.key_id);
        let mut stored = self.shared.prefix.clone().into_bytes();
        stored.extend(Object { data, ..state.head.clone() }.encode());
        Ok((stored, state.id))
    }

    /// `stored` without the prefix.
    pub(crate) fn open(&self, stored: &[u8], path: &[u8]) -> Result<(Vec<u8>, SealId), String> {
        let object = Object::read(stored).ok_or("the stored data is no encrypted object")?;
        check(&object)?;
        if object.data.is_empty() {
            return Err("encrypted data is empty".to_owned());
        }
        let dek = self.dek(&object)?;
        self.shared.counts.used(Direction::FromStorage, &object.key_id);
        Ok((dek.open(&object.data, path)?, self.shared.id(&object)))
    }

    fn dek(&self, object: &Object) -> Result<Arc<Dek>, String> {
        let key = cache_key(object);
        if let Some(dek) = lock(&self.shared.deks).get(&key) {
            return Ok(Arc::clone(dek));
        }
        let asked = Object { data: Vec::new(), ..object.clone() };
        let begun = Instant::now();
        let plaintext = loop {
            match self.ask(|reply| Ask::Decrypt { object: asked.clone(), reply }) {
                Some(Ok(plaintext)) => break plaintext,
                // The plug-in may not be there yet.
                Some(Err(error))
                    if error.code == "Unavailable" && !self.was_ever_well() && begun.elapsed() < START_TIME_MAX =>
                {
                    std::thread::sleep(START_PAUSE);
                }
                Some(Err(error)) => return Err(format!("failed to decrypt DEK, error: {error}")),
                None => return Err("failed to decrypt DEK, error: the plug-in does not answer".to_owned()),
            }
        };
        let dek = Arc::new(Dek::new(object.source_type, plaintext)?);
        self.shared.remember(key, &dek);
        Ok(dek)
    }

    fn ask<T>(&self, ask: impl FnOnce(SyncSender<T>) -> Ask) -> Option<T> {
        let (reply, answer) = sync_channel(1);
        lock(&self.asks).send(ask(reply)).ok()?;
        // Others may be before us, and a probe is up to two calls.
        answer.recv_timeout(self.timeout * 4).ok()
    }

    fn was_ever_well(&self) -> bool {
        lock(&self.shared.state).is_some()
    }

    fn wait_for_first_probe(&self) {
        let health = lock(&self.shared.health);
        let _ = self.shared.probed.wait_timeout_while(health, self.timeout * 3, |health| health.is_none());
    }

    /// Whether the plug-in is well; asks it unless it was asked a moment ago. May wait.
    pub(crate) fn check(&self) -> Result<(), String> {
        let fresh = |health: &Health| {
            let ttl = if health.answer.is_ok() { POSITIVE_TTL } else { NEGATIVE_TTL };
            health.at.elapsed() < ttl
        };
        self.wait_for_first_probe();
        if !lock(&self.shared.health).as_ref().is_some_and(fresh) {
            self.probe();
        }
        let health = lock(&self.shared.health);
        health.as_ref().map_or_else(|| Err("the plug-in does not answer".to_owned()), |health| health.answer.clone())
    }

    /// Asks the plug-in for its status now.
    pub(crate) fn probe(&self) {
        let _ = self.ask(|reply| Ask::Probe { reply });
    }

    pub(crate) fn render(&self, out: &mut Families) {
        let deks = lock(&self.shared.deks).len();
        self.shared.counts.render(out, &self.shared.name, deks);
    }
}

impl Shared {
    fn id(&self, object: &Object) -> SealId {
        self.names.id(&format!("{}{}:", self.prefix, object.source_type), object.key_id.as_bytes())
    }

    fn remember(&self, key: Vec<u8>, dek: &Arc<Dek>) {
        let mut deks = lock(&self.deks);
        if deks.len() >= DEKS_MAX {
            deks.clear();
        }
        deks.insert(key, Arc::clone(dek));
    }
}

/// All that a plug-in said of a source.
fn cache_key(object: &Object) -> Vec<u8> {
    Object { data: Vec::new(), ..object.clone() }.encode()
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
    let bad = annotations.keys().find(|key| !key.contains('.') || !names::is_dns1123_subdomain(key).is_empty());
    bad.map_or(Ok(()), |key| {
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
    check_key_id(&object.key_id).map_err(|(_, why)| format!("failed to validate key id: {why}"))?;
    check_annotations(&object.annotations).map_err(|why| format!("failed to validate annotations: {why}"))
}

/// The thread that talks with the plug-in.
struct Worker {
    plugin: Plugin,
    shared: Arc<Shared>,
    /// Of the first status.
    version: String,
}

impl Worker {
    fn run(mut self, asked: &Receiver<Ask>) {
        let mut pause = self.probe();
        let mut due = Instant::now() + pause;
        loop {
            match asked.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Ok(Ask::Decrypt { object, reply }) => {
                    let _ = reply.send(self.decrypt(&object));
                    continue;
                }
                Ok(Ask::Probe { reply }) => {
                    pause = self.probe();
                    let _ = reply.send(());
                }
                Err(RecvTimeoutError::Timeout) => pause = self.probe(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
            due = Instant::now() + pause;
        }
    }

    fn call(&mut self, method: &'static str, message: &[u8]) -> Result<bytes::Bytes, CallError> {
        let begun = Instant::now();
        let answer = self.plugin.call(method, message);
        let code = answer.as_ref().map_or_else(|error| error.code, |_| "OK");
        self.shared.counts.called(method, code, begun.elapsed());
        answer
    }

    fn decrypt(&mut self, object: &Object) -> Result<Vec<u8>, CallError> {
        let answer = self.call("Decrypt", &wire::decrypt_request(object, &uuid::Uuid::new_v4().to_string()))?;
        wire::decrypted(&answer).ok_or_else(CallError::unreadable)
    }

    /// Looks how the plug-in is, and when to look again.
    fn probe(&mut self) -> Duration {
        let name = self.shared.name.clone();
        let status =
            self.call("Status", &[]).and_then(|answer| Status::read(&answer).ok_or_else(CallError::unreadable));
        let answer = match status {
            Ok(status) => {
                self.judge(&status).map_err(|why| format!("kmsv2 Provider {name} is not healthy, error: {why}"))
            }
            Err(error) => Err(format!(
                "failed to perform status section of the healthz check for KMS Provider {name}, error: {error}"
            )),
        };
        if let Err(why) = &answer {
            tracing::warn!(%why, "kms plugin failed health check probe");
        }
        let pause = if answer.is_ok() { POSITIVE_INTERVAL } else { NEGATIVE_INTERVAL };
        *lock(&self.shared.health) = Some(Health { answer, at: Instant::now() });
        self.shared.probed.notify_all();
        pause
    }

    fn judge(&mut self, status: &Status) -> Result<(), String> {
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
            Err((code, why)) => {
                self.shared.counts.invalid(code);
                let shown = if status.key_id.is_empty() { String::new() } else { hash(&status.key_id) };
                errors.push(format!("got invalid KMSv2 KeyID hash {shown:?}: {why}"));
            }
            Ok(()) => {
                self.shared.counts.told(&status.key_id);
                errors.extend(self.rotate(&status.key_id).err());
            }
        }
        match errors.as_slice() {
            [] => Ok(()),
            [one] => Err(one.clone()),
            all => Err(format!("[{}]", all.join(", "))),
        }
    }

    /// Goes on with the seed that there is, or makes another when the plug-in has another key.
    fn rotate(&mut self, key_id: &str) -> Result<(), String> {
        let (expires, expires_at) = (Instant::now() + WRITE_TTL, SystemTime::now() + WRITE_TTL);
        let known = lock(&self.shared.state).clone();
        if let Some(known) = known.filter(|known| known.head.key_id == key_id) {
            let state =
                State { head: known.head.clone(), dek: Arc::clone(&known.dek), id: known.id, expires, expires_at };
            *lock(&self.shared.state) = Some(Arc::new(state));
            return Ok(());
        }
        let failed = |why: String, encrypt: &str| {
            let shown = if encrypt.is_empty() { String::new() } else { hash(encrypt) };
            format!(
                "failed to rotate DEK, errGen={why}, statusKeyIDHash={:?}, encryptKeyIDHash={shown:?}",
                hash(key_id)
            )
        };
        let (head, dek) = self.make_seed().map_err(|why| failed(why, ""))?;
        if head.key_id != key_id {
            return Err(failed("<nil>".to_owned(), &head.key_id));
        }
        let id = self.shared.id(&head);
        self.shared.remember(cache_key(&head), &dek);
        *lock(&self.shared.state) = Some(Arc::new(State { head, dek, id, expires, expires_at }));
        Ok(())
    }

    fn make_seed(&mut self) -> Result<(Object, Arc<Dek>), String> {
        let mut seed = vec![0; SEED_BYTES];
        aws_lc_rs::rand::fill(&mut seed).map_err(|_| "unable to read sufficient random bytes".to_owned())?;
        let request = wire::encrypt_request(&seed, &uuid::Uuid::new_v4().to_string());
        let answer = self.call("Encrypt", &request);
        let answer = answer.and_then(|answer| Encrypted::read(&answer).ok_or_else(CallError::unreadable));
        let Encrypted { ciphertext, key_id, annotations } =
            answer.map_err(|error| format!("failed to encrypt DEK, error: {error}"))?;
        let head = Object { data: Vec::new(), key_id, source: ciphertext, annotations, source_type: 1 };
        check(&head)?;
        Ok((head, Arc::new(Dek::new(1, seed)?)))
    }
}
