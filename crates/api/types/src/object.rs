//! Typed kinds with non-generic codecs.

use std::any::Any;
use std::sync::Arc;

use coracle_json::Value;
use coracle_json::value::RawValue;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The length of `2006-01-02T15:04:05Z`.
const TIME_BYTES_MIN: usize = 20;

/// A built-in kind that components use as a typed struct. The codecs are not generic, so they are compiled only once.
pub trait Object: Clone + std::fmt::Debug + PartialEq + Send + Sync + 'static {
    /// The API group; empty for the core group.
    const GROUP: &'static str;
    /// The version within the group.
    const VERSION: &'static str;
    /// `apps/v1` or `v1`.
    const API_VERSION: &'static str;
    /// The kind, such as `Pod`.
    const KIND: &'static str;
    /// The resource's name in paths, such as `pods`.
    const PLURAL: &'static str;
    /// Whether objects are in namespaces.
    const NAMESPACED: bool;

    /// Returns the object's metadata.
    fn metadata(&self) -> &ObjectMeta;
    /// Returns the object's metadata for changing.
    fn metadata_mut(&mut self) -> &mut ObjectMeta;
    /// Decodes JSON, in which `apiVersion` and `kind` may be absent. Fails if a field has the wrong type.
    fn from_slice(bytes: &[u8]) -> coracle_json::Result<Self>;
    /// Decodes JSON for a cache: without `managedFields`, and without spare capacity in lists and strings.
    fn decode_for_cache(bytes: &[u8]) -> coracle_json::Result<Arc<dyn AnyObject>>;
    /// Decodes a tree. Fails if a field has the wrong type.
    fn from_value(value: &coracle_json::Value) -> coracle_json::Result<Self>;
    /// Serializes the object, including `apiVersion` and `kind`.
    fn to_vec(&self) -> Vec<u8>;
    /// Converts the object to a tree, including `apiVersion` and `kind`.
    fn to_value(&self) -> coracle_json::Value;

    /// Returns the name; empty if there is none yet.
    fn name(&self) -> &str {
        self.metadata().name.as_deref().unwrap_or_default()
    }
    /// Returns the namespace; empty for cluster-scoped objects.
    fn namespace(&self) -> &str {
        self.metadata().namespace.as_deref().unwrap_or_default()
    }
    /// Returns the UID; empty before the object is stored.
    fn uid(&self) -> &str {
        self.metadata().uid.as_deref().unwrap_or_default()
    }
    /// Returns the resource version; empty before the object is stored.
    fn resource_version(&self) -> &str {
        self.metadata().resource_version.as_deref().unwrap_or_default()
    }
    /// Returns the value of a label.
    fn label(&self, key: &str) -> Option<&str> {
        self.metadata().labels.as_ref()?.get(key).map(String::as_str)
    }
    /// Returns the value of an annotation.
    fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata().annotations.as_ref()?.get(key).map(String::as_str)
    }
    /// Returns whether the object has a deletion timestamp.
    fn is_deleting(&self) -> bool {
        self.metadata().deletion_timestamp.is_some()
    }
}

/// An [`Object`] of any kind. Code that stores objects this way is compiled once instead of once per kind.
pub trait AnyObject: Any + Send + Sync {
    /// Returns the object's metadata.
    fn any_metadata(&self) -> &ObjectMeta;
}

impl dyn AnyObject {
    /// Returns the namespace and the name.
    pub fn key(&self) -> (&str, &str) {
        let ObjectMeta { namespace, name, .. } = self.any_metadata();
        (namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default())
    }

    /// Returns the UID; empty before the object is stored.
    pub fn uid(&self) -> &str {
        self.any_metadata().uid.as_deref().unwrap_or_default()
    }

    /// Returns the resource version; empty before the object is stored.
    pub fn resource_version(&self) -> &str {
        self.any_metadata().resource_version.as_deref().unwrap_or_default()
    }
}

/// A list response. Items may omit `apiVersion` and `kind`.
#[derive(Debug, Clone)]
pub struct ObjectList<K> {
    /// The version from which a watch continues this list.
    pub resource_version: String,
    /// The token for the next page; empty on the last page.
    pub continue_token: String,
    /// The objects, in the server's order.
    pub items: Vec<K>,
    /// Items that failed to decode as `K`.
    pub undecoded: Vec<UndecodedItem>,
}

