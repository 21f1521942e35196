//! Connects the kubelet to the exchange of images between nodes.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use coracle_bootstrap::{Addon, DataDir, named};
use coracle_client::{Body, ClientConfig};
use coracle_image_peers::{Caller, ControlPlanes, Copier, EngineImages, Exchange, Precedence, Server};
use coracle_kubelet::SharedImages;
use http::{Response, Uri};

use super::AgentContext;
use super::clients::{Clients, Identity};

struct Peers {
    server: Server,
    /// `None` on the only control plane that a cluster of `up` can have.
    copier: Option<Copier>,
    engine: Option<Arc<EngineImages>>,
}

pub(super) fn new(context: &AgentContext<'_>) -> Result<Arc<dyn SharedImages>> {
    let AgentContext { config, runtime, clients, .. } = *context;
    let images = runtime.builtin.images();
    let client = clients.client(Identity::Agent, "coracle-images");
    let is_worker = matches!(clients, Clients::Remote(_));
    let credentials = if is_worker {
        coracle_join::Membership::load(&config.data_dir)?.client_config()?
    } else {
        ClientConfig {
            ca_file: Some(config.data_dir.pki("ca.crt")),
            client_cert_file: Some(config.data_dir.pki("apiserver-kubelet-client.crt")),
            client_key_file: Some(config.data_dir.pki("apiserver-kubelet-client.key")),
            ..ClientConfig::default()
        }
    };
    let name = &config.settings.node_name;
    let has_others = is_worker || config.settings.init.is_some();
    let control_planes = has_others.then(|| Arc::new(ControlPlanes::new(name, client.clone())));
    let copier = control_planes.clone().map(|it| Copier::new(images.clone(), it, credentials.clone()));
    let exchange = config.settings.runs(Addon::PeerPulls).then(|| {
        let exchange = Arc::new(Exchange::new(name, client.clone(), credentials, control_planes, !is_worker));
        images.share_pulls(Arc::<Exchange>::downgrade(&exchange));
        exchange
    });
    let engine = if has_others { None } else { engine_images(context) };
    if copier.is_some() || engine.is_some() {
        context.scope.spawn("old image copies", super::old_copies::remove_periodically(runtime.builtin.clone()));
    }
    let server = Server::new(images.clone(), (!is_worker).then_some(client), exchange).with_engine(engine.clone());
    Ok(Arc::new(Peers { server, copier, engine }))
}

/// Starts to follow the images of the user's engine, unless they are this node's own.
fn engine_images(context: &AgentContext<'_>) -> Option<Arc<EngineImages>> {
    let own = context.config.data_dir.root();
    let engine = DataDir::new(&DataDir::default_path(!coracle_rootless::is_inside()));
    if engine.root().canonicalize().ok() == own.canonicalize().ok() {
        return None;
    }

    // In the context of a named cluster, new builds go to the engine.
    let precedence = if named::name_of(own).is_some() { Precedence::Newer } else { Precedence::Cluster };
    let kubelet = engine.node().join("kubelet");
    let is_public = Box::new(move |name: &str, id: &str| coracle_kubelet::is_image_public(&kubelet, name, id));
    let images = Arc::new(EngineImages::new(
        context.runtime.builtin.images().clone(),
        engine.node().join("images"),
        precedence,
        is_public,
    ));
    context.scope.spawn("engine images", images.clone().follow());
    Some(images)
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Peers")
    }
}

#[async_trait]
impl SharedImages for Peers {
    async fn update(
        &self,
        image: &str,
        pod: &str,
        on_copy: &(dyn for<'a> Fn(&'a str) + Sync),
    ) -> coracle_cri::Result<Option<String>> {
        if let Some(engine) = &self.engine {
            let id = engine.update(image).await;
            let id = id.map_err(|error| coracle_cri::Error::Internal(format!("copy it from the engine: {error}")))?;
            return Ok(id.map(|id| id.to_string()));
        }

        let Some(copier) = &self.copier else { return Ok(None) };
        let id = copier.update(image, pod, on_copy).await;
        let id = id.map_err(|error| coracle_cri::Error::Internal(format!("copy it from a control plane: {error}")))?;
        Ok(id.map(|id| id.to_string()))
    }

    async fn preload(&self, image: &str) {
        if let Some(engine) = &self.engine {
            engine.preload(image).await;
        }
    }

    async fn respond(
        &self,
        node: Option<&str>,
        uri: &Uri,
        is_public: &(dyn for<'a, 'b> Fn(&'a str, &'b str) -> bool + Sync),
    ) -> Response<Body> {
        let caller = node.map_or(Caller::Administrator, |name| Caller::Node(name.to_owned()));
        self.server.respond(&caller, uri, is_public).await
    }
}
