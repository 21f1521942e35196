//! Client of the agent in the guest (`files/agent.sh`): sends a script, receives its exit code and output.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

/// Longer output is a bug in the test.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;
const CONNECT_INTERVAL: Duration = Duration::from_millis(10);

/// The result of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Exit code.
    pub code: i32,
    /// Standard output and standard error, interleaved.
    pub text: String,
}

/// The host's end of the agent's virtio serial port.
pub(crate) struct Agent {
    reader: BufReader<UnixStream>,
}

impl Agent {
    /// Connects to QEMU's socket, retrying until it exists.
    pub fn connect(socket: &Path, timeout: Duration) -> Result<Self> {
        let deadline = Instant::now() + timeout;
        loop {
            match UnixStream::connect(socket) {
                Ok(stream) => return Ok(Self { reader: BufReader::new(stream) }),
                Err(error) if Instant::now() > deadline => return Err(error).context("connect to the guest"),
                Err(_) => std::thread::sleep(CONNECT_INTERVAL),
            }
        }
    }

    /// Waits until the agent accepts scripts.
    pub fn wait_ready(&mut self, timeout: Duration) -> Result<()> {
        let line = self.read_line(timeout).context("the guest did not boot")?;
        ensure!(line == "ready", "unexpected line from the guest: {line:?}");
        Ok(())
    }

    /// Starts a script without waiting for its result.
    pub fn send(&mut self, script: &str) -> Result<()> {
        let mut stream = self.reader.get_ref();
        write!(stream, "{}\n{script}", script.len()).context("send a script to the guest")
    }

    /// Runs a script and waits for its result.
    pub fn run(&mut self, script: &str, timeout: Duration) -> Result<Outcome> {
        self.send(script)?;
        let line = self.read_line(timeout).with_context(|| format!("a script did not finish:\n{script}"))?;
        let (code, length) =
            line.split_once(' ').with_context(|| format!("unexpected line from the guest: {line:?}"))?;
        let code: i32 = code.parse()?;
        let length: u64 = length.trim().parse()?;
        ensure!(length <= OUTPUT_BYTES_MAX, "a script in the guest printed {length} bytes");
        let mut text = Vec::new();
        (&mut self.reader).take(length).read_to_end(&mut text)?;
        Ok(Outcome { code, text: String::from_utf8_lossy(&text).into_owned() })
    }

    fn read_line(&mut self, timeout: Duration) -> Result<String> {
        self.reader.get_ref().set_read_timeout(Some(timeout))?;
        let mut line = String::new();
        match self.reader.read_line(&mut line) {
            Ok(0) => bail!("the guest has stopped"),
            Ok(_) => Ok(line.trim_end().to_owned()),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => bail!("timed out after {timeout:?}"),
            Err(error) => Err(error.into()),
        }
    }
}
