//! What the flags of kube-controller-manager tune.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{AutoscalerSettings, Choice, Controller, NodeSettings};

/// Which controllers run, and their periods and limits.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// The items of `--controllers`.
    pub controllers: Vec<Choice>,
    /// Overrides [`Controller::default_workers`].
    pub workers: BTreeMap<Controller, usize>,
    /// Of the node lifecycle controller.
    pub nodes: NodeSettings,
    /// Of HPAs.
    pub autoscalers: AutoscalerSettings,
    /// Finished pods beyond this number are deleted. `None` keeps all.
    pub finished_pods_max: Option<usize>,
    /// The default and the longest validity of a certificate from a CSR.
    pub signing_duration: Duration,
    /// The time between two recounts of a quota in which nothing changes.
    pub quota_sync_period: Duration,
    /// The time between two checks of a node in which nothing changes; zero for none.
    pub node_sync_period: Duration,
    /// Likewise, for namespaces.
    pub namespace_sync_period: Duration,
    /// Likewise, for PVs and PVCs.
    pub binder_sync_period: Duration,
    /// How long a legacy token may be unused until it is invalidated, and then until it is deleted.
    pub legacy_token_period: Duration,
    /// At least 1.
    pub slice_endpoints_max: usize,
    /// How many addresses of each subset of an Endpoints object are mirrored; at least 1.
    pub mirrored_addresses_max: usize,
    /// How long changes of pods are gathered before Endpoints are written.
    pub endpoints_batch_period: Duration,
    /// Likewise, for EndpointSlices.
    pub slices_batch_period: Duration,
    /// How long changes of Endpoints are gathered before they are mirrored.
    pub mirroring_batch_period: Duration,
    /// Whether a node that is not ready loses a mounted volume after a while.
    pub detaches_on_timeout: bool,
    /// Whether PVCs are handed to provisioners.
    pub provisions_volumes: bool,
}

/// Source: `kube-controller-manager --help`.
impl Default for Settings {
    fn default() -> Self {
        Self {
            controllers: vec![Choice::All],
            workers: BTreeMap::new(),
            nodes: NodeSettings::default(),
            autoscalers: AutoscalerSettings::default(),
            finished_pods_max: Some(12_500),
            signing_duration: Duration::from_secs(365 * 24 * 3600),
            quota_sync_period: Duration::from_secs(300),
            node_sync_period: Duration::ZERO,
            namespace_sync_period: Duration::ZERO,
            binder_sync_period: Duration::ZERO,
            legacy_token_period: Duration::from_secs(365 * 24 * 3600),
            slice_endpoints_max: 100,
            mirrored_addresses_max: 1000,
            endpoints_batch_period: Duration::ZERO,
            slices_batch_period: Duration::ZERO,
            mirroring_batch_period: Duration::ZERO,
            detaches_on_timeout: true,
            provisions_volumes: true,
        }
    }
}
