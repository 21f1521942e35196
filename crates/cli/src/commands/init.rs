//! `coracle init`: runs a cluster that other machines can join.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{ArgMatches, Args};
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_client::Client;
use coracle_ha::{self as ha, CertificateKey};
use coracle_instance::Endpoint;
use coracle_join::tokens::{self, BootstrapToken};
use coracle_storage::StorageOptions;
use ipnet::IpNet;

use crate::commands::up::network;
use crate::flags::ip_families::primary;
use crate::flags::kubernetes_version::Requested;
use crate::flags::secret::Secret;
use crate::settings::{Declare as _, Lifetime, Store, stores};

const TOKEN_DESCRIPTION: &str = "Created by coracle init";
/// A token of an earlier run is shown again if it is valid for at least this long.
const TOKEN_LIFETIME_MIN: Duration = Duration::from_secs(3600);

#[derive(Debug, Args)]
#[group(id = "init")]
pub struct Options {
    #[command(flatten)]
    init: InitFlags,
    #[command(flatten)]
    pub up: crate::commands::up::Options,
}

/// The flags that `init` has beyond those of `up`, with kubeadm's names. The cluster keeps them for later starts.
#[derive(Debug, Args)]
pub struct InitFlags {
    /// Address or DNS name through which nodes reach the API server [default: the virtual IP, or the advertise address].
    #[arg(long, value_name = "HOST[:PORT]", lifetime = Lifetime::Kept(stores::CONTROL_PLANE_ENDPOINT))]
    control_plane_endpoint: Option<String>,
    /// Address that the API server publishes to pods and nodes [default: this node's address].
    #[arg(long, value_name = "IP", lifetime = Lifetime::Kept(stores::APISERVER_ADVERTISE_ADDRESS))]
    apiserver_advertise_address: Option<IpAddr>,
    /// Port of the API server, on all addresses [default: 6443, or the next free port].
    #[arg(long, value_name = "PORT", conflicts_with = "listen", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(lifetime = Lifetime::Kept(Store::Implied("--listen")))]
    apiserver_bind_port: Option<u16>,
    /// Further DNS names and IP addresses for the API server's certificate.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(lifetime = Lifetime::Kept(stores::APISERVER_CERT_EXTRA_SANS))]
    apiserver_cert_extra_sans: Vec<String>,
    /// IP range of the pods of all nodes, or one of each IP family; each node gets a /24 (IPv6: /64) of it [default:
    /// 10.244.0.0/16 or fd00:10:244::/48].
    #[arg(long, value_name = "CIDR[,CIDR]", lifetime = Lifetime::Fixed(stores::POD_NETWORK_CIDR))]
    pod_network_cidr: Option<String>,
    /// Bootstrap token for the join command, such as abcdef.0123456789abcdef [default: a random one].
    #[arg(long, value_name = "TOKEN", value_parser = Secret(BootstrapToken::parse), lifetime = Lifetime::Setup)]
    token: Option<BootstrapToken>,
    /// How long the token is valid; 0 for ever.
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration, default_value = "24h")]
    #[arg(lifetime = Lifetime::Setup)]
    token_ttl: Duration,
    /// Runs an etcd member on this machine, and on each control plane that joins. An existing cluster moves into it from
    /// the embedded store, and its pods keep running.
    #[arg(long, conflicts_with = "etcd_servers", lifetime = Lifetime::Kept(stores::STACKED_ETCD))]
    stacked_etcd: bool,
    /// The etcd program for stacked etcd, version 3.5 or newer [default: etcd in $PATH].
    #[arg(long, value_name = "FILE", lifetime = Lifetime::Kept(stores::ETCD_BINARY))]
    etcd_binary: Option<PathBuf>,
    /// Stores the cluster's keys in an encrypted Secret for two hours, and prints how control planes join with it.
    #[arg(long, lifetime = Lifetime::Setup)]
    upload_certs: bool,
    /// Key that encrypts the upload: 64 hexadecimal digits [default: a random one].
    #[arg(long, value_name = "KEY", value_parser = Secret(CertificateKey::parse), requires = "upload_certs")]
    #[arg(lifetime = Lifetime::Setup)]
    certificate_key: Option<CertificateKey>,
    /// Unused address in the control planes' subnet that a healthy one of them holds, and the default of
    /// --control-plane-endpoint; `none` removes it.
    #[arg(long, value_name = "IP", value_parser = VirtualIp::parse, lifetime = Lifetime::Kept(stores::VIRTUAL_IP))]
    virtual_ip: Option<VirtualIp>,
    /// Runs in the foreground, as on a host without systemd, instead of installing the service.
    #[arg(long, lifetime = Lifetime::Setup)]
    foreground: bool,
    /// Leaves the token out of the printed join commands.
    #[arg(long, lifetime = Lifetime::Setup)]
    skip_token_print: bool,
    /// Leaves the key of --upload-certs out of the printed join command.
    #[arg(long, lifetime = Lifetime::Setup)]
    skip_certificate_key_print: bool,
    /// kubeadm's flag, which gets a warning: the control plane needs no images.
    #[arg(long, value_name = "REGISTRY", lifetime = Lifetime::Setup)]
    image_repository: Option<String>,
}

