//! Reads and sets the policy of the chain `FORWARD`, in the variant of iptables that the host's owner uses.
//!
//! An owner's `iptables -I FORWARD ... -j ACCEPT` wins only over the policy of that very chain. Setting the policy of
//! iptables-nft takes no program.

use coracle_nft::{ChainHook, Family, Hook, Verdict};
use coracle_plan_host::forwarding::{Chain, Exceptions, Policy};
use nix::libc::{EBUSY, NF_INET_FORWARD, NFT_META_IIFNAME, NFT_META_OIFNAME};

use super::classify::classify;
use super::plan::{self, OWN_POLICY, Side};
use super::{legacy, nftables, openings};
use crate::error::Context as _;
use crate::netlink::nftables::Transaction;
use crate::netlink::{Exprs, Nftables};
use crate::{Error, Result, iptables};

const TABLE: &str = "filter";
const FORWARD: &str = "FORWARD";

/// A rule that goes with the policy. One that names no link accepts the packets with [`coracle_nft::MARK_SERVED`].
struct Accept<'a> {
    from: Option<&'a str>,
    to: Option<&'a str>,
    comment: String,
}

pub(in crate::kernel) async fn read(connection: &Nftables, family: Family) -> Result<Chain> {
    let Some(chain) = read_chain(connection, family).await? else { return Ok(Chain::default()) };
    let policy = if chain.policy_drop { Policy::Drop } else { Policy::Accept };
    Ok(Chain { policy, has_own_rules: chain.has_rule(OWN_POLICY) })
}

/// Appends the rules that are missing, and then sets the policy.
pub(in crate::kernel) async fn set_drop(connection: &Nftables, family: Family, exceptions: &Exceptions) -> Result<()> {
    let chain = read_chain(connection, family).await?;
    let mut missing = rules(exceptions);
    missing.retain(|rule| !chain.as_ref().is_some_and(|chain| chain.has_rule(&rule.comment)));

    if iptables::is_legacy() {
        let legacy = legacy::Family::of(family);
        for rule in &missing {
            legacy.run(&rule.arguments()).await?;
        }
        return legacy.run(&["-P", FORWARD, "DROP"]).await;
    }

    let mut transaction = Transaction::new(family.into(), TABLE);
    match chain.map(|chain| chain.hook) {
        None => transaction.ensure_chain(FORWARD, ChainHook::filter(Hook::Forward, 0)),
        // The owner may have given it another priority.
        Some(Some(_)) => {}
        Some(None) => {
            return Err(Error::Invalid(format!(
                "the chain {FORWARD} of the nftables table {TABLE} lacks the hook `forward`, so it cannot have the policy \
                 DROP: rename the chain, or turn IP forwarding on yourself"
            )));
        }
    }
    for rule in &missing {
        transaction.append_rule(FORWARD, rule.matches().counter().verdict(&Verdict::Accept), Some(&rule.comment));
    }
    transaction.set_policy(FORWARD, true);
    connection.commit(transaction).await.context(|| format!("set the policy of the chain {FORWARD} to DROP"))
}

/// Undoes [`set_drop`] on a chain that had the policy `found`.
pub(in crate::kernel) async fn restore(connection: &Nftables, family: Family, found: Policy) -> Result<()> {
    let Some(chain) = read_chain(connection, family).await?.filter(|chain| chain.hook.is_some()) else { return Ok(()) };
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let is_ufws = ufw_drops(&chain, &read("/etc/ufw/ufw.conf"), &read("/etc/default/ufw"));
    let found = if is_ufws { Policy::Drop } else { found };

    // A chain that goes on dropping still needs the rules of the bridges.
    let drops = found == Policy::Drop || chain.rules.iter().any(|rule| rule.action == plan::Action::Drop);
    let prefix = if drops { OWN_POLICY } else { "coracle: " };
    let is_obsolete = |comment: &str| comment.starts_with(prefix) && !comment.starts_with("coracle: check ");

    if iptables::is_legacy() {
        let legacy = legacy::Family::of(family);
        if found != Policy::Drop {
            legacy.run(&["-P", FORWARD, "ACCEPT"]).await?;
        }
        return legacy.delete_rules(FORWARD, is_obsolete).await;
    }

    let what = || format!("restore the policy of the chain {FORWARD}");
    let mut transaction = Transaction::new(family.into(), TABLE);
    if found != Policy::Drop {
        transaction.set_policy(FORWARD, false);
    }
    for rule in chain.rules.iter().filter(|rule| rule.comment.as_deref().is_some_and(is_obsolete)) {
        transaction.delete_rule(FORWARD, rule.handle);
    }
    connection.commit(transaction).await.context(what)?;
    if found != Policy::Unset {
        return Ok(());
    }

    for chain in [Some(FORWARD), None] {
        let mut transaction = Transaction::new(family.into(), TABLE);
        transaction.delete_empty(chain);
        match connection.commit(transaction).await {
            // Another program uses it by now.
            Err(failure) if failure.is(EBUSY) => break,
            result => result.context(what)?,
        }
    }
    Ok(())
}

