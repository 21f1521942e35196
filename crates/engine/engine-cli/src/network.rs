//! The subcommands of `network`. Without one, that command runs a node's pod network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use coracle_engine::{Endpoint, Error, IpNet, NetworkConfig, Subnet};
use coracle_json::json;
use coracle_location::ClusterLocation;

use crate::flags::values;
use crate::lifecycle::{Prune, deleted};
use crate::ps::join_labels;
use crate::{for_each, open, print, short_id, timestamp};

const TABLE: &str = r"table {{.ID}}\t{{.Name}}\t{{.Driver}}\t{{.Scope}}";
const HEADERS: [(&str, &str); 8] = [
    ("ID", "NETWORK ID"),
    ("Name", "NAME"),
    ("Driver", "DRIVER"),
    ("Scope", "SCOPE"),
    ("IPv6", "IPV6"),
    ("Internal", "INTERNAL"),
    ("Labels", "LABELS"),
    ("CreatedAt", "CREATED AT"),
];

/// The subcommands of `coracle network`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Creates a network on which containers find each other by name.
    Create(Create),
    /// Lists the networks of containers.
    #[command(alias = "list")]
    Ls(List),
    /// Prints the details of networks.
    Inspect(Inspect),
    /// Removes networks on which no container runs.
    #[command(alias = "remove")]
    Rm(Remove),
    /// Connects a container to a network.
    Connect(Connect),
    /// Disconnects a container from a network.
    Disconnect(Disconnect),
    /// Removes all networks on which no container runs.
    Prune(Prune),
}

#[derive(Debug, Args)]
pub struct Create {
    #[command(flatten)]
    location: ClusterLocation,
    /// The kind of network. macvlan puts containers on the link of the option parent=INTERFACE.
    #[arg(long = "driver", short = 'd', value_name = "DRIVER", default_value = "bridge", value_parser = ["bridge", "macvlan"])]
    driver: String,
    /// Addresses of the network, once for each IP family [default: a free /22 of 172.24.0.0/13].
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    subnet: Vec<IpNet>,
    /// The host's address in a subnet [default: the first].
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    gateway: Vec<IpAddr>,
    /// The part of a subnet for containers without a fixed address.
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    ip_range: Vec<IpNet>,
    /// An address of a subnet that no container gets.
    #[arg(long, value_name = "NAME=IP", value_parser = values::key_value, value_delimiter = ',')]
    aux_address: Vec<(String, String)>,
    /// Keeps the containers from reaching anything but each other and the host.
    #[arg(long)]
    internal: bool,
    /// Gives containers an IPv6 address too, by default from a random unique local /64.
    #[arg(long)]
    ipv6: bool,
    /// Marks the network as one that any container can join, which every network is.
    #[arg(long)]
    attachable: bool,
    /// Sets a label.
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = values::key_value)]
    label: Vec<(String, String)>,
    /// An option of Docker's driver, such as com.docker.network.driver.mtu=BYTES.
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = values::key_value)]
    opt: Vec<(String, String)>,
    /// Name of the network.
    name: String,
}

#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    location: ClusterLocation,
    /// Prints only IDs.
    #[arg(long, short)]
    quiet: bool,
    /// Selects by id, name, label, driver, scope, type or dangling.
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = values::key_value)]
    filter: Vec<(String, String)>,
    /// `json`, a Go template, or `table` followed by a template.
    #[arg(long, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Prints IDs in full.
    #[arg(long)]
    no_trunc: bool,
}

