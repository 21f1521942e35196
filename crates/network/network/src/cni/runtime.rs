//! A pod network that runs CNI plugins.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use coracle_cri::{DnsConfig, NotReady, PodNetwork, PodNetworkRequest, PodNetworkStatus};
use coracle_host_net::Kernel;
use coracle_json::{Value, json};
use coracle_tasks::locked;
use futures::StreamExt as _;
use ipnet::IpNet;
use tokio::sync::watch;

use super::attachment::{Attachment, SHORT_TIMEOUT};
use super::exec::{self, Call};
use super::list::{NetworkList, type_of};
use super::orphans::Orphans;
use super::store::Store;
use super::{POD_ANNOTATIONS, VALID_ATTACHMENTS};
use crate::Error;
use crate::bandwidth::Bandwidth;
use crate::host_ports::protocol;
use crate::network::POD_INTERFACE;

/// How long one plugin may take to attach or detach a pod.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(45);
/// How many sandboxes that the runtime has forgotten are detached at once.
const CONCURRENT_DETACHES_MAX: usize = 8;
/// The kubelet asks ten times a second while the node is not ready.
const STATUS_LIFETIME: Duration = Duration::from_secs(1);
/// The burst of a bandwidth limit is the traffic of a tenth of a second, within these bounds.
const BURST_BITS_MIN: u64 = 1 << 20;
const BURST_BITS_MAX: u64 = 1 << 31;

/// Where the plugins and their configuration are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Holds the network configurations, usually `/etc/cni/net.d`.
    pub conf_dir: PathBuf,
    /// Searched in order for the plugins' programs.
    pub bin_dirs: Vec<PathBuf>,
    /// Whether the plugins [run with the built-in network](super::chain). `None` leaves it to the kind of node.
    pub is_chained: Option<bool>,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            conf_dir: "/etc/cni/net.d".into(),
            bin_dirs: vec!["/opt/cni/bin".into(), "/usr/lib/cni".into()],
            is_chained: None,
        }
    }
}

/// The pod network of `--network cni`. The configuration is read again for every pod.
pub struct Plugins {
    config: Config,
    pod_cidrs: Vec<IpNet>,
    range: Option<Range>,
    store: Store,
    status: tokio::sync::Mutex<Option<(Instant, Result<(), NotReady>)>>,
    orphans: Arc<Orphans>,
    /// The sandboxes whose next teardown fails without a DEL. See [`Plugins::detach_lost`].
    postponed: Mutex<BTreeSet<String>>,
}

/// See [`Plugins::report_pods_outside`].
struct Range {
    cluster_cidrs: Vec<IpNet>,
    found: watch::Sender<bool>,
}

impl Plugins {
    /// Attachments are recorded in `state_dir`. The node's `pod_cidrs` are offered to plugins as `ipRanges`, and the first
    /// decides which address of a pod is the primary one.
    pub fn new(config: Config, pod_cidrs: Vec<IpNet>, state_dir: &Path) -> Plugins {
        let status = tokio::sync::Mutex::default();
        let orphans = Orphans::new(Store(state_dir.to_owned()));
        Plugins {
            config,
            pod_cidrs,
            range: None,
            store: Store(state_dir.to_owned()),
            status,
            orphans,
            postponed: Mutex::default(),
        }
    }

    /// Sets `found` once a pod has an address outside of `cluster_cidrs`, at once if one is attached already.
    #[must_use]
    pub fn report_pods_outside(mut self, cluster_cidrs: Vec<IpNet>, found: watch::Sender<bool>) -> Plugins {
        self.range = Some(Range { cluster_cidrs, found });
        for result in self.store.all::<Attachment>().into_iter().filter_map(|attachment| attachment.result) {
            self.check_range(&addresses(&result, None));
        }
        self
    }

    fn check_range(&self, ips: &[IpAddr]) {
        let Some(Range { cluster_cidrs, found }) = &self.range else { return };
        let is_outside = |ip: &&IpAddr| {
            cluster_cidrs.iter().any(|cidr| cidr.addr().is_ipv4() == ip.is_ipv4() && !cidr.contains(*ip))
        };
        if let Some(address) = ips.iter().find(is_outside)
            && found.send_if_modified(|found| !std::mem::replace(found, true))
        {
            tracing::info!(
                %address,
                "the CNI plugin uses addresses outside of the pod network; traffic to ClusterIPs keeps its source from now on"
            );
        }
    }

