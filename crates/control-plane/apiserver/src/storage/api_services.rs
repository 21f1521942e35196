//! The routing table built from APIService objects.

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine;
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_store::Store;

use super::all_objects;
use crate::outgoing::{Destination, Identity, Location, Trust};

pub(crate) const API_SERVICES: &str = "apiregistration.k8s.io/apiservices";
const PORT: u16 = 443;
/// Label that says when an APIService is reconciled: `onstart` or `true` (continuously).
pub(crate) const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// One APIService.
#[derive(Debug)]
pub(crate) struct ApiService {
    pub name: String,
    pub group: String,
    pub version: String,
    pub group_priority: i64,
    pub version_priority: i64,
    pub available: bool,
    pub uid: String,
    /// Whether it was registered for a CRD group and is deleted with it.
    pub is_for_crd: bool,
    /// `None` if it is served locally.
    pub destination: Option<Destination>,
}

/// All APIServices, with an index of the aggregated ones.
#[derive(Debug, Default)]
pub(crate) struct Services {
    all: Vec<Arc<ApiService>>,
    remote: HashMap<(String, String), Arc<ApiService>>,
}

impl Services {
    /// Returns the aggregated APIService that serves `path`, if any.
    pub(crate) fn route(&self, path: &str) -> Option<Arc<ApiService>> {
        if self.is_all_local() {
            return None;
        }
        let document = path.strip_prefix("/openapi/v3");
        let mut parts = document.unwrap_or(path).split('/').skip(1);
        let (group, version) = match parts.next()? {
            "apis" => (parts.next()?, parts.next()?),
            "api" => ("", parts.next()?),
            _ => return None,
        };
        // Any user may read OpenAPI documents, so a suffix such as `/../..` could reach protected paths.
        if document.is_some() && parts.next().is_some() {
            return None;
        }
        self.remote(group, version)
    }

    pub(crate) fn read(store: &dyn Store) -> Self {
        let all: Vec<Arc<ApiService>> =
            all_objects(store, API_SERVICES).iter().map(|item| Arc::new(ApiService::read(item))).collect();
        let remote = all.iter().filter(|item| item.destination.is_some());
        let remote = remote.map(|item| ((item.group.clone(), item.version.clone()), Arc::clone(item))).collect();
        Self { all, remote }
    }

    pub(crate) fn all(&self) -> &[Arc<ApiService>] {
        &self.all
    }

    pub(crate) fn is_all_local(&self) -> bool {
        self.remote.is_empty()
    }

    pub(crate) fn remote(&self, group: &str, version: &str) -> Option<Arc<ApiService>> {
        if self.remote.is_empty() {
            return None;
        }
        self.remote.get(&(group.to_owned(), version.to_owned())).cloned()
    }
}

impl ApiService {
    pub(crate) fn read(object: &Value) -> Self {
        let spec = &object["spec"];
        let text = |field: &str| spec.str_at(&[field]).to_owned();
        let number = |field: &str| spec.get(field).and_then(Value::as_i64).unwrap_or_default();
        let conditions = object.at(&["status", "conditions"]).and_then(Value::as_array).into_iter().flatten();
        let mut available = conditions.filter(|item| item.str_at(&["type"]) == "Available");
        Self {
            name: object.name().to_owned(),
            group: text("group"),
            version: text("version"),
            group_priority: number("groupPriorityMinimum"),
            version_priority: number("versionPriority"),
            uid: object.uid().to_owned(),
            is_for_crd: object.labels().and_then(|labels| labels.get(MANAGED)).is_some_and(|managed| managed == "true"),
            available: available.any(|item| item.str_at(&["status"]) == "True"),
            destination: spec
                .get("service")
                .filter(|service| service.is_object())
                .map(|service| destination(spec, service)),
        }
    }

    /// Returns the URL prefix, such as `/apis/wardle.example.com/v1alpha1`.
    pub(crate) fn path(&self) -> String {
        if self.group.is_empty() {
            format!("/api/{}", self.version)
        } else {
            format!("/apis/{}/{}", self.group, self.version)
        }
    }
}

fn destination(spec: &Value, service: &Value) -> Destination {
    let namespace = service.str_at(&["namespace"]);
    let name = service.str_at(&["name"]);
    let port = service.get("port").and_then(Value::as_u64).and_then(|port| u16::try_from(port).ok());
    let bundle = base64::engine::general_purpose::STANDARD.decode(spec.str_at(&["caBundle"])).unwrap_or_default();
    let trust = match spec.get("insecureSkipTLSVerify") {
        Some(Value::Bool(true)) => Trust::Insecure,
        _ if bundle.is_empty() => Trust::System,
        _ => Trust::Bundle(bundle),
    };
    Destination {
        location: Location::Service {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            port: port.unwrap_or(PORT),
        },
        server_name: format!("{name}.{namespace}.svc"),
        trust,
        identity: Identity::FrontProxy,
    }
}
