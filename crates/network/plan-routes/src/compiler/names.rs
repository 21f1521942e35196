//! Keeps the sites of each host name. It decides again who holds a name only if a claim has changed, and merges again
//! only the hosts whose sites or holders have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_budget::SET_ASIDE;

use crate::compile::{OBJECT_MAX, Problem};
use crate::hosts::{Merge, Site, closed_host, merge_host};
use crate::local_auth::Shortcuts;
use crate::model::{Host, Model};
use crate::objects::Origin;
use crate::ownership::{Ledger, Ownership, Verdict, wildcards};
use crate::shared_map::SharedMap;

#[derive(Default)]
pub(super) struct Names {
    all: BTreeMap<String, Name>,
    /// The holders from now on.
    pub ledger: Ledger,
    /// Without shortcuts.
    merged: SharedMap<Arc<Host>>,
    shortcuts: Shortcuts,
    pub stale_claims: BTreeSet<String>,
    pub stale_rules: BTreeSet<String>,
}

#[derive(Default)]
struct Name {
    sites: BTreeMap<Arc<Origin>, Vec<(Arc<Site>, Verdict)>>,
    /// See [`Host::namespaces`].
    namespaces: Option<Vec<String>>,
    problems: Vec<Problem>,
}

impl Names {
    /// Replaces the sites of an object.
    pub fn replace(&mut self, old: &[Arc<Site>], new: &[Arc<Site>]) {
        let mut groups = BTreeMap::from_iter(old.iter().map(|site| ((&site.host, &site.origin), Vec::new())));
        for site in new {
            groups.entry((&site.host, &site.origin)).or_default().push(site.clone());
        }

        for ((host, origin), sites) in groups {
            let name = self.all.entry(host.clone()).or_default();
            let before = name.sites.remove(origin).unwrap_or_default();
            if before.iter().map(|(site, _)| site).ne(&sites) {
                self.stale_rules.insert(host.clone());
            }
            if before.iter().map(|(site, _)| site.claim()).ne(sites.iter().map(|site| site.claim())) {
                self.stale_claims.insert(host.clone());
            }

            if !sites.is_empty() {
                let verdicts = before.into_iter().map(|(_, verdict)| verdict).chain(std::iter::repeat(Ok(None)));
                name.sites.insert(origin.clone(), sites.into_iter().zip(verdicts).collect());
            }
        }
    }

    pub fn invalidate_claims(&mut self) {
        self.stale_claims.extend(self.all.keys().cloned());
    }

    /// Brings the model's hosts up to date. `stored` and `shared` are as for [`Ownership::resolve`].
    pub fn update(&mut self, model: &mut Model, stored: Option<&Ledger>, shared: &[(String, String)]) {
        // Without a ledger, the rules without a host bear on every name.
        if stored.is_none() && !self.stale_claims.is_empty() {
            self.invalidate_claims();
        }
        self.resolve(stored, shared);

        let mut changed = std::mem::take(&mut self.stale_rules);
        for host in &changed {
            let Some(name) = self.all.get_mut(host) else { continue };
            let mut merge = Merge { certificates: &model.certificates, problems: Vec::new() };
            self.merged.apply([(host.clone(), name.merge(&mut merge).map(Arc::new))]);
            name.problems = merge.problems;
            if name.sites.is_empty() {
                self.all.remove(host);
            }
        }

        changed.extend(self.shortcuts.update(&self.merged, &changed));
        model.hosts.apply(changed.iter().map(|host| (host.clone(), self.shortcuts.apply(&self.merged, host))));
    }

    /// Returns for each site why it is refused, if it is.
    pub fn refusals(&self, sites: &[Arc<Site>]) -> Vec<Option<String>> {
        let of_site = |site: &Arc<Site>| {
            let placed = self.all.get(&site.host)?.sites.get(&site.origin)?;
            refusal(site, &placed.iter().find(|(other, _)| Arc::ptr_eq(other, site))?.1)
        };
        sites.iter().map(of_site).collect()
    }

    pub fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.all.values().flat_map(|name| &name.problems).chain(self.shortcuts.problems())
    }

    /// Who holds a name depends only on the claims to it and to the wildcards over it.
    fn resolve(&mut self, stored: Option<&Ledger>, shared: &[(String, String)]) {
        let mut hosts = std::mem::take(&mut self.stale_claims);
        if hosts.iter().any(|host| host.starts_with('*')) {
            let is_below = |host: &&String| wildcards(host).any(|(_, wildcard)| hosts.contains(&wildcard));
            let below = Vec::from_iter(self.all.keys().filter(is_below).cloned());
            hosts.extend(below);
        }
        let above = Vec::from_iter(hosts.iter().flat_map(|host| wildcards(host)).map(|(_, wildcard)| wildcard));
        hosts.extend(above);

        let groups = hosts.iter().filter_map(|host| self.all.get(host)).flat_map(|name| name.sites.values());
        let mut sites = Vec::from_iter(groups.flat_map(|group| group.iter().map(|(site, _)| site.clone()).enumerate()));
        sites.sort_by(|(_, one), (_, other)| one.origin.cmp(&other.origin));
        let claims = Vec::from_iter(sites.iter().map(|(_, site)| site.claim()));
        let previous = stored.map(|stored| {
            let mut part = Ledger::default();
            hosts.iter().for_each(|host| part.copy_host(host, stored));
            part
        });
        let (ownership, verdicts) = Ownership::resolve(previous.as_ref(), &claims, shared);

        for ((position, site), verdict) in sites.iter().zip(verdicts) {
            let placed =
                self.all.get_mut(&site.host).and_then(|name| name.sites.get_mut(&site.origin)?.get_mut(*position));
            if let Some((_, old)) = placed.filter(|(_, old)| *old != verdict) {
                *old = verdict;
                self.stale_rules.insert(site.host.clone());
            }
        }
        for host in hosts {
            self.ledger.copy_host(&host, &ownership.ledger);
            let namespaces = ownership.namespaces(&host);
            if let Some(name) = self.all.get_mut(&host).filter(|name| name.namespaces != namespaces) {
                name.namespaces = namespaces;
                self.stale_rules.insert(host);
            }
        }
    }
}

impl Name {
    /// Returns `None` if no site is admitted.
    fn merge(&self, merge: &mut Merge<'_>) -> Option<Host> {
        let mut admitted = Vec::new();
        for (site, verdict) in self.sites.values().flatten() {
            match refusal(site, verdict) {
                None => admitted.push(&**site),
                Some(why) if verdict.is_err() => {
                    // Without this site, a path that it protects could fall to another rule of the host.
                    merge.report(site, SET_ASIDE, &why);
                    return Some(closed_host());
                }
                Some(why) if site.takes || site.canary.is_some() => merge.report(site, "HostNotOwned", &why),
                Some(_) => {}
            }
        }
        if admitted.is_empty() {
            return None;
        }

        let host = coracle_budget::run(OBJECT_MAX, || merge_host(merge, &admitted, self.namespaces.clone()));
        Some(host.unwrap_or_else(|fault| {
            let why = format!("its rules are not served: {fault}");
            admitted.iter().for_each(|site| merge.report(site, SET_ASIDE, &why));
            closed_host()
        }))
    }
}

fn refusal(site: &Site, verdict: &Verdict) -> Option<String> {
    verdict.clone().unwrap_or_else(|fault| Some(format!("host {:?} is not served: {fault}", site.host)))
}
