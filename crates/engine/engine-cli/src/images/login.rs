//! `login` and `logout`.

use std::io::IsTerminal as _;
use std::io::Write as _;

use anyhow::{Result, ensure};
use clap::Args;
use coracle_keyring::Credentials;
use coracle_location::ClusterLocation;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use super::docker_config::{DockerConfig, registry_of};
use super::store::RegistryOptions;
use super::transfer::read_password;

#[derive(Debug, Args)]
pub struct LoginOptions {
    #[command(flatten)]
    registries: RegistryOptions,
    /// Username [default: prompt for it].
    #[arg(long, short)]
    username: Option<String>,
    /// Password or access token [default: prompt for it].
    #[arg(long, short, conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Reads the password from standard input.
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// The registry: HOST[:PORT].
    #[arg(default_value = "docker.io")]
    server: String,
}

#[derive(Debug, Args)]
pub struct LogoutOptions {
    // Credentials belong to the caller, but scripts pass the same flags to all commands.
    #[command(flatten)]
    _location: ClusterLocation,
    /// The registry: HOST[:PORT].
    #[arg(default_value = "docker.io")]
    server: String,
}

pub(super) async fn login(options: LoginOptions) -> Result<()> {
    let registry = registry_of(&options.server);
    let mut config = DockerConfig::load()?;
    let username = options.username.map_or_else(|| prompt("Username", true), Ok)?;
    let password = match options.password {
        Some(password) => {
            complain!("WARNING! Using --password via the CLI is insecure. Use --password-stdin.");
            password
        }
        None if options.password_stdin => read_password()?,
        None => prompt("Password", false)?,
    };
    ensure!(!username.is_empty() && !password.is_empty(), "a username and a password are required");
    let credentials = Credentials::basic(&username, &password);
    options.registries.config()?.login(registry, &credentials).await?;
    if config.store(registry, &credentials)? {
        complain!("WARNING! Your password is stored unencrypted in {}.", config.path.display());
    }
    output!("Login Succeeded\n");
    Ok(())
}

pub(super) fn logout(options: &LogoutOptions) -> Result<()> {
    let registry = registry_of(&options.server);
    let message =
        if DockerConfig::load()?.erase(registry)? { "Removing login credentials for" } else { "Not logged in to" };
    output!("{message} {registry}\n");
    Ok(())
}

fn prompt(label: &str, echoes: bool) -> Result<String> {
    let stdin = std::io::stdin();
    ensure!(stdin.is_terminal(), "standard input is not a terminal: use --username and --password-stdin");
    let original = tcgetattr(&stdin)?;
    let mut settings = original.clone();
    settings.local_modes.set(LocalModes::ECHO, echoes);
    settings.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(&stdin, OptionalActions::Now, &settings)?;
    write!(std::io::stderr(), "{label}: ")?;
    let mut line = String::new();
    let result = stdin.read_line(&mut line);
    tcsetattr(&stdin, OptionalActions::Now, &original)?;
    result?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
