//! Tells which requests are saved, and under which key.

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use http::{Method, Request, header};

/// The components that may act on an old state. The provisioner, which deletes volumes, is not among them.
const USER_AGENTS: [&str; 5] = ["kubelet", "kube-proxy", "coracle-dns", "coracle-network", "coracle-ingress"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The key is the path with the selectors.
    List(String),
    Watch(String),
    /// A PVC or a PV, by its path.
    Object(String),
    /// The key begins with the pod's UID and a space.
    Token(String),
    Other,
}

impl Kind {
    pub fn of(request: &Request<Bytes>) -> Self {
        if !request.headers().get(header::USER_AGENT).is_some_and(|sent| USER_AGENTS.iter().any(|agent| sent == agent))
        {
            return Self::Other;
        }
        let path = request.uri().path();
        let segments: Vec<&str> = path.split('/').skip(1).collect();
        let resource = match segments.as_slice() {
            ["api", _, "namespaces", _, rest @ ..] | ["apis", _, _, "namespaces", _, rest @ ..] => rest,
            ["api", _, rest @ ..] | ["apis", _, _, rest @ ..] => rest,
            _ => return Self::Other,
        };

        match (request.method(), resource) {
            (&Method::GET, [_]) => {
                let mut pairs = request.uri().query().unwrap_or_default().split('&');
                let is_selector =
                    |pair: &&str| pair.starts_with("labelSelector=") || pair.starts_with("fieldSelector=");
                let key = format!("{path}?{}", pairs.clone().filter(is_selector).collect::<Vec<_>>().join("&"));
                if pairs.any(|pair| pair == "watch=true") { Self::Watch(key) } else { Self::List(key) }
            }
            (&Method::GET, ["persistentvolumeclaims" | "persistentvolumes", _]) => Self::Object(path.to_owned()),
            (&Method::POST, ["serviceaccounts", _, "token"]) => {
                let Ok(body) = coracle_json::from_slice::<Value>(request.body()) else { return Self::Other };
                let spec = &body["spec"];
                let pod = spec.str_at(&["boundObjectRef", "uid"]);
                Self::Token(format!("{pod} {} {}", spec["audiences"], spec["expirationSeconds"]))
            }
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_and_its_watch_share_a_key() {
        let kind = |agent: &str, uri: &str| {
            Kind::of(&Request::get(uri).header(header::USER_AGENT, agent).body(Bytes::new()).expect("request"))
        };
        let key = "/api/v1/namespaces/a/secrets?fieldSelector=metadata.name%3Db";
        assert_eq!(kind("kubelet", &format!("{key}&limit=500")), Kind::List(key.to_owned()));
        assert_eq!(kind("kubelet", &format!("{key}&resourceVersion=3&watch=true")), Kind::Watch(key.to_owned()));
        assert_eq!(kind("kubelet", "/api/v1/namespaces"), Kind::List("/api/v1/namespaces?".to_owned()));
        assert_eq!(kind("kubelet", "/api/v1/nodes/a"), Kind::Other);
        assert_eq!(kind("local-path-provisioner", "/api/v1/nodes"), Kind::Other);
    }
}
