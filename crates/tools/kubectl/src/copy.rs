//! `cp`, which runs `tar` in the container. Source: `kubectl/pkg/cmd/cp`.

use std::collections::HashMap;
use std::io::{BufReader, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::Value;
use coracle_streams::RemoteClient;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::output::escape_control;
use super::pod;
use super::session::Session;
use super::stream::{outcome, start_command};

const ERROR_BYTES_MAX: u64 = 4096;
/// Without a buffer, each header and each padding of an archive would take a system call and a message.
const BUFFER_BYTES: usize = 128 << 10;

#[derive(Debug, Args)]
pub struct Options {
    /// A local path, or `[NAMESPACE/]POD:PATH`.
    source: String,
    /// `[NAMESPACE/]POD:PATH`, or a local path.
    destination: String,
    /// Container name, if the pod has several.
    #[arg(long, short)]
    container: Option<String>,
    /// Does not give the files in the container their local owner and permissions.
    #[arg(long)]
    no_preserve: bool,
}

struct Container {
    client: coracle_client::Client,
    pod: Value,
    name: String,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let ((pod, remote), local, is_upload) = match (in_pod(&options.source), in_pod(&options.destination)) {
        (None, Some(remote)) => (remote, &options.source, true),
        (Some(remote), None) => (remote, &options.destination, false),
        (Some(_), Some(_)) => bail!("one of src or dest must be a local file specification"),
        (None, None) => bail!("one of src or dest must be a remote file specification"),
    };
    ensure!(!local.is_empty() && !remote.is_empty(), "filepath can not be empty");
    let (namespace, pod) = pod.split_once('/').unwrap_or((&session.namespace, pod));
    let pod = crate::listing::get(&session.core("pods", namespace), pod).await?;
    pod::require_active(&pod, "exec into")?;
    let container = Container {
        name: pod::container(options.container.as_deref(), &pod, false)?,
        client: session.client.clone(),
        pod,
    };
    match is_upload {
        true => container.upload(local.into(), remote, options.no_preserve).await?,
        false => container.download(remote, local.into()).await?,
    }
    Ok(())
}

/// Splits `POD:PATH`. A local path with a colon can be written with a leading `./`.
fn in_pod(argument: &str) -> Option<(&str, &str)> {
    argument.split_once(':').filter(|_| !argument.starts_with(['/', '.']))
}

/// Returns the directory of a path, and the name in it.
fn split(path: &str) -> (&str, &str) {
    match path.trim_end_matches('/').rsplit_once('/').unwrap_or((".", path.trim_end_matches('/'))) {
        (_, "" | "." | "..") => (path, "."),
        ("", name) => ("/", name),
        parts => parts,
    }
}

impl Container {
    async fn start(&self, command: &[&str], stdin: bool) -> Result<RemoteClient> {
        start_command(&self.client, &self.pod, &self.name, command, stdin).await
    }

    async fn upload(&self, local: PathBuf, remote: &str, no_preserve: bool) -> Result<()> {
        ensure!(local.exists(), "{} doesn't exist in local filesystem", local.display());
        let test = self.start(&["test", "-d", remote], false).await?;
        let (directory, name) = match test.status.await.is_ok_and(|status| status["status"] == "Success") {
            true => (remote, local.file_name().map_or(Path::new("."), Path::new).to_owned()),
            false if remote.ends_with('/') => bail!("the container has no directory {remote}"),
            false => (split(remote).0, PathBuf::from(split(remote).1)),
        };
        let mut command = vec!["tar", "-xmf", "-", "-C", directory];
        command.extend(["--no-same-permissions", "--no-same-owner"].iter().filter(|_| no_preserve));
        let RemoteClient { stdin, stderr, status, stdout: _stdout, resize: _resize } =
            self.start(&command, true).await?;
        let (archive, blocking_end) = socket_pair()?;
        let mut archive = tokio::io::BufReader::with_capacity(BUFFER_BYTES, archive);
        let packing = coracle_tasks::spawn_blocking(move || pack(&local, &name, blocking_end));
        // If this fails, `tar` has ended and says why.
        let send = async move { tokio::io::copy_buf(&mut archive, &mut stdin?).await.ok() };
        let (sent, finished) = tokio::join!(send, finish(stderr, status));
        let packed = packing.await?;
        if sent.is_some() { packed.and(finished) } else { finished }
    }

    async fn download(&self, remote: &str, local: PathBuf) -> Result<()> {
        let (directory, name) = split(remote);
        let command = ["tar", "-cf", "-", "-C", directory, &format!("./{name}")];
        let RemoteClient { stdout, stderr, status, resize: _resize, .. } = self.start(&command, false).await?;
        let mut stdout = tokio::io::BufReader::with_capacity(BUFFER_BYTES, stdout);
        let (mut archive, blocking_end) = socket_pair()?;
        let name = PathBuf::from(name);
        let unpacking = coracle_tasks::spawn_blocking(move || unpack(blocking_end, &name, &local));
        // If this fails, unpacking has ended and says why.
        let receive =
            async move { tokio::io::copy_buf(&mut stdout, &mut archive).await.or(Ok::<u64, anyhow::Error>(0)) };
        let unpacked = async { unpacking.await? };
        tokio::try_join!(receive, unpacked, async { Ok(finish(stderr, status).await) })?.2
    }
}

/// Connects async code with the blocking code that reads or writes an archive.
fn socket_pair() -> Result<(tokio::net::UnixStream, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    Ok((tokio::net::UnixStream::from_std(ours)?, theirs))
}

/// Waits for the end of a command, and prints its error output.
async fn finish(mut stderr: impl AsyncRead + Unpin, status: tokio::sync::oneshot::Receiver<Value>) -> Result<()> {
    let mut said = Vec::new();
    (&mut stderr).take(ERROR_BYTES_MAX).read_to_end(&mut said).await?;
    tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
    String::from_utf8_lossy(&said).lines().for_each(|line| eprintln!("{}", escape_control(line)));
    outcome(status.await.ok())
}

fn pack(local: &Path, name: &Path, to: impl Write) -> Result<()> {
    let mut archive = tar::Builder::new(BufWriter::with_capacity(BUFFER_BYTES, to));
    // BusyBox cannot read sparse files.
    archive.sparse(false);
    archive.follow_symlinks(!local.is_dir());
    let packed =
        if local.is_dir() { archive.append_dir_all(name, local) } else { archive.append_path_with_name(local, name) };
    packed.and_then(|()| archive.into_inner()?.flush()).with_context(|| format!("read {}", local.display()))
}

/// Writes what the archive has under `name` to `local`. The container is not trusted, so symbolic links are left
/// out, a hard link becomes a copy, and an entry outside of `name` is an error.
fn unpack(from: impl Read, name: &Path, local: &Path) -> Result<()> {
    let plain = |path: &Path| path.components().filter(|part| *part != Component::CurDir).collect::<PathBuf>();
    let name = plain(name);
    let mut archive = tar::Archive::new(BufReader::with_capacity(BUFFER_BYTES, from));
    let mut written = HashMap::new();
    for entry in archive.entries()? {
        let mut entry = entry.context("read the container's archive")?;
        let path = plain(&entry.path()?);
        let kind = entry.header().entry_type();
        let is_inside = |rest: &&Path| rest.components().all(|part| matches!(part, Component::Normal(_)));
        let rest = path.strip_prefix(&name).ok().filter(is_inside);
        let rest = rest.with_context(|| format!("the container sent {path:?}, which was not requested"))?;
        let target = match rest.as_os_str().is_empty() {
            true if kind.is_file() && local.is_dir() => local.join(&name),
            true => local.to_owned(),
            false => local.join(rest),
        };
        let context = || format!("write {target:?}");
        if kind.is_dir() {
            std::fs::create_dir_all(&target).with_context(context)?;
        } else if kind.is_file() {
            let mode = (entry.header().mode()? & 0o777) | 0o600;
            let file = std::fs::File::options().write(true).create(true).truncate(true).mode(mode).open(&target);
            file.and_then(|mut file| std::io::copy(&mut entry, &mut file)).with_context(context)?;
            written.insert(path, target);
        } else if kind.is_hard_link() && !written.contains_key(&path) {
            match entry.link_name()?.and_then(|first| written.get(&plain(&first))) {
                Some(first) => drop(std::fs::copy(first, &target).with_context(context)?),
                None => eprintln!("warning: skipping {path:?}, which is a link to a file that was not copied"),
            }
        } else {
            ensure!(path != name, "{path:?} is a link or a special file: name the file that it points to");
            eprintln!("warning: skipping {path:?}, which is a link or a special file");
        }
    }
    // Padding follows the last entry.
    std::io::copy(&mut archive.into_inner(), &mut std::io::sink())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_paths() {
        let paths = ["/a/b", "/a/b/", "/a", "a", "/", "a/..", "."];
        let expected = [("/a", "b"), ("/a", "b"), ("/", "a"), (".", "a"), ("/", "."), ("a/..", "."), (".", ".")];
        assert_eq!(paths.map(split), expected);
        assert_eq!(["n/p:/a:b", "./a:b", "a"].map(in_pod), [Some(("n/p", "/a:b")), None, None]);
    }

    /// Counts the reads and writes of a stream.
    struct Counted<T>(T, usize);

    impl Write for Counted<Vec<u8>> {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.1 += 1;
            self.0.write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    impl Read for Counted<&[u8]> {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            self.1 += 1;
            std::io::Read::read(&mut self.0, buffer)
        }
    }

    #[test]
    fn small_files_share_their_reads_and_writes() -> Result<()> {
        let source = tempfile::tempdir()?;
        for index in 0..100 {
            std::fs::write(source.path().join(index.to_string()), "text")?;
        }
        let mut sent = Counted(Vec::new(), 0);
        pack(source.path(), Path::new("data"), &mut sent)?;

        let destination = tempfile::tempdir()?;
        let mut received = Counted(&sent.0[..], 0);
        unpack(&mut received, Path::new("data"), destination.path())?;
        assert_eq!(std::fs::read_dir(destination.path())?.count(), 100);
        assert!(sent.1 < 10 && received.1 < 10, "{} writes and {} reads", sent.1, received.1);
        Ok(())
    }

    #[test]
    fn an_archive_writes_only_to_the_destination() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let receive = |name: &str, kind: tar::EntryType| {
            let mut header = tar::Header::new_old();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(kind);
            header.set_size(0);
            header.set_mode(0o644);
            header.set_cksum();
            unpack(&header.as_bytes()[..], Path::new("data"), dir.path())
        };
        for outside in ["data/../../escaped", "/etc/escaped", "other"] {
            assert!(receive(outside, tar::EntryType::Regular).is_err(), "{outside}");
        }
        receive("data/link", tar::EntryType::Symlink)?;
        receive("./data/file", tar::EntryType::Regular)?;
        let names: Vec<_> = std::fs::read_dir(dir.path())?.flatten().map(|entry| entry.file_name()).collect();
        assert_eq!(names, ["file"]);
        assert!(receive("data", tar::EntryType::Symlink).is_err(), "nothing was copied");
        Ok(())
    }

    #[test]
    fn a_hard_link_copies_only_what_the_archive_had() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let mut archive = tar::Builder::new(Vec::new());
        std::fs::write(dir.path().join("own"), "local")?;
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(4);
        archive.append_data(&mut header, "data/a", &b"text"[..])?;
        header.set_size(0);
        header.set_entry_type(tar::EntryType::Link);
        for (path, first) in [("data/b", "./data/a"), ("data/c", "data/own"), ("data/a", "data/a")] {
            archive.append_link(&mut header, path, first)?;
        }
        unpack(&archive.into_inner()?[..], Path::new("data"), dir.path())?;
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap_or_default();
        assert_eq!(["a", "b", "c"].map(read), ["text", "text", ""]);
        Ok(())
    }
}
