//! The node, node lifecycle and route controllers, with a provider that the test controls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, NodeAddress};
use coracle_client::{Api, Client, Kubeconfig, Patch, PatchParams};
use coracle_cloud::{Config, Error, Instance, InstanceState, Instances, Provider, Result, Route, Routes};
use coracle_json::json;
use coracle_testkit::wait_for_async;

use crate::load_balancer::host::TIMEOUT;
use crate::no_node::TestDir;

const PERIOD: Duration = Duration::from_millis(100);

/// The name of a Node says what becomes of it.
#[derive(Clone, Default)]
struct Cloud(Arc<Mutex<BTreeSet<Route>>>);

#[async_trait]
impl Instances for Cloud {
    async fn describe(&self, node: &Node) -> Result<Instance> {
        Ok(Instance {
            provider_id: format!("test://{}", node.name()),
            addresses: vec![NodeAddress { type_: "ExternalIP".to_owned(), address: "203.0.113.1".to_owned() }],
            labels: BTreeMap::from([("topology.kubernetes.io/zone".to_owned(), "z".to_owned())]),
        })
    }

    async fn state(&self, node: &Node) -> Result<InstanceState> {
        match node.name() {
            "gone" => Ok(InstanceState::Gone),
            "off" => Ok(InstanceState::ShutDown),
            _ => Err(Error::Provider("timed out".to_owned())),
        }
    }
}

#[async_trait]
impl Routes for Cloud {
    async fn list(&self) -> Result<BTreeSet<Route>> {
        Ok(self.0.lock().expect("a lock").clone())
    }

    async fn create(&self, route: &Route) -> Result<()> {
        if route.node == "unknown" {
            return Err(Error::Provider("over quota".to_owned()));
        }
        self.0.lock().expect("a lock").insert(route.clone());
        Ok(())
    }

    async fn delete(&self, route: &Route) -> Result<()> {
        self.0.lock().expect("a lock").remove(route);
        Ok(())
    }
}

async fn wait_for(expected: &str, state: impl Fn() -> String) {
    wait_for_async(expected, TIMEOUT, async || {
        let state = state();
        if state == expected { Ok(()) } else { Err(state) }
    })
    .await;
}

#[tokio::test]
async fn nodes_and_routes_follow_the_provider() -> anyhow::Result<()> {
    let dir = TestDir::new();
    let _server =
        dir.start_with(&dir.path("data"), &["--no-controllers", "--disable-admission-plugins=TaintNodesByCondition"]);
    let client =
        Client::connect(Kubeconfig::load(&dir.path("kubeconfig"))?.client_config(None, &dir.path(""))?, "test")?;
    let api = Api::<Node>::all(&client);
    for (index, name) in ["gone", "off", "unknown"].into_iter().enumerate() {
        let taint = json!({"key": "node.cloudprovider.kubernetes.io/uninitialized", "effect": "NoSchedule"});
        let spec = json!({"podCIDR": format!("10.1.{index}.0/24"), "taints": [taint]});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": spec});
        api.create(&Node::from_value(&node)?).await?;
    }
    let cloud = Cloud::default();
    for (cidr, node) in [("10.1.9.0/24", "deleted"), ("10.2.0.0/24", "foreign")] {
        cloud.create(&Route { destination: cidr.parse()?, node: node.to_owned() }).await?;
    }
    let config = Config {
        route_cidrs: vec!["10.1.0.0/16".parse()?],
        node_monitor_period: PERIOD,
        route_reconciliation_period: PERIOD,
        ..Config::default()
    };
    let instances = Box::new(cloud.clone());
    let routes = Box::new(cloud.clone());
    let provider = Provider { instances: Some(instances), routes: Some(routes), load_balancers: None };
    tokio::spawn(coracle_cloud::run(config, provider, client));

    let field = |path: &str| dir.kubectl(&["get", "nodes", "-o", &format!("jsonpath={{.items[*]{path}}}")]);
    for (path, expected) in [
        (".spec.providerID", "test://off test://unknown"),
        (".spec.taints[*].key", "node.cloudprovider.kubernetes.io/shutdown"),
        (".status.addresses[*].address", "203.0.113.1 203.0.113.1"),
        (r".metadata.labels.topology\.kubernetes\.io/zone", "z z"),
        (".status.conditions[*].reason", "RouteCreated NoRouteCreated"),
    ] {
        wait_for(expected, || field(path)).await;
    }
    let routed = || Vec::from_iter(cloud.0.lock().expect("a lock").iter().map(|route| route.node.clone())).join(" ");
    wait_for("off foreign", routed).await;
    let ready = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    api.patch_status("off", &Patch::Strategic(ready), &PatchParams::default()).await?;
    wait_for("", || field(".spec.taints[*].key")).await;
    Ok(())
}
