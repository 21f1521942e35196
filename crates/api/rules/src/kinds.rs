//! The table of strategies, one row per built-in kind. Fields that a row omits come from [`BASE`].

use coracle_api_meta::Value;

use crate::convert::preserve_hpa_status;
use crate::cursor::{Cursor, Errors};
use crate::defaults::{apps, batch, core, other, pod};
use crate::fields;
use crate::meta::NameRule::{Any, Label, LongName, PathSegment, Subdomain};
use crate::strategy::{Generation, KindStrategy, Revalidate, Status, StatusMeta};
use crate::{prepare, validate};

fn no_op(_: &mut Value) {}
fn no_op_update(_: &mut Value, _: &Value) {}
fn no_validation(_: &Cursor<'_>, _: &mut Errors) {}
fn no_update_validation(_: &Cursor<'_>, _: &Cursor<'_>, _: &mut Errors) {}
fn no_warnings(_: &Value, _: Option<&Value>) -> Vec<String> {
    Vec::new()
}

const BASE: KindStrategy = KindStrategy {
    group: "",
    version: "",
    kind: "",
    namespaced: Some(true),
    names: Subdomain,
    default: no_op,
    status: Status::None,
    status_meta: StatusMeta::Writable,
    generation: Generation::None,
    create: no_op,
    update: no_op_update,
    status_update: no_op_update,
    validate: no_validation,
    revalidate: Revalidate::First,
    validate_update: no_update_validation,
    validate_status: no_update_validation,
    warnings: no_warnings,
    create_on_update: false,
    unconditional_update: true,
    orphans_dependents: false,
    fields: &[],
};

const CLUSTER: KindStrategy = KindStrategy { namespaced: Some(false), ..BASE };
const APPS: KindStrategy = KindStrategy { group: "apps", ..BASE };
const RBAC: KindStrategy =
    KindStrategy { group: "rbac.authorization.k8s.io", names: PathSegment, create_on_update: true, ..BASE };
const ADMISSION: KindStrategy = KindStrategy {
    group: "admissionregistration.k8s.io",
    generation: Generation::OnChange("spec"),
    unconditional_update: false,
    warnings: validate::warnings::admission,
    ..CLUSTER
};
const STORAGE: KindStrategy = KindStrategy { group: "storage.k8s.io", ..CLUSTER };
const RESOURCE: KindStrategy = KindStrategy { group: "resource.k8s.io", ..BASE };
const NETWORKING: KindStrategy = KindStrategy { group: "networking.k8s.io", ..BASE };

/// The strategy for custom resources and any other kind without a row, such as those of aggregated API servers.
pub(crate) static CUSTOM: KindStrategy = KindStrategy {
    namespaced: None,
    status: Status::Subresource,
    status_meta: StatusMeta::ReadOnly,
    generation: Generation::AllButMeta,
    unconditional_update: false,
    ..BASE
};

pub(crate) static KINDS: &[KindStrategy] = &[
    // Core.
    KindStrategy {
        kind: "Pod",
        default: pod::pod,
        status: Status::Subresource,
        status_meta: StatusMeta::Pod,
        generation: Generation::OnChange("spec"),
        create: prepare::pod::create,
        status_update: prepare::pod::status_update,
        validate: validate::pod::create,
        revalidate: Revalidate::Never,
        validate_update: validate::pod::update::update,
        validate_status: validate::pod::update::status,
        warnings: validate::pod::warnings::pod,
        fields: fields::POD,
        ..BASE
    },
    KindStrategy {
        kind: "PodTemplate",
        default: core::pod_template,
        generation: Generation::OnChange("template"),
        validate: validate::workloads::pod_template,
        warnings: validate::pod::warnings::pod_template,
        ..BASE
    },
    KindStrategy {
        kind: "Namespace",
        names: Label,
        default: core::namespace,
        status: Status::Subresource,
        create: prepare::namespace_create,
        update: prepare::namespace_update,
        validate: validate::core::namespace,
        validate_status: validate::core::namespace_status,
        fields: fields::NAMESPACE,
        ..CLUSTER
    },
    KindStrategy {
        kind: "Node",
        default: core::node,
        status: Status::AcceptedOnCreate,
        create: prepare::node_create,
        update: prepare::node_update,
        status_update: prepare::node_status,
        validate: validate::node::node,
        validate_update: validate::node::update,
        validate_status: validate::node::status,
        fields: fields::NODE,
        warnings: validate::warnings::node,
        ..CLUSTER
    },
    KindStrategy {
        kind: "Service",
        names: Label,
        default: core::service,
        status: Status::Subresource,
        create: prepare::service::create,
        update: prepare::service::update,
        validate: validate::service::service,
        revalidate: Revalidate::Never,
        validate_update: validate::service::update,
        validate_status: validate::service::status,
        create_on_update: true,
        fields: fields::SERVICE,
        warnings: validate::warnings::service,
        ..BASE
    },
    KindStrategy {
        kind: "ConfigMap",
        validate: validate::core::config_map,
        revalidate: Revalidate::Last,
        validate_update: validate::core::config_map_update,
        ..BASE
    },
    KindStrategy {
        kind: "Secret",
        default: core::secret,
        update: prepare::secret_update,
        validate: validate::core::secret,
        revalidate: Revalidate::Last,
        validate_update: validate::core::secret_update,
        fields: fields::SECRET,
        warnings: validate::warnings::secret,
        ..BASE
    },
    KindStrategy {
        kind: "ServiceAccount",
        create: prepare::service_account_create,
        update: prepare::service_account_update,
        warnings: validate::warnings::service_account,
        ..BASE
    },
    KindStrategy {
        kind: "Endpoints",
        default: core::endpoints,
        create_on_update: true,
        validate: validate::endpoints::endpoints,
        warnings: validate::warnings::endpoints,
        ..BASE
    },
    KindStrategy {
        kind: "Event",
        default: core::event,
        names: PathSegment,
        create_on_update: true,
        validate: validate::events::create,
        revalidate: Revalidate::Never,
        validate_update: validate::events::update,
        fields: fields::EVENT,
        ..BASE
    },
    KindStrategy {
        group: "events.k8s.io",
        kind: "Event",
        create_on_update: true,
        validate: validate::events::create_v1,
        revalidate: Revalidate::Never,
        validate_update: validate::events::update_v1,
        fields: fields::EVENT_V1,
        ..BASE
    },
    KindStrategy {
        kind: "ReplicationController",
        default: core::replication_controller,
        status: Status::Subresource,
        generation: Generation::OnChange("spec"),
        validate: validate::workloads::replication_controller,
        validate_status: validate::workloads::replica_status,
        fields: fields::REPLICAS,
        orphans_dependents: true,
        warnings: validate::pod::warnings::replication_controller,
        names: LongName,
        ..BASE
    },
    KindStrategy {
        kind: "PersistentVolume",
        default: core::persistent_volume,
        status: Status::Subresource,
        validate: validate::volumes::persistent_volume,
        validate_update: validate::volumes::persistent_volume_update,
        warnings: validate::warnings::persistent_volume,
        create: prepare::persistent_volume_create,
        status_update: prepare::persistent_volume_status,
        ..CLUSTER
    },
    KindStrategy {
        kind: "PersistentVolumeClaim",
        default: core::persistent_volume_claim,
        create: prepare::claim_create,
        update: prepare::claim_update,
        status: Status::Subresource,
        validate: validate::volumes::claim,
        validate_update: validate::volumes::claim_update,
        validate_status: validate::volumes::claim_status,
        warnings: validate::warnings::claim,
        ..BASE
    },
    KindStrategy {
        kind: "ResourceQuota",
        default: core::resource_quota,
        status: Status::Subresource,
        validate: validate::quota::quota,
        validate_update: validate::quota::quota_update,
        validate_status: validate::quota::quota_status,
        warnings: validate::warnings::resource_quota,
        ..BASE
    },
    KindStrategy {
        kind: "LimitRange",
        default: core::limit_range,
        create_on_update: true,
        validate: validate::quota::limit_range,
        create: prepare::limit_range_create,
        ..BASE
    },
    // Workloads.
    KindStrategy {
        kind: "Deployment",
        default: apps::deployment,
        status: Status::Subresource,
        status_meta: StatusMeta::ExceptLabels,
        generation: Generation::SpecAndAnnotations,
        validate: validate::workloads::deployment,
        validate_update: validate::workloads::selector_update,
        validate_status: validate::workloads::deployment_status,
        warnings: validate::pod::warnings::workload,
        ..APPS
    },
    KindStrategy {
        kind: "ReplicaSet",
        default: apps::replica_set,
        status: Status::Subresource,
        generation: Generation::OnChange("spec"),
        validate: validate::workloads::replica_set,
        validate_update: validate::workloads::selector_update,
        validate_status: validate::workloads::replica_status,
        warnings: validate::pod::warnings::workload,
        ..APPS
    },
    KindStrategy {
        kind: "DaemonSet",
        default: apps::daemon_set,
        status: Status::Subresource,
        generation: Generation::OnChange("spec"),
        create: prepare::daemon_set_create,
        update: prepare::daemon_set_update,
        status_update: prepare::daemon_set_status,
        validate: validate::workloads::daemon_set,
        revalidate: Revalidate::Last,
        validate_update: validate::workloads::selector_update,
        validate_status: validate::workloads::daemon_set_status,
        warnings: validate::pod::warnings::template_only,
        ..APPS
    },
    KindStrategy {
        kind: "StatefulSet",
        names: Label,
        default: apps::stateful_set,
        status: Status::Subresource,
        generation: Generation::OnChange("spec"),
        validate: validate::workloads::stateful_set,
        revalidate: Revalidate::Never,
        validate_update: validate::workloads::stateful_set_update,
        validate_status: validate::workloads::stateful_set_status,
        warnings: validate::pod::warnings::stateful_set,
        ..APPS
    },
    KindStrategy {
        kind: "ControllerRevision",
        validate: validate::workloads::controller_revision,
        validate_update: validate::workloads::controller_revision_update,
        ..APPS
    },
    KindStrategy {
        group: "batch",
        kind: "Job",
        default: batch::job,
        status: Status::Subresource,
        generation: Generation::OnChange("spec"),
        create: prepare::job_create,
        validate: validate::batch::job,
        revalidate: Revalidate::Never,
        validate_update: validate::batch::job_update,
        validate_status: validate::batch::job_status,
        orphans_dependents: true,
        fields: fields::JOB,
        warnings: validate::pod::warnings::job,
        ..BASE
    },
    KindStrategy {
        group: "batch",
        kind: "CronJob",
        default: batch::cron_job,
        status: Status::Subresource,
        generation: Generation::OnChange("spec"),
        validate: validate::batch::cron_job,
        validate_update: validate::batch::cron_job_update,
        warnings: validate::pod::warnings::cron_job,
        ..BASE
    },
    KindStrategy {
        group: "autoscaling",
        version: "v1",
        kind: "HorizontalPodAutoscaler",
        default: other::autoscaler_v1,
        status: Status::Subresource,
        create: |new| preserve_hpa_status(new, &Value::Null),
        update: preserve_hpa_status,
        validate: validate::autoscaling::autoscaler,
        validate_status: validate::autoscaling::autoscaler_status,
        ..BASE
    },
    KindStrategy {
        group: "autoscaling",
        kind: "HorizontalPodAutoscaler",
        default: other::autoscaler_v2,
        status: Status::Subresource,
        validate: validate::autoscaling::autoscaler,
        validate_status: validate::autoscaling::autoscaler_status,
        ..BASE
    },
    KindStrategy {
        group: "policy",
        kind: "PodDisruptionBudget",
        default: other::disruption_budget,
        status: Status::Subresource,
        generation: Generation::OnChange("spec"),
        unconditional_update: false,
        validate: validate::policy::disruption_budget,
        validate_status: validate::policy::disruption_budget_status,
        names: PathSegment,
        ..BASE
    },
    // RBAC and certificates.
    KindStrategy { kind: "Role", default: other::role, validate: validate::rbac::role, ..RBAC },
    KindStrategy {
        kind: "ClusterRole",
        namespaced: Some(false),
        default: other::role,
        validate: validate::rbac::cluster_role,
        ..RBAC
    },
    KindStrategy {
        kind: "RoleBinding",
        default: other::role_binding,
        validate: validate::rbac::role_binding,
        validate_update: validate::rbac::binding_update,
        ..RBAC
    },
    KindStrategy {
        kind: "ClusterRoleBinding",
        namespaced: Some(false),
        default: other::role_binding,
        validate: validate::rbac::cluster_role_binding,
        validate_update: validate::rbac::binding_update,
        ..RBAC
    },
    KindStrategy {
        group: "certificates.k8s.io",
        kind: "CertificateSigningRequest",
        names: Any,
        default: other::signing_request,
        status: Status::Subresource,
        create: prepare::signing_request_create,
        update: prepare::signing_request_update,
        status_update: prepare::signing_request_status,
        validate: validate::certificates::signing_request,
        validate_update: validate::certificates::signing_request_update,
        validate_status: validate::certificates::status_update,
        fields: fields::SIGNING_REQUEST,
        ..CLUSTER
    },
    KindStrategy {
        group: "certificates.k8s.io",
        kind: "ClusterTrustBundle",
        names: Any,
        validate: validate::trust::bundle,
        validate_update: validate::trust::bundle_update,
        unconditional_update: false,
        fields: fields::SIGNING_REQUEST,
        ..CLUSTER
    },
    KindStrategy {
        group: "certificates.k8s.io",
        kind: "PodCertificateRequest",
        default: other::pod_certificate_request,
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        validate: validate::trust::request,
        revalidate: Revalidate::Never,
        validate_update: validate::trust::request_update,
        validate_status: validate::trust::request_status,
        unconditional_update: false,
        fields: fields::POD_CERTIFICATE_REQUEST,
        ..BASE
    },
    KindStrategy {
        group: "storagemigration.k8s.io",
        kind: "StorageVersionMigration",
        default: |migration| crate::edit::default_struct(migration, "status"),
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        validate: validate::migration::migration,
        validate_update: validate::migration::update,
        validate_status: validate::migration::status,
        unconditional_update: false,
        ..CLUSTER
    },
    // Coordination and discovery.
    KindStrategy {
        group: "coordination.k8s.io",
        kind: "Lease",
        default: other::with_spec,
        create_on_update: true,
        unconditional_update: false,
        validate: validate::lease::lease,
        ..BASE
    },
    KindStrategy {
        group: "discovery.k8s.io",
        kind: "EndpointSlice",
        default: other::endpoint_slice,
        generation: Generation::AllAndLabels,
        validate: validate::endpoints::slice,
        revalidate: Revalidate::Never,
        validate_update: validate::endpoints::slice_update,
        warnings: validate::warnings::endpoint_slice,
        ..BASE
    },
    // Networking.
    KindStrategy {
        kind: "Ingress",
        default: other::ingress,
        status: Status::Subresource,
        generation: Generation::OnChange("spec"),
        validate: validate::networking::ingress_create,
        validate_update: validate::networking::ingress_update,
        validate_status: validate::networking::ingress_status,
        warnings: validate::warnings::ingress,
        ..NETWORKING
    },
    KindStrategy {
        kind: "IngressClass",
        namespaced: Some(false),
        default: other::ingress_class,
        generation: Generation::OnChange("spec"),
        validate: validate::networking::ingress_class,
        revalidate: Revalidate::Last,
        validate_update: validate::networking::ingress_class_update,
        ..NETWORKING
    },
    KindStrategy {
        kind: "NetworkPolicy",
        default: other::network_policy,
        generation: Generation::OnChange("spec"),
        validate: validate::networking::network_policy,
        validate_update: validate::networking::network_policy_update,
        warnings: validate::warnings::network_policy,
        ..NETWORKING
    },
    KindStrategy {
        kind: "IPAddress",
        names: Any,
        namespaced: Some(false),
        default: other::with_spec,
        validate: validate::networking::ip_address,
        validate_update: validate::networking::ip_address_update,
        ..NETWORKING
    },
    KindStrategy {
        kind: "ServiceCIDR",
        namespaced: Some(false),
        default: other::with_spec_and_status,
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        validate: validate::networking::service_cidr,
        revalidate: Revalidate::Never,
        validate_update: validate::networking::service_cidr_update,
        ..NETWORKING
    },
    // Storage.
    KindStrategy {
        kind: "StorageClass",
        default: other::storage_class,
        validate: validate::storage::storage_class,
        validate_update: validate::storage::storage_class_update,
        warnings: validate::warnings::storage_class,
        ..STORAGE
    },
    KindStrategy {
        kind: "VolumeAttachment",
        default: other::volume_attachment,
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        unconditional_update: false,
        validate: validate::storage::volume_attachment,
        revalidate: Revalidate::Never,
        validate_update: validate::storage::volume_attachment_update,
        validate_status: validate::storage::volume_attachment_status,
        ..STORAGE
    },
    KindStrategy {
        kind: "CSIDriver",
        default: other::csi_driver,
        unconditional_update: false,
        generation: Generation::OnChangeFromZero("spec"),
        validate: validate::storage::csi_driver,
        validate_update: validate::storage::csi_driver_update,
        warnings: validate::warnings::csi_driver,
        ..STORAGE
    },
    KindStrategy {
        kind: "CSINode",
        default: other::csi_node,
        unconditional_update: false,
        validate: validate::storage::csi_node,
        validate_update: validate::storage::csi_node_update,
        ..STORAGE
    },
    KindStrategy {
        kind: "CSIStorageCapacity",
        namespaced: Some(true),
        unconditional_update: false,
        validate: validate::storage::storage_capacity,
        validate_update: validate::storage::storage_capacity_update,
        warnings: validate::warnings::storage_capacity,
        ..STORAGE
    },
    KindStrategy {
        kind: "VolumeAttributesClass",
        validate: validate::storage::attributes_class,
        validate_update: validate::storage::attributes_class_update,
        ..STORAGE
    },
    // Scheduling and nodes.
    KindStrategy {
        group: "scheduling.k8s.io",
        kind: "PriorityClass",
        default: other::priority_class,
        generation: Generation::One,
        validate: validate::scheduling::priority_class,
        validate_update: validate::scheduling::priority_class_update,
        ..CLUSTER
    },
    KindStrategy {
        group: "node.k8s.io",
        kind: "RuntimeClass",
        create_on_update: true,
        unconditional_update: false,
        validate: validate::scheduling::runtime_class,
        validate_update: validate::scheduling::runtime_class_update,
        warnings: validate::warnings::runtime_class,
        ..CLUSTER
    },
    // Dynamic resource allocation.
    KindStrategy {
        kind: "DeviceClass",
        namespaced: Some(false),
        default: other::device_class,
        generation: Generation::OnChange("spec"),
        validate: validate::resource::device_class,
        names: LongName,
        ..RESOURCE
    },
    KindStrategy {
        kind: "ResourceClaim",
        default: other::resource_claim,
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        status_update: prepare::resource_claim_status,
        validate: validate::resource::claim,
        revalidate: Revalidate::Never,
        validate_status: validate::resource::claim_status,
        validate_update: validate::storage::spec_immutable,
        ..RESOURCE
    },
    KindStrategy {
        kind: "ResourceClaimTemplate",
        default: other::resource_claim_template,
        validate: validate::resource::claim_template,
        revalidate: Revalidate::Never,
        validate_update: validate::storage::spec_immutable,
        ..RESOURCE
    },
    KindStrategy {
        kind: "ResourceSlice",
        namespaced: Some(false),
        generation: Generation::OnChange("spec"),
        validate: validate::resource::slice,
        revalidate: Revalidate::Never,
        validate_update: validate::resource::slice_update,
        fields: fields::RESOURCE_SLICE,
        warnings: validate::warnings::resource_slice,
        create: prepare::resource_slice_create,
        ..RESOURCE
    },
    KindStrategy {
        kind: "DeviceTaintRule",
        namespaced: Some(false),
        default: |rule| crate::edit::default_struct(rule, "status"),
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        generation: Generation::OnChange("spec"),
        validate: validate::resource::taint_rule,
        validate_status: validate::resource::taint_rule_status,
        ..RESOURCE
    },
    // API extension, flow control and admission.
    KindStrategy {
        group: "apiextensions.k8s.io",
        kind: "CustomResourceDefinition",
        default: other::custom_resource_definition,
        status: Status::Subresource,
        status_meta: StatusMeta::Writable,
        generation: Generation::OnChange("spec"),
        create: prepare::crd_create,
        update: prepare::crd_update,
        unconditional_update: false,
        validate: validate::extensions::crd,
        revalidate: Revalidate::Never,
        validate_status: validate::extensions::crd_status,
        validate_update: validate::extensions::crd_update,
        ..CLUSTER
    },
    KindStrategy {
        group: "apiregistration.k8s.io",
        kind: "APIService",
        default: other::api_service,
        names: PathSegment,
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        unconditional_update: false,
        validate: validate::extensions::api_service,
        validate_status: validate::extensions::api_service_status,
        create: prepare::api_service_create,
        ..CLUSTER
    },
    KindStrategy {
        group: "flowcontrol.apiserver.k8s.io",
        kind: "FlowSchema",
        default: other::flow_schema,
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        generation: Generation::OnChange("spec"),
        validate: validate::flowcontrol::flow_schema,
        validate_status: validate::flowcontrol::status,
        ..CLUSTER
    },
    KindStrategy {
        group: "flowcontrol.apiserver.k8s.io",
        kind: "PriorityLevelConfiguration",
        default: other::priority_level,
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        generation: Generation::OnChange("spec"),
        validate: validate::flowcontrol::priority_level,
        validate_status: validate::flowcontrol::status,
        ..CLUSTER
    },
    KindStrategy {
        kind: "ValidatingWebhookConfiguration",
        default: other::validating_webhooks,
        generation: Generation::OnChange("webhooks"),
        validate: validate::admission::webhooks,
        revalidate: Revalidate::Never,
        validate_update: validate::admission::webhooks_update,
        ..ADMISSION
    },
    KindStrategy {
        kind: "MutatingWebhookConfiguration",
        default: other::mutating_webhooks,
        generation: Generation::OnChange("webhooks"),
        validate: validate::admission::webhooks,
        revalidate: Revalidate::Never,
        validate_update: validate::admission::webhooks_update,
        ..ADMISSION
    },
    KindStrategy {
        kind: "ValidatingAdmissionPolicy",
        default: other::validating_policy,
        status: Status::Subresource,
        status_meta: StatusMeta::ReadOnly,
        validate: validate::admission::validating_policy,
        validate_status: validate::admission::policy_status,
        ..ADMISSION
    },
    KindStrategy {
        kind: "ValidatingAdmissionPolicyBinding",
        default: other::admission_binding,
        validate: validate::admission::validating_binding,
        ..ADMISSION
    },
    KindStrategy {
        kind: "MutatingAdmissionPolicy",
        default: other::admission_policy,
        validate: validate::admission::mutating_policy,
        ..ADMISSION
    },
    KindStrategy {
        kind: "MutatingAdmissionPolicyBinding",
        default: other::admission_binding,
        validate: validate::admission::mutating_binding,
        ..ADMISSION
    },
];
