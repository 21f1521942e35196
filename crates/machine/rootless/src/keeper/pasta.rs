//! Runs pasta for as long as the keeper holds the other end of standard input.
//!
//! pasta's AppArmor profile accepts no signal from a process that has a profile too, as Coracle has on Ubuntu. So pasta runs in
//! a PID namespace, whose processes the kernel ends with the first one.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use coracle_host::mount::{self, BindOptions, Propagation};
use coracle_host::process::{self, Cloned, Namespace};
use rustix::event::{PollFd, PollFlags, poll};

use crate::NODE_IP;
use crate::state::NETNS;

/// The hidden subcommand.
pub(super) const COMMAND: &str = "rootless-pasta";
pub(super) const TAP: &str = "tap0";
pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 254, 254, 1);
pub(super) const PREFIX_LENGTH: u8 = 30;
/// pasta's AppArmor profile lets it open a network namespace only where Podman keeps them.
const PASTA_NETNS: &str = "/run/user/0/netns/coracle";

/// Returns when pasta has ended.
pub(super) fn run(program: &str) -> Result<()> {
    expose_netns()?;
    if let Cloned::Parent(pid) = process::clone_process(&[Namespace::Pid])? {
        process::wait_for(pid)?;
        return Ok(());
    }

    let pasta = command(program).spawn().with_context(|| format!("run {program}"))?;
    let pasta = process::pidfd(pasta.id().cast_signed())?;
    let keeper = std::io::stdin();
    poll(&mut [PollFd::new(&pasta, PollFlags::IN), PollFd::new(&keeper, PollFlags::IN)], None)?;
    Ok(())
}

fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.args(["--foreground", "--quiet", "--ipv4-only", "--no-dhcp", "--dns", "none", "--ns-ifname", TAP]);
    // By default, pasta leads the gateway's address and the namespace's loopback ports to the host's loopback.
    command.args(["--no-map-gw", "--tcp-ns", "none", "--udp-ns", "none", "--tcp-ports", "none", "--udp-ports", "none"]);
    command.args(["--address", &NODE_IP.to_string(), "--netmask", &PREFIX_LENGTH.to_string()]);
    command.args(["--gateway", &GATEWAY.to_string(), "--no-netns-quit", "--netns", PASTA_NETNS]);
    command.stdin(Stdio::null());
    command
}

/// Mounts the network namespace at [`PASTA_NETNS`], for this process only.
fn expose_netns() -> Result<()> {
    process::unshare(&[Namespace::Mount])?;
    mount::set_propagation(Path::new("/"), Propagation::Slave, true)?;
    std::fs::create_dir_all("/run/user")?;
    mount::tmpfs(Path::new("/run/user"), 0, 0o755)?;

    let path = Path::new(PASTA_NETNS);
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    std::fs::write(path, "")?;
    Ok(mount::bind(Path::new(NETNS), path, BindOptions::default())?)
}
