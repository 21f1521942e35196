//! The size and the timeouts of the kernel's connection tracking. Source: `pkg/proxy/conntrack/sysctls.go`.
//!
//! Unlike kube-proxy, this never shrinks the table, and its defaults never shorten a timeout that an administrator has set.

use std::num::NonZero;
use std::time::Duration;

use coracle_host_net::HostNet;

use crate::journal::Journal;
use crate::{Config, Error};

const MAX: &str = "net/netfilter/nf_conntrack_max";
const BUCKETS: &str = "net/netfilter/nf_conntrack_buckets";
/// The limit of what the number of CPUs asks for.
const SCALED_ENTRIES_MAX: u64 = 1 << 20;
const ENTRIES_PER_BUCKET: u64 = 4;
const LOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The kernel's five days keep dead connections in the table for too long.
const ESTABLISHED: Timeout =
    Timeout { key: "net/netfilter/nf_conntrack_tcp_timeout_established", kernel: 432_000, preferred: 86_400 };
/// With the kernel's minute, a half-closed connection that waits for its response loses its translation.
pub(crate) const CLOSE_WAIT: Timeout =
    Timeout { key: "net/netfilter/nf_conntrack_tcp_timeout_close_wait", kernel: 60, preferred: 3600 };

/// kube-proxy's `--conntrack-*` flags. Zero leaves a setting as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Entries of the table per CPU. Zero also turns `min` off.
    pub max_per_core: u32,
    /// Entries of the table, however few CPUs there are.
    pub min: u32,
    /// Idle timeout of established TCP connections; `None` for one day.
    pub tcp_established: Option<Duration>,
    /// Timeout of half-closed TCP connections; `None` for one hour.
    pub tcp_close_wait: Option<Duration>,
    /// Whether packets outside the TCP window are tracked too.
    pub tcp_be_liberal: bool,
    /// Idle timeout of UDP flows without a reply.
    pub udp: Duration,
    /// Idle timeout of UDP flows with traffic in both directions.
    pub udp_stream: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            max_per_core: 32 << 10,
            min: 128 << 10,
            tcp_established: None,
            tcp_close_wait: None,
            tcp_be_liberal: false,
            udp: Duration::ZERO,
            udp_stream: Duration::ZERO,
        }
    }
}

/// A sysctl with its default in the kernel and in kube-proxy, in seconds.
pub(crate) struct Timeout {
    pub(crate) key: &'static str,
    pub(crate) kernel: u64,
    pub(crate) preferred: u64,
}

/// What a sysctl should become.
#[derive(Debug, Clone, Copy)]
enum Target {
    AtLeast(u64),
    /// Like `AtLeast`, but the kernel's default is replaced even if it is higher.
    Preferred {
        value: u64,
        kernel: u64,
    },
    Exactly(u64),
}

impl Target {
    /// Returns the value to write, if any.
    fn replacing(self, current: u64) -> Option<u64> {
        let (value, is_due) = match self {
            Self::AtLeast(value) => (value, current < value),
            Self::Preferred { value, kernel } => (value, current < value || current == kernel),
            Self::Exactly(value) => (value, current != value),
        };
        (is_due && value != 0).then_some(value)
    }
}

impl Settings {
    /// Waits until the kernel has loaded connection tracking, and sets its sysctls. [`crate::reset`] restores them.
    ///
    /// A failure is logged, since Services work without these settings. Only the host's first network namespace may change
    /// the table's size.
    pub async fn apply(&self, config: &Config, host: &dyn HostNet) {
        while matches!(host.sysctl(ESTABLISHED.key).await, Ok(None)) {
            tokio::time::sleep(LOAD_CHECK_INTERVAL).await;
        }
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        for (key, target) in self.targets(cpus as u64) {
            match set(config, host, key, target).await {
                Err(Error::Host(error)) if error.is_not_permitted() => {
                    tracing::info!(error = error.chain(), "leaving a conntrack setting to the host");
                }
                Err(error) => tracing::warn!(%error, "failed to change a conntrack setting"),
                Ok(()) => {}
            }
        }
    }

    fn targets(&self, cpus: u64) -> [(&'static str, Target); 7] {
        let scaled = (u64::from(self.max_per_core) * cpus).min(SCALED_ENTRIES_MAX);
        let entries = if self.max_per_core == 0 { 0 } else { scaled.max(self.min.into()) };
        let timeout = |Timeout { key, kernel, preferred }, chosen: Option<Duration>| match chosen {
            Some(time) => (key, Target::Exactly(time.as_secs())),
            None => (key, Target::Preferred { value: preferred, kernel }),
        };
        [
            (MAX, Target::AtLeast(entries)),
            (BUCKETS, Target::AtLeast(entries / ENTRIES_PER_BUCKET)),
            timeout(ESTABLISHED, self.tcp_established),
            timeout(CLOSE_WAIT, self.tcp_close_wait),
            ("net/netfilter/nf_conntrack_tcp_be_liberal", Target::Exactly(self.tcp_be_liberal.into())),
            ("net/netfilter/nf_conntrack_udp_timeout", Target::Exactly(self.udp.as_secs())),
            ("net/netfilter/nf_conntrack_udp_timeout_stream", Target::Exactly(self.udp_stream.as_secs())),
        ]
    }
}

async fn set(config: &Config, host: &dyn HostNet, key: &str, target: Target) -> Result<(), Error> {
    let current = host.sysctl(key).await?.and_then(|current| current.parse().ok());
    let Some(value) = current.and_then(|current| target.replacing(current)) else { return Ok(()) };
    Journal::open(config.state_dir.as_deref()).await?.set(host, key, &value.to_string()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raises_the_limits_and_keeps_what_an_administrator_has_raised() {
        let check = |settings: Settings, cpus, current: [u64; 7], expected: [u64; 7]| {
            let targets = settings.targets(cpus).into_iter().zip(current);
            let after: Vec<u64> = targets.map(|((_, target), now)| target.replacing(now).unwrap_or(now)).collect();
            assert_eq!(after, expected, "{settings:?}");
        };
        let default = Settings::default();
        let kernel = [8192, 8192, 432_000, 60, 0, 30, 120];
        check(default, 2, kernel, [131_072, 32_768, 86_400, 3600, 0, 30, 120]);
        check(default, 8, kernel, [262_144, 65_536, 86_400, 3600, 0, 30, 120]);
        check(default, 256, kernel, [1 << 20, 1 << 18, 86_400, 3600, 0, 30, 120]);
        let tuned = [1 << 22, 1 << 20, 200_000, 7200, 1, 60, 180];
        check(default, 2, tuned, tuned);
        let off = Some(Duration::ZERO);
        check(Settings { max_per_core: 0, tcp_established: off, tcp_close_wait: off, ..default }, 2, kernel, kernel);
        let hour = Duration::from_secs(3600);
        let chosen = Settings { tcp_established: Some(hour), udp: hour, ..default };
        check(chosen, 2, tuned, [1 << 22, 1 << 20, 3600, 7200, 1, 3600, 180]);
    }
}
