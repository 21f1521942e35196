//! `coracle kubeconfig`: prints a kubeconfig for another machine or another user.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use coracle_instance::Endpoint;
use coracle_join::user_kubeconfig::{self, Request};

const ADMIN: &str = "kubernetes-admin";
const ADMIN_GROUP: &str = "system:masters";
const NAME_BYTES_MAX: usize = 256;

#[derive(Debug, Args)]
pub struct Options {
    /// Name of the user, who has no rights but those that RBAC grants [default: the administrator].
    #[arg(long, value_name = "NAME", value_parser = name)]
    user: Option<String>,
    /// A group of the user. May be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = name, requires = "user")]
    group: Vec<String>,
    /// How long the certificate is valid. It cannot be revoked, except by rotating the CA.
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration, default_value = "8760h")]
    ttl: Duration,
    /// Address at which the other machine reaches the API server [default: that of the join command].
    #[arg(long, value_name = "HOST[:PORT]", value_parser = Endpoint::parse)]
    server: Option<Endpoint>,
    /// Default namespace of the context.
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
}

fn name(text: &str) -> Result<String> {
    ensure!((1..=NAME_BYTES_MAX).contains(&text.len()), "must have 1 to {NAME_BYTES_MAX} bytes");
    ensure!(!text.contains(char::is_control), "must not contain control characters");
    Ok(text.to_owned())
}

pub async fn run(options: Options) -> Result<ExitCode> {
    ensure!(options.ttl >= Duration::from_secs(1), "--ttl must be at least 1s: every certificate expires");
    let namespace = options.namespace.as_deref();
    let is_label = |name: &str| coracle_api_meta::names::is_dns1123_label(name).is_empty();
    ensure!(
        namespace.is_none_or(is_label),
        "--namespace {:?} is not a namespace's name",
        namespace.unwrap_or_default()
    );
    let (user, groups) = match &options.user {
        Some(user) => (user.as_str(), options.group.iter().map(String::as_str).collect()),
        None => (ADMIN, vec![ADMIN_GROUP]),
    };
    let request = Request { user, groups: &groups, valid_for: options.ttl, server: options.server.as_ref(), namespace };
    let data_dir = options.location.data_dir(coracle_instance::is_root())?;
    let created = user_kubeconfig::create(&data_dir, &request).await?;
    let is_in_namespaces = !coracle_instance::is_root() && data_dir.claims().exists();
    ensure!(
        !is_in_namespaces || created.is_local_only || options.server.is_some(),
        "a cluster without root has no address that other machines reach: give one of this machine with --server"
    );
    // Unlike `say!`, this reports a full disk.
    std::io::Write::write_all(&mut std::io::stdout(), coracle_kubectl::to_yaml(&created.document).as_bytes())?;
    complain!("coracle: the certificate of {user} expires at {}", created.expires);
    if created.is_local_only && options.server.is_none() {
        complain!(
            "coracle: warning: only this machine reaches the API server: forward its port with `ssh -L`, or start the cluster with `coracle init`"
        );
    }
    Ok(ExitCode::SUCCESS)
}
