//! Paths and certificates under the semantics of ingress-nginx.
//! Source: its `updateServerLocations`, `buildLocation`, `extractTLSSecretName` and `createServers`.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::ObjectExt as _;
use foldhash::{HashMap, HashSet};

use super::{Ingress, REGEX_CHARS};
use crate::hosts::Site;
use crate::model::{Match, PathMatch, Tls};
use crate::objects::text;
use crate::precedence::{Nginx, Rank};
use crate::route::Route;
use crate::{access, path};

impl Ingress<'_, '_> {
    /// Adds a path in both its forms: any Ingress of the host can decide that all are regular expressions.
    pub(super) fn add_location(&mut self, site: &mut Nginx, kind: &str, written: &str, mut route: Route) {
        let asks =
            self.options.use_regex || self.options.rewrite_target.as_ref().is_some_and(|target| target != written);
        site.asks_for_regexes |= asks;
        if written.contains(REGEX_CHARS) {
            site.doubtful_path.get_or_insert_with(|| written.to_owned());
        }

        let start = path::start(written);
        let cookie_path = start.as_deref().filter(|start| !asks && !start.contains(';')).unwrap_or("/");
        self.finish_route(&mut route, written, cookie_path);
        let route = Arc::new(route);
        if let Some(start) = start.filter(|_| !asks) {
            let (length, path) = match kind {
                "Exact" => (start.len(), PathMatch::Exact(start)),
                _ if start == "/" => (0, PathMatch::Prefix(String::new())),
                "Prefix" if !start.ends_with('/') => (start.len() + 1, PathMatch::Prefix(start)),
                _ => (start.len(), PathMatch::Start(start)),
            };
            site.locations.literal.push((Rank::of(length, &path), Match { path, ..Match::default() }, route.clone()));
        }

        // A prefix has become two locations by then, one with a slash and one without.
        let is_split =
            kind == "Prefix" && !asks && !written.ends_with('/') && self.context.charge(self.item, self.rule_bytes);
        for text in [written.to_owned()].into_iter().chain(is_split.then(|| format!("{written}/"))) {
            let mut route = route.clone();
            let path = match &*text {
                "/" => Some(PathMatch::Prefix(String::new())),
                _ if text.contains(REGEX_CHARS) || text.contains('.') => {
                    self.regex_path(&text, Arc::make_mut(&mut route))
                }
                _ => path::start(&text).map(PathMatch::Start),
            };
            let Some(path) = path else { continue };

            let rank = Rank::of(text.len(), &path);
            let matches = Match { ignores_case: matches!(path, PathMatch::Start(_)), path, ..Match::default() };
            site.locations.regex.push((Rank { text, is_written: !is_split, ..rank }, matches, route));
        }
    }

    /// A host gets the Secret of the entry that lists it, or else the first whose certificate has its name. Without a
    /// certificate that has its name, it gets the default one.
    pub(super) fn choose_certificates(&mut self, sites: &mut BTreeMap<String, Site>) {
        let entries = self.item.value["spec"]["tls"].items();
        let mut listed = HashMap::default();
        let mut names = HashMap::<String, HashSet<String>>::default();
        let mut in_order = Vec::new();
        for entry in entries {
            let key = access::own_secret(self.item.value.namespace(), text(&entry["secretName"])).map(|it| it.key());
            for host in entry["hosts"].items() {
                listed.entry(text(host)).or_insert_with(|| key.clone());
            }
            if let Some(key) = key.filter(|key| !names.contains_key(key))
                && let Some(certificate) = self.context.output.certificates.get(&key)
            {
                coracle_budget::spend(certificate.chain.len());
                let info = coracle_pki::certificate_info(&certificate.chain).ok();
                let own = info.into_iter().flat_map(|info| info.dns_names.into_iter().chain([info.common_name]));
                names.insert(key.clone(), own.map(|name| name.to_ascii_lowercase()).collect());
                in_order.push(key);
            }
        }

        for (host, site) in sites.iter_mut().filter(|(_, site)| !entries.is_empty() && site.tls.is_none()) {
            coracle_budget::spend(in_order.len());
            let wildcard = format!("*.{}", host.split_once('.').unwrap_or_default().1);
            let has_name =
                |key: &&String| names.get(*key).is_some_and(|names| names.contains(host) || names.contains(&wildcard));
            let named = listed.get(host.as_str());
            let chosen = named.map_or(&in_order[..], Option::as_slice).iter().find(has_name);
            if let Some(Some(key)) = named
                && chosen.is_none()
                && names.contains_key(key)
            {
                let message = format!("Secret {key} is not valid for {host}, which gets the default certificate");
                self.context.report(self.item, "InvalidCertificate", &message);
            }
            // Rules without a host always have the default certificate, and do not redirect to it.
            site.tls = (!host.is_empty())
                .then(|| Tls::Terminate { certificates: Vec::from_iter(chosen.cloned()), clients: None });
        }
    }
}
