//! The verb, resource and name of a request, parsed from its URL.
//! Source: `k8s.io/apiserver/pkg/endpoints/request/requestinfo.go`.

use coracle_api_meta::FieldSelector;
use http::Method;

use super::query::{Query, unescape};

/// What a request asks for. Parts that its URL lacks are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// False for paths such as `/healthz`.
    pub is_resource: bool,
    /// The decoded path.
    pub path: String,
    /// The API verb, or the HTTP method in lower case for a request that names no resource.
    pub verb: String,
    /// The API group.
    pub group: String,
    /// The version of the group.
    pub version: String,
    /// The namespace.
    pub namespace: String,
    /// The plural name of the resource.
    pub resource: String,
    /// The subresource, such as `status`.
    pub subresource: String,
    /// The name of the object.
    pub name: String,
    /// The path after the subresource, used by `proxy`.
    pub rest: String,
}

impl RequestInfo {
    /// Returns whether the request is exempt from the timeout and the in-flight limit.
    /// Source: `BasicLongRunningRequestCheck` and `LongRunningFunc` of `pkg/controlplane`.
    pub fn is_long_running(&self) -> bool {
        matches!(self.verb.as_str(), "watch" | "proxy")
            || matches!(self.subresource.as_str(), "exec" | "attach" | "log" | "portforward" | "proxy")
    }

    /// Returns whether the verb may change objects.
    pub fn is_mutating(&self) -> bool {
        !matches!(self.verb.as_str(), "get" | "list" | "watch" | "head" | "options")
    }

    /// Parses a request line. An escaped slash separates segments like a literal one, as it does for the servers that
    /// requests are proxied to.
    pub fn parse(method: &Method, raw_path: &str, query: &Query) -> Self {
        let path = unescape(raw_path, false);
        let mut info = Self::default();
        let mut parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let rooted = match parts.first() {
            Some(&"api") if parts.len() >= 3 => 1,
            Some(&"apis") if parts.len() >= 4 => 2,
            _ => {
                info.verb = method.as_str().to_ascii_lowercase();
                info.path = path.into_owned();
                return info;
            }
        };
        if rooted == 2 {
            info.group = parts[1].to_owned();
        }
        info.version = parts[rooted].to_owned();
        parts.drain(..=rooted);
        info.is_resource = true;
        info.verb = match parts.as_slice() {
            ["watch" | "proxy", _, ..] => parts.remove(0).to_owned(),
            _ => verb_of(method).to_owned(),
        };
        info.read_parts(&parts, &path);
        info.refine_verb(query);
        info.path = path.into_owned();
        info
    }

    fn read_parts(&mut self, parts: &[&str], path: &str) {
        let mut parts = parts;
        if parts[0] == "namespaces"
            && let Some(&namespace) = parts.get(1)
        {
            namespace.clone_into(&mut self.namespace);
            let is_namespace_subresource = parts.get(2).is_some_and(|sub| matches!(*sub, "status" | "finalize"));
            if parts.len() > 2 && !is_namespace_subresource {
                parts = &parts[2..];
            }
        }
        let part = |index: usize| parts.get(index).copied().unwrap_or_default().to_owned();
        (self.resource, self.name) = (part(0), part(1));
        // The legacy `/proxy/` prefix has no subresources.
        if self.verb != "proxy" {
            self.subresource = part(2);
        }
        if parts.len() > 3 {
            self.rest = parts[3..].join("/");
        }
        if self.subresource == "proxy" && path.ends_with('/') {
            self.rest.push('/');
        }
        if self.resource == "namespaces" {
            // For authorization, a Namespace is in itself.
            self.namespace.clone_from(&self.name);
        }
    }

    fn refine_verb(&mut self, query: &Query) {
        if self.name.is_empty() {
            match self.verb.as_str() {
                "get" => self.verb = if query.flag("watch") { "watch" } else { "list" }.to_owned(),
                "delete" => self.verb = "deletecollection".to_owned(),
                _ => {}
            }
        }
        if matches!(self.verb.as_str(), "list" | "watch") && self.name.is_empty() {
            let selector = FieldSelector::parse(query.get("fieldSelector")).unwrap_or_default();
            if let Some(name) = selector.required("metadata.name") {
                name.clone_into(&mut self.name);
            }
        }
    }
}

fn verb_of(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::GET | Method::HEAD => "get",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(method: Method, url: &str, expected: &str) {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let i = RequestInfo::parse(&method, path, &Query::parse(query));
        let fields = [&i.verb, &i.group, &i.version, &i.namespace, &i.resource, &i.name, &i.subresource, &i.rest];
        let text = fields.map(String::as_str).join("|");
        assert_eq!(format!("{}|{text}", i.is_resource), expected, "{url}");
    }

    #[test]
    fn parses_paths() {
        check(Method::GET, "/healthz", "false|get|||||||");
        check(Method::GET, "/apis/apps/v1", "false|get|||||||");
        check(Method::GET, "/api/v1/namespaces", "true|list||v1||namespaces|||");
        check(Method::GET, "/api/v1/namespaces/a", "true|get||v1|a|namespaces|a||");
        check(Method::PUT, "/api/v1/namespaces/a/finalize", "true|update||v1|a|namespaces|a|finalize|");
        check(Method::GET, "/api/v1/namespaces/a/pods?watch=true", "true|watch||v1|a|pods|||");
        check(
            Method::DELETE,
            "/apis/apps/v1/namespaces/a/deployments",
            "true|deletecollection|apps|v1|a|deployments|||",
        );
        check(Method::GET, "/api/v1/namespaces/a/pods/p/proxy/x/y/", "true|get||v1|a|pods|p|proxy|x/y/");
        check(Method::GET, "/api/v1/pods?fieldSelector=metadata.name%3Dx", "true|list||v1||pods|x||");
        check(Method::GET, "/api/v1/watch/pods", "true|watch||v1||pods|||");
        check(Method::GET, "/api/v1/watch/namespaces/a/pods/p", "true|watch||v1|a|pods|p||");
        check(Method::DELETE, "/api/v1/pods?fieldSelector=metadata.name%3Dx", "true|deletecollection||v1||pods|||");
        check(Method::GET, "/api/v1/proxy/namespaces/a/pods/p/x", "true|proxy||v1|a|pods|p||");
    }

    #[test]
    fn detects_long_running_requests() {
        let is_long_running = |path: &str| RequestInfo::parse(&Method::GET, path, &Query::default()).is_long_running();
        assert!(is_long_running("/api/v1/watch/pods") && is_long_running("/api/v1/namespaces/a/pods/b/log"));
        assert!(!is_long_running("/api/v1/pods") && !is_long_running("/api/v1/namespaces/a/pods/log"));
    }

    /// Permission on the non-resource URL `/apis/*` must not give access to resources.
    #[test]
    fn escaped_slashes_separate_segments() {
        check(Method::GET, "/apis/acme.io%2Fv1%2Fthings", "true|list|acme.io|v1||things|||");
        check(Method::GET, "/apis%2facme.io/v1/namespaces/a%2Fthings/b", "true|get|acme.io|v1|a|things|b||");
        check(Method::GET, "/apis/acme.io/v1/namespaces//things", "true|list|acme.io|v1||things|||");
        check(Method::GET, "/apis/acme.io/v1//things", "true|get|acme.io|v1|||things||");
    }
}
