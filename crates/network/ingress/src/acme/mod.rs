//! Gets certificates from an ACME CA (RFC 8555), and renews them.
//!
//! The certificate that is `held` and the CA's `advice` say when it is due, and `history` when it may be ordered. Each
//! attempt is written to the `state` before the CA hears of it. So no restart forgets a rate limit, and of several control
//! planes only one places the `order`.

mod advice;
pub(crate) mod challenges;
mod held;
mod history;
mod order;
mod secret;
mod state;
mod transport;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_types::k8s_openapi::jiff::Timestamp;
use coracle_client::Client;
use coracle_plan_routes::acme::{FAILED, ISSUED, REFUSED, Wanted};
use coracle_plan_routes::{Item, Reference};
use coracle_tasks::warn_limited;
use coracle_well_known::names;
use instant_acme::CertificateIdentifier;
use tokio::sync::watch;

use self::advice::Advice;
use self::held::Held;
use self::history::{Attempt, History, ORDER_SECONDS_MAX};
use self::secret::{Need, Target};
use self::state::Stored;
use self::transport::Transport;
use crate::events::Events;

/// The directory of Let's Encrypt.
pub const DEFAULT_SERVER: &str = "https://acme-v02.api.letsencrypt.org/directory";

const PAUSE: Duration = Duration::from_secs(1);
/// Times are those of the wall clock, which can jump, and other control planes change the state.
const CHECK_SECONDS: i64 = 60;
const EVENT_INTERVAL: Duration = Duration::from_secs(20 * 60);

/// The CA, and the account there.
#[derive(Debug, Clone)]
pub struct Config {
    /// The account's contact.
    pub email: String,
    /// The URL of the CA's directory.
    pub server: String,
    /// Authorities for that URL besides the system's.
    pub ca_file: Option<PathBuf>,
}

impl Config {
    /// Returns whether a text can be the `server`.
    pub fn is_server(text: &str) -> bool {
        text.parse::<http::Uri>().is_ok_and(|uri| uri.scheme_str() == Some("https"))
    }
}

/// What the controller has found in its last round.
#[derive(Default)]
pub(crate) struct Demand {
    pub certificates: BTreeMap<Reference, Wanted>,
    /// Of the nodes that answer challenges.
    pub addresses: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Api(#[from] coracle_client::Error),
    #[error(transparent)]
    Acme(#[from] instant_acme::Error),
    #[error("the CA could not validate {host}: {why}")]
    Validation { host: String, why: String },
    #[error("the order took more than {ORDER_SECONDS_MAX} s")]
    Timeout,
    #[error("the Secret was not created by Coracle, or belongs to cert-manager, and is left alone")]
    Foreign,
    #[error("the ACME account's Secret in kube-system is damaged, or is of a newer release")]
    State,
    #[error("the request for renewal information failed: {0}")]
    Advice(String),
}

/// One look at all certificates.
struct Round<'a> {
    client: &'a Client,
    demand: &'a Demand,
    problems: Vec<(&'a Item, &'static str, String)>,
    /// When the next one is due, in seconds since 1970.
    next: i64,
}

/// Does nothing while no object asks for a certificate.
pub(crate) async fn run(config: Option<Config>, client: Client, mut demands: watch::Receiver<Arc<Demand>>) {
    let mut events = None;
    let mut advice = Advice::default();
    let mut reported_at = Instant::now();
    while demands.wait_for(|demand| !demand.certificates.is_empty()).await.is_ok() {
        let demand = demands.borrow_and_update().clone();
        let events = events.get_or_insert_with(|| Events::new(&client, ""));
        if reported_at.elapsed() > EVENT_INTERVAL {
            reported_at = Instant::now();
            events.forget();
        }

        let mut round = Round { client: &client, demand: &demand, problems: Vec::new(), next: now() + CHECK_SECONDS };
        if let Some(config) = &config {
            if let Err(error) = Box::pin(round.run(config, &mut advice, events)).await {
                warn_limited!(%error, "failed to look after the ACME certificates");
            }
        } else {
            round.refuse_all(events);
        }

        tokio::time::sleep(PAUSE).await;
        let wait = Duration::from_secs((round.next - now()).clamp(0, CHECK_SECONDS).unsigned_abs());
        let _ = tokio::time::timeout(wait, demands.changed()).await;
    }
}

impl<'a> Round<'a> {
    /// Orders at most one certificate.
    async fn run(&mut self, config: &'a Config, advice: &mut Advice, events: &mut Events) -> Result<(), Error> {
        let mut stored = Stored::read(self.client, &config.server).await?;
        let history = &mut stored.state.history;
        history.prune(now());

        let found = self.read_secrets(config, history).await;
        // RFC 9773 forbids asking about a certificate that has expired, and one that is due is renewed anyway.
        let waiting = found.iter().filter_map(|(.., held)| held.as_ref().filter(|held| held.due_at() > now()));
        advice.refresh(config, &Vec::from_iter(waiting.filter_map(|held| Some(held.id.as_ref()?.to_string())))).await;

        let mut due = Vec::new();
        for (target, attempt, held) in found {
            let replaced = held.as_ref().and_then(|held| held.id.clone());
            let advised = replaced.as_ref().and_then(|id| advice.renew_at(&id.to_string())).unwrap_or(i64::MAX);
            let time = held.as_ref().map_or(0, Held::due_at).min(advised);
            if time > now() {
                self.next = self.next.min(time);
                continue;
            }

            let attempt = attempt.at_server(&config.server, held.as_ref().map(Held::lifetime), advised <= now());
            let Some(why) = history.delay(&attempt) else {
                due.push((target, attempt, replaced));
                continue;
            };
            self.next = self.next.min(now() + attempt.first_delay());
            why.iter().for_each(|why| self.add(target.reference, target.wanted, FAILED, why));
        }
        self.report(events);

        // Namespaces take turns.
        let first = due.into_iter().min_by_key(|(target, ..)| history.last_turn(&target.reference.namespace));
        let Some((target, attempt, replaced)) = first else { return Ok(()) };
        history.begin(attempt);
        match stored.write().await {
            // Another control plane was first.
            Err(Error::Api(error)) if error.is_conflict() || error.is_already_exists() => return Ok(()),
            written => written?,
        }
        self.next = 0;
        self.order(config, &mut stored, &target, replaced, events).await
    }