/// The value of `--virtual-ip`.
#[derive(Debug, Clone, Copy)]
struct VirtualIp(Option<IpAddr>);

impl VirtualIp {
    fn parse(text: &str) -> Result<Self, std::net::AddrParseError> {
        (text != "none").then(|| text.parse()).transpose().map(Self)
    }
}

pub async fn run(mut options: Options, matches: &ArgMatches) -> Result<ExitCode> {
    options.up.read_kubelet_config(matches)?;
    options.init.validate()?;
    crate::config::check_keeps_protections(&options.up.data_dir()?)?;
    if options.init.upload_certs && !options.init.stacked_etcd && !options.up.uses_etcd()? {
        complain!(
            "coracle: warning: --upload-certs has no effect: further control planes need etcd: add --stacked-etcd or --etcd-servers, now or later"
        );
        options.init.upload_certs = false;
    }
    if let Some(VirtualIp(Some(ip))) = options.init.virtual_ip {
        if let Err(error) = ha::check_virtual_ip(ip).await {
            super::service::restore_containers_without_node(&options.up.data_dir()?).await;
            return Err(error);
        }
        ha::check_virtual_ip_is_unused(ip, &options.up.data_dir()?).await?;
    }
    if let Some(warning) = options.init.advertise_warning() {
        complain!("coracle: {warning}");
    }
    if let Some(Requested(Err(error))) = options.up.kubernetes_version.take_if(|requested| requested.0.is_err()) {
        complain!("coracle: warning: --kubernetes-version has no effect: {error}");
    }
    for warning in options.init.kubeadm_warnings() {
        complain!("coracle: warning: {warning}");
    }
    if options.init.foreground || options.up.config.dry_run || !crate::commands::service::should_install() {
        return crate::commands::up::run_with(options.up, Some(&options.init)).await;
    }

    let mut flags = crate::commands::service::flags_of::<Options>(matches, &[])?;
    if options.init.stacked_etcd && options.init.etcd_binary.is_none() && !options.up.uses_etcd()? {
        // The service has another $PATH.
        flags.push(format!("--etcd-binary={}", ha::find_etcd(None).await?.display()));
    }
    // The service would say these things only in its log.
    flags.extend(network::choose_families(&mut options.up, Some(&options.init)).await?.map(str::to_owned));
    crate::commands::service::install_cluster("init", &options.up, flags).await?;
    let data_dir = options.up.data_dir()?;
    network::warn_of_ranges(options.up.has_node(), &coracle_bootstrap::load_settings(&data_dir)?).await?;
    options.init.print_join_command(&crate::commands::token::admin_client(&data_dir)?, &data_dir).await?;
    Ok(ExitCode::SUCCESS)
}

impl InitFlags {
    /// An address of another host is allowed, because it may be translated to one of this host.
    fn advertise_warning(&self) -> Option<String> {
        let ip = self.apiserver_advertise_address.filter(|ip| !coracle_instance::is_local(*ip))?;
        Some(format!(
            "--apiserver-advertise-address {ip} is not an address of this machine: pods and nodes cannot reach the API server unless that address is forwarded here"
        ))
    }

