//! The user as whom the control plane writes its own objects.

use anyhow::Result;
use coracle_api_meta::{Gvr, UserInfo};
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_json::Value;
use coracle_plan_addons::{AGENT_ROLE, IDENTITY_CONFIG_MAP, OWN_USER};

/// The choice is stored in the cluster, so all control planes share it, and a backup has it with the policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Identity {
    /// `system:coracle`, in a cluster that has none of the built-in objects yet.
    New,
    /// `system:coracle`.
    Own,
    /// `kubernetes-admin`. The policies of a cluster from release 0.5.0 or earlier may exempt only that name.
    Administrator,
}

impl Identity {
    /// Reads the cluster's choice.
    #[coracle_tasks::boxed]
    pub async fn of_cluster(client: &Client) -> Result<Self> {
        let maps = DynamicApi::namespaced(client, &Gvr::new("", "v1", "configmaps"), "kube-system");
        if has_any(&maps, &format!("metadata.name={IDENTITY_CONFIG_MAP}")).await? {
            return Ok(Self::Own);
        }

        let roles = DynamicApi::all(client, &Gvr::new("rbac.authorization.k8s.io", "v1", "clusterroles"));
        let nodes = DynamicApi::all(client, &Gvr::new("", "v1", "nodes"));
        let has_run = has_any(&roles, &format!("metadata.name={AGENT_ROLE}")).await? || has_any(&nodes, "").await?;
        Ok(if has_run { Self::Administrator } else { Self::New })
    }

    /// Returns the user. Its group has all rights, so the control plane can repair any role.
    #[must_use]
    pub fn user(self) -> UserInfo {
        let name = if self == Self::Administrator { "kubernetes-admin" } else { OWN_USER };
        UserInfo::authenticated(name, &["system:masters"])
    }
}

async fn has_any(api: &DynamicApi, fields: &str) -> Result<bool> {
    // A server can answer this while etcd elects a leader.
    let params = ListParams { limit: 1, resource_version: "0".to_owned(), ..ListParams::default().fields(fields) };
    let page: Value = coracle_json::from_slice(&api.list_page(&params).await?)?;
    Ok(!page["items"][0].is_null())
}
