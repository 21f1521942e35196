//! Turns directives into a [`Snippet`]. Each is honoured, is reported as having no effect, or closes what it guards.

use std::collections::BTreeSet;

use super::syntax::{self, Directive};
use super::{Condition, Effect, HeaderRule, Snippet, Step, Then};
use crate::model::{PathMatch, TextMatch};
use crate::pattern::{Patterns, has_set_operation};
use crate::request::unknown_variables;
use crate::{header, path};

/// Those to which `add_header` applies without `always`.
const SUCCESSES: [u16; 10] = [200, 201, 204, 206, 301, 302, 303, 304, 307, 308];
/// Of one snippet. Each has its own copy of the statuses.
const HEADERS_MAX: usize = 256;
const STATUSES_MAX: usize = 32;
/// Variables that nginx or the template of ingress-nginx acts on, and the proxy does not.
const SETTINGS: [&str; 5] =
    ["$limit_rate", "$pass_port", "$pass_server_port", "$proxy_upstream_name", "$proxy_alternative_upstream_name"];

/// All that one annotation holds.
#[derive(Default)]
pub(crate) struct Read {
    pub snippet: Snippet,
    /// Of a server snippet.
    pub locations: Vec<Location>,
    /// The names of the directives that have no effect.
    pub ignored: BTreeSet<String>,
    /// The name of a directive that is neither harmless nor supported as it is written.
    pub unenforced: Option<String>,
    /// The locations that answer 503, each with such a directive of its own.
    pub closed: Vec<(String, String)>,
}

pub(crate) struct Location {
    pub path: PathMatch,
    /// Whether it has `^~`.
    pub precedes_regexes: bool,
    pub snippet: Snippet,
}

struct Reader<'a> {
    patterns: &'a mut Patterns,
    is_nginx: bool,
    headers_left: usize,
    /// Those that `set` has defined.
    variables: BTreeSet<String>,
    read: Read,
}

/// Returns `None` if the text cannot be parsed.
pub(crate) fn read(text: &str, is_server: bool, is_nginx: bool, patterns: &mut Patterns) -> Option<Read> {
    let variables = super::evaluate::VARIABLES.map(str::to_owned).into();
    let mut reader = Reader { patterns, is_nginx, headers_left: HEADERS_MAX, variables, read: Read::default() };
    let snippet = reader.block(&syntax::parse(text)?, is_server);
    Some(Read { snippet, ..reader.read })
}

