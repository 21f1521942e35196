//! One run of a container: its cgroup, shim and network.

use std::io::PipeWriter;

use coracle_host::cgroup::{Cgroup, Cgroups, IoLimit, Limits};
use coracle_host::{fs as host_fs, info};
use coracle_runtime::standalone::ShimProgram;

use super::checks::Checks;
use super::peers::{Peers, netns_of};
use super::{etc, spec};
use crate::log::Forwarder;
use crate::mounts::Hold;
use crate::network::{LinkRemoval, Links};
use crate::{Container, Engine, Error, Health, NetworkMode, Phase, Resources, Result, Shim, Status, Streams};

/// The CFS period for `--cpus`, in microseconds.
const CPU_PERIOD: u64 = 100_000;

pub(super) struct Run {
    pub shim: Shim,
    pub checks: Option<Checks>,
    id: String,
    cgroup: String,
    /// What the cgroup was last given, or `None` if that has failed.
    resources: Option<Resources>,
    pub links: Option<Links>,
    forwarder: Option<Forwarder>,
    _mounts: Vec<Hold>,
    _api_socket: Option<PipeWriter>,
}

impl Run {
    /// Starts the container and saves its status. Leaves nothing on the host on failure.
    pub fn start(
        engine: &Engine,
        container: &mut Container,
        program: &ShimProgram,
        streams: &Streams,
        terminal_size: Option<(u16, u16)>,
    ) -> Result<Self> {
        let mut peers = Peers::of(engine, container)?;
        let mut mounts = engine.provide_sources(container)?;
        mounts.extend(peers.shm.take());
        engine.label_mounts(container)?;
        let wanted = &container.config().mounts;
        let uses_api = wanted.iter().any(|mount| mount.options.is_api_socket)
            || crate::docker_paths::implied_socket_dir(wanted).is_some();
        let api_socket = uses_api.then(|| engine.hold_api_socket()).transpose()?;

        let cgroups = engine.cgroups()?;
        // Agents look at a container as soon as its cgroup appears.
        engine.describe_layer(container.id());
        let cgroup = engine.place_cgroup(container)?;
        let resources = &container.config().resources;
        let spec = spec::container(engine, container, &peers, terminal_size)?;
        let group = cgroups.group(&cgroup)?;
        let spawned =
            set_up_cgroup(cgroups, &group, resources).and_then(|()| Ok(Shim::spawn(program, &spec, cgroups)?));
        let shim = spawned.inspect_err(|_| drop(group.remove()))?;
        let mut run = Self {
            shim,
            checks: None,
            id: container.id().to_owned(),
            cgroup,
            resources: Some(resources.clone()),
            links: None,
            forwarder: None,
            _mounts: mounts,
            _api_socket: api_socket,
        };
        match run.launch(engine, container, peers.network_owner.as_ref(), streams) {
            Ok(()) => Ok(run),
            Err(error) => {
                // The first error is the one to report.
                run.tear_down(engine).ok();
                Err(error)
            }
        }
    }

    fn launch(
        &mut self,
        engine: &Engine,
        container: &mut Container,
        peer: Option<&Container>,
        streams: &Streams,
    ) -> Result<()> {
        let shim_pid = self.shim.pid()?;
        let config = container.config();
        if config.network == NetworkMode::Bridge {
            let links = self.links.insert(Links::new(engine, netns_of(shim_pid), config)?);
            links.connect(engine, container, &config.networks)?;
        }
        self.publish_network(engine, container, peer)?;
        let (forwarder, log_pipe) = Forwarder::start(engine, container)?.unzip();
        self.forwarder = forwarder;
        let started_at = info::now_nanos();
        let pid = self.shim.start(streams, log_pipe)?;
        self.checks = Checks::new(container);
        let Status { finished_at, restart_count, address, attachments, ports, implied_ports, health, .. } =
            std::mem::take(&mut container.status);
        let log = health.map(|health| health.log).unwrap_or_default();
        container.status = Status {
            phase: Phase::Running,
            pid,
            shim_pid,
            started_at,
            finished_at,
            restart_count,
            address,
            attachments,
            ports,
            implied_ports,
            knows_network_options: true,
            health: self.checks.is_some().then(|| Health { log, ..Health::default() }),
            boot_id: info::boot_id(),
            ..Status::default()
        };
        engine.save_status(container)?;
        engine.record_for(container, "start", &[]);
        Ok(())
    }

