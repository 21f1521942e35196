//! Reads the rules of an HTTPRoute, a GRPCRoute or a TLSRoute.

use std::sync::Arc;

use coracle_api_meta::{ObjectExt as _, Value, duration};

use super::filters;
use super::listener::not_permitted;
use super::policy::Policies;
use super::status::Fault;
use crate::backends::{self, Port};
use crate::compile::{Context, OVER_LIMIT, REGEX_BYTES, RULE_BYTES, bytes_of};
use crate::model::{Match, PathMatch, TextMatch};
use crate::objects::{Item, Kind, port, text};
use crate::pattern::widened;
use crate::route::{Backend, Mirror, Route};
use crate::{header, normalize};

/// What a condition on a header or a parameter takes beside its text.
const CONDITION_BYTES: usize = 128;

/// The rules of a route.
#[derive(Default)]
pub(super) struct Rules {
    /// As in [`crate::hosts::Site`].
    pub rules: Vec<(usize, Match, Arc<Route>)>,
    /// What each of its sites is charged.
    pub bytes: usize,
    /// Their namespaces and names.
    pub services: Vec<(String, String)>,
    pub unresolved: Option<Fault>,
    /// What is wrong with each rule that was closed.
    pub invalid: Vec<String>,
    pub has_valid: bool,
}

struct Reader<'r, 'a> {
    context: &'r mut Context<'a>,
    policies: &'r Policies,
    item: &'a Item,
    read: Rules,
    /// Why a condition of the present rule was replaced by a wider one.
    unusable: Option<String>,
}

pub(super) fn read<'a>(context: &mut Context<'a>, policies: &Policies, item: &'a Item) -> Rules {
    let mut reader =
        Reader { context, policies, item, unusable: None, read: Rules { bytes: RULE_BYTES, ..Rules::default() } };
    let rules = item.value["spec"]["rules"].items();
    reader.read.has_valid = rules.is_empty();
    for (index, rule) in rules.iter().enumerate() {
        match reader.rule(rule) {
            Ok(()) => reader.read.has_valid = true,
            Err(why) => reader.read.invalid.push(format!("rule {index} {why}")),
        }
    }
    reader.read
}