impl Reader<'_> {
    fn block(&mut self, directives: &[Directive], is_server: bool) -> Snippet {
        // nginx chooses among these blocks before it takes any step.
        let mut ordered = Vec::from_iter(directives);
        ordered.sort_by_key(|directive| !is_server && !matches!(&*directive.name, "location" | "limit_except"));

        let mut snippet = Snippet::default();
        for directive in ordered {
            if self.directive(directive, &mut snippet, is_server).is_some() {
                continue;
            }
            if directive.is_harmless() || (is_server && directive.name == "proxy_set_header") {
                self.read.ignored.insert(directive.name.clone());
            } else {
                self.read.unenforced.get_or_insert_with(|| directive.name.clone());
            }
        }
        snippet
    }

    /// Returns `None` if it is not supported.
    fn directive(&mut self, directive: &Directive, snippet: &mut Snippet, is_server: bool) -> Option<()> {
        let arguments = Vec::from_iter(directive.arguments.iter().map(String::as_str));
        match (directive.name.as_str(), &arguments[..]) {
            (name @ ("allow" | "deny"), ["all"]) => snippet.access.push((name == "allow", None)),
            (name @ ("allow" | "deny"), [range]) => snippet.access.push((name == "allow", Some(range.parse().ok()?))),
            ("default_type", [value]) => snippet.content_type = Some(header::value(value)?),
            ("underscores_in_headers", ["on"]) => snippet.keeps_underscores = true,
            // The proxy does these anyway.
            ("server_tokens" | "access_log" | "log_not_found" | "proxy_buffering" | "proxy_redirect", ["off"])
            | ("proxy_http_version", ["1.1"])
            | ("satisfy", ["all"]) => {}
            ("proxy_set_header", [name, _]) if ["upgrade", "connection"].contains(&&*name.to_ascii_lowercase()) => {}
            // Each location of ingress-nginx has its own, and so inherits none.
            ("proxy_set_header", _) if is_server => return None,
            ("location", _) => {
                let location = self.location(directive, &arguments)?;
                if is_server { self.read.locations.push(location) } else { snippet.steps.push(self.nested(location)?) }
            }
            (name, _) if name.contains("_header") => snippet.headers.extend(self.headers(name, &arguments)?),
            _ => snippet.steps.push(self.step(directive, &arguments)?),
        }
        Some(())
    }

    fn step(&mut self, directive: &Directive, arguments: &[&str]) -> Option<Step> {
        let status = |text: &str| text.parse::<u16>().ok().filter(|status| (200..1000).contains(status));
        Some(match (directive.name.as_str(), arguments) {
            ("if", _) => Step::If(self.condition(arguments)?, self.block(&directive.block, false).into()),
            ("limit_except", [_, ..]) => {
                let methods = arguments.join("|").to_ascii_uppercase().replace("GET", "GET|HEAD");
                let wanted = Some(TextMatch::Regex(self.patterns.check("^(?:", &methods, ")$").ok()?));
                let condition = Condition { variable: "$request_method".to_owned(), wanted, is_negated: true };
                Step::If(condition, self.block(&directive.block, false).into())
            }
            ("return", [url]) if is_url(url) => Step::Return(302, self.template(url)?),
            ("return", [code]) => Step::Return(status(code)?, String::new()),
            ("return", [code, text]) => Step::Return(status(code)?, self.template(text)?),
            ("internal", []) => Step::Return(404, String::new()),
            ("break", []) => Step::Break,
            ("rewrite", [regex, target, flag @ ..]) => {
                let then = match flag {
                    ["permanent"] => Then::Redirect(301),
                    _ if is_url(target) || flag == ["redirect"] => Then::Redirect(302),
                    ["last"] => Then::Last,
                    ["break"] => Then::Break,
                    [] => Then::Continue,
                    _ => return None,
                };
                Step::Rewrite { regex: self.regex("~", regex)?, target: self.template(target)?, then }
            }
            ("set", [variable, value]) if !SETTINGS.contains(variable) => {
                let name = unknown_variables(variable).next()?.to_owned();
                // Its value can be made from its earlier one, which is empty at first.
                let is_new = self.variables.insert(name.clone());
                let value = self.template(value);
                if value.is_none() && is_new {
                    self.variables.remove(&name);
                }
                Step::Set(name, value?)
            }
            _ => return None,
        })
    }

    fn condition(&mut self, arguments: &[&str]) -> Option<Condition> {
        // Each parenthesis is a word of its own, or part of one.
        let mut words = arguments.to_vec();
        let last = words.pop()?.strip_suffix(')')?;
        words.extend(Some(last).filter(|last| !last.is_empty()));
        let (first, rest) = words.split_first()?;
        let first = Some(first.strip_prefix('(')?).filter(|first| !first.is_empty());
        let words = Vec::from_iter(first.into_iter().chain(rest.iter().copied()));

        let wanted = match words[..] {
            [_] => None,
            [_, "=" | "!=", value] => Some(TextMatch::Exact(self.template(value)?)),
            [_, operator, regex] => Some(TextMatch::Regex(self.regex(operator.trim_start_matches('!'), regex)?)),
            _ => return None,
        };
        let variable = self.template(words.first()?).filter(|variable| variable.starts_with('$'))?;
        Some(Condition { variable, wanted, is_negated: words.get(1).is_some_and(|operator| operator.starts_with('!')) })
    }

    fn location(&mut self, directive: &Directive, arguments: &[&str]) -> Option<Location> {
        let (modifier, written) = match *arguments {
            [modifier, written] => (modifier, written),
            [both] => ["=", "~*", "~", "^~", ""].into_iter().find_map(|it| Some((it, both.strip_prefix(it)?)))?,
            _ => return None,
        };
        let path = match modifier {
            "=" => PathMatch::Exact(path::rebuild(written, true).ok()?),
            "" | "^~" => PathMatch::Start(path::start(written)?),
            _ => PathMatch::Regex(self.regex(modifier, written)?),
        };

        // In other classes, one that asks for no response must not hide a backend behind 404.
        if !self.is_nginx && directive.is_harmless() {
            return None;
        }

        let outer = self.read.unenforced.take();
        let mut snippet = self.block(&directive.block, false);
        if let Some(name) = std::mem::replace(&mut self.read.unenforced, outer) {
            self.read.closed.push((written.to_owned(), name));
            snippet = Snippet { steps: vec![Step::Return(503, String::new())], ..Snippet::default() };
        }
        snippet.steps.push(Step::NotFound);
        Some(Location { path, precedes_regexes: modifier == "^~", snippet })
    }

    /// Within another location, one is a condition on the path.
    fn nested(&mut self, location: Location) -> Option<Step> {
        let literal =
            |path: &str| path::decode(path).map(|(_, byte)| format!(r"\x{byte:02x}")).collect::<Vec<_>>().concat();
        let regex = match &location.path {
            PathMatch::Regex(source) => source.clone(),
            PathMatch::Start(path) => self.patterns.check("^", &literal(path), "").ok()?,
            PathMatch::Exact(path) => self.patterns.check("^", &literal(path), "$").ok()?,
            _ => return None,
        };
        let condition =
            Condition { variable: "$uri".to_owned(), wanted: Some(TextMatch::Regex(regex)), is_negated: false };
        Some(Step::If(condition, location.snippet.into()))
    }

    fn headers(&mut self, directive: &str, arguments: &[&str]) -> Option<Vec<HeaderRule>> {
        let (statuses, lines): (Vec<u16>, _) = match (directive, arguments) {
            ("add_header", [_, _]) => (SUCCESSES.to_vec(), arguments),
            (_, ["-s", list, rest @ ..]) => {
                (list.split_whitespace().map(|it| it.parse().ok()).collect::<Option<_>>()?, rest)
            }
            _ => (Vec::new(), arguments),
        };
        let clears = directive.starts_with("more_clear");
        let split = lines.iter().map(|line| line.split_once(':').unwrap_or((line, "")));
        let split = Vec::from_iter(split.map(|(name, value)| (name.trim(), if clears { "" } else { value.trim() })));
        let (effect, pairs) = match (directive, lines) {
            ("add_header", &[name, value] | &[name, value, "always"]) => (Effect::Add, vec![(name, value)]),
            ("proxy_hide_header", &[name]) => (Effect::Hide, vec![(name, "")]),
            ("proxy_set_header" | "grpc_set_header", &[name, value]) => (Effect::Request, vec![(name, value)]),
            ("more_set_headers" | "more_clear_headers", _) => (Effect::Set, split),
            ("more_set_input_headers" | "more_clear_input_headers", _) => (Effect::Request, split),
            _ => return None,
        };

        let Some(left) = self.headers_left.checked_sub(pairs.len()).filter(|_| statuses.len() <= STATUSES_MAX) else {
            self.read.unenforced = Some(format!("{directive} beyond {HEADERS_MAX} headers or {STATUSES_MAX} statuses"));
            return Some(Vec::new());
        };
        self.headers_left = left;

        let mut rules = Vec::new();
        for (name, value) in pairs {
            let is_host = name.eq_ignore_ascii_case("host");
            let name = if is_host { header::name(name) } else { header::changeable_name(name) };
            let value = match self.template(value) {
                // The backend must not take the client's header for the proxy's.
                None if effect == Effect::Request && !is_host => {
                    self.read.ignored.insert(directive.to_owned());
                    String::new()
                }
                value => value?,
            };
            rules.push(HeaderRule {
                effect,
                name: name.filter(|name| !name.starts_with('-'))?,
                value,
                statuses: statuses.clone(),
            });
        }
        Some(rules)
    }

    fn regex(&mut self, operator: &str, expression: &str) -> Option<String> {
        let open = match operator {
            "~" => "(?:",
            "~*" => "(?i:",
            _ => return None,
        };

        // In PCRE these are the characters, and not the ends of a word.
        let parts = expression.split(r"\\").map(|part| part.replace(r"\<", "<").replace(r"\>", ">"));
        let expression = Vec::from_iter(parts).join(r"\\");
        if has_set_operation(&expression) {
            return None;
        }
        self.patterns.check(open, &expression, ")").ok()
    }

    fn template(&self, text: &str) -> Option<String> {
        unknown_variables(text).all(|name| self.variables.contains(name)).then(|| text.to_owned())
    }
}

fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| text.starts_with(start))
}
