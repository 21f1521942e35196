//! Reads the state of a cluster from its API, from etcd and from the data directory.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_types::k8s_openapi::api::coordination::v1::Lease;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::named::why_stopped;
use coracle_bootstrap::{DataDir, StackedMember};
use coracle_client::{Api, Client, ClientConfig, Kubeconfig, ListParams};
use coracle_ha::admin_config;
use coracle_join::{Membership, api_servers};
use coracle_problems::{Code, Problem};
use coracle_storage::etcd::{REMOVED, is_removed};
use futures::future::join_all;
use jiff::Timestamp;

use crate::{Certificate, Depth, Status, etcd, leaders, nodes, processes, work};

/// Each of three lists may wait five seconds for a slow store.
const READ_TIME_MAX: Duration = Duration::from_secs(20);
const JOIN_REMEDY: &str = "if the clock is right, run `coracle token create --print-join-command` on a control plane, \
                           and the printed command here";
const DENIED_REMEDY: &str = "use a kubeconfig that may list Nodes, Leases and EndpointSlices";

impl Status {
    /// Leaves out the `excluded` Nodes, whose members of etcd still count. Fails only if the data directory holds no
    /// node or control plane.
    #[coracle_tasks::boxed(?Send)]
    pub async fn read(data_dir: &DataDir, excluded: &[String], depth: Depth) -> Result<Self> {
        let settings = coracle_bootstrap::load_settings(data_dir)?;
        let is_worker = settings.server.is_some();
        let mut status = Self::default();
        let socket = coracle_bootstrap::control::socket_path(&settings.instance);
        if is_worker {
            status.findings = processes::ask_local_node(socket.clone(), &settings.node_name).await;
            status.tried.push("the self-test of this node".to_owned());
            let cause = "the other nodes and the control plane were not checked: a worker has no right to ask them";
            status.findings.push(Code::NotChecked.because(cause));
        }

        let api = async {
            let config =
                if is_worker { Membership::load(data_dir)?.client_config()? } else { status.admin_config(data_dir)? };
            let config = ClientConfig { fallback_servers: api_servers::fallbacks(data_dir), ..config };
            status.read_api(config, is_worker, excluded, depth).await
        };
        let (api, members) = tokio::join!(api, etcd::read(data_dir));
        if api.is_ok() && !excluded.contains(&settings.node_name) && UnixStream::connect(&socket).is_ok() {
            status.findings.extend(nodes::unregistered(&settings.node_name, &status.nodes));
        }
        // On a worker, and beside other control planes, the API responds although this machine fails to start.
        if (is_worker || api.is_ok()) && data_dir.start_error().is_some() && data_dir.lock_holder().is_none() {
            status.findings.extend(why_stopped(data_dir).map(|cause| Code::NodeUnreachable.because(cause)));
        }
        status.findings.extend(api.err().map(|error| unreadable_api(&error, (!is_worker).then_some(data_dir))));
        match members.context("cannot read etcd's members") {
            Ok(members) => status.etcd_members = members,
            Err(error) => status.findings.push(Code::EtcdFailing.because(format!("{error:#}"))),
        }

        status.tried.extend((!status.etcd_members.is_empty()).then(|| "the members of etcd".to_owned()));
        status.tried.push("this machine's certificates".to_owned());
        status.read_files(data_dir);
        let now = Timestamp::now();
        status.findings.extend(certificate_problems(&status.certificates, is_worker, now));
        Ok(status.judge(matches!(StackedMember::load(data_dir), Ok(Some(_)))))
    }

    /// Reads what the API shows, for a user who cannot read the data directory. That is given if it is on this machine.
    #[coracle_tasks::boxed(?Send)]
    pub async fn read_through_api(config: ClientConfig, data_dir: Option<&DataDir>) -> Self {
        let mut status = Self::default();
        let error = status.read_api(config, false, &[], Depth::FailingWork).await.err();
        status.judge_api_only(error.as_ref(), data_dir)
    }

