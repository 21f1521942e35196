//! What the commands do differently for an ordinary user: they enter the user's namespaces, and `up` forwards its ports.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::ArgMatches;
use coracle_bootstrap::DataDir;
use coracle_doctor::{Check, Finding, Severity};
use coracle_engine_cli::images;
use coracle_instance::publish::Published;
use coracle_location::ClusterLocation;
use coracle_rootless::{Forward, Held, MountUser, Protocol, Reach, Topic};
use coracle_supervisor::Cluster;

use crate::Command;

/// Why `doctor` is not in the namespaces.
static REFUSAL: OnceLock<String> = OnceLock::new();
/// When `up` or `doctor` began to enter them.
static STARTED_AT: OnceLock<Instant> = OnceLock::new();

/// Moves an ordinary user's command into the namespaces, if it needs root. No thread may have been started before.
pub fn enter(command: &Command, matches: &ArgMatches) -> Result<()> {
    if coracle_instance::is_root() {
        return Ok(());
    }
    let location = ClusterLocation::of_command(matches);
    enter_if_needed(command, &location)?;
    match command {
        // Its other paths describe the node, whose `/run` and `/var` are those of the namespaces.
        Command::Up(_) => {
            warn_of_private_outputs(matches);
            location.kubeconfig.as_deref().map_or(Ok(()), coracle_rootless::check_host_path)
        }
        _ => coracle_location::check_paths(matches),
    }
}

/// Returns the path that a pod mounts for a `hostPath`, and a warning if that does not have the host's files.
pub fn locate_host_path(path: &Path) -> (PathBuf, Option<String>) {
    let source = coracle_rootless::mount_source(path, MountUser::Node);
    (source.path, source.warning)
}

/// Says where the files are that `up` writes to the node's own directories.
fn warn_of_private_outputs(matches: &ArgMatches) {
    let Some((_, matches)) = matches.subcommand() else { return };
    let values = ["audit_log_path", "backup_to"].into_iter().filter_map(|id| matches.try_get_raw(id).ok().flatten());
    for warning in values.flatten().filter_map(|path| locate_host_path(Path::new(path)).1) {
        complain!("coracle: warning: {warning}");
    }
}

fn enter_if_needed(command: &Command, location: &ClusterLocation) -> Result<()> {
    // What `up --no-node` has made needs no namespaces, which the host may forbid.
    let has_node = || {
        let has_files =
            |dir: DataDir| dir.node().exists() || dir.claims().exists() || dir.root().join("engine").exists();
        location.data_dir(false).is_ok_and(has_files)
    };
    match command {
        Command::Up(up) if up.options.has_node() && !up.is_launcher() => enter_for(&up.options.data_dir()?),
        Command::Doctor(options) if options.checks_node() => {
            if let Err(error) = enter_for(&options.data_dir()?) {
                REFUSAL.get_or_init(|| format!("{error:#}"));
            }
            Ok(())
        }
        Command::Reset(options) if options.all => coracle_rootless::enter(Reach::All),
        // The pods may have outlived their data directory.
        Command::Reset(_) if coracle_rootless::has_namespaces() => location.enter_namespaces(Reach::All),
        Command::Reset(_) | Command::Net(_) if has_node() => location.enter_namespaces(Reach::All),
        Command::Node(super::node::Command::Drain(_)) => Ok(()),
        Command::History(_) if location.engine_dir(false).is_ok_and(|dir| dir.node().exists()) => {
            location.enter_engine_namespaces(Reach::Files)
        }
        Command::Node(_) | Command::History(_) if has_node() => location.enter_namespaces(Reach::Files),
        Command::Images(images::Command::Login(_) | images::Command::Logout(_)) => Ok(()),
        Command::Images(command) if command.is_build() => {
            location.enter_engine_namespaces(Reach::Containers).map(|()| coracle_engine_cli::warn_of_lacks())
        }
        Command::Images(_) => location.enter_engine_namespaces(Reach::Files),
        _ => Ok(()),
    }
}

