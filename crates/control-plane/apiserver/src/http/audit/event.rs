//! The event of one stage.

use std::borrow::Cow;
use std::net::IpAddr;

use coracle_api_meta::{UserInfo, Value};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName};

use super::super::Ctx;
use super::Notes;
use crate::access::Stage;
use crate::time;

/// Source: `maxUserAgentLength`.
const USER_AGENT_BYTES_MAX: usize = 1024;
const LINE_BYTES_USUAL: usize = 1024;
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// A JSON object, written field by field.
struct Object(Vec<u8>);

impl Object {
    fn key(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if !self.0.ends_with(b"{") {
            self.0.push(b',');
        }
        write(&mut self.0);
        self.0.push(b':');
    }

    /// `name` is one of upstream's, which stand in JSON as they are.
    fn field(&mut self, name: &'static str) {
        self.key(|out| [b"\"", name.as_bytes(), b"\""].into_iter().for_each(|part| out.extend_from_slice(part)));
    }

    /// Nothing when `text` is empty.
    fn text(&mut self, name: &'static str, text: &str) {
        if !text.is_empty() {
            self.field(name);
            coracle_json::write_str(&mut self.0, text);
        }
    }

    fn texts(&mut self, name: &'static str, texts: impl IntoIterator<Item: AsRef<str>>) {
        let mut texts = texts.into_iter().peekable();
        if texts.peek().is_some() {
            self.field(name);
            self.array(texts);
        }
    }

    fn array(&mut self, texts: impl IntoIterator<Item: AsRef<str>>) {
        let mut texts = texts.into_iter().peekable();
        self.0.push(b'[');
        while let Some(text) = texts.next() {
            coracle_json::write_str(&mut self.0, text.as_ref());
            self.0.extend(texts.peek().map(|_| b','));
        }
        self.0.push(b']');
    }

    /// A key that somebody chose.
    fn extra(&mut self, key: &str, texts: &[String]) {
        self.key(|out| coracle_json::write_str(out, key));
        self.array(texts);
    }

    fn value(&mut self, name: &'static str, value: &Value) {
        self.field(name);
        value.write(&mut self.0);
    }

    fn object(&mut self, name: &'static str, write: impl FnOnce(&mut Self)) {
        self.field(name);
        self.0.push(b'{');
        write(self);
        self.0.push(b'}');
    }

    fn user(&mut self, name: &'static str, user: &UserInfo) {
        self.object(name, |out| {
            out.text("username", &user.username);
            out.text("uid", &user.uid);
            out.texts("groups", &user.groups);
            if !user.extra.is_empty() {
                out.object("extra", |out| user.extra.iter().for_each(|(key, values)| out.extra(key, values)));
            }
        });
    }
}

/// The event of a stage, as one line without its end; fields in the order of upstream's type.
pub(super) fn line(ctx: &Ctx, notes: &Notes, stage: Stage, code: u16) -> Vec<u8> {
    let info = &ctx.info;
    let mut out = Object(Vec::with_capacity(LINE_BYTES_USUAL));
    out.0.push(b'{');
    out.text("kind", "Event");
    out.text("apiVersion", "audit.k8s.io/v1");
    out.text("level", ctx.trail.level.name());
    out.text("auditID", &ctx.audit_id);
    out.text("stage", stage.name());
    out.text("requestURI", ctx.uri.path_and_query().map_or("/", PathAndQuery::as_str));
    out.text("verb", &info.verb);
    out.user("user", ctx.impersonator.as_ref().unwrap_or(&ctx.user));
    if ctx.impersonator.is_some() {
        out.user("impersonatedUser", &ctx.user);
    }
    if let Some(constraint) = &ctx.constraint {
        out.object("authenticationMetadata", |out| out.text("impersonationConstraint", constraint));
    }
    let sources = source_addresses(&ctx.headers, ctx.peer_address);
    out.texts("sourceIPs", sources.iter().map(ToString::to_string));
    out.text("userAgent", &user_agent(ctx.user_agent()));
    if info.is_resource {
        out.object("objectRef", |out| object_reference(out, ctx, notes.object.as_ref()));
    }
    if stage != Stage::RequestReceived {
        response(&mut out, notes, code);
    }
    if let Some(object) = &notes.request {
        out.value("requestObject", object);
    }
    if let Some(object) = notes.response.as_ref().filter(|_| stage == Stage::ResponseComplete) {
        out.value("responseObject", object);
    }
    out.text("requestReceivedTimestamp", &time::rfc3339_micro(ctx.received));
    out.text("stageTimestamp", &time::rfc3339_micro(time::now()));
    if !notes.annotations.is_empty() {
        out.object("annotations", |out| {
            notes.annotations.iter().for_each(|(key, text)| {
                out.key(|out| coracle_json::write_str(out, key));
                coracle_json::write_str(&mut out.0, text);
            })
        });
    }
    out.0.push(b'}');
    out.0
}