    /// Puts the addresses and ports into the container's status, and writes its files in `/etc`.
    pub fn publish_network(&self, engine: &Engine, container: &mut Container, peer: Option<&Container>) -> Result<()> {
        let status = &mut container.status;
        status.attachments = self.links.as_ref().map(Links::attachments).unwrap_or_default();
        status.address = status.attachments.first().and_then(|attachment| attachment.ipv4());
        (status.ports, status.implied_ports) = self.links.as_ref().map(Links::published_ports).unwrap_or_default();
        etc::write(engine, container, self.links.as_ref().is_some_and(Links::has_dns), peer)
    }

    /// Makes the limits, networks and names of this run those of `container`.
    pub fn adapt(&mut self, engine: &Engine, container: &Container) -> Result<()> {
        let config = container.config();
        if self.resources.take().as_ref() != Some(&config.resources) {
            let cgroups = engine.cgroups()?;
            set_up_cgroup(cgroups, &cgroups.group(&self.cgroup)?, &config.resources)?;
        }
        self.resources = Some(config.resources.clone());
        let Some(links) = &mut self.links else { return Ok(()) };
        let connected: Vec<String> = links.attachments().into_iter().map(|attachment| attachment.network).collect();
        for network in connected.iter().filter(|network| !config.network_names().contains(network)) {
            links.disconnect(engine, &self.id, network)?;
        }
        let missing: Vec<_> = config.networks.iter().filter(|it| !connected.contains(&it.network)).cloned().collect();
        if !missing.is_empty() {
            links.connect(engine, container, &missing)?;
        }
        links.rename(&container.record)
    }

    pub fn is_paused(&self, engine: &Engine) -> bool {
        engine.cgroups().is_ok_and(|cgroups| cgroups.group(&self.cgroup).is_ok_and(|group| group.is_frozen()))
    }

    /// Lets a paused container handle its stop signal.
    pub fn thaw(&self, engine: &Engine) {
        if let Some(group) = engine.cgroups().ok().and_then(|cgroups| cgroups.group(&self.cgroup).ok()) {
            // If this fails, SIGKILL follows after the grace period.
            group.freeze(false).ok();
        }
    }

    /// Kills what is left of the container, and removes its network and cgroup.
    pub fn tear_down(self, engine: &Engine) -> Result<LinkRemoval> {
        // The link goes while the shim still holds its namespace, which the kernel would destroy only later.
        let detached =
            self.links.map_or_else(|| Ok(LinkRemoval::default()), |links| links.disconnect_all(engine, &self.id));
        // A shim that has died needs no shutdown.
        self.shim.shut_down().ok();
        let removed = engine.remove_cgroup(&self.id);
        if let Some(forwarder) = self.forwarder {
            forwarder.finish();
        }
        removed.and(detached)
    }
}

fn set_up_cgroup(cgroups: &Cgroups, group: &Cgroup<'_>, resources: &Resources) -> Result<()> {
    let (resources, _) = &crate::limits::enforceable(resources, |controller| cgroups.skips(controller));
    if resources.pids > 0 && !cgroups.has_controller("pids") {
        return Err(Error::Invalid("cannot enforce --pids-limit: this host has no pids cgroup controller".into()));
    }
    group.create()?;
    let (cpu_period, cpu_quota) = match resources.nano_cpus {
        0 => (resources.cpu_period, resources.cpu_quota),
        nano_cpus => (CPU_PERIOD, (nano_cpus * CPU_PERIOD / 1_000_000_000).cast_signed()),
    };
    let memory = resources.memory.cast_signed();
    let cpu_shares = resources.cpu_shares;
    let pids = resources.pids;
    group.set(&Limits { cpu_shares, cpu_quota, cpu_period, memory, pids, ..Limits::default() })?;
    let cpuset_cpus = resources.cpuset_cpus.clone();
    let cpuset_mems = resources.cpuset_mems.clone();
    group.set(&Limits { cpuset_cpus, cpuset_mems, ..Limits::default() }).map_err(|error| {
        Error::Invalid(format!("the requested CPUs or memory nodes are not available on this host: {error}"))
    })?;
    if memory > 0 && !(0..=memory).contains(&resources.memory_swap) {
        group.allow_swap(resources.memory, u64::try_from(resources.memory_swap.saturating_sub(memory)).ok())?;
    }
    if resources.memory_reservation > 0 {
        group.reserve_memory(resources.memory_reservation)?;
    }
    if resources.io_weight > 0 {
        group.set_io_weight(resources.io_weight)?;
    }
    for rate in &resources.io_rates {
        let node = host_fs::device_node(&rate.device);
        let node = node.ok_or_else(|| Error::Invalid(format!("{:?} is not a block device", rate.device)))?;
        group.limit_io(IoLimit { kind: rate.kind, device: (node.major, node.minor), rate: rate.rate })?;
    }
    Ok(())
}