    /// A server that refuses the user is not down. The command still fails, because no probe has run.
    pub(crate) fn judge_api_only(mut self, error: Option<&anyhow::Error>, data_dir: Option<&DataDir>) -> Self {
        match error {
            Some(error) if is_denied(error) => {
                let cause = format!("the nodes and the control plane were not checked: {error:#}");
                self.findings.push(Code::NotChecked.because(cause).with_remedy(DENIED_REMEDY));
            }
            Some(error) => self.findings.push(unreadable_api(error, data_dir)),
            None => {}
        }

        let cause = "etcd and the certificates were not checked: that takes root on a control plane";
        self.findings.push(Code::NotChecked.because(cause));
        let mut status = self.judge(false);
        status.healthy &= error.is_none();
        status
    }

    /// The cluster works without its own kubeconfig, so one that was written for a user may stand in.
    fn admin_config(&mut self, data_dir: &DataDir) -> Result<ClientConfig> {
        admin_config(data_dir).or_else(|error| {
            let of_user = |path: &Path| {
                let file = Kubeconfig::load(path).ok()?;
                let is_ours = coracle_bootstrap::data_dir_of(&file, None)? == data_dir.root();
                if is_ours { file.client_config(None, path.parent()?).ok() } else { None }
            };
            let records = coracle_bootstrap::recorded_kubeconfigs(data_dir)?;
            let Some(config) = records.iter().find_map(|record| of_user(&record.path)) else { return Err(error) };

            let problem = Code::ConfigRejected.because(format!("the cluster's own kubeconfig is unusable: {error:#}"));
            self.findings.push(problem.with_remedy("restart Coracle, which writes it again"));
            Ok(config)
        })
    }

    /// Backups and manifests leave their problems in files too, which show while the control plane is stopped.
    fn read_files(&mut self, data_dir: &DataDir) {
        match coracle_bootstrap::expiration_times(data_dir) {
            Ok(times) => {
                self.certificates.extend(times.into_iter().map(|(name, expires)| Certificate { name, expires }))
            }
            Err(error) => {
                let cause = format!("the certificates are unreadable: {:#}", anyhow::Error::new(error));
                self.findings.push(Code::DataAtRisk.because(cause).with_remedy(""));
            }
        }
        self.findings.extend(is_removed(data_dir).then(|| Code::EtcdFailing.because(REMOVED)));

        let backups = coracle_backup::Status::read(data_dir);
        self.findings.extend(backups.problems());
        self.last_backup = backups.last;

        let applied = coracle_apply::Status::load(data_dir);
        let causes = applied.map_or_else(|error| vec![format!("{error:#}")], |applied| applied.problems());
        self.findings.extend(causes.into_iter().map(|cause| Code::ManifestNotApplied.because(cause)));
    }