/// The raw bytes of a list item that failed to decode, and the error.
#[derive(Debug, Clone)]
pub struct UndecodedItem {
    /// The item as JSON.
    pub bytes: Vec<u8>,
    /// The decoder's message.
    pub error: String,
}

/// A list response whose items are still JSON.
#[derive(Debug, Clone)]
pub struct EncodedList<'a> {
    /// The version from which a watch continues this list.
    pub resource_version: String,
    /// The token for the next page; empty on the last page.
    pub continue_token: String,
    /// The objects, in the server's order.
    pub items: Vec<&'a [u8]>,
}

#[derive(Deserialize)]
struct RawList<'a> {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(borrow, default)]
    items: Option<Vec<&'a RawValue>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ListMeta {
    resource_version: String,
    #[serde(rename = "continue")]
    continue_token: String,
}

impl<'a> EncodedList<'a> {
    /// Splits a list response into its items. Fails if it is not a JSON list.
    pub fn from_slice(bytes: &'a [u8]) -> coracle_json::Result<Self> {
        let RawList { metadata, items } = coracle_json::from_slice(bytes)?;
        let items = items.unwrap_or_default().into_iter().map(|item| item.get().as_bytes()).collect();
        Ok(Self { resource_version: metadata.resource_version, continue_token: metadata.continue_token, items })
    }
}

impl<K: Object> ObjectList<K> {
    /// Decodes a list response. Fails if it is not a JSON list, but not for an item that is not a `K`.
    pub fn from_slice(bytes: &[u8]) -> coracle_json::Result<Self> {
        let EncodedList { resource_version, continue_token, items } = EncodedList::from_slice(bytes)?;
        let mut list = Self { resource_version, continue_token, items: Vec::new(), undecoded: Vec::new() };
        for bytes in items {
            match K::from_slice(bytes) {
                Ok(object) => list.items.push(object),
                Err(error) => list.undecoded.push(UndecodedItem { bytes: bytes.to_vec(), error: error.to_string() }),
            }
        }
        Ok(list)
    }
}

macro_rules! objects {
    ($($path:path => $namespaced:literal;)*) => {$(
        impl AnyObject for $path {
            fn any_metadata(&self) -> &ObjectMeta {
                &self.metadata
            }
        }

        impl Object for $path {
            const GROUP: &'static str = <$path as k8s_openapi::Resource>::GROUP;
            const VERSION: &'static str = <$path as k8s_openapi::Resource>::VERSION;
            const API_VERSION: &'static str = <$path as k8s_openapi::Resource>::API_VERSION;
            const KIND: &'static str = <$path as k8s_openapi::Resource>::KIND;
            const PLURAL: &'static str = <$path as k8s_openapi::Resource>::URL_PATH_SEGMENT;
            const NAMESPACED: bool = $namespaced;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }
            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
            fn from_slice(bytes: &[u8]) -> coracle_json::Result<Self> {
                from_slice_lenient(bytes, Self::API_VERSION, Self::KIND)
            }
            fn decode_for_cache(bytes: &[u8]) -> coracle_json::Result<Arc<dyn AnyObject>> {
                let mut object = Self::from_slice(bytes)?;
                object.metadata.managed_fields = None;
                // A decoded list has room for at least four elements, and a Container takes kilobytes. A copy has none to spare.
                Ok(Arc::new(Self::clone(&object)))
            }
            fn from_value(value: &coracle_json::Value) -> coracle_json::Result<Self> {
                from_value_lenient(value)
            }
            fn to_vec(&self) -> Vec<u8> {
                coracle_json::to_vec(self).expect("objects have string keys only")
            }
            fn to_value(&self) -> coracle_json::Value {
                Value::read(&self.to_vec()).expect("the text was just written")
            }
        }
    )*};
}

/// Decodes an object that may omit `apiVersion` and `kind`, as list items do, or hold times that the types reject.
fn from_slice_lenient<T: DeserializeOwned>(bytes: &[u8], api_version: &str, kind: &str) -> coracle_json::Result<T> {
    coracle_json::from_slice(bytes)
        .or_else(|error| coracle_json::from_value(repaired(bytes, api_version, kind, error)?))
}

