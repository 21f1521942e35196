//! Applies snippets to a request. Source: nginx's rewrite, access and headers modules, and headers-more.

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::HashMap;

use super::{Condition, Effect, HeaderRule, Outcome, Snippet, Step, Then};
use crate::model::TextMatch;
use crate::path;
use crate::pattern::{Budget, Pattern};
use crate::request::{self, Request};
use crate::route::Route;
use crate::text::Text;

/// Those that snippets have besides the ones of [`Request::expand`].
pub(super) const VARIABLES: [&str; 4] = ["req_id", "request_id", "https", "proxy_add_x_forwarded_for"];
/// What producing a byte of text is charged.
const STEPS_PER_BYTE: usize = 16;

/// What a request is evaluated with.
#[derive(Clone, Copy)]
pub(crate) struct Means<'a> {
    pub budget: &'a Budget,
    pub request_id: &'a dyn Fn() -> String,
    /// See [`crate::Table::route_with_id`].
    pub sent_target: Option<&'a [u8]>,
}

pub(crate) struct Evaluation<'a> {
    original: &'a Request<'a>,
    regexes: &'a HashMap<String, Arc<Pattern>>,
    means: Means<'a>,
    server: Option<&'a Snippet>,
    location: Option<&'a Snippet>,
    /// The blocks of that location whose conditions were met.
    blocks: Vec<&'a Snippet>,
    variables: BTreeMap<&'a str, Text>,
    groups: Vec<Text>,
    /// After the rewrites so far.
    query: Option<Text>,
    has_new_path: bool,
    outcome: Outcome,
}

impl<'a> Evaluation<'a> {
    /// Takes the steps of the server snippet.
    pub fn start(
        original: &'a Request<'a>,
        server: Option<&'a Snippet>,
        regexes: &'a HashMap<String, Arc<Pattern>>,
        means: Means<'a>,
    ) -> Self {
        let mut this = Evaluation {
            original,
            regexes,
            means,
            server,
            location: None,
            blocks: Vec::new(),
            variables: BTreeMap::new(),
            groups: Vec::new(),
            query: match means.sent_target {
                Some(target) => Text::of_target(target).split_query().1,
                None => original.query.map(Text::plain),
            },
            has_new_path: false,
            outcome: Outcome::default(),
        };
        if let Some(server) = server {
            this.take_steps(server);
        }
        this
    }

    pub fn has_reply(&self) -> bool {
        self.outcome.reply.is_some()
    }

