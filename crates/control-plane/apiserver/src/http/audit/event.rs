//! Serializes audit events.

use std::borrow::Cow;
use std::net::IpAddr;

use coracle_api_meta::{UserInfo, Value};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName};

use crate::config::access::Stage;
use crate::http::Ctx;
use crate::request::audit::EventData;
use crate::time;

/// Source: `maxUserAgentLength`.
const USER_AGENT_BYTES_MAX: usize = 1024;
const LINE_CAPACITY: usize = 1024;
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

    /// Writes a field name that needs no escaping.
    fn field(&mut self, name: &'static str) {
        self.key(|out| [b"\"", name.as_bytes(), b"\""].into_iter().for_each(|part| out.extend_from_slice(part)));
    }

    /// Writes a string field, unless it is empty.
    fn text(&mut self, name: &'static str, text: &str) {
        if !text.is_empty() {
            self.field(name);
            coracle_json::write_str(&mut self.0, text);
        }
    }

    fn texts(&mut self, name: &'static str, strings: impl IntoIterator<Item: AsRef<str>>) {
        let mut strings = strings.into_iter().peekable();
        if strings.peek().is_some() {
            self.field(name);
            self.array(strings);
        }
    }

    fn array(&mut self, strings: impl IntoIterator<Item: AsRef<str>>) {
        let mut strings = strings.into_iter().peekable();
        self.0.push(b'[');
        while let Some(text) = strings.next() {
            coracle_json::write_str(&mut self.0, text.as_ref());
            self.0.extend(strings.peek().map(|_| b','));
        }
        self.0.push(b']');
    }

    /// Writes a list under a user-supplied key, which is escaped.
    fn extra(&mut self, key: &str, strings: &[String]) {
        self.key(|out| coracle_json::write_str(out, key));
        self.array(strings);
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

/// Serializes the event for a stage as one line, without the newline. Fields are in upstream's order.
pub(super) fn line(ctx: &Ctx, data: &EventData, stage: Stage, code: u16) -> Vec<u8> {
    let info = &ctx.info;
    let mut out = Object(Vec::with_capacity(LINE_CAPACITY));
    out.0.push(b'{');
    out.text("kind", "Event");
    out.text("apiVersion", "audit.k8s.io/v1");
    out.text("level", ctx.audit.level.name());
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
        out.object("objectRef", |out| object_reference(out, ctx, data.object.as_ref()));
    }
    if stage != Stage::RequestReceived {
        response(&mut out, data, code);
    }
    if let Some(object) = &data.request {
        out.value("requestObject", object);
    }
    if let Some(object) = data.response.as_ref().filter(|_| stage == Stage::ResponseComplete) {
        out.value("responseObject", object);
    }
    out.text("requestReceivedTimestamp", &time::rfc3339_micro(ctx.received));
    out.text("stageTimestamp", &time::rfc3339_micro(time::now()));
    if !data.annotations.is_empty() {
        out.object("annotations", |out| {
            data.annotations.iter().for_each(|(key, text)| {
                out.key(|out| coracle_json::write_str(out, key));
                coracle_json::write_str(&mut out.0, text);
            })
        });
    }
    out.0.push(b'}');
    out.0
}

fn response(out: &mut Object, data: &EventData, code: u16) {
    let Some(status) = &data.status else {
        return out.object("responseStatus", |out| {
            out.object("metadata", |_| {});
            out.value("code", &code.into());
        });
    };
    let mut value = coracle_json::to_value(status).unwrap_or_default();
    value.as_object_mut().map(|value| (value.shift_remove("kind"), value.shift_remove("apiVersion")));
    out.value("responseStatus", &value);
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

/// Returns the addresses reported by proxies, then the peer's. Source: `utilnet.SourceIPs`.
fn source_addresses(headers: &HeaderMap, peer: Option<IpAddr>) -> Vec<IpAddr> {
    let header = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let parse = |text: &str| text.trim().parse::<IpAddr>().ok();
    let forwarded = header(FORWARDED_FOR).into_iter().flat_map(|header| header.split(','));
    let mut found: Vec<IpAddr> = forwarded.filter_map(parse).collect();
    found.extend(header(REAL_IP).and_then(parse).filter(|address| !found.contains(address)));
    found.extend(peer.filter(|address| found.last() != Some(address)));
    found
}

/// Writes the fields of `objectRef`.
fn object_reference(out: &mut Object, ctx: &Ctx, sent: Option<&[String; 4]>) {
    let info = &ctx.info;
    let [namespace, name, uid, version] = sent.map_or([""; 4], |sent| sent.each_ref().map(String::as_str));
    out.text("resource", &info.resource);
    for (field, from_path, sent) in [("namespace", &info.namespace, namespace), ("name", &info.name, name)] {
        out.text(field, if from_path.is_empty() { sent } else { from_path });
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
    fn source_ips_list_proxies_then_the_peer() {
        let cases: [(&[(&str, &str)], &[&str]); 6] = [
            (&[], &["10.0.0.9"]),
            (&[("x-forwarded-for", "1.2.3.4, nonsense,2001:db8::1")], &["1.2.3.4", "2001:db8::1", "10.0.0.9"]),
            (&[("x-forwarded-for", "1.2.3.4"), ("x-forwarded-for", "5.6.7.8")], &["1.2.3.4", "10.0.0.9"]),
            (&[("x-forwarded-for", "1.2.3.4,10.0.0.9")], &["1.2.3.4", "10.0.0.9"]),
            (&[("x-real-ip", "5.6.7.8")], &["5.6.7.8", "10.0.0.9"]),
            (&[("x-forwarded-for", "5.6.7.8,1.2.3.4"), ("x-real-ip", "5.6.7.8")], &["5.6.7.8", "1.2.3.4", "10.0.0.9"]),
        ];
        for (sent, expected) in cases {
            let mut headers = HeaderMap::new();
            for (name, value) in sent {
                headers.append(*name, value.parse().expect("a value"));
            }
            let found = source_addresses(&headers, Some([10, 0, 0, 9].into()));
            assert_eq!(found.iter().map(ToString::to_string).collect::<Vec<_>>(), expected, "{sent:?}");
        }
    }
}
