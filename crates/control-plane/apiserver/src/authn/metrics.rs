//! Metrics of configuration reloads and of fetches of issuers' keys.
//! Source: `options/authenticationconfig/metrics`, `authenticator/token/oidc/metrics.go`.

use coracle_monitor::text::Text;
use coracle_tasks::locked;

use super::Authenticator;
use crate::config::access::hash;

const RELOADS: &str = "apiserver_authentication_config_controller";
const FETCHES: &str = "apiserver_authentication_jwt_authenticator_jwks_fetch";

/// The attempts to load a document.
#[derive(Clone, Default)]
pub(super) struct Loads {
    /// Of failures and of successes: the count, and the latest one's time.
    outcomes: [(u64, f64); 2],
    /// Of the document in use.
    hash: Option<String>,
}

impl Loads {
    pub(super) fn starting_with(hash: Option<String>) -> Self {
        Self { hash, ..Self::default() }
    }

    pub(super) fn failed(&mut self) {
        self.count(0);
    }

    pub(super) fn succeeded(&mut self, hash: Option<String>) {
        self.count(1);
        self.hash = hash;
    }

    fn count(&mut self, index: usize) {
        self.outcomes[index] = (self.outcomes[index].0 + 1, crate::time::now().as_duration().as_secs_f64());
    }

    fn outcomes(&self) -> impl Iterator<Item = (&'static str, (u64, f64))> {
        ["failure", "success"].into_iter().zip(self.outcomes).filter(|(_, (count, _))| *count > 0)
    }
}

impl Authenticator {
    pub(crate) fn render_metrics(&self, out: &mut Text) {
        let server = hash(crate::identity::server_id().as_bytes());
        let mut write = |name: String, kind: &str, help: &str, samples: Vec<(String, String)>| {
            if !samples.is_empty() {
                out.family(&name, kind, help);
            }
            for (labels, value) in samples {
                out.sample(&name, &format!("apiserver_id_hash=\"{server}\",{labels}"), value);
            }
        };

        let reloads = locked(&self.reloads).clone();
        let times = reloads.outcomes().map(|(status, (_, at))| (format!("status=\"{status}\""), format!("{at:.3}")));
        write(
            format!("{RELOADS}_automatic_reload_last_timestamp_seconds"),
            "gauge",
            "The latest reload.",
            times.collect(),
        );
        let counts = reloads.outcomes().map(|(status, (count, _))| (format!("status=\"{status}\""), count.to_string()));
        write(format!("{RELOADS}_automatic_reloads_total"), "counter", "Reloads of the file.", counts.collect());
        let hashes = reloads.hash.iter().map(|hash| (format!("hash=\"{hash}\""), "1".to_owned()));
        write(format!("{RELOADS}_last_config_info"), "gauge", "The file in use.", hashes.collect());

        let mut times = Vec::new();
        let mut hashes = Vec::new();
        for issuer in &self.active.load_full().issuers {
            let label = format!("jwt_issuer_hash=\"{}\"", hash(issuer.url().as_bytes()));
            let fetches = locked(&issuer.fetches).clone();
            times.extend(
                fetches
                    .outcomes()
                    .map(|(result, (_, at))| (format!("{label},result=\"{result}\""), format!("{at:.3}"))),
            );
            hashes.extend(fetches.hash.map(|hash| (format!("hash=\"{hash}\",{label}"), "1".to_owned())));
        }
        write(format!("{FETCHES}_last_timestamp_seconds"), "gauge", "The latest fetch of an issuer's keys.", times);
        write(format!("{FETCHES}_last_key_set_info"), "gauge", "The key set in use.", hashes);
    }
}
