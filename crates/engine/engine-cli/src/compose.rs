//! `compose`: runs the stock Docker Compose against the engine.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_engine_api::{DEFAULT_SOCKET, Socket};
use coracle_location::ClusterLocation;

const PROGRAM: &str = "docker-compose";
/// Where Docker's packages put the program. Source: docker/cli `cli-plugins/manager`.
const PLUGIN_DIRS: [&str; 4] = [
    "/usr/local/lib/docker/cli-plugins",
    "/usr/local/libexec/docker/cli-plugins",
    "/usr/lib/docker/cli-plugins",
    "/usr/libexec/docker/cli-plugins",
];
const INSTALL_ADVICE: &str = "Docker Compose is not installed. It is one program, and needs no Docker daemon:
  Debian 13:     sudo apt install --no-install-recommends docker-compose
  Ubuntu:        sudo apt install --no-install-recommends docker-compose-v2
  conda-forge:   conda install -c conda-forge docker-compose
  otherwise:     save it from https://github.com/docker/compose/releases as /usr/local/bin/docker-compose, and make it executable
If it is elsewhere, set CORACLE_COMPOSE to its path";

#[derive(Debug, Args)]
#[command(disable_help_flag = true, disable_version_flag = true)]
pub struct Compose {
    #[command(flatten)]
    location: ClusterLocation,
    /// Compose's flags and command, such as `up --detach`. They must follow the flags of Coracle.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

impl Compose {
    /// Replaces this process by Compose, which so gets its signals and terminal, and gives the exit code.
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let program = find_program()?;
        let mut command = Command::new(&program);
        // Compose would otherwise follow a builder or a context to another engine.
        command.args(&self.arguments).env("DOCKER_HOST", self.docker_host()?).env("BUILDX_BUILDER", "default");
        for name in ["DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH", "COMPOSE_BAKE"] {
            command.env_remove(name);
        }
        Err(command.exec()).with_context(|| format!("run {}", program.display()))
    }

    /// Returns whether no data directory is chosen, and root's service admits this user.
    pub(crate) fn may_use_service(&self) -> bool {
        let ClusterLocation { data_dir, kubeconfig, context } = &self.location;
        let is_default = data_dir.is_none() && kubeconfig.is_none() && context.is_none();
        is_default && rustix::fs::access(DEFAULT_SOCKET, rustix::fs::Access::WRITE_OK).is_ok()
    }

    /// Root gets a service of its own, for as long as Compose runs. Other users need one that admits them.
    fn docker_host(&self) -> Result<String> {
        if !rustix::process::geteuid().is_root() {
            let ClusterLocation { data_dir, kubeconfig, context } = &self.location;
            ensure!(
                data_dir.is_none() && kubeconfig.is_none() && context.is_none(),
                "choosing a data directory needs root: run this command with sudo"
            );
            rustix::fs::access(DEFAULT_SOCKET, rustix::fs::Access::WRITE_OK).ok().context(
                "containers need root: run this command with sudo, or be in the group of `coracle system service --group`",
            )?;
            return Ok(format!("unix://{DEFAULT_SOCKET}"));
        }
        let data_dir = self.location.engine_dir(true)?;
        let socket = Socket::bind(format!("/run/coracle-compose-{}.sock", std::process::id()).as_ref(), None)?;
        let host = socket.docker_host();
        coracle_engine_api::serve_beside(socket, data_dir.root())?;
        Ok(host)
    }
}

fn find_program() -> Result<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    if let Some(path) = variable("CORACLE_COMPOSE") {
        return Ok(path.into());
    }
    let config = variable("DOCKER_CONFIG").map(PathBuf::from).or_else(|| Some(std::env::home_dir()?.join(".docker")));
    let search_path = variable("PATH").unwrap_or_default();
    // Plugins come first: the program in PATH may be the old Compose 1.
    let plugins = config.map(|dir| dir.join("cli-plugins")).into_iter().chain(PLUGIN_DIRS.map(PathBuf::from));
    let dirs = plugins.chain(std::env::split_paths(&search_path)).filter(|dir| dir.is_absolute());
    dirs.map(|dir| dir.join(PROGRAM)).find(|path| is_executable(path)).context(INSTALL_ADVICE)
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use crate::Command;

    #[test]
    fn passes_on_all_flags_but_its_own() {
        for (line, expected) in [
            ("coracle compose --data-dir d -f a.yaml --profile x up -d --help", "-f a.yaml --profile x up -d --help"),
            ("coracle compose --help", "--help"),
            ("coracle compose exec web ls --data-dir -- x", "exec web ls --data-dir -- x"),
        ] {
            let Ok(Command::Compose(compose)) = crate::tests::parse_line(line) else { panic!("{line}") };
            assert_eq!(compose.arguments.join(" "), expected);
        }
    }
}
