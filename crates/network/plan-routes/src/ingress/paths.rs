//! Turns a path of an Ingress into a rule.

use std::sync::Arc;

use coracle_api_meta::{ObjectExt as _, Value};

use super::annotations::NGINX;
use super::{ACME_PREFIX, Ingress, REGEX_CHARS};
use crate::compile::REGEX_BYTES;
use crate::hosts::Site;
use crate::model::{Match, PathMatch};
use crate::normalize;
use crate::objects::text;
use crate::pattern::{is_alternation, widened};
use crate::route::Route;

const ACME_SOLVER_PREFIX: &str = "cm-acme-http-solver-";
const REGEX_OPEN: &str = "^(?i:";
const REGEX_CLOSE: &str = ")";

impl Ingress<'_, '_> {
    pub(super) fn add_path(&mut self, site: &mut Site, path: &Value, shared: &Route) {
        let written = path["path"].as_str().filter(|path| !path.is_empty()).unwrap_or("/");
        let kind = text(&path["pathType"]);
        let is_challenge = written.starts_with(ACME_PREFIX)
            && text(&path["backend"]["service"]["name"]).starts_with(ACME_SOLVER_PREFIX);

        // cert-manager can add its solver to the application's Ingress, whose options are not meant for it.
        let mut route =
            if is_challenge { Route { source: shared.source.clone(), ..Route::default() } } else { shared.clone() };
        route.backends = vec![self.backend(&path["backend"], !is_challenge)];
        route.host = route.host.map(|template| self.virtual_host(&template, &path["backend"]));
        // A solver under another name has no certificate yet either.
        if written.starts_with(ACME_PREFIX.trim_end_matches('/')) {
            route.redirects.retain(|redirect| !redirect.only_plain);
        }

        let as_written = self.written(kind, written);
        let found = match (normalize(written), &mut site.nginx) {
            (Ok(normal), _) if is_challenge => Some(PathMatch::Exact(normal.into_owned())),
            (_, Some(nginx)) => return self.add_location(nginx, &as_written, route),
            _ => {
                if route.is_protected() && self.context.charge(self.item, self.rule_bytes) {
                    self.add_location(site.guards.get_or_insert_default(), &as_written, route.clone());
                }
                self.path_match(kind, written, &mut route)
            }
        };
        let Some(path) = found else { return };
        if self.options.canary.is_some() {
            site.canary_paths.push(PathMatch::Regex([REGEX_OPEN, written, REGEX_CLOSE].concat()));
        }

        let (length, cookie_path) = match &path {
            PathMatch::Exact(path) | PathMatch::Prefix(path) if !path.is_empty() => (path.len(), path.as_str()),
            PathMatch::Regex(_) => (written.trim_end_matches('/').len(), "/"),
            _ => (0, "/"),
        };
        if !is_challenge {
            self.finish_route(&mut route, written, cookie_path);
            site.paths.push((site.rules.len(), as_written));
        }
        site.rules.push((length, Match { path, ..Match::default() }, Arc::new(route)));
    }

    /// Replaces those variables of `upstream-vhost` that do not depend on the request.
    pub(super) fn virtual_host(&self, template: &str, backend: &Value) -> String {
        let service = &backend["service"];
        let port =
            service["port"]["name"].as_str().map_or_else(|| service["port"]["number"].to_string(), str::to_owned);
        let replace = |(literal, name): (&str, &str)| match name {
            "" => literal.to_owned(),
            "namespace" => [literal, self.item.value.namespace()].concat(),
            "ingress_name" => [literal, self.item.value.name()].concat(),
            "service_name" => [literal, text(&service["name"])].concat(),
            "service_port" => [literal, &port].concat(),
            _ => format!("{literal}${{{name}}}"),
        };
        crate::request::parts(template).map(replace).inspect(|part| coracle_budget::produce(part.len())).collect()
    }

    /// If the expression is not usable, the route is closed for all paths that start as it does.
    pub(super) fn regex_path(&mut self, written: &str, is_nginx: bool, route: &mut Route) -> Option<PathMatch> {
        (!self.context.output.is_limited).then_some(())?;
        // ingress-nginx anchors only the first alternative.
        let open = if is_nginx && is_alternation(written) { "(?i:^" } else { REGEX_OPEN };
        let why = match self.context.patterns.check(open, written, REGEX_CLOSE) {
            Ok(source) => return self.context.charge_regex(self.item, &source).then_some(PathMatch::Regex(source)),
            Err(why) => why,
        };

        let (source, start) = widened(written);
        self.context.report(self.item, "InvalidPath", &format!("{why}, so paths that start with {start:?} answer 503"));
        route.closed = Some(503);
        self.context.charge(self.item, REGEX_BYTES).then_some(PathMatch::Regex(source))
    }

    fn path_match(&mut self, kind: &str, written: &str, route: &mut Route) -> Option<PathMatch> {
        let has_operators = written.contains(REGEX_CHARS);
        let is_regex = (self.options.use_regex && (kind != "Exact" || has_operators))
            || (self.options.rewrite_target.is_some() && has_operators);
        if is_regex && written != "/" {
            return self.regex_path(written, false, route);
        }

        // Other controllers read `/*` as all that follows.
        let literal = written
            .strip_suffix('*')
            .filter(|path| kind == "ImplementationSpecific" && path.ends_with('/'))
            .unwrap_or(written);
        let is_doubtful =
            literal.contains(['*', '(', '[', '|']) || (route.is_protected() && literal.contains(REGEX_CHARS));
        if is_doubtful && self.options.canary.is_none() {
            let message =
                format!("the path {written:?} is taken literally; {NGINX}use-regex makes it a regular expression");
            self.context.report(self.item, "InvalidPath", &message);
        }
        let Ok(path) = normalize(literal) else {
            self.context.report(self.item, "InvalidPath", &format!("no request can have the path {written:?}"));
            return None;
        };
        Some(if kind == "Exact" {
            PathMatch::Exact(path.into_owned())
        } else {
            PathMatch::Prefix(path.trim_end_matches('/').to_owned())
        })
    }
}
