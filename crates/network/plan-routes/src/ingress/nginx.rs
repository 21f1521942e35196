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

/// A path of an Ingress, with what decides its locations.
#[derive(Clone, PartialEq)]
pub(crate) struct Written {
    pub text: String,
    is_exact: bool,
    is_prefix: bool,
    asks_for_regexes: bool,
}

/// Returns what stands for a text with operators, and may close the route.
type Expression<'a> = &'a mut dyn FnMut(&str, &mut Arc<Route>) -> Option<PathMatch>;

impl Written {
    /// On a host with regular expressions, a prefix is two locations: one with a slash and one without.
    fn is_split(&self) -> bool {
        self.is_prefix && !self.asks_for_regexes && !self.text.ends_with('/')
    }
}

/// Adds a path in both its forms: any Ingress of the host can decide that all are regular expressions.
pub(crate) fn add_forms(site: &mut Nginx, written: &Written, route: &Arc<Route>, expression: Expression<'_>) {
    site.asks_for_regexes |= written.asks_for_regexes;
    if !written.asks_for_regexes
        && let Some(start) = path::start(&written.text)
    {
        let (length, path) = match start {
            _ if written.is_exact => (start.len(), PathMatch::Exact(start)),
            _ if start == "/" => (0, PathMatch::Prefix(String::new())),
            _ if written.is_prefix && !start.ends_with('/') => (start.len() + 1, PathMatch::Prefix(start)),
            _ => (start.len(), PathMatch::Start(start)),
        };
        site.locations.literal.push((Rank::of(length, &path), Match { path, ..Match::default() }, route.clone()));
    }

    let is_split = written.is_split();
    for text in [written.text.clone()].into_iter().chain(is_split.then(|| format!("{}/", written.text))) {
        let mut route = route.clone();
        let path = match &*text {
            "/" => Some(PathMatch::Prefix(String::new())),
            _ if text.contains(REGEX_CHARS) || text.contains('.') => expression(&text, &mut route),
            _ => path::start(&text).map(PathMatch::Start),
        };
        let Some(path) = path else { continue };

        let rank = Rank::of(text.len(), &path);
        let matches = Match { ignores_case: matches!(path, PathMatch::Start(_)), path, ..Match::default() };
        site.locations.regex.push((Rank { text, is_written: !is_split, ..rank }, matches, route));
    }
}

impl Ingress<'_, '_> {
    pub(super) fn written(&self, kind: &str, text: &str) -> Written {
        let rewrites = self.options.rewrite_target.as_ref().is_some_and(|target| target != text);
        let asks_for_regexes = self.options.use_regex || rewrites;
        Written { text: text.to_owned(), is_exact: kind == "Exact", is_prefix: kind == "Prefix", asks_for_regexes }
    }

    /// Adds a path under the semantics of ingress-nginx.
    pub(super) fn add_location(&mut self, site: &mut Nginx, written: &Written, mut route: Route) {
        if written.text.contains(REGEX_CHARS) {
            site.doubtful_path.get_or_insert_with(|| written.text.clone());
        }
        if written.is_split() && !self.context.charge(self.item, self.rule_bytes) {
            return;
        }

        let start = path::start(&written.text);
        let cookie_path = start.as_deref().filter(|start| !written.asks_for_regexes && !start.contains(';'));
        self.finish_route(&mut route, &written.text, cookie_path.unwrap_or("/"));
        let mut expression = |text: &str, route: &mut Arc<Route>| self.regex_path(text, true, Arc::make_mut(route));
        add_forms(site, written, &Arc::new(route), &mut expression);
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
