//! Finds the rule of a request within a host, where snippets can rewrite its path and servers read it in different ways.

use super::Index;
use crate::model::{PathMatch, Rule, Scope};
use crate::path;
use crate::request::Request;
use crate::snippet::Outcome;
use crate::snippet::evaluate::{Evaluation, Means};

/// Source: nginx's `NGX_HTTP_MAX_URI_CHANGES`.
const REWRITES_MAX: usize = 10;

pub(super) type Located<'a> = (&'a Rule, Option<Box<Outcome>>);

impl Index {
    /// To nginx, `;` and `\` are ordinary characters. Of the rules for both readings, the more protective one applies.
    pub(super) fn locate(
        &self,
        request: &Request<'_>,
        applies: &dyn Fn(&Scope) -> bool,
        means: Means<'_>,
    ) -> Option<Located<'_>> {
        let usual = self.follow(request, applies, means);
        let whole = (request.raw_path != request.path).then(|| path::rebuild(request.raw_path, true).ok()).flatten();
        let whole = whole.filter(|whole| whole != request.path);
        let strict = whole.and_then(|path| self.follow(&Request { path: &path, ..*request }, applies, means));
        let Some(strict) = strict.filter(|(rule, _)| rule.route.source.starts_with("Ingress ")) else { return usual };

        let is_same = usual.as_ref().is_some_and(|(rule, _)| std::ptr::eq(*rule, strict.0));
        let is_preferred = is_same || self.host.is_nginx;
        // In other classes, `/open;jsessionid=1` stays with the rule for `/open`, even if that for `/` is protected.
        let is_candidate = is_preferred || matches!(strict.0.matches.path, PathMatch::Regex(_));
        let order =
            protection(&strict, request).cmp(&usual.as_ref().map(|it| protection(it, request)).unwrap_or_default());
        if (order.is_gt() && is_candidate) || (order.is_eq() && is_preferred) { Some(strict) } else { usual }
    }

    fn follow(&self, request: &Request<'_>, applies: &dyn Fn(&Scope) -> bool, means: Means<'_>) -> Option<Located<'_>> {
        let server = self.host.server.as_deref().filter(|server| applies(&server.scope));
        let mut rule = server.or_else(|| self.first(request, applies, means.budget))?;
        if rule.route.snippet.is_none() || rule.route.closed.is_some() {
            return Some((rule, None));
        }

        let snippet = server.and_then(|server| server.route.snippet.as_deref());
        let mut evaluation = Evaluation::start(request, snippet, &self.regexes, means);
        let mut is_open = !evaluation.has_reply();
        let mut rewrites = 0;
        while is_open && rewrites <= REWRITES_MAX {
            let Some(next) = self.first(&evaluation.request(), applies, means.budget) else {
                // A wider host must not serve what this one refuses.
                let outcome = evaluation.finish(&rule.route);
                return outcome.refusal.is_some().then(|| (rule, Some(outcome.into())));
            };
            let regex = if let PathMatch::Regex(source) = &next.matches.path { Some(source.as_str()) } else { None };
            is_open = evaluation.enter(&next.route, regex);
            rule = next;
            rewrites += 1;
        }

        let mut outcome = evaluation.finish(&rule.route);
        if is_open {
            outcome.reply = Some((500, String::new()));
        }
        Some((rule, Some(outcome.into())))
    }
}

/// Returns whether `guard`, the rule that ingress-nginx would choose, takes the request from the class's `own` rule.
pub(super) fn overrules(guard: &Located<'_>, own: Option<&Located<'_>>, request: &Request<'_>) -> bool {
    // A server snippet refuses requests for any rule.
    let refuses = |(_, outcome): &Located<'_>| {
        let reply = outcome.as_ref().and_then(|outcome| outcome.reply.as_ref());
        outcome.as_ref().is_some_and(|it| it.refusal.is_some()) || reply.is_some_and(|(status, _)| *status >= 400)
    };
    let Some(own) = own else { return refuses(guard) || guard.0.route.is_protected() };

    let is_other_guard = guard.0.route.protects_more_than(&own.0.route);
    (refuses(guard) && !refuses(own)) || (is_other_guard && protection(guard, request) >= protection(own, request))
}

/// Returns whether the request is kept from the backend, and whether it may still be.
fn protection((rule, outcome): &Located<'_>, request: &Request<'_>) -> (bool, bool) {
    let route = &rule.route;
    let is_answered = outcome.as_ref().is_some_and(|outcome| outcome.refusal.is_some() || outcome.reply.is_some());
    let authenticates = route.basic_auth.is_some() || route.external_auth.is_some();
    let is_outside = !route.admits(request.client) && !route.satisfy_any;
    (is_answered || route.closed.is_some() || is_outside, authenticates)
}