    async fn check_status(&self) -> Result<(), Error> {
        let list = NetworkList::load(&self.config.conf_dir)?;
        let call = Call { command: "STATUS", bin_dirs: &self.config.bin_dirs, sandbox: None, timeout: SHORT_TIMEOUT };
        for plugin in &list.plugins {
            exec::find(call.bin_dirs, type_of(plugin))?;
            if list.is_at_least("1.1.0") {
                call.run(&list.input(plugin, &Value::Null, None)).await?;
            }
        }
        Ok(())
    }

    /// The values of the capabilities that plugins may ask for.
    fn arguments(&self, request: &PodNetworkRequest) -> Result<Value, Error> {
        let mut arguments = json!({});
        arguments[POD_ANNOTATIONS] = json!(request.annotations);
        let mappings = request.port_mappings.iter().filter(|mapping| mapping.host_port != 0).map(|mapping| {
            json!({"hostPort": mapping.host_port, "containerPort": mapping.container_port,
                "protocol": protocol(mapping.protocol).name(), "hostIP": mapping.host_ip})
        });
        arguments["portMappings"] = json!(mappings.collect::<Vec<_>>());
        if !self.pod_cidrs.is_empty() {
            let ranges = self.pod_cidrs.iter().map(|cidr| json!([{"subnet": cidr.to_string()}]));
            arguments["ipRanges"] = json!(ranges.collect::<Vec<_>>());
        }
        if !request.cgroup_parent.is_empty() {
            arguments["cgroupPath"] = json!(request.cgroup_parent);
        }
        if let Some(DnsConfig { servers, searches, options }) = &request.dns_config {
            arguments["dns"] = json!({"servers": servers, "searches": searches, "options": options});
        }
        let Bandwidth { ingress, egress } = Bandwidth::of(&request.annotations)?;
        if ingress.or(egress).is_some() {
            let [ingress, egress] = [ingress, egress]
                .map(|rate| rate.map_or((0, 0), |rate| (rate, (rate / 10).clamp(BURST_BITS_MIN, BURST_BITS_MAX))));
            arguments["bandwidth"] = json!({"ingressRate": ingress.0, "ingressBurst": ingress.1,
                "egressRate": egress.0, "egressBurst": egress.1});
        }
        Ok(arguments)
    }

    /// Runs the plugins of `list`, or else of the first configuration. `previous` is the result of the built-in network.
    pub(super) async fn attach_after(
        &self,
        request: &PodNetworkRequest,
        list: Option<NetworkList>,
        previous: Option<Value>,
    ) -> Result<Vec<IpAddr>, Error> {
        self.orphans.before_attaching(request).await;
        let attached = self.attach(request, list, previous).await;
        if attached.is_err() {
            self.detach(&request.sandbox_id).await?;
        }
        attached
    }

    async fn attach(
        &self,
        request: &PodNetworkRequest,
        list: Option<NetworkList>,
        previous: Option<Value>,
    ) -> Result<Vec<IpAddr>, Error> {
        let id = &request.sandbox_id;
        if let Some(result) = self.store.get::<Attachment>(id).and_then(|attachment| attachment.result) {
            return Ok(addresses(&result, self.pod_cidrs.first()));
        }
        let mut attachment = Attachment {
            list: list.map_or_else(|| NetworkList::load(&self.config.conf_dir), Ok)?,
            bin_dirs: self.config.bin_dirs.clone(),
            sandbox: request.clone(),
            arguments: self.arguments(request)?,
            result: None,
        };
        Kernel::enable_loopback(Path::new(&request.netns_path)).await?;
        // First, so that the next start can clean up after a crash.
        self.store.put(id, &attachment)?;
        let call = attachment.call("ADD", ATTACH_TIMEOUT);
        let mut result = previous;
        for plugin in &attachment.list.plugins {
            result = Some(call.run(&attachment.list.input(plugin, &attachment.arguments, result.as_ref())).await?);
        }
        let ips = result.as_ref().map(|result| addresses(result, self.pod_cidrs.first())).unwrap_or_default();
        if ips.is_empty() {
            let name = &attachment.list.name;
            return Err(Error::Cni(format!("CNI network {name:?} gave {POD_INTERFACE} no address: check its `ipam`")));
        }
        self.check_range(&ips);
        attachment.result = result;
        self.store.put(id, &attachment)?;
        Ok(ips)
    }

