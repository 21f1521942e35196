//! Runs the engine's calls that fork, and so need a process with one thread.
//!
//! The helper's standard input is a line with the [`Job`], followed by any archive. Its result goes to standard output, and
//! its error to standard error as JSON.

use std::io::{self, BufRead as _, Read, Write};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use coracle_engine::{Container, CopyOptions, Engine};
use coracle_image::{History, ImageConfig, Reference};
use serde::{Deserialize, Serialize};

use crate::Service;
use crate::error::{Error, Result};

/// The hidden subcommand.
pub(crate) const COMMAND: &str = "docker-api-helper";
const ERROR_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Job {
    /// Writes an `Option<PathStat>`.
    Stat(String),
    /// Writes an archive of a path.
    Pack(String),
    /// Unpacks an archive into a directory.
    Unpack { path: String, to_user: bool },
    /// Writes an archive of the root file system.
    Export,
    /// Writes the image's ID.
    Commit { config: Box<ImageConfig>, history: History, name: Option<String>, pause: bool },
}

impl Job {
    /// Sends all of `input` to the helper, and then copies its output.
    pub fn run(
        &self,
        service: &Service,
        container: &Container,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Result<()> {
        let line = format!("{}\n", coracle_json::to_string(&(container.id(), self))?);
        let mut command = Command::new("/proc/self/exe");
        command.arg0("coracle").arg(COMMAND).arg(&service.data_dir).process_group(0);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        // Each pipe is closed after its use. That ends the helper if the client is gone.
        let sent = child.stdin.take().map(|mut stdin| io::copy(&mut line.as_bytes().chain(input), &mut stdin));
        let received = child.stdout.take().map(|mut stdout| io::copy(&mut stdout, output));
        let errors = child.stderr.take().map(|stderr| io::read_to_string(stderr.take(ERROR_BYTES_MAX)));
        let status = child.wait()?;
        // A helper that has failed stops reading, and tells why.
        sent.filter(|sent| !sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe)).transpose()?;
        received.transpose()?;
        if status.success() {
            return Ok(());
        }
        let errors = errors.transpose()?.unwrap_or_default();
        Err(coracle_json::from_str(&errors)
            .unwrap_or_else(|_| Error::internal(format!("{COMMAND}: {status}: {errors}"))))
    }

    /// Returns the output of a job without input.
    pub fn output(&self, service: &Service, container: &Container) -> Result<Vec<u8>> {
        let mut output = Vec::new();
        self.run(service, container, &mut io::empty(), &mut output)?;
        Ok(output)
    }
}

pub(crate) fn main(data_dir: &Path) -> i32 {
    let Err(error) = run_job(data_dir) else { return 0 };
    // The service reports the exit code if this fails too.
    coracle_json::to_writer(io::stderr(), &error).ok();
    1
}

fn run_job(data_dir: &Path) -> Result<()> {
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    let (id, job): (String, Job) = coracle_json::from_str(&line)?;
    let engine = Engine::open(data_dir)?;
    let container = engine.container(&id)?;
    let options = CopyOptions { keep_owners: true, ..CopyOptions::default() };
    match job {
        Job::Stat(path) => coracle_json::to_writer(io::stdout(), &engine.stat_path(&container, &path)?)?,
        Job::Pack(path) => engine.copy_out(&container, &path, "-", options)?,
        Job::Unpack { path, to_user } => engine.copy_in(&container, "-", &path, CopyOptions { to_user, ..options })?,
        Job::Export => engine.export(&container, &mut io::stdout())?,
        Job::Commit { config, history, name, pause } => {
            let name = name.as_deref().map(Reference::parse_tag).transpose()?;
            let image = engine.commit(&container, (*config, history), name.as_slice(), pause)?;
            io::stdout().write_all(image.id.as_str().as_bytes())?;
        }
    }
    Ok(io::stdout().flush()?)
}