impl<'a> Reader<'_, 'a> {
    fn rule(&mut self, rule: &'a Value) -> Result<(), String> {
        let any = [Value::Null];
        let written = Some(rule["matches"].items()).filter(|matches| !matches.is_empty()).unwrap_or(&any);
        let mut matches = Vec::new();
        for written in written {
            match self.matches(written) {
                Ok(read) => matches.push(read),
                // No request can meet it.
                Err(why) => self.unusable = Some(why),
            }
        }

        let mut route = Route { source: self.item.title(), ..Route::default() };
        let filled = self.unusable.take().map_or_else(|| self.fill(&mut route, rule), Err);
        // A filter that cannot be applied must not be skipped.
        if filled.is_err() || (route.redirects.is_empty() && route.backends.iter().all(|backend| backend.weight == 0)) {
            route = Route { source: route.source, closed: Some(self.error_status()), ..Route::default() };
        }
        let is_plain = route.backends.iter().all(|backend| backend.tls.is_none())
            && route.backends.len() < 2
            && rule["filters"].items().is_empty();
        self.read.bytes += matches.iter().map(|(length, _)| length).sum::<usize>();
        self.read.bytes += matches.len() * (RULE_BYTES + if is_plain { 0 } else { bytes_of(&route) });
        let route = Arc::new(route);
        self.read.rules.extend(matches.into_iter().map(|(length, matches)| (length, matches, route.clone())));
        filled.map_err(|why| format!("answers {}: {why}", self.error_status()))
    }

    /// 503 is `UNAVAILABLE` to a gRPC client.
    fn error_status(&self) -> u16 {
        if self.item.kind == Kind::GrpcRoute { 503 } else { 500 }
    }

    fn fill(&mut self, route: &mut Route, rule: &'a Value) -> Result<(), String> {
        for reference in rule["backendRefs"].items() {
            let mut backend = self.backend(reference);
            backend.weight = reference["weight"].as_u64().map_or(1, |weight| weight.try_into().unwrap_or(u32::MAX));
            for filter in reference["filters"].items() {
                match text(&filter["type"]) {
                    "RequestHeaderModifier" => {
                        backend.request_headers = filters::headers(&filter["requestHeaderModifier"])?
                    }
                    "ResponseHeaderModifier" => {
                        backend.response_headers = filters::headers(&filter["responseHeaderModifier"])?
                    }
                    other => return Err(format!("a backend cannot have the filter {other}")),
                }
            }
            route.backends.push(backend);
        }
        for filter in rule["filters"].items() {
            if text(&filter["type"]) != "RequestMirror" {
                filters::apply(route, filter)?;
                continue;
            }
            let mirror = &filter["requestMirror"];
            let backend = self.backend(&mirror["backendRef"]);
            route.mirrors.extend(
                backend.closed.is_none().then(|| Mirror { backend, per_million: filters::per_million(mirror) }),
            );
        }
        let milliseconds = |name: &str| {
            let Some(written) = rule["timeouts"][name].as_str() else { return Ok(None) };
            let nanos = duration::parse_nanos(written).map_err(|_| format!("{written:?} is not a duration"))?;
            Ok::<_, String>(Some(nanos.unsigned_abs() / 1_000_000))
        };
        let request = milliseconds("request")?;
        let attempt = milliseconds("backendRequest")?;
        // 0 turns a timeout off. The limit on idle time must not cut a longer one short.
        const DAY_MS: u64 = 86_400_000;
        route.timeouts.idle_ms =
            request.or(attempt).map(|limit| if limit == 0 { DAY_MS } else { limit.clamp(60_000, DAY_MS) });
        (route.timeouts.request_ms, route.timeouts.attempt_ms) =
            (request.filter(|ms| *ms > 0), attempt.filter(|ms| *ms > 0));
        for field in ["retry", "sessionPersistence"].into_iter().filter(|field| !rule[*field].is_null()) {
            self.context.report(
                self.item,
                "NoEffect",
                &format!("{field} is not in the standard channel and has no effect"),
            );
        }
        Ok(())
    }

    fn backend(&mut self, reference: &'a Value) -> Backend {
        self.resolve(reference).unwrap_or_else(|fault| {
            self.read.unresolved = self.read.unresolved.take().or(fault);
            backends::closed(self.error_status())
        })
    }

    fn resolve(&mut self, reference: &'a Value) -> Result<Backend, Option<Fault>> {
        let kind = reference["kind"].as_str().unwrap_or("Service");
        let name = text(&reference["name"]);
        let namespace = reference["namespace"].as_str().unwrap_or(self.item.value.namespace());
        if !text(&reference["group"]).is_empty() || kind != "Service" {
            return Err(Some(("InvalidKind", format!("{kind} {name} is not a Service"))));
        }
        if !self.context.may_refer(self.item, kind, namespace, name) {
            return Err(Some(not_permitted(kind, namespace, name)));
        }
        let resolved =
            self.context.service(namespace, name, Port::Number(port(&reference["port"]).unwrap_or_default()));
        let resolved = resolved.map_err(|why| why.map(|why| ("BackendNotFound", why)))?;
        self.read.services.push((namespace.to_owned(), name.to_owned()));
        let tls = match self.policies.of_port(namespace, name, &resolved.port_name) {
            Some(None) => return Ok(backends::closed(self.error_status())),
            None if resolved.wants_tls && self.item.kind != Kind::TlsRoute => {
                return Err(Some((
                    "UnsupportedProtocol",
                    format!("the port of Service {name} has TLS, and needs a BackendTLSPolicy"),
                )));
            }
            tls => tls.flatten(),
        };
        Ok(Backend { tls, http2: resolved.backend.http2 || self.item.kind == Kind::GrpcRoute, ..resolved.backend })
    }

    /// Returns the conditions with the length by which they take precedence.
    fn matches(&mut self, written: &Value) -> Result<(usize, Match), String> {
        let (length, path) = match self.item.kind {
            Kind::GrpcRoute => self.grpc_path(&written["method"])?,
            _ => self.path(&written["path"])?,
        };
        let method = written["method"].as_str().map(str::to_owned);
        let headers = self.values(&written["headers"], header::name)?;
        let query = self.values(&written["queryParams"], |name| Some(name.to_owned()))?;
        Ok((length, Match { path, ignores_case: false, method, headers, query }))
    }

    fn path(&mut self, path: &Value) -> Result<(usize, PathMatch), String> {
        let kind = text(&path["type"]);
        let written = path["value"].as_str().unwrap_or("/");
        if kind == "RegularExpression" {
            return Ok((written.len(), PathMatch::Regex(self.regex(written)?)));
        }
        let normal = normalize(written).map_err(|error| error.to_string())?;
        let prefix = normal.trim_end_matches('/');
        match kind {
            "Exact" => Ok((normal.len(), PathMatch::Exact(normal.to_string()))),
            "" | "PathPrefix" => Ok((prefix.len(), PathMatch::Prefix(prefix.to_owned()))),
            other => Err(format!("paths of type {other} are not supported")),
        }
    }

    fn grpc_path(&mut self, written: &Value) -> Result<(usize, PathMatch), String> {
        const ANY: &str = "[^/]+";
        let service = written["service"].as_str();
        let method = written["method"].as_str();
        let length = service.map_or(0, str::len) * 2 + usize::from(method.is_some());
        let path = match (text(&written["type"]), service, method) {
            ("RegularExpression", ..) => {
                let parts =
                    [service, method].map(|part| part.unwrap_or(ANY).trim_start_matches('^').trim_end_matches('$'));
                PathMatch::Regex(self.regex(&format!("/(?:{})/(?:{})", parts[0], parts[1]))?)
            }
            (_, Some(service), Some(method)) => {
                PathMatch::Exact(format!("/{}/{method}", service.trim_start_matches('.')))
            }
            (_, Some(service), None) => PathMatch::Prefix(format!("/{}", service.trim_start_matches('.'))),
            (_, None, Some(method)) => PathMatch::Regex(self.regex(&format!("/{ANY}/{}", regex::escape(method)))?),
            (_, None, None) => PathMatch::Prefix(String::new()),
        };
        Ok((length, path))
    }

    /// Of several conditions on one name, only the first counts.
    fn values(
        &mut self,
        written: &Value,
        name: fn(&str) -> Option<String>,
    ) -> Result<Vec<(String, TextMatch)>, String> {
        let mut all = Vec::<(String, TextMatch)>::new();
        for entry in written.items() {
            let name = name(text(&entry["name"])).ok_or_else(|| format!("{} is not a header's name", entry["name"]))?;
            let value = match text(&entry["type"]) {
                "RegularExpression" => TextMatch::Regex(self.regex(text(&entry["value"]))?),
                _ => TextMatch::Exact(text(&entry["value"]).to_owned()),
            };
            self.read.bytes += CONDITION_BYTES + name.len() + text(&entry["value"]).len();
            if all.iter().all(|(earlier, _)| *earlier != name) {
                all.push((name, value));
            }
        }
        Ok(all)
    }

    /// An expression must match the whole value. An unusable one is widened, and closes its rule.
    fn regex(&mut self, expression: &str) -> Result<String, String> {
        if self.context.output.is_limited {
            return Err(OVER_LIMIT.to_owned());
        }

        let source = self.context.patterns.check("^(?:", expression, ")$").unwrap_or_else(|why| {
            self.unusable = Some(why);
            self.context.charge(self.item, REGEX_BYTES);
            widened(expression).0
        });
        self.context.charge_regex(self.item, &source);
        self.read.bytes += source.len();
        Ok(source)
    }
}
