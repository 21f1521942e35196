//! Starts, stops, adds and removes the local nodes of a running cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_client::{Api, Client, DeleteParams};
use coracle_instance::{Scope, Step};
use coracle_tasks::Task;
use tokio::sync::{Mutex, oneshot};
use tokio_util::task::AbortOnDropHandle;

use crate::control::{NodeRow, Request};
use crate::process::{AgentProcess, Launcher};
use crate::{Config, NODES_MAX, NodeDir, Switch, dns_relay, power};

/// The tasks that supervise the agents, by node name.
type Agents = BTreeMap<String, AbortOnDropHandle<()>>;
/// The result of an agent's first start.
type Started = oneshot::Receiver<Result<()>>;

/// The local nodes of a running cluster.
pub struct LocalNodes {
    config: Config,
    switch: Switch,
    launcher: Arc<Launcher>,
    /// Held during each operation.
    agents: Mutex<Agents>,
}

impl LocalNodes {
    /// Starts the existing nodes and those that `--nodes` adds, waits until they are Ready, and serves `coracle node`.
    #[coracle_tasks::boxed]
    pub async fn start(
        config: &Config,
        switch: Switch,
        admin: Client,
        port: u16,
        scope: &Scope,
    ) -> Result<(Arc<Self>, Vec<Step>)> {
        let launcher = Arc::new(Launcher {
            admin,
            server: SocketAddr::new(switch.gateway, port).to_string(),
            ca_file: config.data_dir.pki("ca.crt"),
            flags: config.options.flags.clone(),
            stop: scope.stop.child_token(),
        });
        let nodes = Arc::new(Self { config: config.clone(), switch, launcher, agents: Mutex::default() });
        let steps = nodes.start_all().await?;
        crate::control::serve(&config.settings.instance, nodes.clone(), scope)?;
        Ok((nodes, steps))
    }

    async fn start_all(&self) -> Result<Vec<Step>> {
        let mut agents = self.agents.lock().await;
        let mut nodes: Vec<_> = self.list()?.into_iter().map(|node| (node, false)).collect();
        while nodes.len() + 1 < usize::from(self.config.options.count.unwrap_or(1)) {
            nodes.push((self.create(None).await?, true));
        }
        let mut starts = Vec::new();
        for (node, _) in &nodes {
            starts.push(self.launch(node, &mut agents).await);
        }
        let mut steps = Vec::new();
        let mut failure = None;
        for ((node, is_new), started) in nodes.iter().zip(starts) {
            match wait_started(node, started).await {
                Ok(()) => steps.push(Step::done("local node", format!("{} at {}", node.name, node.address))),
                Err(error) if *is_new => failure = Some(self.undo_add(node, error, &mut agents).await),
                // `coracle node rm` needs the cluster.
                Err(error) => tracing::error!("{error:#}; see `coracle node --help`"),
            }
        }
        failure.map_or(Ok(steps), Err)
    }

    /// Stops the agents. Pods keep running.
    pub async fn stop(&self) {
        self.launcher.stop.cancel();
        for task in std::mem::take(&mut *self.agents.lock().await).into_values() {
            let _ = task.await;
        }
    }

    /// Returns the nodes that the request concerns.
    pub async fn handle(&self, request: Request) -> Result<Vec<NodeRow>> {
        let mut agents = self.agents.lock().await;
        ensure!(!self.launcher.stop.is_cancelled(), "the cluster is stopping");
        let nodes = match request {
            Request::List => self.list()?,
            Request::Add { name } => vec![self.add(name, &mut agents).await?],
            Request::Start { name } => {
                let node = self.find(&name)?;
                if !is_running(&node, &agents) {
                    wait_started(&node, self.launch(&node, &mut agents).await).await?;
                }
                vec![node]
            }
            Request::StopAgent { name } => {
                let node = self.find(&name)?;
                stop_agent(&node, &mut agents).await;
                vec![node]
            }
            Request::Stop { name } => {
                let node = self.find(&name)?;
                self.power_off(&node, &mut agents).await?;
                vec![node]
            }
            Request::Remove { name, force } => vec![self.remove(&name, force, &mut agents).await?],
        };
        let row = |node: NodeDir| NodeRow {
            running: is_running(&node, &agents),
            pid: node.data_dir.lock_holder(),
            data_dir: node.data_dir.root().to_string_lossy().into_owned(),
            address: node.address,
            name: node.name,
        };
        Ok(nodes.into_iter().map(row).collect())
    }

    fn list(&self) -> Result<Vec<NodeDir>> {
        NodeDir::list(&self.config.data_dir)
    }

