//! Keeps the chains of the iptables mode in sync.

use coracle_host_net::{HostNet, iptables as programs};
use coracle_nft::Family;
use coracle_plan_network::Planner;
use coracle_plan_network::iptables::{self, Listing, Ruleset};

use crate::{Error, Mode, modes};

/// Listing 30,000 chains takes 15 s and holds up changes, so one periodic check is skipped for each this many.
const CHAINS_PER_SKIPPED_CHECK: usize = 500;

pub(crate) struct IptablesRules {
    family: Family,
    /// The name of the proxy's nftables table, which is unique on the host.
    owner: String,
    written: Ruleset,
    /// Whether the host's chains can be taken to be `written`.
    verified: bool,
    skipped_checks: usize,
}

impl IptablesRules {
    pub(crate) fn new(family: Family, owner: &str) -> IptablesRules {
        IptablesRules {
            family,
            owner: owner.to_owned(),
            written: Ruleset::default(),
            verified: false,
            skipped_checks: 0,
        }
    }

    pub(crate) async fn check(&self) -> Result<(), Error> {
        self.list().await.map(drop)
    }

    async fn list(&self) -> Result<Listing, Error> {
        let unavailable = |cause, remedy| Error::Unavailable { mode: Mode::Iptables, cause, remedy };
        let saved =
            programs::save(self.family).await.map_err(|error| unavailable(error.chain(), "install iptables"))?;
        let listing = Listing::parse(&saved, &self.owner);
        if listing.is_foreign() {
            let cause = "the chain KUBE-SERVICES belongs to another service proxy".to_owned();
            return Err(unavailable(cause, "stop that proxy and remove its rules"));
        }
        Ok(listing)
    }

    pub(crate) fn verify_on_next_sync(&mut self) {
        self.verified = false;
    }

    /// Makes the next sync list the chains if that is due, or if the table was flushed.
    pub(crate) async fn check_periodically(&mut self) {
        let is_due = self.skipped_checks >= self.written.chain_count() / CHAINS_PER_SKIPPED_CHECK;
        if is_due || !programs::has_rules(self.family, "nat", "KUBE-POSTROUTING").await {
            (self.verified, self.skipped_checks) = (false, 0);
        } else {
            self.skipped_checks += 1;
        }
    }

    /// Returns whether rules may have been missing from the host.
    pub(crate) async fn sync(&mut self, planner: &Planner, host: &dyn HostNet) -> Result<bool, Error> {
        let desired = iptables::ruleset(planner, &self.owner);
        let was_verified = self.verified;
        let input = if self.verified {
            self.written.changes_to(&desired)
        } else {
            let listing = self.list().await?;
            modes::mark(Mode::Iptables, self.family, &self.owner, host).await?;
            listing.repair(&self.written, &desired)
        };
        // After a failure, one of the two tables may have been committed.
        (self.written, self.verified) = (Ruleset::default(), false);
        programs::restore(self.family, &input).await?;
        (self.written, self.verified) = (desired, true);
        Ok(!was_verified && !input.is_empty())
    }
}

pub(crate) async fn remove(family: Family, owner: &str) -> Result<(), Error> {
    let listing = Listing::parse(&programs::save(family).await?, owner);
    Ok(programs::restore(family, &listing.removal()).await?)
}