/// Returns whether ufw wants the policy `DROP` too, as it may have come to since the policy was set. Its chains stay when it
/// is disabled, so its files decide.
fn ufw_drops(chain: &plan::Chain, state: &str, defaults: &str) -> bool {
    let has = |text: &str, line: &str| text.lines().any(|other| other.replace('"', "").trim() == line);
    let is_ufws = |rule: &plan::Rule| matches!(&rule.action, plan::Action::Jump(target) if target.starts_with("ufw"));
    chain.rules.iter().any(is_ufws) && has(state, "ENABLED=yes") && !has(defaults, "DEFAULT_FORWARD_POLICY=ACCEPT")
}

async fn read_chain(connection: &Nftables, family: Family) -> Result<Option<plan::Chain>> {
    if iptables::is_legacy() {
        return Ok(legacy::Family::of(family).chains(None).await?.remove(FORWARD));
    }

    let found =
        connection.chain(family.into(), TABLE, FORWARD).await.context(|| format!("read the chain {FORWARD}"))?;
    let Some((info, listed)) = found else { return Ok(None) };
    let rules = listed.into_iter().map(|rule| {
        let classified = classify(&rule.expressions, None);
        plan::Rule { handle: rule.handle, action: classified.action, comment: rule.comment.or(classified.comment) }
    });
    let hook = (info.filter_hook == Some(NF_INET_FORWARD as u32)).then_some(plan::Hook::Forward);
    Ok(Some(plan::Chain { hook, policy_drop: info.policy_drop, rules: rules.collect() }))
}

fn rules(exceptions: &Exceptions) -> Vec<Accept<'_>> {
    let mut rules = Vec::new();
    // Withdrawing a link deletes these, as if it had been admitted later.
    for link in &exceptions.own {
        rules.push(Accept { from: Some(link), to: None, comment: Side::In.comment(link) });
        rules.push(Accept { from: None, to: Some(link), comment: Side::Out.comment(link) });
    }
    for link in &exceptions.forwarding {
        rules.push(Accept { from: Some(link), to: None, comment: format!("{OWN_POLICY}, but not from {link}") });
    }
    for link in &exceptions.bridges {
        rules.push(Accept { from: Some(link), to: Some(link), comment: format!("{OWN_POLICY}, but not in {link}") });
    }
    rules.push(Accept { from: None, to: None, comment: OWN_POLICY.to_owned() });
    rules
}

impl Accept<'_> {
    fn matches(&self) -> Exprs {
        let links = [(NFT_META_IIFNAME, self.from), (NFT_META_OIFNAME, self.to)];
        let mut matches = Exprs::new();
        for (key, link) in links.into_iter().filter_map(|(key, link)| Some((key, link?))) {
            matches = nftables::name_matches(matches, key, link);
        }
        if self.from.or(self.to).is_none() { openings::nft_mark(matches) } else { matches }
    }

    /// Returns the arguments of iptables that append the rule.
    fn arguments(&self) -> Vec<String> {
        let mark = if self.from.or(self.to).is_none() { openings::iptables_mark() } else { String::new() };
        let mut words = vec!["-A", FORWARD];
        words.extend(self.from.into_iter().flat_map(|link| ["-i", link]));
        words.extend(self.to.into_iter().flat_map(|link| ["-o", link]));
        words.extend(mark.split_whitespace().chain(["-m", "comment", "--comment", &self.comment, "-j", "ACCEPT"]));
        words.into_iter().map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_policy_stays_while_ufw_wants_it() {
        let jump = plan::Rule { handle: 1, action: plan::Action::Jump("ufw-before-forward".to_owned()), comment: None };
        let chain = plan::Chain { rules: vec![jump], ..plan::Chain::default() };
        let policy = |name: &str| format!("DEFAULT_FORWARD_POLICY=\"{name}\"\n");
        assert!(ufw_drops(&chain, "ENABLED=yes\n", &policy("DROP")));
        assert!(!ufw_drops(&chain, "ENABLED=no\n", &policy("DROP")));
        assert!(!ufw_drops(&chain, "ENABLED=yes\n", &policy("ACCEPT")));
        assert!(!ufw_drops(&plan::Chain::default(), "ENABLED=yes\n", &policy("DROP")));
    }
}