    pub fn request(&self) -> Request<'_> {
        self.outcome.request(self.original)
    }

    /// Takes the steps of a route, whose path may be a `regex`. Returns whether another route must be found.
    pub fn enter(&mut self, route: &'a Route, regex: Option<&str>) -> bool {
        self.location = route.snippet.as_deref();
        self.blocks.clear();
        self.has_new_path = false;
        self.outcome.is_final = false;
        let Some(snippet) = self.location.filter(|_| route.closed.is_none()) else { return false };

        if let Some(regex) = regex {
            self.capture(regex, &self.variable("uri"));
        }
        self.take_steps(snippet);
        self.has_new_path && !self.outcome.is_final && !self.has_reply()
    }

    pub fn finish(mut self, route: &Route) -> Outcome {
        // Annotations come first in a location's list, and an allowlist ends with `deny all`.
        let location = self.location.filter(|_| route.allow.is_empty());
        let server = self.server.filter(|_| route.allow.is_empty() && route.deny.is_empty());
        let access = self.blocks.iter().rev().copied().chain(location).chain(server).find(|it| !it.access.is_empty());
        let mut entries = access.into_iter().flat_map(|snippet| &snippet.access);
        if let Some((false, _)) = entries.find(|(_, range)| range.is_none_or(|it| it.contains(self.original.client))) {
            self.outcome.refusal = Some(403);
        }

        let levels = Vec::from_iter(self.server.into_iter().chain(self.location).chain(self.blocks.iter().copied()));
        for effect in [Effect::Request, Effect::Hide, Effect::Set, Effect::Add] {
            // Only the directives of headers-more add to those of the outer blocks.
            let innermost = levels.iter().rposition(|level| level.headers.iter().any(|rule| rule.effect == effect));
            let skipped = innermost.filter(|_| matches!(effect, Effect::Hide | Effect::Add)).unwrap_or(0);
            for rule in levels.iter().skip(skipped).flat_map(|level| &level.headers).filter(|it| it.effect == effect) {
                let value = self.expand(&rule.value).written().replace(|c: char| c.is_ascii_control(), " ");
                self.outcome.headers.push(HeaderRule { value, ..rule.clone() });
            }
        }
        self.outcome.content_type = levels.iter().rev().find_map(|level| level.content_type.clone());
        self.outcome.keeps_underscores = levels.iter().any(|level| level.keeps_underscores);
        self.outcome
    }

    /// Returns whether further steps follow.
    fn take_steps(&mut self, snippet: &'a Snippet) -> bool {
        snippet.steps.iter().all(|step| match step {
            Step::If(condition, inner) => {
                if self.meets(condition) == condition.is_negated {
                    return true;
                }
                self.blocks.push(inner);
                self.take_steps(inner)
            }
            Step::Return(status, text) => self.reply(*status, self.expand(text).written()),
            Step::Rewrite { regex, target, then } => {
                !self.capture(regex, &self.variable("uri")) || self.rewrite(target, *then)
            }
            Step::Set(name, value) => {
                self.variables.insert(name, self.expand(value));
                true
            }
            Step::Break => {
                self.outcome.is_final = true;
                false
            }
            Step::NotFound => {
                self.outcome.refusal = (!self.has_new_path).then_some(404);
                false
            }
        })
    }

    fn meets(&mut self, condition: &Condition) -> bool {
        let value = self.expand(&condition.variable);
        match &condition.wanted {
            None => !matches!(&value.bytes[..], b"" | b"0"),
            Some(TextMatch::Exact(wanted)) => value.bytes == self.expand(wanted).bytes,
            Some(TextMatch::Regex(regex)) => self.capture(regex, &value),
        }
    }

    fn reply(&mut self, status: u16, mut text: String) -> bool {
        if Outcome::is_redirect(status) {
            let origin =
                if text.starts_with('/') { self.expand("$scheme://$http_host").written() } else { String::new() };
            text = origin + &path::encoded(&text);
        }
        self.outcome.reply = Some((status, text));
        false
    }

    fn rewrite(&mut self, template: &str, then: Then) -> bool {
        // A final question mark drops the client's query.
        let kept = self.query.as_ref().filter(|_| !template.ends_with('?')).cloned();
        let target = self.expand_target(template.strip_suffix('?').unwrap_or(template));
        let mut target = target.encoding(|byte| !byte.is_ascii_graphic());
        if let Some(query) = kept {
            // For a redirect, nginx does not look into the values of variables.
            let has_query =
                if matches!(then, Then::Redirect(_)) { template.contains('?') } else { target.written().contains('?') };
            target.push(&Text::plain(if has_query { "&" } else { "?" }));
            target.push(&query);
        }
        if let Then::Redirect(status) = then {
            return self.reply(status, target.written());
        }

        let (path, query) = target.split_query();
        let path = &path.written();
        let Ok(path) = path::normalize(path).and_then(|_| path::rebuild(path, true)) else {
            return self.reply(400, String::new());
        };
        self.outcome.rewritten = Some((path, query.as_ref().map(Text::written)));
        self.query = query;
        self.outcome.is_final = then == Then::Break;
        self.has_new_path = true;
        then == Then::Continue
    }

    fn expand_target(&mut self, template: &str) -> Text {
        let Some((path, query)) = template.find('?').map(|at| template.split_at(at)) else {
            return self.expand(template);
        };
        // A group must stay one value there. nginx leaves a path without `%` and `+` alone.
        let in_query = |group: &Text| match self.original.raw_path.contains(['%', '+']) {
            true => Text::plain(group.clone().encoding(|byte| b"&+;".contains(&byte)).written()),
            false => group.clone(),
        };
        let encoded = Vec::from_iter(self.groups.iter().map(in_query));

        let mut target = self.expand(path);
        let groups = std::mem::replace(&mut self.groups, encoded);
        target.push(&self.expand(query));
        self.groups = groups;
        target
    }

    /// Returns whether the expression matches, and then keeps its groups.
    fn capture(&mut self, regex: &str, value: &Text) -> bool {
        let pattern = self.regexes.get(regex).filter(|pattern| self.means.budget.spend(pattern, &value.bytes));
        let Some(groups) = pattern.and_then(|pattern| value.groups(pattern)) else { return false };
        self.groups = groups;
        true
    }

    /// The result is incomplete once the budget is exceeded, and the request is then refused.
    fn expand(&self, template: &str) -> Text {
        let mut text = Text::default();
        for (literal, name) in request::parts(template).take_while(|_| !self.means.budget.is_exceeded()) {
            let value = self.variable(name);
            self.means.budget.add((literal.len() + value.bytes.len() + 1) * STEPS_PER_BYTE);
            text.push(&Text::plain(literal));
            text.push(&value);
        }
        text
    }

    fn variable(&self, name: &str) -> Text {
        let request = self.request();
        let keeps_underscores = self.server.into_iter().chain(self.location).any(|level| level.keeps_underscores);
        let value = match (name, name.split_once('_')) {
            _ if self.variables.contains_key(name) => self.variables.get(name).cloned(),
            ("req_id" | "request_id", _) => Some(Text::plain((self.means.request_id)())),
            ("https", _) => request.https.then(|| Text::plain("on")),
            ("proxy_add_x_forwarded_for", _) => request.variable("remote_addr").map(Text::plain),
            ("uri", _) => Some(Text::of_path(request.path)),
            ("args" | "query_string", _) => self.query.clone(),
            ("request_uri", _) if self.means.sent_target.is_some() => self.means.sent_target.map(Text::of_target),
            ("request_uri" | "escaped_request_uri" | "http_host", _) => self.original.variable(name).map(Text::plain),
            (_, Some(("arg", name))) => self.query.as_ref().and_then(|query| query.argument(name)),
            (_, Some(("cookie", name))) => request.cookie_variable(name).map(Text::plain),
            (_, Some(("http", name))) if keeps_underscores => {
                self.means.budget.add(request.headers.len() * name.len());
                Some(Text::plain(request.header_in_any_spelling(name)))
            }
            (_, Some(("http", name))) => Some(Text::plain(request.header_variable(name))),
            _ => match name.parse::<usize>() {
                Ok(group) => self.groups.get(group).cloned(),
                Err(_) => request.variable(name).map(Text::plain),
            },
        };
        value.unwrap_or_default()
    }
}

impl Outcome {
    /// Returns whether the text of a reply with this status is a location.
    pub fn is_redirect(status: u16) -> bool {
        matches!(status, 301..=303 | 307 | 308)
    }

    /// Returns the request as it is after the rewrites.
    pub(crate) fn request<'a>(&'a self, original: &Request<'a>) -> Request<'a> {
        match &self.rewritten {
            Some((path, query)) => Request { path, raw_path: path, query: query.as_deref(), ..*original },
            None => *original,
        }
    }
}