#[derive(Debug, Args)]
pub struct Inspect {
    #[command(flatten)]
    location: ClusterLocation,
    /// `json`, or a Go template such as '{{.Id}}'.
    #[arg(long, short, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Names, IDs or unique ID prefixes.
    #[arg(value_name = "NETWORK", required = true)]
    names: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Remove {
    #[command(flatten)]
    location: ClusterLocation,
    /// Ignores missing networks.
    #[arg(long, short)]
    force: bool,
    /// Names, IDs or unique ID prefixes.
    #[arg(value_name = "NETWORK", required = true)]
    names: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Connect {
    #[command(flatten)]
    location: ClusterLocation,
    /// A further name of the container on this network.
    #[arg(long)]
    alias: Vec<String>,
    /// Fixed IPv4 address.
    #[arg(long)]
    ip: Option<Ipv4Addr>,
    /// Fixed IPv6 address.
    #[arg(long)]
    ip6: Option<Ipv6Addr>,
    /// Gives another container on this network a name for this one to use.
    #[arg(long, value_name = "CONTAINER[:ALIAS]")]
    link: Vec<String>,
    /// Name or ID of the network.
    network: String,
    /// Name or ID of the container.
    container: String,
}

#[derive(Debug, Args)]
pub struct Disconnect {
    #[command(flatten)]
    location: ClusterLocation,
    /// Ignores a missing container, which has left its networks already.
    #[arg(long, short)]
    force: bool,
    /// Name or ID of the network.
    network: String,
    /// Name or ID of the container.
    container: String,
}

impl Command {
    pub(crate) fn run(self) -> Result<ExitCode> {
        match self {
            Self::Create(options) => options.run()?,
            Self::Ls(options) => options.run()?,
            Self::Inspect(Inspect { location, format, names }) => {
                let engine = open(&location)?;
                let find = |name: &str| Ok(engine.inspect_network(&engine.network(name)?)?);
                return crate::inspect::print_objects(&names, format.as_deref(), find);
            }
            Self::Rm(Remove { location, force, names }) => {
                let engine = open(&location)?;
                return Ok(for_each(&names, |name| match engine.remove_network(name) {
                    Err(Error::NoSuchNetwork(_)) if force => Ok(()),
                    removed => removed.map_err(Into::into).and_then(|()| print(&format!("{name}\n"))),
                }));
            }
            Self::Connect(Connect { location, alias, ip, ip6, link, network, container }) => {
                let endpoint =
                    Endpoint { network, aliases: alias, ipv4: ip, ipv6: ip6, links: link, ..Endpoint::default() };
                let engine = open(&location)?;
                engine.connect(&engine.container(&container)?, endpoint)?;
            }
            Self::Disconnect(Disconnect { location, force, network, container }) => {
                let engine = open(&location)?;
                match engine.container(&container) {
                    Err(Error::NoSuchContainer(_)) if force => {}
                    found => engine.disconnect(&found?, &network)?,
                }
            }
            Self::Prune(options) => {
                let engine = options.confirm("all networks on which no container runs")?;
                print(&deleted("Networks", &engine.prune_networks(&options.filter)?.0))?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Create {
    fn run(self) -> Result<()> {
        let config = NetworkConfig {
            subnets: self.subnets()?,
            name: self.name,
            labels: self.label.into_iter().collect(),
            internal: self.internal,
            ipv6: self.ipv6,
            attachable: self.attachable,
            options: self.opt.into_iter().collect(),
            macvlan: self.driver == "macvlan",
            ..NetworkConfig::default()
        };
        if let Some(warning) = config.warning() {
            complain!("coracle: warning: {warning}");
        }
        print(&format!("{}\n", open(&self.location)?.create_network(config)?.id))
    }

    /// Gives each gateway, range and auxiliary address to the subnet that contains it.
    fn subnets(&self) -> Result<Vec<Subnet>> {
        fn holding<'a>(subnets: &'a mut [Subnet], address: IpAddr, flag: &str) -> Result<&'a mut Subnet> {
            let found = subnets.iter_mut().find(|subnet| subnet.net.contains(&address));
            found.with_context(|| format!("no --subnet contains {address} of {flag}"))
        }
        let mut subnets: Vec<_> = self.subnet.iter().copied().map(Subnet::new).collect();
        for gateway in self.gateway.iter().copied() {
            let earlier = holding(&mut subnets, gateway, "--gateway")?.gateway.replace(gateway);
            ensure!(earlier.is_none(), "a subnet has one --gateway");
        }
        for range in self.ip_range.iter().copied() {
            let earlier = holding(&mut subnets, range.addr(), "--ip-range")?.range.replace(range);
            ensure!(earlier.is_none(), "a subnet has one --ip-range");
        }
        for (name, address) in &self.aux_address {
            let address = address.parse().with_context(|| format!("invalid --aux-address {name}={address}"))?;
            holding(&mut subnets, address, "--aux-address")?.reserved.insert(name.clone(), address);
        }
        Ok(subnets)
    }
}

impl List {
    fn run(&self) -> Result<()> {
        let networks = open(&self.location)?.find_networks(&self.filter)?;
        let rows = networks.iter().map(|network| {
            let created = timestamp(network.created_at).to_zoned(jiff::tz::TimeZone::system());
            json!({
                "CreatedAt": created.strftime("%F %T %z %Z").to_string(),
                "Driver": network.driver_name(),
                "ID": if self.no_trunc { network.id.as_str() } else { short_id(&network.id) },
                "IPv6": network.config.ipv6.to_string(),
                "Internal": network.config.internal.to_string(),
                "Labels": join_labels(&network.config.labels),
                "Name": network.config.name,
                "Scope": "local",
            })
        });
        let format = match self.format.as_deref() {
            _ if self.quiet => "{{.ID}}",
            None | Some("table") => TABLE,
            Some(format) => format,
        };
        print(&coracle_format::list(format, &HEADERS, &rows.collect::<Vec<_>>())?)
    }
}
