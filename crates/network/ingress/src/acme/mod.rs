//! Gets certificates from an ACME CA (RFC 8555), and renews them.
//!
//! `secret` says whether a certificate is due, and `history` when it may be ordered. Each attempt is written to the `state`
//! before the CA hears of it. So no restart forgets a rate limit, and of several control planes only one places the `order`.

pub(crate) mod challenges;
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
use tokio::sync::watch;

use self::history::{Attempt, ORDER_SECONDS_MAX};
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
            if let Err(error) = Box::pin(round.run(config, events)).await {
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
    async fn run(&mut self, config: &Config, events: &mut Events) -> Result<(), Error> {
        let mut stored = Stored::read(self.client, &config.server).await?;
        let history = &mut stored.state.history;
        history.prune(now());

        let mut due = Vec::new();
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
                Ok(Need::At(time)) if time > now() => self.next = self.next.min(time),
                Ok(Need::At(_)) => {
                    let attempt = attempt.at_server(&config.server, target.lifetime().await);
                    match history.delay(&attempt) {
                        Some(why) => why.iter().for_each(|why| self.add(reference, wanted, FAILED, why)),
                        None => due.push((target, attempt)),
                    }
                }
            }
        }
        self.report(events);

        // Namespaces take turns.
        let first = due.into_iter().min_by_key(|(target, _)| history.last_turn(&target.reference.namespace));
        let Some((target, attempt)) = first else { return Ok(()) };
        history.begin(attempt);
        match stored.write().await {
            // Another control plane was first.
            Err(Error::Api(error)) if error.is_conflict() || error.is_already_exists() => return Ok(()),
            written => written?,
        }
        self.next = 0;
        self.order(config, &mut stored, &target, events).await
    }

    async fn order(
        &self,
        config: &Config,
        stored: &mut Stored,
        target: &Target<'_>,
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

            let (chain, key) = order::certificate(&account, target, &self.demand.addresses).await?;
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