    async fn read_api(
        &mut self,
        config: ClientConfig,
        is_worker: bool,
        excluded: &[String],
        depth: Depth,
    ) -> Result<()> {
        let client = Client::connect(config.clone(), "coracle")?;
        // Without a quorum, a server still lists from memory.
        let cached = |params: ListParams| ListParams { resource_version: "0".to_owned(), ..params };
        let (slices, params) = api_servers::slices(&client);
        let mut leases = Vec::new();
        let read = async {
            let nodes = Api::<Node>::all(&client).list(&cached(ListParams::default())).await?.items;
            self.nodes = nodes.iter().map(nodes::status_of).filter(|node| !excluded.contains(&node.name)).collect();
            if !is_worker {
                let api = Api::<Lease>::namespaced(&client, "kube-system");
                leases = api.list(&cached(ListParams::default())).await?.items;
                self.leaders = leases.iter().filter_map(leaders::leader).collect();
                self.findings.extend(settings_problems(coracle_addons::agreement::disagreements(&client).await));
                self.findings.extend(crate::restores::problems(&client).await);
            }
            anyhow::Ok(slices.list(&cached(params)).await?.items.iter().flat_map(api_servers::urls).collect::<Vec<_>>())
        };
        let urls = tokio::time::timeout(READ_TIME_MAX, read).await.context("no response").and_then(|urls| urls);
        let mut urls = urls.context("cannot read from an API server")?;
        // A server on loopback has no endpoint.
        if urls.is_empty() || (urls.len() == 1 && is_forwarded(&config.server)) {
            urls = vec![config.server.clone()];
        }

        let mut servers = Vec::new();
        for url in urls {
            let direct = ClientConfig { server: url.clone(), fallback_servers: Default::default(), ..config.clone() };
            servers.push(processes::ask_server(Client::connect(direct, "coracle")?, url, is_worker));
        }
        // A call of the trial that succeeds ends the problem of its webhook, so the servers are asked after it.
        let servers = async {
            let work = if is_worker { Default::default() } else { work::read(&client, depth).await };
            (work, join_all(servers).await)
        };
        let others = async {
            if is_worker {
                return Vec::new();
            }
            let (of_nodes, of_leaders) =
                tokio::join!(processes::ask_nodes(&client, &self.nodes), leaders::problems(&client, &leases));
            [of_nodes, of_leaders].concat()
        };

        let (((trial, failing_work), servers), problems) = tokio::join!(servers, others);
        self.failing_work = failing_work;
        self.findings.extend(problems);
        self.tried.push("the API servers".to_owned());
        if !is_worker {
            self.tried.push("the scheduler's and the controllers' liveness".to_owned());
            self.tried.extend(processes::self_tests(&self.nodes, &self.findings));
        }
        self.tried.extend(trial.tried);
        self.findings.extend(trial.findings);
        for (server, problems) in servers {
            self.api_servers.push(server);
            self.findings.extend(problems);
        }
        Ok(())
    }
}

/// Replaces the error of a refused connection with why the control plane in `data_dir` is stopped.
fn unreadable_api(error: &anyhow::Error, data_dir: Option<&DataDir>) -> Problem {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    let is_refused = causes.any(|cause| cause.kind() == std::io::ErrorKind::ConnectionRefused);
    let stopped = if is_refused { data_dir.and_then(why_stopped) } else { None };
    let problem = Code::ApiServerDown.because(stopped.unwrap_or_else(|| format!("{error:#}")));

    if is_denied(error) { problem.with_remedy(DENIED_REMEDY) } else { problem }
}

fn is_denied(error: &anyhow::Error) -> bool {
    let status = error.downcast_ref::<coracle_client::Error>().and_then(coracle_client::Error::status);
    status.is_some_and(|status| matches!(status.code, 401 | 403))
}

/// Returns whether `url` may lead into another network, whose addresses mean nothing here: that of an ordinary user's
/// cluster, or one behind `ssh -L`.
fn is_forwarded(url: &str) -> bool {
    let is_loopback =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
    !coracle_instance::is_root() && coracle_instance::Endpoint::parse(url).is_ok_and(|server| is_loopback(&server.host))
}

/// A running process does not read a damaged file, and the next start replaces it. A damaged CA is `DataAtRisk`.
pub(crate) fn certificate_problems(certificates: &[Certificate], is_worker: bool, now: Timestamp) -> Vec<Problem> {
    let problem = |Certificate { name, expires }: &Certificate| {
        let problem = match expires {
            Some(time) if *time > now => return None,
            Some(time) => Code::CertificateExpired.because(format!("certificate {name} has expired at {time:.0}")),
            None => {
                Code::CertificateExpired.because(format!("certificate {name} is damaged")).warning_unless(is_worker)
            }
        };
        Some(if is_worker { problem.about(name).with_remedy(JOIN_REMEDY) } else { problem.about(name) })
    };
    certificates.iter().filter_map(problem).collect()
}

pub(crate) fn settings_problems(compared: Result<Vec<String>>) -> Vec<Problem> {
    match compared {
        Ok(differences) => differences.into_iter().map(|cause| Code::SettingsDiffer.because(cause)).collect(),
        Err(error) => {
            vec![Code::NotChecked.because(format!("the control planes' settings were not compared: {error:#}"))]
        }
    }
}
