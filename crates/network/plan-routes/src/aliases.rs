//! Keeps `server-alias` from leading around the protection that another Ingress asks for.

use std::collections::BTreeSet;

use crate::hosts::{Merge, Site};
use crate::precedence::NARROW_PROTECTION;

/// Leaves out aliases if the name is also a host with settings for all its paths, which their requests would skip.
pub(crate) fn usable<'a>(merge: &mut Merge<'_>, sites: &[&'a Site]) -> Vec<&'a Site> {
    let (aliases, own): (Vec<&Site>, Vec<&Site>) = sites.iter().copied().partition(|it| it.scope.alias_of.is_some());
    if !own.iter().any(|site| covers_host(site)) {
        return sites.to_vec();
    }

    for site in aliases {
        let message = format!("{:?} is the host of another Ingress, so that server-alias has no effect", site.host);
        merge.report(site, "Conflict", &message);
    }
    own
}

/// Warns about an alias that has only the rules of its own Ingress, where ingress-nginx would give it the protected ones too.
pub(crate) fn report_unprotected(merge: &mut Merge<'_>, sites: &[&Site]) {
    let all = BTreeSet::from_iter(sites.iter().filter(|site| site.nginx.is_none()).flat_map(|site| &site.aliases));
    for site in sites {
        if let Some(alias) = all.iter().copied().find(|&alias| !site.aliases.contains(alias))
            && (covers_host(site) || site.ranked(true).any(|(_, _, route)| route.is_protected()))
        {
            let message =
                format!("ingress-nginx would also apply it to {alias:?}, the server-alias of another Ingress");
            merge.report(site, NARROW_PROTECTION, &message);
        }
    }
}

fn covers_host(site: &Site) -> bool {
    site.server.is_some() || site.clients.is_some() || site.closes_host
}
