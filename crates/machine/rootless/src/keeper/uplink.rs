//! The link of the network namespace: pasta's, or without pasta one that leads nowhere. Both have the same address and a
//! default route, which Services need.

use std::io::Read as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use coracle_host::netns;
use coracle_host_net::{BridgeSpec, HostNet as _, Kernel};
use ipnet::{IpNet, Ipv4Net};
use rustix::pipe::{PipeFlags, pipe_with};

use super::pasta::{COMMAND, GATEWAY, PREFIX_LENGTH, TAP};
use crate::advice::install;
use crate::state::NETNS;
use crate::{Lack, NODE_IP, find_program};

const STAND_IN: &str = "offline0";
const MTU: u32 = 1500;
const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A pasta that ends sooner has failed to start, and is not started again at once.
const STABLE_AFTER: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Uplink {
    pasta: Option<Pasta>,
    /// Why there is no pasta. `None` without one means that the link has not been asked for.
    pub lack: Option<Lack>,
}

struct Pasta {
    child: Child,
    /// Does not block, so pasta goes on when it is full.
    errors: std::fs::File,
    started_at: Instant,
}

impl Uplink {
    /// Returns the process group of pasta and its parents.
    pub fn group(&self) -> Option<i32> {
        self.pasta.as_ref().map(|pasta| pasta.child.id().cast_signed())
    }

    /// Starts pasta unless it runs. The host may have got it, or a network, since the last attempt.
    pub async fn connect(&mut self) -> Result<()> {
        if self.pasta.is_some() {
            return Ok(());
        }
        match Pasta::start().await {
            Ok(mut pasta) => match configure(TAP).await {
                Ok(()) => (self.pasta, self.lack) = (Some(pasta), None),
                Err(_) => return self.go_offline(pasta.stop()).await,
            },
            Err(lack) => return self.go_offline(lack).await,
        }
        Ok(())
    }

    /// Replaces a pasta that has ended.
    pub async fn check(&mut self) -> Result<()> {
        match self.pasta.take_if(|pasta| pasta.has_ended()) {
            Some(mut pasta) if pasta.started_at.elapsed() < STABLE_AFTER => self.go_offline(pasta.stop()).await,
            Some(_) => self.connect().await,
            None => Ok(()),
        }
    }

    pub fn stop(&mut self) {
        if let Some(mut pasta) = self.pasta.take() {
            pasta.stop();
        }
    }

    async fn go_offline(&mut self, lack: Lack) -> Result<()> {
        if self.lack.is_none() {
            configure(STAND_IN).await?;
        }
        self.lack = Some(lack);
        Ok(())
    }
}

impl Pasta {
    /// Returns once its link exists.
    async fn start() -> Result<Self, Lack> {
        let program =
            find_program("pasta").ok_or_else(|| Lack::network("pasta is not installed", &install("passt", "passt")))?;
        if std::fs::File::options().read(true).write(true).open("/dev/net/tun").is_err() {
            let remedy = "run `sudo modprobe tun; sudo chmod 666 /dev/net/tun`";
            return Err(Lack::network("you may not open /dev/net/tun", remedy));
        }
        let mut pasta = Self::spawn(&program).map_err(|error| failure(&error.to_string()))?;
        // The file shows the namespace of the thread that opens it.
        let has_link = || crate::read("/proc/thread-self/net/dev").contains(&format!("{TAP}:"));
        while !netns::run_in(Path::new(NETNS), has_link).unwrap_or(false) {
            if pasta.has_ended() || pasta.started_at.elapsed() > START_TIMEOUT {
                return Err(pasta.stop());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(pasta)
    }

    fn spawn(program: &Path) -> std::io::Result<Self> {
        let (errors, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("coracle").arg(COMMAND).arg(program).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(writer);
        Ok(Self { child: command.spawn()?, errors: errors.into(), started_at: Instant::now() })
    }

    fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns what pasta has said last.
    fn stop(&mut self) -> Lack {
        // This closes the child's standard input first, which ends it.
        let _ = self.child.wait();
        let mut bytes = Vec::new();
        let _ = self.errors.read_to_end(&mut bytes);
        let text = String::from_utf8_lossy(&bytes);
        failure(text.lines().rfind(|line| !line.is_empty() && !line.contains("syslog")).unwrap_or("no message"))
    }
}

fn failure(message: &str) -> Lack {
    let remedy = "it needs an IPv4 default route, and is tried again every minute";
    Lack::network(&format!("pasta has failed ({message})"), remedy)
}

/// Gives `link` the address and the default route.
async fn configure(link: &str) -> Result<()> {
    let netns = Path::new(NETNS);
    let address = IpNet::from(Ipv4Net::new_assert(NODE_IP, PREFIX_LENGTH));
    let runtime = tokio::runtime::Handle::current();
    let kernel = netns::run_in(netns, || {
        let _entered = runtime.enter();
        Kernel::new()
    });
    let kernel = kernel?.context("open netlink")?;
    if link == STAND_IN {
        kernel.ensure_bridge(&BridgeSpec { name: STAND_IN.to_owned(), addresses: vec![address], mtu: MTU }).await?;
    } else {
        Kernel::configure_interface(netns, link, &[address]).await?;
        kernel.delete_link(STAND_IN).await?;
    }
    Ok(Kernel::set_default_route(netns, link, GATEWAY.into()).await?)
}
