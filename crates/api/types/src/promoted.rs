//! The stable kinds that are newer than [`k8s_openapi`]'s version. Their parts are those of the beta versions.

use k8s_openapi::api::{certificates, resource, storagemigration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope, Resource};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Serialize, Serializer};

macro_rules! promoted {
    ($(#[$doc:meta] $kind:ident, $group:literal, $plural:literal, $scope:ty, $spec:ty $(, $status:ident: $status_type:ty)?;)+) => {$(
        #[$doc]
        #[derive(Debug, Clone, Default, PartialEq, Deserialize)]
        #[serde(default)]
        pub struct $kind {
            /// The standard metadata.
            pub metadata: ObjectMeta,
            /// What is requested.
            pub spec: $spec,
            $(
                /// What has been done.
                pub $status: Option<$status_type>,
            )?
        }

        impl Resource for $kind {
            const API_VERSION: &'static str = concat!($group, "/v1");
            const GROUP: &'static str = $group;
            const KIND: &'static str = stringify!($kind);
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = $scope;
        }

        impl Serialize for $kind {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut map = serializer.serialize_map(None)?;
                map.serialize_entry("apiVersion", Self::API_VERSION)?;
                map.serialize_entry("kind", Self::KIND)?;
                map.serialize_entry("metadata", &self.metadata)?;
                map.serialize_entry("spec", &self.spec)?;
                $(if let Some(status) = &self.$status {
                    map.serialize_entry("status", status)?;
                })?
                map.end()
            }
        }
    )+};
}

promoted! {
    /// Trust anchors that pods can mount.
    ClusterTrustBundle, "certificates.k8s.io", "clustertrustbundles", ClusterResourceScope,
        certificates::v1beta1::ClusterTrustBundleSpec;
    /// A node's request for a certificate of one of its pods.
    PodCertificateRequest, "certificates.k8s.io", "podcertificaterequests", NamespaceResourceScope,
        certificates::v1beta1::PodCertificateRequestSpec, status: certificates::v1beta1::PodCertificateRequestStatus;
    /// A taint for all devices that a selector matches.
    DeviceTaintRule, "resource.k8s.io", "devicetaintrules", ClusterResourceScope,
        resource::v1beta2::DeviceTaintRuleSpec, status: resource::v1beta2::DeviceTaintRuleStatus;
    /// A request to write all objects of a resource again.
    StorageVersionMigration, "storagemigration.k8s.io", "storageversionmigrations", ClusterResourceScope,
        storagemigration::v1beta1::StorageVersionMigrationSpec,
        status: storagemigration::v1beta1::StorageVersionMigrationStatus;
}
