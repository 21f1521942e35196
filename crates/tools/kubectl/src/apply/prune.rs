//! Finds what `--prune` deletes.

use std::collections::HashSet;

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::{Gvk, ObjectExt as _, Value};

use super::{Method, last_applied};
use crate::listing::Listing;
use crate::session::Session;
use crate::target::Target;

/// Source: `kubectl/pkg/util/prune`.
const USUAL_KINDS: &str = "core/v1/ConfigMap core/v1/Endpoints core/v1/PersistentVolumeClaim core/v1/Pod \
    core/v1/ReplicationController core/v1/Secret core/v1/Service batch/v1/Job batch/v1/CronJob networking.k8s.io/v1/Ingress \
    apps/v1/DaemonSet apps/v1/Deployment apps/v1/ReplicaSet apps/v1/StatefulSet core/v1/Namespace core/v1/PersistentVolume";

impl Method {
    /// Returns the objects that were applied once and are not among `applied`, in its namespaces and outside of any.
    pub async fn prunable(&self, session: &Session, applied: &[Value]) -> Result<Vec<Target>> {
        if !self.prune {
            return Ok(Vec::new());
        }

        let mut resources = Vec::new();
        let usual = USUAL_KINDS.split(' ').filter(|_| self.prune_allowlist.is_empty());
        for text in usual.chain(self.prune_allowlist.iter().map(String::as_str)) {
            let [group, version, kind] = text.split('/').collect::<Vec<_>>()[..] else {
                bail!("invalid GroupVersionKind format: {text}, please follow <group/version/kind>");
            };
            let resource = session.discovery().await?.find_kind(&Gvk::new(
                if group == "core" { "" } else { group },
                version,
                kind,
            ));
            resources.push(resource.with_context(|| format!("no matches for kind {kind:?} in version {version:?}"))?);
        }

        let kept: HashSet<&str> = applied.iter().map(|object| object.uid()).collect();
        let mut namespaces: Vec<&str> =
            applied.iter().map(|object| object.namespace()).filter(|it| !it.is_empty()).collect();
        namespaces.sort();
        namespaces.dedup();

        let mut found = Vec::new();
        for namespace in namespaces.into_iter().chain([""]) {
            for resource in resources.iter().filter(|resource| resource.namespaced != namespace.is_empty()) {
                let mut objects =
                    Listing::new(&self.selector, "").objects(&resource.api(&session.client, namespace)).await?;
                objects.retain(|object| last_applied::text(object).is_some() && !kept.contains(object.uid()));
                found.extend(objects.into_iter().map(|object| Target::new(session, resource, object)));
            }
        }
        Ok(found)
    }
}