/// Parses an object that failed to decode, and sets its type and clamps its times. Returns `error` if neither applies.
fn repaired(bytes: &[u8], api_version: &str, kind: &str, error: coracle_json::Error) -> coracle_json::Result<Value> {
    let mut value = Value::read(bytes)?;
    let untyped =
        value.as_object_mut().filter(|fields| !(fields.contains_key("kind") && fields.contains_key("apiVersion")));
    let was_untyped = untyped.is_some();
    if let Some(fields) = untyped {
        fields.insert("apiVersion".to_owned(), api_version.into());
        fields.insert("kind".to_owned(), kind.into());
    }
    if clamp_timestamps(&mut value) || was_untyped { Ok(value) } else { Err(error) }
}

fn from_value_lenient<T: DeserializeOwned>(value: &Value) -> coracle_json::Result<T> {
    coracle_json::from_value(value).or_else(|error| {
        let mut value = value.clone();
        if clamp_timestamps(&mut value) { coracle_json::from_value(value) } else { Err(error) }
    })
}

/// Replaces timestamps that the types cannot represent with the nearest one that they can, and returns whether it
/// changed any. Any client can store such a time (the last second of year 9999), and one such object must not break a
/// whole list.
fn clamp_timestamps(value: &mut Value) -> bool {
    match value {
        Value::String(text) => {
            let is_time = text.len() >= TIME_BYTES_MIN
                && text.ends_with('Z')
                && text.contains('T')
                && text.bytes().all(|byte| byte.is_ascii_digit() || b"-:.TZ".contains(&byte));
            if !is_time || text.parse::<Timestamp>().is_ok() {
                return false;
            }
            let nearest = if text.starts_with('-') { "0001-01-01T00:00:00Z" } else { "9999-12-30T00:00:00Z" };
            nearest.clone_into(text);
            true
        }
        Value::Array(items) => items.iter_mut().map(clamp_timestamps).filter(|clamped| *clamped).count() > 0,
        Value::Object(fields) => {
            // Go serializes an unset time as null where the field is required, as in conditions.
            let unset = fields.get_mut("lastTransitionTime").filter(|time| time.is_null());
            let was_unset = unset.map(|time| *time = "0001-01-01T00:00:00Z".into()).is_some();
            fields.values_mut().map(clamp_timestamps).filter(|clamped| *clamped).count() > 0 || was_unset
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

objects! {
    k8s_openapi::api::apps::v1::ControllerRevision => true;
    k8s_openapi::api::apps::v1::DaemonSet => true;
    k8s_openapi::api::apps::v1::Deployment => true;
    k8s_openapi::api::apps::v1::ReplicaSet => true;
    k8s_openapi::api::apps::v1::StatefulSet => true;
    k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler => true;
    k8s_openapi::api::batch::v1::CronJob => true;
    k8s_openapi::api::batch::v1::Job => true;
    k8s_openapi::api::certificates::v1::CertificateSigningRequest => false;
    k8s_openapi::api::certificates::v1::ClusterTrustBundle => false;
    k8s_openapi::api::certificates::v1::PodCertificateRequest => true;
    k8s_openapi::api::coordination::v1::Lease => true;
    k8s_openapi::api::core::v1::ConfigMap => true;
    k8s_openapi::api::core::v1::Endpoints => true;
    k8s_openapi::api::core::v1::Event => true;
    k8s_openapi::api::core::v1::LimitRange => true;
    k8s_openapi::api::core::v1::Namespace => false;
    k8s_openapi::api::core::v1::Node => false;
    k8s_openapi::api::core::v1::PersistentVolume => false;
    k8s_openapi::api::core::v1::PersistentVolumeClaim => true;
    k8s_openapi::api::core::v1::Pod => true;
    k8s_openapi::api::core::v1::ReplicationController => true;
    k8s_openapi::api::core::v1::ResourceQuota => true;
    k8s_openapi::api::core::v1::Secret => true;
    k8s_openapi::api::core::v1::Service => true;
    k8s_openapi::api::core::v1::ServiceAccount => true;
    k8s_openapi::api::discovery::v1::EndpointSlice => true;
    k8s_openapi::api::networking::v1::Ingress => true;
    k8s_openapi::api::networking::v1::IngressClass => false;
    k8s_openapi::api::networking::v1::NetworkPolicy => true;
    k8s_openapi::api::networking::v1::ServiceCIDR => false;
    k8s_openapi::api::node::v1::RuntimeClass => false;
    k8s_openapi::api::policy::v1::PodDisruptionBudget => true;
    k8s_openapi::api::rbac::v1::ClusterRole => false;
    k8s_openapi::api::rbac::v1::ClusterRoleBinding => false;
    k8s_openapi::api::rbac::v1::Role => true;
    k8s_openapi::api::rbac::v1::RoleBinding => true;
    k8s_openapi::api::resource::v1::DeviceClass => false;
    k8s_openapi::api::resource::v1::DeviceTaintRule => false;
    k8s_openapi::api::resource::v1::ResourceClaim => true;
    k8s_openapi::api::resource::v1::ResourceClaimTemplate => true;
    k8s_openapi::api::resource::v1::ResourceSlice => false;
    k8s_openapi::api::scheduling::v1::PriorityClass => false;
    k8s_openapi::api::storage::v1::CSIDriver => false;
    k8s_openapi::api::storage::v1::CSINode => false;
    k8s_openapi::api::storage::v1::CSIStorageCapacity => true;
    k8s_openapi::api::storage::v1::StorageClass => false;
    k8s_openapi::api::storage::v1::VolumeAttachment => false;
    k8s_openapi::api::storage::v1::VolumeAttributesClass => false;
    k8s_openapi::api::storagemigration::v1::StorageVersionMigration => false;
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::{Pod, Service};

    #[test]
    fn decodes_list_items_without_kind() {
        let bytes = br#"{"kind":"PodList","apiVersion":"v1","metadata":{"resourceVersion":"7"},"items":[{"metadata":{"name":"a"}}]}"#;
        let list = ObjectList::<Pod>::from_slice(bytes).expect("list");
        assert_eq!((list.resource_version.as_str(), list.items[0].name()), ("7", "a"));
        assert!(Pod::from_slice(br#"{"kind":"Node","apiVersion":"v1","metadata":{}}"#).is_err());
        let bytes = br#"{"items":[{"metadata":{"name":"a"},"spec":7},{"metadata":{"name":"b"}}]}"#;
        let list = ObjectList::<Pod>::from_slice(bytes).expect("list");
        assert_eq!((list.undecoded.len(), list.items[0].name()), (1, "b"));
    }

    #[test]
    fn cached_objects_have_no_managed_fields_and_no_spare_capacity() {
        let bytes = br#"{"metadata":{"managedFields":[{"manager":"m"}]},"spec":{"containers":[{"name":"a"}]}}"#;
        let pod: Arc<dyn Any + Send + Sync> = Pod::decode_for_cache(bytes).expect("a pod");
        let pod = pod.downcast::<Pod>().expect("a pod");
        assert_eq!(pod.metadata.managed_fields, None);
        assert_eq!(pod.spec.as_ref().map(|spec| spec.containers.capacity()), Some(1));
    }

    #[test]
    fn clamps_out_of_range_timestamps() {
        for time in
            ["9999-12-31T23:59:59Z", "9999-12-31T23:59:59.000000Z", "10000-01-01T11:59:59Z", "-001-12-31T23:00:00Z"]
        {
            let entry =
                coracle_json::json!({ "manager": "m", "operation": "Update", "apiVersion": "v1", "time": time });
            let pod = coracle_json::json!({ "metadata": { "name": "a", "managedFields": [entry] } });
            let list = coracle_json::json!({ "items": [pod, { "metadata": { "name": "b" } }] }).to_string();
            let list = ObjectList::<Pod>::from_slice(list.as_bytes()).expect(time);
            assert_eq!(list.items.iter().map(Object::name).collect::<Vec<_>>(), ["a", "b"]);
            let round_tripped = Pod::from_slice(&list.items[0].to_vec()).expect(time);
            assert_eq!(round_tripped, Pod::from_value(&pod).expect(time));
        }
        let condition = coracle_json::json!({ "type": "a", "status": "True", "reason": "", "message": "", "lastTransitionTime": null });
        let service = coracle_json::json!({ "metadata": { "name": "a" }, "status": { "conditions": [condition] } });
        assert_eq!(Service::from_value(&service).expect("a Service").name(), "a");
        let mut other = coracle_json::json!({ "args": ["TZ", "9999-12-30T00:00:00Z", "TZ=EUROPE/MADRID, YZ", 7] });
        assert!(!clamp_timestamps(&mut other));
    }
}