    fn kubeadm_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.image_repository.is_some() {
            let reason = "the control plane needs no images; for those of pods, use --registry-mirror";
            warnings.push(format!("--image-repository has no effect: {reason}"));
        }
        warnings
    }

    fn validate(&self) -> Result<()> {
        self.control_plane_endpoint.as_deref().map(Endpoint::parse).transpose().context("--control-plane-endpoint")?;
        if let Some(ip) = self.apiserver_advertise_address.filter(|ip| !coracle_instance::is_global_unicast(ip)) {
            bail!(
                "--apiserver-advertise-address {ip}: other machines cannot reach a loopback, link-local or unspecified address"
            );
        }
        for name in &self.apiserver_cert_extra_sans {
            let is_dns_name =
                coracle_api_meta::names::is_dns1123_subdomain(name.strip_prefix("*.").unwrap_or(name)).is_empty();
            ensure!(
                is_dns_name || name.parse::<IpAddr>().is_ok(),
                "--apiserver-cert-extra-sans {name:?} is neither an IP address nor a DNS name in lower case"
            );
        }
        self.first_pod_cidr().map(drop)
    }

    /// Returns the range of the first node of a new cluster, if `--pod-network-cidr` determines it.
    pub fn first_pod_cidr(&self) -> Result<Option<IpNet>> {
        let Some(cidr) = primary(&self.pod_network_cidr) else { return Ok(None) };
        self.secondary_cluster_cidr()?;
        coracle_instance::cluster_network::first_node_cidr(cidr.parse()?).map(Some)
    }

    /// Returns whether a flag decides the IP families.
    pub fn has_ranges(&self) -> bool {
        self.pod_network_cidr.is_some()
    }

    pub fn configure_storage(&self, storage: &mut StorageOptions) {
        (storage.stacked, storage.etcd_binary) = (self.stacked_etcd, self.etcd_binary.clone());
    }

    pub fn secondary_cluster_cidr(&self) -> Result<Option<IpNet>> {
        crate::flags::ip_families::secondary("--pod-network-cidr", self.pod_network_cidr.as_deref())
    }

    /// Makes a new or existing cluster one that machines can join. `keep_listen` is whether `--listen` was given.
    pub fn apply(&self, settings: &mut ClusterSettings, listen: SocketAddr, keep_listen: bool) -> Result<()> {
        // Workers may have ranges of the default network as soon as `init` has run.
        let is_fixed = settings.cluster_cidr.is_some() || settings.init.is_some();
        if let Some(requested) = primary(&self.pod_network_cidr).filter(|_| is_fixed) {
            let stored = coracle_instance::cluster_network::effective_cluster_cidr(settings)?;
            ensure!(
                stored == requested.parse::<IpNet>()?,
                "the cluster has --pod-network-cidr {stored}, not {requested}: omit the flag, or create a new cluster after `coracle reset`"
            );
        }
        settings.cluster_cidr =
            settings.cluster_cidr.take().or_else(|| primary(&self.pod_network_cidr).map(str::to_owned));
        if keep_listen {
            ensure!(
                !listen.ip().is_loopback(),
                "--listen {listen}: other machines cannot reach a loopback address: omit the flag"
            );
        } else if listen.ip().is_loopback() || self.apiserver_bind_port.is_some() {
            let is_ipv6 =
                settings.pod_cidr.contains(':') || self.apiserver_advertise_address.is_some_and(|ip| ip.is_ipv6());
            let any: IpAddr = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
            settings.listen = SocketAddr::new(any, self.apiserver_bind_port.unwrap_or(listen.port())).to_string();
        }
        // The Node of a cluster that has advertised an address before keeps its own, which workers have routes to.
        let is_first = settings.init.as_ref().is_none_or(|init| init.advertise_address.is_none());
        if is_first || settings.route_target.is_some() {
            settings.route_target = self.apiserver_advertise_address.or(settings.route_target);
        }
        settings.init.get_or_insert_default();
        Ok(())
    }

    /// Fails if the API server would not listen on the cluster's virtual IP.
    pub fn check_listens_on_virtual_ip(settings: &ClusterSettings) -> Result<()> {
        if let Some(ip) = settings.init.as_ref().and_then(|init| init.virtual_ip) {
            let listen = crate::flags::values::address(&settings.listen)?.ip();
            ensure!(
                listen.is_unspecified() && (listen.is_ipv6() || ip.is_ipv4()),
                "--virtual-ip {ip} needs an API server on all addresses of that family, not on {listen}: change --listen"
            );
        }
        Ok(())
    }

    /// Creates a token unless an earlier run has, and prints how to join with it.
    pub async fn print_join_command(&self, admin: &Client, data_dir: &DataDir) -> Result<()> {
        let backend = coracle_bootstrap::load_settings(data_dir)?.network.backend;
        if backend.as_deref() != Some(coracle_network::overlay::Backend::Cni.name()) {
            say!("\nThe cluster already has a pod network: do not apply flannel or Calico. They need --network cni.");
        }

        let soon = jiff::Timestamp::now() + TOKEN_LIFETIME_MIN;
        let is_reusable = |stored: &tokens::TokenInfo| match &self.token {
            Some(token) => stored.token == *token,
            None => stored.description == TOKEN_DESCRIPTION && stored.expires.is_none_or(|expires| expires > soon),
        };
        let token = match tokens::list(admin).await?.into_iter().find(is_reusable) {
            Some(stored) => stored.token,
            None => {
                let token = self.token.clone().map_or_else(tokens::generate, Ok)?;
                tokens::create(admin, &token, self.token_ttl, TOKEN_DESCRIPTION).await?;
                token
            }
        };
        if self.upload_certs {
            let command =
                crate::commands::token::control_plane_command(admin, data_dir, &token, self.certificate_key.clone());
            say!(
                "\nTo add a control plane within two hours, run on it as root:\n\n  {}",
                self.withhold(&command.await?)
            );
        }
        say!(
            "\nTo add a machine to the cluster, run on it as root:\n\n  {}\n",
            self.withhold(&tokens::join_command(admin, &token).await?)
        );
        Ok(())
    }

    /// Replaces the secrets in a join command that are not to be printed, and prepares it for pasting.
    fn withhold(&self, command: &str) -> String {
        let mut words: Vec<&str> = command.split(' ').collect();
        for (flag, is_withheld) in
            [("--token", self.skip_token_print), ("--certificate-key", self.skip_certificate_key_print)]
        {
            if is_withheld && let Some(value) = words.iter_mut().skip_while(|word| **word != flag).nth(1) {
                *value = "<value withheld>";
            }
        }
        // The brackets of an IPv6 address are a pattern to a shell.
        let quoted =
            words.iter().map(|word| if word.starts_with('[') { format!("'{word}'") } else { (*word).to_owned() });
        quoted.collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        options: Options,
    }

    fn flags(line: &str) -> InitFlags {
        Arguments::try_parse_from(line.split_whitespace()).expect("valid flags").options.init
    }

    #[test]
    fn only_the_first_init_chooses_the_pod_network() {
        let of_up = ClusterSettings {
            pod_cidr: "10.244.0.0/24".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            ..ClusterSettings::default()
        };
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 6443));
        let other = flags("init --pod-network-cidr 10.50.0.0/16");
        other.apply(&mut of_up.clone(), listen, false).expect("the first init");

        let mut settings = of_up;
        flags("init").apply(&mut settings, listen, false).expect("the first init");
        let error = other.apply(&mut settings, listen, false).expect_err("a change").to_string();
        assert!(error.contains("has --pod-network-cidr 10.244.0.0/16, not 10.50.0.0/16"), "{error}");
        flags("init --pod-network-cidr 10.244.0.0/16").apply(&mut settings, listen, false).expect("no change");
    }

    #[test]
    fn takes_kubeadms_repository() {
        assert_eq!(flags("init --image-repository images.test/k8s").kubeadm_warnings().len(), 1);
    }

    #[test]
    fn warns_about_an_advertise_address_of_another_host() {
        assert!(flags("init --apiserver-advertise-address 203.0.113.77").advertise_warning().is_some());
        assert_eq!(flags("init --apiserver-advertise-address 127.0.0.1").advertise_warning(), None);
    }

    #[test]
    fn withholds_the_secrets_that_it_is_asked_to() {
        let printed = flags("init --skip-token-print").withhold("join --token a --certificate-key b");
        assert_eq!(printed, "join --token <value withheld> --certificate-key b");
    }
}