    fn find(&self, name: &str) -> Result<NodeDir> {
        ensure!(
            name != self.config.settings.node_name,
            "{name} is the first node, which runs in the process of the control plane: choose one of `coracle node ls`"
        );
        let found = self.list()?.into_iter().find(|node| node.name == name);
        found.with_context(|| format!("there is no local node named {name:?}: see `coracle node ls`"))
    }

    fn api(&self) -> Api<Node> {
        Api::all(&self.launcher.admin)
    }

    /// Creates the directory of a new node, by default under the first free name from `node-2` on.
    async fn create(&self, name: Option<String>) -> Result<NodeDir> {
        let nodes = self.list()?;
        ensure!(
            nodes.len() + 1 < usize::from(NODES_MAX),
            "one machine can run at most {NODES_MAX} nodes: remove one first"
        );
        let candidates = match &name {
            Some(name) => vec![name.clone()],
            None => (2..=u8::MAX).map(|number| format!("node-{number}")).collect(),
        };
        for candidate in &candidates {
            if let Some(reason) = coracle_api_meta::names::is_dns1123_label(candidate).first() {
                bail!("{candidate:?} is not a valid name for a local node: {reason}");
            }
            if nodes.iter().all(|node| node.name != *candidate) && self.api().get_opt(candidate).await?.is_none() {
                return NodeDir::create(&self.config.data_dir, candidate, self.switch.free_address(&nodes)?);
            }
        }
        bail!("the cluster already has a node named {}: choose another name", name.as_deref().unwrap_or("node-2"))
    }

    async fn add(&self, name: Option<String>, agents: &mut Agents) -> Result<NodeDir> {
        let node = self.create(name).await?;
        match wait_started(&node, self.launch(&node, agents).await).await {
            Ok(()) => Ok(node),
            Err(error) => Err(self.undo_add(&node, error, agents).await),
        }
    }

    async fn undo_add(&self, node: &NodeDir, error: anyhow::Error, agents: &mut Agents) -> anyhow::Error {
        if let Err(error) = self.remove(&node.name, true, agents).await {
            tracing::warn!("failed to remove node {} after its failed start: {error:#}", node.name);
        }
        error
    }

    async fn launch(&self, node: &NodeDir, agents: &mut Agents) -> Result<Started> {
        self.switch.connect(node).await?;
        let netns = self.switch.netns(node);
        let relay = dns_relay::start(&netns, &self.config.resolv_conf);
        let agent = AgentProcess {
            ips: self.switch.node_ips(node.address),
            launcher: self.launcher.clone(),
            node: node.clone(),
            netns,
        };
        let (sender, started) = oneshot::channel();
        let task = Task::finite("local node", async move {
            let _relay = relay;
            agent.supervise(sender).await;
        })
        .spawn();
        agents.insert(node.name.clone(), AbortOnDropHandle::new(task));
        Ok(started)
    }

    async fn power_off(&self, node: &NodeDir, agents: &mut Agents) -> Result<()> {
        // The link goes first, so that peers see no connection close.
        self.switch.disconnect(node).await?;
        stop_agent(node, agents).await;
        let leftovers = power::power_off(&node.instance, Some(&node.data_dir), self.switch.netns(node)).await?;
        ensure!(leftovers.is_empty(), "node {} is stopped, except for {}", node.name, leftovers.join("; "));
        Ok(())
    }

    async fn remove(&self, name: &str, force: bool, agents: &mut Agents) -> Result<NodeDir> {
        let node = self.find(name)?;
        ensure!(
            force || !node.has_volumes(),
            "node {name} has volumes in {}: delete their PersistentVolumeClaims first, or add --force to delete the data",
            node.data_dir.volumes().display()
        );
        self.power_off(&node, agents).await?;
        match self.api().delete(name, &DeleteParams::default()).await {
            Err(error) if !error.is_not_found() => return Err(error).context("delete the Node"),
            _ => {}
        }
        coracle_tasks::spawn_blocking(move || node.remove().map(|()| node)).await?
    }
}

async fn stop_agent(node: &NodeDir, agents: &mut Agents) {
    if let Some(task) = agents.remove(&node.name) {
        task.abort();
        let _ = task.await;
    }
}

fn is_running(node: &NodeDir, agents: &Agents) -> bool {
    agents.get(&node.name).is_some_and(|task| !task.is_finished())
}

async fn wait_started(node: &NodeDir, started: Result<Started>) -> Result<()> {
    let result = async { started?.await.ok().context("the cluster is stopping")? };
    result.await.with_context(|| format!("node {} failed to start", node.name))
}