    /// Fails only for a sandbox that was attached completely. One whose ADD failed becomes an orphan instead: what broke
    /// ADD usually breaks DEL too, and must not keep the pod from another attempt.
    async fn detach(&self, id: &str) -> Result<(), Error> {
        let Some(attachment) = self.store.get::<Attachment>(id) else { return self.store.remove(id) };
        match attachment.delete(if attachment.result.is_some() { ATTACH_TIMEOUT } else { SHORT_TIMEOUT }).await {
            Ok(()) => self.store.remove(id),
            Err(error) if attachment.result.is_some() => Err(error),
            Err(error) => {
                self.orphans.add(&attachment.sandbox, &error);
                Ok(())
            }
        }
    }

    async fn detach_unless_postponed(&self, id: &str) -> Result<(), Error> {
        if locked(&self.postponed).remove(id) {
            return Err(Error::Cni("the CNI plugins cannot detach pods yet; this is retried".to_owned()));
        }
        self.detach(id).await
    }

    pub(super) async fn detach_or_retry_later(&self, sandbox: &PodNetworkRequest) {
        if let Err(error) = self.detach_unless_postponed(&sandbox.sandbox_id).await {
            self.orphans.add(sandbox, &error);
        }
    }

    /// Detaches the sandboxes that have lost their namespace, as after a reboot, until one fails. Calico's DEL needs the
    /// Service rules, which come after the runtime has started, so the start must not wait for it to fail for every pod.
    async fn detach_lost(&self, lost: &[PodNetworkRequest], live: &BTreeSet<String>) {
        let mut failure = None;
        for sandbox in lost {
            if failure.is_none() {
                failure = self.detach(&sandbox.sandbox_id).await.err();
            }
            let Some(error) = &failure else { continue };

            if live.contains(&sandbox.sandbox_id) {
                locked(&self.postponed).insert(sandbox.sandbox_id.clone());
            } else {
                self.orphans.add(sandbox, error);
            }
        }
    }

    /// Runs every plugin, and returns the first error.
    async fn collect_garbage(&self, live: &[PodNetworkRequest]) -> Result<(), Error> {
        let list = NetworkList::load(&self.config.conf_dir).ok();
        let Some(list) = list.filter(|list| list.is_at_least("1.1.0") && !list.disable_gc) else { return Ok(()) };
        let valid: Vec<Value> =
            live.iter().map(|sandbox| json!({"containerID": sandbox.sandbox_id, "ifname": POD_INTERFACE})).collect();
        let call = Call { command: "GC", bin_dirs: &self.config.bin_dirs, sandbox: None, timeout: SHORT_TIMEOUT };
        let mut outcome = Ok(());
        for plugin in &list.plugins {
            let mut input = list.input(plugin, &Value::Null, None);
            input[VALID_ATTACHMENTS] = json!(valid);
            outcome = outcome.and(call.run(&input).await.map(drop));
        }
        outcome
    }
}

/// The first address of each family that a result gives the pod's interface, that of the `primary` range's family first.
fn addresses(result: &Value, primary: Option<&IpNet>) -> Vec<IpAddr> {
    let is_pods = |entry: &&Value| {
        let index = entry["interface"].as_u64().and_then(|index| usize::try_from(index).ok());
        index
            .and_then(|index| result["interfaces"].get(index))
            .is_none_or(|link| link["name"].as_str() == Some(POD_INTERFACE))
    };
    let entries = result["ips"].as_array().into_iter().flatten().filter(is_pods);
    let mut ips: Vec<IpAddr> =
        entries.filter_map(|entry| Some(entry["address"].as_str()?.parse::<IpNet>().ok()?.addr())).collect();
    ips.sort_by_key(|ip| ip.is_ipv4() != primary.is_none_or(|cidr| cidr.addr().is_ipv4()));
    ips.dedup_by_key(|ip| ip.is_ipv4());
    ips
}

