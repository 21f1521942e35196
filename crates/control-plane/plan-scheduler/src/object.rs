//! The kinds of API objects that the scheduler reads.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_json::Value;
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};

/// A group of kinds that is only watched once a pod needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Services and pod controllers, whose selectors define default spreading.
    Workloads,
    /// PVCs, PVs, StorageClasses and the CSI kinds.
    Storage,
    /// ResourceClaims, ResourceSlices, DeviceClasses and DeviceTaintRules.
    Devices,
}

impl Source {
    /// Every source.
    pub const ALL: [Self; 3] = [Self::Workloads, Self::Storage, Self::Devices];
}

macro_rules! api_objects {
    ($($kind:ident),*) => {
        /// An object of a kind that affects scheduling.
        #[derive(Debug, Clone)]
        pub enum ApiObject {
            $(#[doc = concat!("An object of kind `", stringify!($kind), "`.")] $kind(Arc<$kind>)),*
        }

        $(impl From<Arc<$kind>> for ApiObject {
            fn from(object: Arc<$kind>) -> Self {
                Self::$kind(object)
            }
        })*

        impl ApiObject {
            /// Returns the kind, namespace and name, for the log.
            #[must_use]
            pub fn title(&self) -> String {
                match self {
                    $(Self::$kind(object) => format!("{} {}/{}", stringify!($kind), object.namespace(), object.name())),*
                }
            }

            /// The API version and plural name of each kind.
            pub const RESOURCES: &[(&str, &str)] =
                &[$((<$kind as Object>::API_VERSION, <$kind as Object>::PLURAL)),*];

            /// Decodes an object by its `apiVersion` and `kind`. Returns `None` for kinds that the scheduler ignores.
            pub fn from_value(value: &Value) -> coracle_json::Result<Option<Self>> {
                let found = (value["apiVersion"].as_str(), value["kind"].as_str());
                $(if found == (Some(<$kind as Object>::API_VERSION), Some(<$kind as Object>::KIND)) {
                    return Ok(Some(Self::$kind(Arc::new(<$kind as Object>::from_value(value)?))));
                })*
                Ok(None)
            }
        }
    };
}

api_objects!(
    Namespace,
    Node,
    Pod,
    PodDisruptionBudget,
    Service,
    ReplicationController,
    ReplicaSet,
    StatefulSet,
    PersistentVolume,
    PersistentVolumeClaim,
    StorageClass,
    CSIDriver,
    CSINode,
    CSIStorageCapacity,
    VolumeAttachment,
    ResourceClaim,
    ResourceSlice,
    DeviceClass,
    DeviceTaintRule
);