    /// Returns each certificate that may be ordered, with the attempt that would do so, and what its Secret holds.
    async fn read_secrets(
        &mut self,
        config: &'a Config,
        history: &History,
    ) -> Vec<(Target<'a>, Attempt, Option<Held>)> {
        let mut found = Vec::new();
        for (reference, wanted) in &self.demand.certificates {
            wanted.problems.iter().for_each(|problem| self.add(reference, wanted, REFUSED, problem));
            if wanted.hosts.is_empty() {
                continue;
            }

            let target = Target { client: self.client, reference, wanted, server: &config.server };
            let attempt = Attempt::new(&reference.namespace, wanted, now());
            match target.need().await {
                // One Secret that cannot be read must not hold up the renewal of the others.
                Err(error) => self.add(reference, wanted, FAILED, &error.to_string()),
                Ok(Need::Foreign) => self.add(reference, wanted, REFUSED, &Error::Foreign.to_string()),
                Ok(Need::First) => found.push((target, attempt, None)),
                Ok(Need::Renewal(held)) => {
                    let held = held.ordered_at(history.last_success(&attempt));
                    found.push((target, attempt, Some(held)));
                }
            }
        }
        found
    }

    async fn order(
        &self,
        config: &Config,
        stored: &mut Stored,
        target: &Target<'_>,
        replaced: Option<CertificateIdentifier<'static>>,
        events: &Events,
    ) -> Result<(), Error> {
        let transport = Transport::new(config);
        let mut is_at_account = false;
        let work = async {
            // A certificate that cannot be stored would still count against the CA's limits.
            target.write("", "", true).await?;
            is_at_account = true;
            let account = order::account(config, stored, &transport).await?;
            is_at_account = false;

            let (chain, key) = order::certificate(&account, target, replaced, &self.demand.addresses).await?;
            target.store(&chain, &key).await
        };
        let limit = Duration::from_secs(ORDER_SECONDS_MAX.unsigned_abs());
        let result = tokio::time::timeout(limit, work).await.unwrap_or(Err(Error::Timeout));

        if result.as_ref().is_err_and(order::is_account_gone) {
            stored.state.account = None;
        }
        for item in target.wanted.items.iter().filter(|_| result.is_ok()) {
            events.normal(item, ISSUED, &format!("Secret {}: it has a new certificate", target.reference.name));
        }
        let withdrawn = challenges::publish(self.client, &BTreeMap::new()).await;
        let failure = result.err().map(|error| error.to_string());
        stored.state.history.end(failure.as_deref(), transport.retry_at(), is_at_account);
        stored.write().await.and(withdrawn)
    }

    fn refuse_all(&mut self, events: &mut Events) {
        for (reference, wanted) in &self.demand.certificates {
            self.add(reference, wanted, REFUSED, "an administrator must start the cluster with --acme-email");
        }
        // The other annotation may be meant for another program.
        self.problems.retain(|(item, ..)| item.value["metadata"]["annotations"][names::ACME] == "true");
        self.report(events);
    }

    fn add(&mut self, secret: &Reference, wanted: &'a Wanted, reason: &'static str, why: &str) {
        self.problems.extend(wanted.items.iter().map(|item| (item, reason, format!("Secret {}: {why}", secret.name))));
    }

    fn report(&self, events: &mut Events) {
        events.report(self.problems.iter().map(|(item, reason, message)| (*item, *reason, message.as_str())).collect());
    }
}

fn now() -> i64 {
    Timestamp::now().as_second()
}
