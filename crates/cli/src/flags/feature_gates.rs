//! `--feature-gates`: the features that Kubernetes 1.36 enables by default are enabled, if Coracle has them. The flag
//! accepts only values that describe this.
//! Source: `pkg/features/kube_features.go` and the feature gates of `k8s.io/apiserver`, `client-go` and
//! `component-base`.

/// Enabled features. Some name a way in which upstream implements a behavior that Coracle has too.
const ON: &str = "\
    APIResponseCompression APIServerIdentity AggregatedDiscoveryRemoveBetaType AllowParsingUserUIDFromCertAuth \
    AllowServiceExternalIPs AnonymousAuthConfigurableEndpoints AnyVolumeDataSource AtomicFIFO \
    AuthorizeNodeWithSelectors AuthorizePodWebsocketUpgradeCreatePermission AuthorizeWithSelectors BtreeWatchCache \
    CPUManagerPolicyOptions CRDValidationRatcheting CSIServiceAccountTokenSecrets \
    ClearingNominatedNodeNameAfterBinding ComponentFlagz ComponentStatusz ConsistentListFromCache \
    ConstrainedImpersonation ContainerRestartRules CustomResourceFieldSelectors DRAAdminAccess DRAConsumableCapacity \
    DRADeviceBindingConditions DRADeviceTaints DRAExtendedResource DRAPartitionableDevices DRAPrioritizedList \
    DRAResourceClaimDeviceStatus DRAResourceClaimGranularStatusAuthorization DRASchedulerFilterTimeout \
    DeclarativeValidation DeclarativeValidationBeta DeploymentReplicaSetTerminatingReplicas \
    DisableAllocatorDualWrite DisableNodeKubeProxyVersion DynamicResourceAllocation EnvFiles ExecProbeTimeout \
    ExtendWebSocketsToKubelet GracefulNodeShutdown GracefulNodeShutdownBasedOnPodPriority HPAConfigurableTolerance \
    HostnameOverride ImageMaximumGCAge ImageVolume InOrderInformers InOrderInformersBatchProcess \
    InPlacePodLevelResourcesVerticalScaling InPlacePodVerticalScaling InPlacePodVerticalScalingInitContainers \
    InformerResourceVersion JobBackoffLimitPerIndex JobManagedBy JobPodReplacementPolicy JobSuccessPolicy \
    KubeletCgroupDriverFromCRI KubeletEnsureSecretPulledImages KubeletFineGrainedAuthz \
    KubeletPodResourcesDynamicResources KubeletPodResourcesGet KubeletPodResourcesListUseActivePods \
    KubeletServiceAccountTokenForCredentialProviders ListFromCacheSnapshot LogarithmicScaleDown \
    MatchLabelKeysInPodAffinity MatchLabelKeysInPodTopologySpread MatchLabelKeysInPodTopologySpreadSelectorMerge \
    MultiCIDRServiceAllocator MutableCSINodeAllocatableCount MutablePodResourcesForSuspendedJobs \
    MutableSchedulingDirectivesForSuspendedJobs MutatingAdmissionPolicy NFTablesProxyMode NodeDeclaredFeatures \
    NodeInclusionPolicyInPodTopologySpread NominatedNodeNameForExpectation OpenAPIEnums OpportunisticBatching \
    OrderedNamespaceDeletion PLEGOnDemandRelist PodDeletionCost PodLevelResources PodLifecycleSleepAction \
    PodLifecycleSleepActionAllowZero PodObservedGenerationTracking PodReadyToStartContainersCondition \
    PodSchedulingReadiness PodTopologyLabelsAdmission PortForwardWebsockets PreferSameTrafficDistribution \
    PreventStaticPodAPIReferences ProcMountType RecoverVolumeExpansionFailure RecursiveReadOnlyMounts \
    RelaxedDNSSearchValidation RelaxedEnvironmentVariableValidation RelaxedServiceNameValidation \
    ReloadKubeletServerCertificateFile RemoteRequestHeaderUID ResilientWatchCacheInitialization ResourceHealthStatus \
    ResourceHealthStatusMessage RestartAllContainersOnContainerExits RetryGenerateName \
    RotateKubeletServerCertificate SchedulerAsyncPreemption SchedulerPopFromBackoffQ SchedulerQueueingHints \
    SeparateCacheWatchRPC SeparateTaintEvictionController ServiceAccountNodeAudienceRestriction \
    ServiceAccountTokenJTI ServiceAccountTokenNodeBinding ServiceAccountTokenNodeBindingValidation \
    ServiceAccountTokenPodNodeInfo ServiceCIDRStatusFieldWiping SidecarContainers SizeBasedListCostEstimate \
    StaleControllerConsistencyDaemonSet StaleControllerConsistencyJob StaleControllerConsistencyReplicaSet \
    StaleControllerConsistencyStatefulSet StatefulSetSemanticRevisionComparison StorageNamespaceIndex \
    StorageVersionHash StreamingCollectionEncodingToJSON StreamingCollectionEncodingToProtobuf \
    StrictIPCIDRValidation StructuredAuthenticationConfiguration SupplementalGroupsPolicy \
    TokenRequestServiceAccountUIDValidation TranslateStreamCloseWebsocketRequests UnauthenticatedHTTP2DOSMitigation \
    UnlockWhileProcessingFIFO UserNamespacesSupport VolumeAttributesClass WatchCacheInitializationPostStartHook \
    WatchList";

