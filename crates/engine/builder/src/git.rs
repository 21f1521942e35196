//! Checks a repository out with the host's `git`, which gets none of the host's configuration, keys or passwords.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use base64::Engine as _;
use coracle_dockerfile::{GitSource, Options};
use coracle_host::{Context as _, fs as host_fs};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

use crate::backend::{host_of, secret};
use crate::{Error, Result};

const INHERITED: [&str; 11] = [
    "PATH",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "http_proxy",
    "https_proxy",
    "all_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
];
const ENVIRONMENT: [(&str, &str); 7] = [
    ("GIT_CONFIG_NOSYSTEM", "1"),
    ("HOME", "/dev/null"),
    ("GIT_TERMINAL_PROMPT", "0"),
    ("GIT_ALLOW_PROTOCOL", "http:https:git:ssh"),
    ("GIT_HTTP_LOW_SPEED_LIMIT", "1"),
    ("GIT_HTTP_LOW_SPEED_TIME", "120"),
    (
        "GIT_SSH_COMMAND",
        "ssh -F /dev/null -o BatchMode=yes -o IdentityFile=/dev/null -o UserKnownHostsFile=/dev/null \
         -o StrictHostKeyChecking=accept-new -o LogLevel=ERROR",
    ),
];
/// Holds the fetched commit for a moment. A ref as the destination makes Git fetch the commit's tags too.
const FETCHED: &str = "refs/fetched";
/// The exit code of a shell for a program that it does not find.
const NOT_FOUND: i32 = 127;

/// Checks a commit out into an empty directory, and returns its ID.
/// The call itself blocks, while it asks the client for credentials.
pub(crate) fn check_out<'a>(
    source: &'a GitSource,
    dir: &'a Path,
    options: &Options,
) -> impl Future<Output = Result<String>> {
    let agent = options.ssh_agent("default").ok().flatten();
    fetch(Git { source, dir, agent, authorization: authorization(&source.remote, options) })
}

async fn fetch(git: Git<'_>) -> Result<String> {
    let Git { source, dir, .. } = git;
    let remote = source.remote.as_str();
    git.run(&["init", "-q"]).await?;
    git.run(&["remote", "add", "origin", "--", &without_password(remote)]).await?;
    let reference = if source.reference.is_empty() { "HEAD" } else { &source.reference };
    let refspec = format!("{reference}:{FETCHED}");
    let mut fetched = FETCHED;
    // A server may refuse a shallow fetch, or a commit that is not the tip of a ref.
    if git.run(&["fetch", "-q", "--depth=1", "--", remote, &refspec]).await.is_err() {
        let is_commit = [40, 64].contains(&reference.len()) && reference.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_commit {
            git.run(&["fetch", "-q", "--tags", "--", remote, "+refs/heads/*:refs/remotes/origin/*"]).await?;
            fetched = reference;
        } else {
            git.run(&["fetch", "-q", "--", remote, &refspec]).await?;
        }
    }
    git.run(&["checkout", "-q", "--detach", fetched, "--"]).await?;
    // The second is that of an annotated tag.
    let ids = git.run(&["rev-parse", "HEAD", fetched]).await?;
    let commit = ids.lines().next().unwrap_or_default().to_owned();
    if !ids.lines().any(|id| id.starts_with(&source.checksum)) {
        return Err(Error::Git(format!("checksum mismatch: {reference} is commit {commit}, not {}", source.checksum)));
    }
    git.run(&["update-ref", "-d", FETCHED]).await?;
    if !source.skips_submodules && dir.join(".gitmodules").exists() {
        git.run(&["submodule", "--quiet", "update", "--init", "--recursive"]).await?;
        if !source.keeps_git_dir {
            for module in git.run(&["submodule", "--quiet", "foreach", "--recursive", "pwd -P"]).await?.lines() {
                if dir.canonicalize().is_ok_and(|dir| Path::new(module).starts_with(dir)) {
                    host_fs::remove_all(&Path::new(module).join(".git"))?;
                }
            }
        }
    }
    // FETCH_HEAD repeats the URL.
    host_fs::remove_all(&dir.join(if source.keeps_git_dir { ".git/FETCH_HEAD" } else { ".git" }))?;
    Ok(commit)
}

struct Git<'a> {
    source: &'a GitSource,
    dir: &'a Path,
    agent: Option<PathBuf>,
    authorization: Option<String>,
}

/// Kills the helpers of a `git` that was abandoned, before it is reaped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            kill_process_group(group, Signal::KILL).ok();
        }
    }
}

impl Git<'_> {
    /// Returns the standard output.
    async fn run(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new("/bin/sh");
        // The modes of the files must not depend on the caller's umask.
        command.args(["-c", r#"umask 022 && exec git "$@""#, "sh"]).args(arguments).current_dir(self.dir);
        let inherited = INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
        command.env_clear().envs(inherited).envs(ENVIRONMENT);
        command.envs(self.agent.as_ref().map(|socket| ("SSH_AUTH_SOCK", socket)));
        if let Some(value) = &self.authorization {
            command.env("GIT_CONFIG_COUNT", "1").env("GIT_CONFIG_VALUE_0", format!("Authorization: {value}"));
            command.env("GIT_CONFIG_KEY_0", format!("http.{}.extraHeader", without_password(&self.source.remote)));
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let child = command.spawn().context(|| "run git".to_owned())?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let output = std::pin::pin!(child.wait_with_output());
        let mut group = Group(pid);
        let output = output.await.context(|| "run git".to_owned());
        group.0 = None;
        let output = output?;
        let remote = &self.source.remote;
        match output.status.code() {
            Some(0) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Some(NOT_FOUND) => Err(Error::Git("a Git repository needs the program git: install it".to_owned())),
            _ => {
                let message =
                    format!("git {} {remote}: {}", arguments[0], String::from_utf8_lossy(&output.stderr).trim());
                Err(Error::Git(message.replace(remote, &without_password(remote))))
            }
        }
    }
}

/// Source: Docker's documentation of build secrets, "Git authentication for remote contexts".
fn authorization(remote: &str, options: &Options) -> Option<String> {
    let remote = Some(remote).filter(|remote| remote.starts_with("http"))?;
    [format!(".{}", host_of(remote)), String::new()].iter().find_map(|suffix| {
        secret(options, &format!("GIT_AUTH_HEADER{suffix}")).or_else(|| {
            let token = secret(options, &format!("GIT_AUTH_TOKEN{suffix}"))?;
            let encoded = base64::engine::general_purpose::STANDARD.encode(format!("x-access-token:{token}"));
            Some(format!("basic {encoded}"))
        })
    })
}

/// Removes the user and the password from a web URL.
fn without_password(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://").filter(|(scheme, _)| scheme.starts_with("http")) else {
        return url.to_owned();
    };
    let authority = rest.split('/').next().unwrap_or_default();
    format!("{scheme}://{}", &rest[authority.rfind('@').map_or(0, |at| at + 1)..])
}
