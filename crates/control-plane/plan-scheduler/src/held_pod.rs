//! How the scheduler holds a pod: whole while it is pending, and then as the little that plugins read of other pods.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use coracle_api_types::Object as _;
use coracle_plan_core::intern::Interner;
use k8s_openapi::api::core::v1::{Pod, Volume};

pub(crate) type Labels = BTreeMap<String, String>;

/// Returns one version of a pod whenever it is needed, so that the scheduler need not keep it.
pub type LoadPod = Arc<dyn Fn() -> Arc<Pod> + Send + Sync>;

#[derive(Debug, Clone)]
pub(crate) enum HeldPod {
    Whole(Arc<Pod>),
    Summary(Box<Summary>),
}

#[derive(Clone)]
pub(crate) struct Summary {
    namespace: Box<str>,
    name: Box<str>,
    uid: Box<str>,
    labels: Option<Arc<Labels>>,
    is_deleting: bool,
    has_disks: bool,
    load: LoadPod,
    loaded: OnceLock<Arc<Pod>>,
}

impl std::fmt::Debug for Summary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl HeldPod {
    pub(crate) fn summary(pod: &Pod, load: LoadPod, labels: &mut Interner<Labels>) -> Self {
        Self::Summary(Box::new(Summary {
            namespace: pod.namespace().into(),
            name: pod.name().into(),
            uid: pod.uid().into(),
            labels: pod.metadata.labels.as_ref().map(|own| labels.share(own)),
            is_deleting: pod.is_deleting(),
            has_disks: disks(pod).next().is_some(),
            load,
            loaded: OnceLock::new(),
        }))
    }

    pub(crate) fn whole(&self) -> &Arc<Pod> {
        match self {
            Self::Whole(pod) => pod,
            Self::Summary(summary) => summary.loaded.get_or_init(|| (summary.load)()),
        }
    }

    pub(crate) fn namespace(&self) -> &str {
        match self {
            Self::Whole(pod) => pod.namespace(),
            Self::Summary(summary) => &summary.namespace,
        }
    }

    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Whole(pod) => pod.name(),
            Self::Summary(summary) => &summary.name,
        }
    }

    pub(crate) fn uid(&self) -> &str {
        match self {
            Self::Whole(pod) => pod.uid(),
            Self::Summary(summary) => &summary.uid,
        }
    }

    pub(crate) fn labels(&self) -> Option<&Labels> {
        match self {
            Self::Whole(pod) => pod.metadata.labels.as_ref(),
            Self::Summary(summary) => summary.labels.as_deref(),
        }
    }

    pub(crate) fn is_deleting(&self) -> bool {
        match self {
            Self::Whole(pod) => pod.is_deleting(),
            Self::Summary(summary) => summary.is_deleting,
        }
    }

    pub(crate) fn disks(&self) -> impl Iterator<Item = &Volume> {
        let has_none = matches!(self, Self::Summary(summary) if !summary.has_disks);
        (!has_none).then(|| disks(self.whole())).into_iter().flatten()
    }
}

fn disks(pod: &Pod) -> impl Iterator<Item = &Volume> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter(|volume| {
        volume.gce_persistent_disk.is_some()
            || volume.aws_elastic_block_store.is_some()
            || volume.iscsi.is_some()
            || volume.rbd.is_some()
    })
}