#[async_trait]
impl PodNetwork for Plugins {
    async fn ready(&self) -> Result<(), NotReady> {
        let mut cached = self.status.lock().await;
        if let Some((_, status)) = cached.as_ref().filter(|(at, _)| at.elapsed() < STATUS_LIFETIME) {
            return status.clone();
        }
        let status = self.check_status().await.map_err(|error| NotReady(error.to_string()));
        *cached = Some((Instant::now(), status.clone()));
        status
    }

    async fn setup(&self, request: &PodNetworkRequest) -> coracle_cri::Result<PodNetworkStatus> {
        let attached = self.attach_after(request, None, None).await;
        Ok(PodNetworkStatus { ips: attached?.iter().map(IpAddr::to_string).collect() })
    }

    async fn teardown(&self, request: &PodNetworkRequest) -> coracle_cri::Result<()> {
        Ok(self.detach_unless_postponed(&request.sandbox_id).await?)
    }

    /// Failures are only logged: the plugin may need a pod that can start only after this.
    async fn reconcile(&self, live: &[PodNetworkRequest]) -> coracle_cri::Result<()> {
        let live_ids: BTreeSet<String> = live.iter().map(|sandbox| sandbox.sandbox_id.clone()).collect();
        let (mut present, lost): (Vec<_>, Vec<_>) = self
            .store
            .all::<Attachment>()
            .into_iter()
            .map(|attachment| attachment.sandbox)
            .partition(|sandbox| Path::new(&sandbox.netns_path).exists());
        self.detach_lost(&lost, &live_ids).await;

        present.retain(|sandbox| !live_ids.contains(&sandbox.sandbox_id));
        let detach = |sandbox: PodNetworkRequest| async move { self.detach_or_retry_later(&sandbox).await };
        futures::stream::iter(present).for_each_concurrent(CONCURRENT_DETACHES_MAX, detach).await;

        if let Err(error) = self.collect_garbage(live).await {
            tracing::warn!(%error, "failed to collect the garbage of the CNI plugins");
        }
        Ok(())
    }

    async fn set_pod_cidr(&self, _: &str) -> coracle_cri::Result<()> {
        Err(coracle_cri::Error::Unimplemented("CNI plugins get the pod CIDRs that the node started with".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn after_a_reboot_the_start_waits_for_only_one_failing_del() {
        let dir = tempfile::tempdir().expect("a directory");
        let calls = dir.path().join("calls");
        let config = Config { conf_dir: dir.path().join("none"), ..Config::default() };
        let plugins = Plugins::new(config, Vec::new(), &dir.path().join("state"));

        // The shell reads its input as a script, and fails after it has run `$(…)`.
        let plugin = json!({"type": "sh", "script": format!("$(echo DEL >>{})", calls.display())});
        let list = NetworkList { name: "a".into(), version: "1.0.0".into(), plugins: vec![plugin], disable_gc: false };
        let sandboxes = ["a", "b"].map(|id| PodNetworkRequest { sandbox_id: id.into(), ..Default::default() });
        for sandbox in &sandboxes {
            let attachment = Attachment {
                list: list.clone(),
                bin_dirs: vec!["/bin".into()],
                sandbox: sandbox.clone(),
                arguments: json!({}),
                result: Some(json!({})),
            };
            plugins.store.put(&sandbox.sandbox_id, &attachment).expect("a record");
        }

        plugins.reconcile(&sandboxes).await.expect("a start");
        for sandbox in &sandboxes {
            plugins.detach_or_retry_later(sandbox).await;
        }
        assert_eq!(std::fs::read_to_string(calls).expect("a call"), "DEL\n");
        assert_eq!(plugins.store.all::<Attachment>().len(), 2);
    }

    #[test]
    fn takes_one_address_per_family_of_the_pods_interface() {
        let result = json!({"interfaces": [{"name": "cni0"}, {"name": "eth0"}], "ips": [
            {"address": "10.0.0.1/24", "interface": 0}, {"address": "10.0.0.2/24", "interface": 1},
            {"address": "10.0.0.3/24"}, {"address": "nonsense"}, 7, {"address": "fd00::2/64", "interface": 1}]});
        let primary = "fd00::/64".parse().ok();
        assert_eq!(format!("{:?}", addresses(&result, primary.as_ref())), "[fd00::2, 10.0.0.2]");
    }
}
