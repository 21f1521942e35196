//! kube-proxy's flags for the kernel's connection tracking.

use std::time::Duration;

use clap::{ArgAction, Args};
use coracle_network::conntrack::Settings as ConntrackSettings;

/// The kernel counts a timeout in ticks, of up to 1000 per second, in an `int`.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 24 * 3600);

#[derive(Debug, Args)]
pub struct ConntrackFlags {
    /// Connections to track per CPU; 0 leaves the host's limit. A higher limit is never lowered.
    #[arg(long, value_name = "NUMBER", default_value_t = ConntrackSettings::default().max_per_core)]
    conntrack_max_per_core: u32,
    /// Connections to track at least, unless --conntrack-max-per-core is 0.
    #[arg(long, value_name = "NUMBER", default_value_t = ConntrackSettings::default().min)]
    conntrack_min: u32,
    /// Idle timeout of established TCP connections; 0 leaves the host's [default: 24h, or a longer one that was set on the host].
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    conntrack_tcp_timeout_established: Option<Duration>,
    /// Timeout of half-closed TCP connections; 0 leaves one that was set on the host [default: 1h, or a longer one].
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    conntrack_tcp_timeout_close_wait: Option<Duration>,
    /// Also tracks TCP packets that are outside the window.
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value_t = false, default_missing_value = "true")]
    conntrack_tcp_be_liberal: bool,
    /// Idle timeout of UDP flows without a reply [default: the host's].
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    conntrack_udp_timeout: Option<Duration>,
    /// Idle timeout of UDP flows with traffic in both directions [default: the host's].
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    conntrack_udp_timeout_stream: Option<Duration>,
}

impl ConntrackFlags {
    pub fn settings(&self) -> ConntrackSettings {
        ConntrackSettings {
            max_per_core: self.conntrack_max_per_core,
            min: self.conntrack_min,
            tcp_established: self.conntrack_tcp_timeout_established,
            tcp_close_wait: self.conntrack_tcp_timeout_close_wait,
            tcp_be_liberal: self.conntrack_tcp_be_liberal,
            udp: self.conntrack_udp_timeout.unwrap_or_default(),
            udp_stream: self.conntrack_udp_timeout_stream.unwrap_or_default(),
        }
    }
}

fn timeout(text: &str) -> Result<Duration, &'static str> {
    let is_valid = |time: &Duration| time.is_zero() || (Duration::from_secs(1)..=TIMEOUT_MAX).contains(time);
    coracle_api_meta::duration::parse_setting(text).filter(is_valid).ok_or("not 0 or a duration from 1s to 576h")
}