fn enter_for(data_dir: &DataDir) -> Result<()> {
    STARTED_AT.get_or_init(Instant::now);
    let root = data_dir.root();
    ensure!(
        coracle_rootless::may_own(root),
        "running pods in {} needs root: use sudo, or another --data-dir",
        root.display()
    );
    coracle_rootless::enter(Reach::All)?;
    coracle_rootless::check_host_path(root)
}

/// Returns when the start of a cluster began, which for an ordinary user includes the namespaces.
pub fn started_at() -> Instant {
    STARTED_AT.get().copied().unwrap_or_else(Instant::now)
}

/// Corrects the findings about a node for an ordinary user, and adds what the host does not give that user.
pub fn amend(findings: &mut Vec<Finding>) {
    let privileges = findings.iter_mut().find(|finding| finding.check == Check::Privileges);
    match (privileges, REFUSAL.get()) {
        (Some(finding), Some(refusal)) => finding.message.clone_from(refusal),
        (Some(finding), None) if finding.severity == Severity::Ok && coracle_rootless::is_inside() => {
            "running without root, in a user namespace".clone_into(&mut finding.message);
        }
        _ => {}
    }
    for lack in coracle_rootless::lacks() {
        let check = match lack.topic {
            Topic::Ids | Topic::Network => Check::Privileges,
            Topic::Cgroups => Check::Cgroups,
        };
        // From inside, the missing controllers are seen too, but not the remedy.
        findings.retain(|finding| {
            check != Check::Cgroups || finding.check != check || finding.severity != Severity::Warning
        });
        let position =
            findings.iter().rposition(|finding| finding.check == check).map_or(findings.len(), |last| last + 1);
        findings.insert(position, check.finding(Severity::Warning, &lack.message));
    }
}

/// In a user's namespaces, makes the API reachable at its address on the host for as long as the result is kept.
pub fn forward_api(listen: SocketAddr) -> Result<Option<Held>> {
    if !coracle_rootless::is_inside() {
        return Ok(None);
    }
    let ip = listen.ip();
    ensure!(
        ip.is_loopback() || ip.is_unspecified(),
        "--listen {listen}: without root, the API listens on localhost or on all addresses"
    );
    let loopback: IpAddr = if ip.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    let target = SocketAddr::new(if ip.is_unspecified() { loopback } else { ip }, listen.port());
    let held = coracle_rootless::hold(Forward { protocol: Protocol::Tcp, listen, target });
    held.map(Some).context("listen for the API")
}

/// Says where the cluster of an ordinary user is reached.
pub fn print_addresses(has_ingress: bool, data_dir: &DataDir) {
    if !coracle_rootless::is_inside() {
        return;
    }
    let [http, https] = [80, 443].map(coracle_rootless::localhost_port);
    say!("Running without root. Node ports and LoadBalancers are on localhost.");
    let has_others = coracle_instance::host_resources::has_other_clusters(data_dir);
    if has_ingress && has_others {
        say!("Another of your clusters runs, and only one at a time can serve Ingresses: the first that has one.");
        say!("To give this one a port of its own, start it with a flag such as --publish 8080:80.");
    } else if has_ingress {
        say!("Ingresses are at http://localhost:{http} and https://localhost:{https}.");
    }
    if http != 80 {
        say!("Ports that only root may bind are {} higher there.", http - 80);
    }
    say!();
}

/// In a user's namespaces, forwards the ports of Services from localhost. Returns only if that has become impossible.
pub async fn forward_services(cluster: &Cluster, data_dir: &DataDir, published: Published) -> anyhow::Error {
    if !coracle_rootless::is_inside() {
        return std::future::pending().await;
    }
    let client = cluster.admin();
    let run_dir = &cluster.names().host.run_dir;
    let published = published.private_ports();
    match coracle_bootstrap::load_settings(data_dir) {
        Ok(settings) => tokio::select! {
            () = coracle_rootless::publish_services(&client, &settings.node_name, run_dir, &published) => {}
            () = coracle_rootless::keeper_ended() => {}
        },
        Err(error) => return error.into(),
    }
    anyhow!("the process that forwards the ports, `coracle rootless-keeper`, has ended: run `coracle up` again")
}
