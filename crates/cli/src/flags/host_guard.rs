//! Flags that let Services and pods take more of the host.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_network::{OpenToPods, Proto};

#[derive(Debug, Args)]
pub struct RedirectFlag {
    /// Ports that Services and host ports get even if a program of the host or the cluster uses them.
    #[arg(long, value_name = "PORT,...", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..))]
    pub allow_redirect: Vec<u16>,
}

#[derive(Debug, Args)]
pub struct HostGuardFlags {
    #[command(flatten)]
    pub redirect: RedirectFlag,
    /// What pods reach through a host firewall that drops by default: `coracle` for Coracle's own ports, further ports
    /// such as 9100 or 514/udp, or `all` [default: coracle; all on a node that an earlier release set up].
    #[arg(long, value_name = "WHAT,...", value_parser = open_to_pods)]
    pub open_to_pods: Option<OpenToPods>,
}

fn open_to_pods(text: &str) -> Result<OpenToPods> {
    if text == "all" {
        return Ok(OpenToPods::All);
    }
    let port = |item: &str| {
        ensure!(item != "all", "`all` cannot be combined with other values");
        let (number, protocol) = item.split_once('/').unwrap_or((item, "tcp"));
        let parsed = Proto::parse(&protocol.to_uppercase()).zip(number.parse::<u16>().ok().filter(|port| *port > 0));
        parsed.with_context(|| format!("{item:?} is not `coracle`, `all`, PORT or PORT/PROTOCOL"))
    };
    Ok(OpenToPods::Ports(text.split(',').filter(|item| *item != "coracle").map(port).collect::<Result<_>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_what_is_open_to_pods() {
        let ports = OpenToPods::Ports(vec![(Proto::Tcp, 9100), (Proto::Udp, 514)]);
        assert_eq!(open_to_pods("coracle,9100,514/udp").ok(), Some(ports));
        assert_eq!(open_to_pods("all").ok(), Some(OpenToPods::All));
        assert!(["", "0", "70000", "all,80", "80/icmp"].into_iter().all(|text| open_to_pods(text).is_err()));
    }
}
