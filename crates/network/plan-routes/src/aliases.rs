//! Keeps `server-alias` from leading around the protection that another Ingress asks for.

use crate::hosts::{Merge, Site};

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

fn covers_host(site: &Site) -> bool {
    site.server.is_some() || site.clients.is_some() || site.closes_host
}
