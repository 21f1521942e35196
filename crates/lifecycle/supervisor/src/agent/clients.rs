//! The API clients of the agent's components: the only link between an agent and the control plane.

use std::sync::Arc;

use coracle_addons::LOCAL_AGENT_GROUP;
use coracle_api_meta::UserInfo;
use coracle_apiserver::Server;
use coracle_client::{Client, Pool};

use crate::control_plane::system_account;

/// The permissions that a component needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Identity {
    Kubelet,
    Proxy,
    Dns,
    /// Those of the node, and the role that the add-ons give every agent.
    Agent,
}

/// Creates clients for the components of an agent.
#[derive(Clone)]
pub(crate) enum Clients {
    /// Each component calls the API server of this process as the user it has upstream.
    InProcess { server: Arc<Server>, pool: Pool, node_name: String },
    /// All components share the connection and the certificate of the node.
    Remote(Client),
}

impl Clients {
    /// Returns the clients of another node in the same process.
    pub fn of_node(&self, name: &str) -> Self {
        let mut clients = self.clone();
        if let Self::InProcess { node_name, .. } = &mut clients {
            name.clone_into(node_name);
        }
        clients
    }

    /// Returns a client as the ReplicaSet controller, if the API server of this process has one.
    pub fn replica_sets(&self, user_agent: &str) -> Option<Client> {
        let Self::InProcess { server, .. } = self else { return None };
        Some(Client::new(Arc::new(server.in_process(system_account("replicaset-controller"))), user_agent))
    }

    pub fn client(&self, identity: Identity, user_agent: &str) -> Client {
        match self {
            Self::InProcess { server, pool, node_name } => {
                Client::new(Arc::new(server.in_process(identity.user(node_name))), user_agent).with_pool(pool)
            }
            Self::Remote(client) => client.with_user_agent(user_agent),
        }
    }
}

impl Identity {
    fn user(self, node_name: &str) -> UserInfo {
        let node = |groups: &[&str]| UserInfo::authenticated(&format!("system:node:{node_name}"), groups);
        match self {
            Self::Kubelet => node(&["system:nodes"]),
            Self::Proxy => UserInfo::authenticated("system:kube-proxy", &[]),
            Self::Dns => system_account("coredns"),
            Self::Agent => node(&["system:nodes", LOCAL_AGENT_GROUP]),
        }
    }
}
