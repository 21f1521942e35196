//! The fields that each feature gate guards.
//! Source: `dropDisabledFields` of the kinds.

use coracle_api_meta::Gate;

/// What the paths of a row start from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Root {
    /// The pod spec of any kind that has one.
    PodSpec,
    /// The spec of a ResourceClaim, also in a template.
    ClaimSpec,
    /// An object of this kind.
    Kind(&'static str),
}

use Root::{ClaimSpec, Kind, PodSpec};

/// A path has segments with dots between them. A segment is `*` for all items or values, `CONTAINERS` or `STATUSES` for
/// the three lists of a pod, or field names with `|` between them.
///
/// A field that a version's schema lacks needs no row for that version: decoding has dropped it as unknown.
#[rustfmt::skip]
pub(super) const GATED: &[(Gate, Root, &[&str])] = &[
    (Gate::AtomicWriteVolumeUserFields, PodSpec, &[
        "volumes.*.secret|configMap|downwardAPI|projected.defaultUser",
        "volumes.*.secret|configMap|downwardAPI.items.*.user",
        "volumes.*.projected.sources.*.*.user",
        "volumes.*.projected.sources.*.*.items.*.user",
    ]),
    (Gate::ClusterTrustBundleProjection, PodSpec, &["volumes.*.projected.sources.*.clusterTrustBundle"]),
    (Gate::ContainerStopSignals, PodSpec, &["CONTAINERS.*.lifecycle.stopSignal"]),
    (Gate::ContainerRestartRules, PodSpec, &["CONTAINERS.*.restartPolicyRules", "containers|ephemeralContainers.*.restartPolicy"]),
    (Gate::EmptyDirVolumeMode, PodSpec, &["volumes.*.emptyDir.mode"]),
    (Gate::EnvFiles, PodSpec, &["CONTAINERS.*.env.*.valueFrom.fileKeyRef"]),
    (Gate::EvictionRequestAPI, PodSpec, &["evictionResponders"]),
    (Gate::GRPCContainerProbeTLS, PodSpec, &["CONTAINERS.*.livenessProbe|readinessProbe|startupProbe.grpc.mode"]),
    (Gate::GenericWorkload, PodSpec, &["schedulingGroup"]),
    (Gate::H2CContainerProbe, PodSpec, &[
        "CONTAINERS.*.livenessProbe|readinessProbe|startupProbe.httpGet.protocol",
        "CONTAINERS.*.lifecycle.postStart|preStop.httpGet.protocol",
    ]),
    (Gate::HostnameOverride, PodSpec, &["hostnameOverride"]),
    (Gate::ImageVolume, PodSpec, &["volumes.*.image"]),
    (Gate::PodCertificateRequest, PodSpec, &["volumes.*.projected.sources.*.podCertificate"]),
    (Gate::VolumeBindMountOptions, PodSpec, &["CONTAINERS.*.volumeMounts.*.bindMountOptions"]),

    (Gate::CSIVolumeHealth, Kind("Pod"), &["status.volumeHealth"]),
    (Gate::DRAExtendedResource, Kind("Pod"), &["status.extendedResourceClaimStatus"]),
    (Gate::DRANodeAllocatableResources, Kind("Pod"), &["status.nodeAllocatableResourceClaimStatuses"]),
    (Gate::ImageVolumeWithDigest, Kind("Pod"), &["status.STATUSES.*.volumeMounts.*.volumeStatus"]),
    (Gate::InPlacePodLevelResourcesVerticalScaling, Kind("Pod"), &["status.allocatedResources|resources"]),
    (Gate::ResourceHealthStatus, Kind("Pod"), &["status.STATUSES.*.allocatedResourcesStatus"]),

    (Gate::DRAConsumableCapacity, ClaimSpec, &[
        "devices.constraints.*.distinctAttribute",
        "devices.requests.*.capacity",
        "devices.requests.*.exactly.capacity",
        "devices.requests.*.firstAvailable.*.capacity",
    ]),
    (Gate::DRADerivedAttributes, ClaimSpec, &[
        "devices.requests.*.derivedAttributes",
        "devices.requests.*.exactly.derivedAttributes",
        "devices.requests.*.firstAvailable.*.derivedAttributes",
    ]),
    (Gate::DRADeviceTaints, ClaimSpec, &[
        "devices.requests.*.tolerations",
        "devices.requests.*.exactly.tolerations",
        "devices.requests.*.firstAvailable.*.tolerations",
    ]),
    (Gate::DRAConsumableCapacity, Kind("ResourceClaim"), &[
        "status.allocation.devices.results.*.shareID|consumedCapacity",
        "status.devices.*.shareID",
    ]),
    (Gate::DRADeviceBindingConditions, Kind("ResourceClaim"), &[
        "status.allocation.allocationTimestamp",
        "status.allocation.devices.results.*.bindingConditions|bindingFailureConditions",
    ]),
    (Gate::DRAOptionalNodeOperations, Kind("ResourceClaim"), &["status.allocation.devices.results.*.skipNodeOperations"]),

    (Gate::DRAConsumableCapacity, Kind("ResourceSlice"), &["spec.devices.*.allowMultipleAllocations", "spec.devices.*.capacity.*.requestPolicy"]),
    (Gate::DRADeviceBindingConditions, Kind("ResourceSlice"), &["spec.devices.*.bindingConditions|bindingFailureConditions|bindsToNode"]),
    (Gate::DRADeviceCompatibilityGroups, Kind("ResourceSlice"), &["spec.devices.*.consumesCounters.*.compatibilityGroups"]),
    (Gate::DRADeviceTaints, Kind("ResourceSlice"), &["spec.devices.*.taints"]),
    (Gate::DRAListTypeAttributes, Kind("ResourceSlice"), &["spec.devices.*.attributes.*.bools|ints|strings|versions"]),
    (Gate::DRANodeAllocatableResources, Kind("ResourceSlice"), &["spec.devices.*.nodeAllocatableResourceMappings|nodeAllocatableResources"]),
    (Gate::DRAOptionalNodeOperations, Kind("ResourceSlice"), &["spec.skipNodeOperations"]),
    (Gate::DRAPartitionableDevices, Kind("ResourceSlice"), &[
        "spec.sharedCounters|perDeviceNodeSelection",
        "spec.devices.*.consumesCounters|nodeName|nodeSelector|allNodes",
    ]),
    (Gate::DRAPartitionableDevicesType, Kind("ResourceSlice"), &["spec.partitionTypeAttribute"]),
    (Gate::DRAExtendedResource, Kind("DeviceClass"), &["spec.extendedResourceName"]),

    (Gate::CSIVolumeHealth, Kind("CSINode"), &["status"]),
    (Gate::CSIVolumeHealth, Kind("PersistentVolumeClaim"), &["status.healthStatus"]),
    (Gate::MutableCSINodeAllocatableCount, Kind("CSIDriver"), &["spec.nodeAllocatableUpdatePeriodSeconds"]),
    (Gate::MutableCSINodeAllocatableCount, Kind("VolumeAttachment"), &["status.attachError|detachError.errorCode"]),
    (Gate::VolumeLimitScaling, Kind("CSIDriver"), &["spec.preventPodSchedulingIfMissing"]),

    (Gate::CRDObservedGenerationTracking, Kind("CustomResourceDefinition"), &["status.observedGeneration", "status.conditions.*.observedGeneration"]),
    (Gate::CoordinatedLeaderElection, Kind("Lease"), &["spec.strategy"]),
    (Gate::CoordinatedLeaderElection, Kind("Lease"), &["spec.preferredHolder"]),
    (Gate::DeploymentReplicaSetTerminatingReplicas, Kind("Deployment"), &["status.terminatingReplicas"]),
    (Gate::DeploymentReplicaSetTerminatingReplicas, Kind("ReplicaSet"), &["status.terminatingReplicas"]),
    (Gate::HPAConfigurableTolerance, Kind("HorizontalPodAutoscaler"), &["spec.behavior.scaleUp|scaleDown.tolerance"]),
    (Gate::InPlacePodVerticalScalingSchedulerPreemption, Kind("Node"), &["spec.podPreemptionPolicy"]),
    (Gate::MaxUnavailableStatefulSet, Kind("StatefulSet"), &["spec.updateStrategy.rollingUpdate.maxUnavailable"]),
    (Gate::NodeDeclaredFeatures, Kind("Node"), &["status.declaredFeatures"]),
    (Gate::WorkloadWithJob, Kind("CronJob"), &["spec.jobTemplate.spec.scheduling"]),
    (Gate::WorkloadWithJob, Kind("Job"), &["spec.scheduling"]),
];

impl Root {
    /// Returns where this root is in objects of a kind, if they have it.
    pub(super) fn path_in(self, kind: &str) -> Option<&'static [&'static str]> {
        Some(match (self, kind) {
            (PodSpec, "Pod") | (ClaimSpec, "ResourceClaim") => &["spec"],
            (PodSpec, "PodTemplate") => &["template", "spec"],
            (PodSpec, "ReplicationController" | "ReplicaSet" | "Deployment" | "DaemonSet" | "StatefulSet" | "Job") => {
                &["spec", "template", "spec"]
            }
            (PodSpec, "CronJob") => &["spec", "jobTemplate", "spec", "template", "spec"],
            (ClaimSpec, "ResourceClaimTemplate") => &["spec", "spec"],
            (Kind(own), _) if own == kind => &[],
            _ => return None,
        })
    }
}
