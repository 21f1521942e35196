//! A machine that runs Coracle.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use coracle_testkit::{ImageSpec, Lab, Machine, Process, busybox_files, coracle_binary, wait_for_output, write_layout};

pub const TIMEOUT: Duration = Duration::from_secs(180);
pub const IMAGE: &str = "images.test/busybox:1.0";
const LOG_LINES: usize = 12;

pub struct Host {
    /// Declared first, so that it is dropped before its machine.
    process: Option<Process>,
    pub machine: Machine,
    binary: PathBuf,
    variables: Vec<(&'static str, &'static str)>,
}

impl Host {
    pub fn new(lab: &Lab, name: &str) -> Result<Self> {
        Self::with_binary(lab, name, Path::new(coracle_binary()))
    }

    pub fn with_binary(lab: &Lab, name: &str, binary: &Path) -> Result<Self> {
        let machine = lab.machine(name)?;
        // With this command, the image also serves as containerd's `pause` image.
        let image = ImageSpec { cmd: vec!["sleep".to_owned(), "3600".to_owned()], ..busybox_files()? };
        write_layout(&machine.dir().join("image"), "1.0", &image)?;
        std::fs::create_dir(machine.dir().join("bin"))?;
        std::os::unix::fs::symlink(binary, machine.dir().join("bin/coracle"))?;
        Ok(Self { process: None, machine, binary: binary.to_owned(), variables: Vec::new() })
    }

    /// Adds to the environment of each start.
    pub fn with_variable(mut self, name: &'static str, value: &'static str) -> Self {
        self.variables.push((name, value));
        self
    }

    /// Starts `coracle` with the arguments, and returns its output once that contains `marker`.
    pub fn start(&mut self, arguments: &str, marker: &str) -> Result<String> {
        self.spawn(arguments)?.wait_for_log(marker, TIMEOUT)
    }

    pub fn spawn(&mut self, arguments: &str) -> Result<&mut Process> {
        let mut command = self.machine.command(&self.binary);
        command.envs(self.variables.iter().copied());
        command.args(arguments.split_whitespace()).args(["--data-dir=data", "--resolv-conf="]);
        Ok(self.process.insert(self.machine.spawn("coracle", &mut command)?))
    }

    pub fn process(&mut self) -> Result<&mut Process> {
        self.process.as_mut().context("Coracle was not started")
    }

    pub fn stop(&mut self) -> Result<()> {
        ensure!(self.process()?.stop("TERM")?.success(), "Coracle failed to stop");
        Ok(())
    }

    pub fn load_image(&self) -> Result<()> {
        self.sh(&format!("coracle image load image --name {IMAGE} --data-dir data")).map(drop)
    }

    /// Runs a script that finds `coracle` in its path, and returns its trimmed output.
    pub fn sh(&self, script: &str) -> Result<String> {
        Ok(self.machine.sh(&format!("PATH=$HOME/bin:$PATH; {script}"))?.trim().to_owned())
    }

    /// Repeats a script until it succeeds and prints `expected`.
    pub fn prints(&self, script: &str, expected: &str) -> Result<()> {
        wait_for_output(script, expected, TIMEOUT, || self.sh(script))
    }

    /// Runs a script that must fail with `message`.
    pub fn fails(&self, script: &str, message: &str) -> Result<()> {
        let output = self.sh(&format!("if ({script}) 2>&1; then exit 1; fi"))?;
        ensure!(output.contains(message), "`{script}` failed without {message:?}:\n{output}");
        Ok(())
    }

    /// Fails if the machine has any file, link or rule of Coracle.
    pub fn assert_untouched(&self) -> Result<()> {
        let found = self.sh("ls -d data /var/lib/kubelet /var/log/pods /run/coracle-????????/ 2>/dev/null || true
             ip -brief link | grep -vE '^(lo|eth0)' || true; nft list tables")?;
        ensure!(found.is_empty(), "{} still has:\n{found}", self.machine.name());
        Ok(())
    }
}

/// Returns the arguments of the `coracle join` command in `output`.
pub fn join_arguments(output: &str) -> Result<String> {
    let command = output.lines().find_map(|line| line.trim().strip_prefix("coracle join "));
    Ok(format!("join {}", command.with_context(|| format!("no join command in:\n{output}"))?))
}

/// Appends the end of each machine's log to an error.
pub fn with_logs(result: Result<()>, hosts: &[Host]) -> Result<()> {
    let tail = |host: &Host| {
        let log = std::fs::read_to_string(host.machine.dir().join("coracle.log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        format!("--- {}\n{}", host.machine.name(), lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"))
    };
    result.map_err(|error| anyhow!("{error:#}\n{}", hosts.iter().map(tail).collect::<Vec<_>>().join("\n")))
}