fn response(out: &mut Object, notes: &Notes, code: u16) {
    let Some(status) = &notes.status else {
        return out.object("responseStatus", |out| {
            out.object("metadata", |_| {});
            out.value("code", &code.into());
        });
    };
    let mut told = coracle_json::to_value(status).unwrap_or_default();
    told.as_object_mut().map(|told| (told.shift_remove("kind"), told.shift_remove("apiVersion")));
    out.value("responseStatus", &told);
}

fn user_agent(agent: &str) -> Cow<'_, str> {
    if agent.len() <= USER_AGENT_BYTES_MAX {
        return agent.into();
    }
    let mut end = USER_AGENT_BYTES_MAX;
    while !agent.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}...TRUNCATED", &agent[..end]).into()
}

/// What proxies say, then who is connected. Source: `utilnet.SourceIPs`.
fn source_addresses(headers: &HeaderMap, peer: Option<IpAddr>) -> Vec<IpAddr> {
    let said = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let parse = |text: &str| text.trim().parse::<IpAddr>().ok();
    let forwarded = said(FORWARDED_FOR).into_iter().flat_map(|said| said.split(','));
    let mut found: Vec<IpAddr> = forwarded.filter_map(parse).collect();
    found.extend(said(REAL_IP).and_then(parse).filter(|address| !found.contains(address)));
    found.extend(peer.filter(|address| found.last() != Some(address)));
    found
}

/// What the request is about.
fn object_reference(out: &mut Object, ctx: &Ctx, sent: Option<&[String; 4]>) {
    let info = &ctx.info;
    let [namespace, name, uid, version] = sent.map_or([""; 4], |sent| sent.each_ref().map(String::as_str));
    out.text("resource", &info.resource);
    for (field, own, sent) in [("namespace", &info.namespace, namespace), ("name", &info.name, name)] {
        out.text(field, if own.is_empty() { sent } else { own });
    }
    out.text("uid", uid);
    out.text("apiGroup", &info.group);
    out.text("apiVersion", &info.version);
    out.text("resourceVersion", version);
    out.text("subresource", &info.subresource);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_the_proxies_then_the_peer() {
        let cases: [(&[(&str, &str)], &[&str]); 6] = [
            (&[], &["10.0.0.9"]),
            (&[("x-forwarded-for", "1.2.3.4, nonsense,2001:db8::1")], &["1.2.3.4", "2001:db8::1", "10.0.0.9"]),
            (&[("x-forwarded-for", "1.2.3.4"), ("x-forwarded-for", "5.6.7.8")], &["1.2.3.4", "10.0.0.9"]),
            (&[("x-forwarded-for", "1.2.3.4,10.0.0.9")], &["1.2.3.4", "10.0.0.9"]),
            (&[("x-real-ip", "5.6.7.8")], &["5.6.7.8", "10.0.0.9"]),
            (&[("x-forwarded-for", "5.6.7.8,1.2.3.4"), ("x-real-ip", "5.6.7.8")], &["5.6.7.8", "1.2.3.4", "10.0.0.9"]),
        ];
        for (said, wanted) in cases {
            let mut headers = HeaderMap::new();
            for (name, value) in said {
                headers.append(*name, value.parse().expect("a value"));
            }
            let found = source_addresses(&headers, Some([10, 0, 0, 9].into()));
            assert_eq!(found.iter().map(ToString::to_string).collect::<Vec<_>>(), wanted, "{said:?}");
        }
    }
}
