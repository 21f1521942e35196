//! What the shim does on the host for a container's CDI devices: their hooks, network devices and RDT classes.
//!
//! The shim waits for each step, because the next stage of the container must wait for it too. Each hook has a timeout.

use std::io::Write as _;
use std::os::fd::OwnedFd;

use coracle_cdi::Stage;
use coracle_host::process::{self, Cloned, Namespace};
use coracle_host::{Context as _, rootless};

use crate::cdi::{net_devices, rdt};
use crate::failure::Failure;
use crate::hooks;
use crate::spec::ContainerSpec;

/// A container whose devices need work on the host.
pub(super) struct Devices {
    spec: ContainerSpec,
    /// The runtime's network namespace. The shim itself is in the pod's.
    network: OwnedFd,
    others: [(Namespace, OwnedFd); 2],
}

impl Devices {
    /// `connection` is the one on which the runtime has asked for the start.
    pub fn of(spec: &ContainerSpec, connection: Option<&OwnedFd>) -> coracle_host::Result<Option<Box<Self>>> {
        let is_needed = !spec.other_hooks.is_empty() || !spec.net_devices.is_empty() || spec.intel_rdt.is_some();
        let (true, Some(connection)) = (is_needed, connection) else { return Ok(None) };

        let peer = rustix::net::sockopt::socket_peercred(connection).context(|| "identify the runtime".to_owned())?;
        let open = |kind| process::namespace_of(peer.pid.as_raw_pid(), kind);
        let others = [(Namespace::Ipc, open(Namespace::Ipc)?), (Namespace::Uts, open(Namespace::Uts)?)];
        Ok(Some(Box::new(Self { spec: spec.clone(), network: open(Namespace::Network)?, others })))
    }

    /// Moves the network devices into the pod, before the container's process exists.
    pub fn before_start(&self) -> Result<(), Failure> {
        if self.spec.net_devices.is_empty() {
            return Ok(());
        }
        in_child(|| Ok(net_devices::move_in(&self.spec.net_devices, &self.network)?))
    }

    /// Runs the hooks of these stages, unless an OCI runtime does.
    pub fn run_hooks(&self, stages: &[Stage], pid: i32) -> Result<(), Failure> {
        if self.spec.oci.is_some() || stages.iter().all(|stage| self.spec.hooks_at(*stage).is_empty()) {
            return Ok(());
        }
        in_child(|| {
            process::enter(&self.network, Namespace::Network)?;
            // These belong to the host's user namespace, which an ordinary user has left.
            if !rootless::is_active() {
                self.others.iter().try_for_each(|(kind, namespace)| process::enter(namespace, *kind))?;
            }
            stages.iter().try_for_each(|stage| hooks::run(&self.spec, *stage, pid))
        })
    }

    /// Cleans up after the container has ended.
    pub fn after_exit(self) -> Result<(), Failure> {
        rdt::leave(&self.spec);
        self.run_hooks(&[Stage::Poststop], 0)
    }
}

/// Runs `work` in a child, which may change its namespaces and its signals.
fn in_child(work: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
    let (reader, mut writer) = std::io::pipe()?;
    let Cloned::Parent(pid) = process::clone_process(&[])? else {
        process::reset_signals();
        let Err(failure) = work() else { process::exit_now(0) };
        writer.write_all(failure.message.as_bytes()).ok();
        process::exit_now(1)
    };
    drop(writer);

    let message = std::io::read_to_string(reader)?;
    match process::wait_for(pid)?.code {
        0 => Ok(()),
        code if message.is_empty() => Err(format!("the process for the container's devices ended with {code}").into()),
        _ => Err(message.into()),
    }
}