/// Features that upstream enables and Coracle does not have.
const ABSENT: &str = "\
    CPUManagerPolicyBetaOptions CRDObservedGenerationTracking ClientsAllowCARotation ClientsAllowTLSCacheGC \
    ContainerCheckpoint ContextualLogging DetectCacheInconsistency DisableCPUQuotaWithExclusiveCPUs \
    KubeletSeparateDiskGC KubeletTracing LoggingBetaOptions NodeLogQuery ReloadKubeletClientCAFile \
    SELinuxChangePolicy SELinuxMountReadWriteOncePod TopologyManagerPolicyBetaOptions TopologyManagerPolicyOptions \
    WatchListClient WinDSR WinOverlay WindowsGracefulNodeShutdown";

/// Features that only a setting of their own turns on, or that only add figures, so both values are accepted.
const OPT_IN: &str = "\
    APIServerTracing CustomCPUCFSQuotaPeriod ExternalServiceAccountTokenSigner KubeletCrashLoopBackOffMax KubeletPSI \
    NodeSwap StructuredAuthenticationConfigurationEgressSelector StructuredAuthenticationConfigurationJWKSMetrics \
    SystemdWatchdog UnknownVersionInteroperabilityProxy";

/// Disabled features.
const OFF: &str = "\
    APIServingWithRoutine AllowDNSOnlyNodeCSR AllowInsecureKubeletCertificateSigningRequests \
    AllowOverwriteTerminationGracePeriodSeconds AllowUnsafeMalformedObjectDeletion CBORServingAndStorage \
    CPUManagerPolicyAlphaOptions CRIListStreaming CSIVolumeHealth ChangeContainerStatusOnKubeletRestart \
    ClientsAllowCBOR ClientsPreferCBOR CloudControllerManagerWatchBasedRoutesReconciliation \
    CloudControllerManagerWebhook ClusterTrustBundle ClusterTrustBundleProjection ConcurrentWatchObjectDecode \
    ContainerStopSignals CoordinatedLeaderElection CrossNamespaceVolumeDataSource DRADeviceTaintRules \
    DRAListTypeAttributes DRANodeAllocatableResources DRAResourcePoolStatus DRAWorkloadResourceClaims \
    DeclarativeValidationTakeover EventedPLEG GangScheduling GenericWorkload GitRepoVolumeDriver HPAScaleToZero \
    ImageVolumeWithDigest InPlacePodVerticalScalingExclusiveCPUs InPlacePodVerticalScalingExclusiveMemory KMSv1 \
    KubeletInUserNamespace KubeletRegistrationGetOnExistsOnly LocalStorageCapacityIsolationFSQuotaMonitoring \
    LoggingAlphaOptions ManifestBasedAdmissionControlConfig MaxUnavailableStatefulSet MemoryQoS \
    MutablePVNodeAffinity NativeHistograms PersistentVolumeClaimUnusedSinceTime PodAndContainerStatsFromCRI \
    PodCertificateRequest PodLevelResourceManagers PodLogsQuerySplitStreams PodsAPI QOSReserved \
    ReduceDefaultCrashLoopBackOffDecay RuntimeClassInImageCriApi SELinuxMount SchedulerAsyncAPICalls \
    ShardedListAndWatch StorageCapacityScoring StorageVersionAPI StorageVersionMigrator \
    TaintTolerationComparisonOperators TopologyAwareWorkloadScheduling TopologyManagerPolicyAlphaOptions \
    UserNamespacesHostNetworkSupport VolumeLimitScaling WindowsCPUAndMemoryAffinity WindowsHostNetwork \
    WorkloadAwarePreemption WorkloadWithJob AllAlpha AllBeta";

/// Validates a flag value such as `Name=true,Other=false`.
pub fn check(text: &str) -> Result<(), String> {
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let Some((name, value)) = entry.split_once('=') else {
            return Err(format!("--feature-gates: missing bool value for {entry}"));
        };
        let requested = match value.trim() {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => true,
            "0" | "f" | "F" | "false" | "FALSE" | "False" => false,
            other => return Err(format!("--feature-gates: invalid value of {name}={other}, use true or false")),
        };
        let has = |list: &str| list.split_whitespace().any(|own| own == name.trim());
        if has(OPT_IN) {
            continue;
        }
        let is_on = has(ON);
        if requested && has(ABSENT) {
            return Err(format!("--feature-gates {name}={value} is not supported: Coracle does not have this feature"));
        }
        if !is_on && !has(OFF) && !has(ABSENT) {
            return Err(format!("--feature-gates: unrecognized feature gate: {name}"));
        }
        if is_on != requested {
            return Err(format!(
                "--feature-gates {name}={value} is not supported: the gate is fixed at its 1.36 default, {is_on}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_features_can_only_be_disabled() {
        for name in ABSENT.split_whitespace() {
            assert_eq!(check(&format!("{name}=false")), Ok(()));
            assert!(check(&format!("{name}=true")).is_err_and(|error| error.contains("does not have")), "{name}");
        }
    }

    #[test]
    fn defaults_may_be_said() {
        assert_eq!(check("InPlacePodVerticalScaling=true, GangScheduling=false,AllAlpha=false"), Ok(()));
        assert_eq!(
            check("GangScheduling=true"),
            Err("--feature-gates GangScheduling=true is not supported: the gate is fixed at its 1.36 default, false"
                .to_owned())
        );
        assert_eq!(check("Nothing=true"), Err("--feature-gates: unrecognized feature gate: Nothing".to_owned()));
        assert_eq!(check("AllBeta"), Err("--feature-gates: missing bool value for AllBeta".to_owned()));
    }
}
