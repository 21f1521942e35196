//! Has another process sign service account tokens, and follows its public keys. Source: KEP-740.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use coracle_grpc::jwt_signer::{self as api, KeysResponse, MetadataResponse, SignRequest, SignResponse};
use coracle_grpc::{Connection, Message, describe};
use coracle_monitor::text::Text;
use coracle_pki::{TokenKeys, TokenRef};
use coracle_tasks::warn_limited;
use http::Uri;
use serde::Deserialize;
use tokio::sync::Mutex;

use super::StartError;
use super::egress::dial_unix;

/// How long a start waits for the signer.
const START_TIME_MAX: Duration = Duration::from_secs(60);
const CALL_TIME_MAX: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Anybody can send a token with an unknown key ID, so those cause a fetch only this often.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The shortest lifetime that a TokenRequest may have.
const EXPIRATION_SECONDS_MIN: i64 = 600;
const KEY_ID_BYTES_MAX: usize = 1024;

/// The process behind `--service-account-signing-endpoint`.
pub struct TokenSigner {
    socket: String,
    expiration_seconds_max: i64,
    current: ArcSwap<Keys>,
    /// When the last fetch ended. Locked during a fetch.
    fetched: Mutex<Instant>,
}

struct Keys {
    response: KeysResponse,
    parsed: Arc<TokenKeys>,
    /// Grows when the keys change.
    generation: u64,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Header {
    alg: String,
    kid: String,
    typ: String,
}

impl TokenSigner {
    /// Waits for the signer at `socket`, which is a path or `@name`, and reads its keys and limits.
    pub async fn connect(socket: &str) -> Result<Self, StartError> {
        let started = Instant::now();
        let metadata = loop {
            match call::<MetadataResponse>(socket, api::METADATA, ()).await {
                Ok(metadata) => break metadata,
                Err(error) if started.elapsed() >= START_TIME_MAX => return Err(StartError::Signer(error)),
                Err(error) => {
                    warn_limited!(%error, "waiting for the signer of service account tokens");
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };

        let expiration_seconds_max = metadata.max_token_expiration_seconds;
        if expiration_seconds_max < EXPIRATION_SECONDS_MIN {
            return Err(StartError::Signer(format!("it must allow tokens of {EXPIRATION_SECONDS_MIN} seconds")));
        }
        let current = ArcSwap::from_pointee(fetch(socket).await.map_err(StartError::Signer)?);
        Ok(Self { socket: socket.to_owned(), expiration_seconds_max, current, fetched: Mutex::new(Instant::now()) })
    }

    pub(crate) fn expiration_seconds_max(&self) -> i64 {
        self.expiration_seconds_max
    }

    /// Returns the keys, and a number that changes with them.
    pub(crate) fn keys(&self) -> (Arc<TokenKeys>, u64) {
        let current = self.current.load();
        (Arc::clone(&current.parsed), current.generation)
    }

    /// Returns for how long the keys may be cached.
    pub(crate) fn refresh_seconds(&self) -> u64 {
        self.current.load().response.refresh_hint_seconds.unsigned_abs()
    }

    /// Refreshes the keys as often as the signer suggests.
    pub(crate) async fn follow(self: Arc<Self>) {
        loop {
            tokio::time::sleep(Duration::from_secs(self.refresh_seconds())).await;
            while !self.refresh(Duration::ZERO).await {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Fetches the keys if this one is unknown: another server may have used it first.
    pub(crate) async fn learn(&self, key_id: &str) {
        if self.is_excluded(key_id).is_none() {
            self.refresh(FETCH_INTERVAL_MIN).await;
        }
    }

    pub(crate) async fn sign(&self, token: &TokenRef<'_>) -> Result<String, String> {
        let claims = BASE64_URL_SAFE_NO_PAD.encode(token.payload().map_err(|error| error.to_string())?);
        let SignResponse { header, signature } =
            call(&self.socket, api::SIGN, SignRequest { claims: claims.clone() }).await?;

        self.check_header(&header).await.map_err(|error| format!("while validating header: {error}"))?;
        if signature.is_empty() {
            return Err("empty signature returned".to_owned());
        }
        Ok(format!("{header}.{claims}.{signature}"))
    }

    pub(crate) fn render_metrics(&self, out: &mut Text) {
        let Some(at) = self.current.load().response.data_timestamp.clone() else { return };
        let seconds = at.seconds as f64 + f64::from(at.nanos) / 1e9;
        out.single(
            "apiserver_externaljwt_fetch_keys_data_timestamp",
            "gauge",
            "When the signer read the keys in use.",
            seconds,
        );
    }

    async fn check_header(&self, encoded: &str) -> Result<(), String> {
        let json = BASE64_URL_SAFE_NO_PAD.decode(encoded).map_err(|error| error.to_string())?;
        let Header { alg, kid, typ } = coracle_json::from_slice(&json).map_err(|error| error.to_string())?;
        if typ != "JWT" {
            return Err("bad type".to_owned());
        }
        if kid.is_empty() || kid.len() > KEY_ID_BYTES_MAX {
            return Err("the key ID is missing or too long".to_owned());
        }
        if !matches!(alg.as_str(), "RS256" | "ES256" | "ES384" | "ES512") {
            return Err(format!("bad signing algorithm {alg:?}"));
        }

        if self.is_excluded(&kid).is_none() {
            self.refresh(Duration::ZERO).await;
        }
        if self.is_excluded(&kid) == Some(true) {
            return Err(format!("key used for signing JWT (kid: {kid}) is excluded from OIDC discovery docs"));
        }
        Ok(())
    }

    /// Returns `None` for an unknown key.
    fn is_excluded(&self, key_id: &str) -> Option<bool> {
        self.current
            .load()
            .response
            .keys
            .iter()
            .find(|key| key.key_id == key_id)
            .map(|key| key.exclude_from_oidc_discovery)
    }

    /// Fetches the keys unless that was tried within `interval`. Returns false after a failure, which keeps the old ones.
    async fn refresh(&self, interval: Duration) -> bool {
        let mut fetched = self.fetched.lock().await;
        if fetched.elapsed() < interval {
            return true;
        }
        // Also beforehand, because the request that waits here may be cancelled.
        *fetched = Instant::now();
        let result = fetch(&self.socket).await;
        *fetched = Instant::now();

        match result {
            Ok(keys) => {
                let old = self.current.load_full();
                let generation = old.generation + u64::from(old.response.keys != keys.response.keys);
                self.current.store(Arc::new(Keys { generation, ..keys }));
                true
            }
            Err(error) => {
                warn_limited!(%error, "failed to fetch the keys of the signer of service account tokens");
                false
            }
        }
    }
}

impl std::fmt::Debug for TokenSigner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the signer at {}", self.socket)
    }
}

async fn fetch(socket: &str) -> Result<Keys, String> {
    let response: KeysResponse = call(socket, api::FETCH_KEYS, ()).await?;
    if response.keys.is_empty() || response.refresh_hint_seconds <= 0 {
        return Err("the response has no keys or no refresh hint".to_owned());
    }

    let keys =
        response.keys.iter().map(|key| (key.key_id.as_str(), key.key.as_slice(), !key.exclude_from_oidc_discovery));
    let parsed = TokenKeys::external(&keys.collect::<Vec<_>>()).map_err(|error| error.to_string())?;
    Ok(Keys { response, parsed: Arc::new(parsed), generation: 0 })
}

/// Each call has a connection of its own, which is cheap on a Unix socket and survives restarts of the signer.
async fn call<R: Message + Default + 'static>(
    socket: &str,
    method: &'static str,
    request: impl Message + 'static,
) -> Result<R, String> {
    let exchange = async {
        let stream = dial_unix(socket).await.map_err(|error| error.to_string())?;
        let connection = Connection::handshake(stream, Uri::from_static("http://localhost")).await;
        let connection = connection.map_err(|status| describe(&status))?;
        connection.unary(method, request).await.map_err(|status| describe(&status))
    };
    tokio::time::timeout(CALL_TIME_MAX, Box::pin(exchange)).await.map_err(|error| error.to_string())?
}
