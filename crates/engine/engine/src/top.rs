//! Lists the processes of a container: the columns of `ps -ef` from `/proc`, or others from the host's `ps`.

use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use coracle_host::Context as _;
use coracle_host::process::Stat;
use jiff::{SignedDuration, Zoned};

use crate::{Container, Engine, Error, Result};

/// `USER_HZ`, the unit of times in `/proc`.
const TICKS_PER_SECOND: i64 = 100;
/// The major numbers of pseudo-terminals start here.
const PTY_MAJOR: u64 = 136;

impl Engine {
    /// Returns a line of titles and a line for each process. Without `ps_options`, tabs separate the columns. With them,
    /// the lines are as `ps` prints them.
    pub fn top(&self, container: &Container, ps_options: &[String]) -> Result<String> {
        let pids = self.pids(container)?;
        if ps_options.is_empty() { Ok(default_table(&pids)) } else { run_ps(ps_options, &pids) }
    }
}

fn default_table(pids: &[i32]) -> String {
    let uptime = rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec;
    // Without the file, users are shown as numbers.
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let rows: String = pids.iter().filter_map(|pid| row(*pid, uptime, &users)).collect();
    format!("UID\tPID\tPPID\tC\tSTIME\tTTY\tTIME\tCMD\n{rows}")
}

/// Returns `None` if the process has exited.
fn row(pid: i32, uptime: i64, users: &str) -> Option<String> {
    let Stat { name, parent, terminal, cpu_ticks: [user, system], start_ticks, .. } = Stat::of(pid)?;
    let ticks = (user + system).cast_signed();
    let age = uptime - start_ticks.cast_signed() / TICKS_PER_SECOND;
    let seconds = ticks / TICKS_PER_SECOND;
    let started = Zoned::now().checked_sub(SignedDuration::from_secs(age)).ok()?;
    let started = started.strftime(if age < 24 * 3600 { "%H:%M" } else { "%b%d" });
    let terminal = if terminal >> 8 == PTY_MAJOR { format!("pts/{}", terminal & 0xff) } else { "?".to_owned() };
    let uid = std::fs::metadata(format!("/proc/{pid}")).ok()?.uid().to_string();
    let entry = users.lines().find(|line| line.split(':').nth(2) == Some(&uid));
    let user = entry.and_then(|line| line.split(':').next()).unwrap_or(&uid);
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let command = match String::from_utf8_lossy(&line).trim_end_matches('\0') {
        "" => format!("[{name}]"),
        arguments => arguments.to_owned(),
    };
    let command = command.replace(char::is_control, " ");
    let percent = (ticks / age.max(1)).min(99);
    let time = format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
    Some(format!("{user}\t{pid}\t{parent}\t{percent}\t{started}\t{terminal}\t{time}\t{command}\n"))
}

fn run_ps(options: &[String], pids: &[i32]) -> Result<String> {
    // `-q` restricts `ps` to the processes, but conflicts with some options.
    let list = pids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let run =
        |selection: &[&str]| Command::new("ps").args(options).args(selection).output().context(|| "run ps".to_owned());
    let mut output = run(&["-q", &list])?;
    if !output.status.success() {
        output = run(&[])?;
    }
    if !output.status.success() {
        return Err(Error::Invalid(format!("ps: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let header = text.lines().next().unwrap_or_default();
    let column = header.split_whitespace().position(|title| title == "PID");
    let column = column.ok_or_else(|| Error::Invalid("the output of ps has no PID column".to_owned()))?;
    let is_listed =
        |line: &&str| line.split_whitespace().nth(column).is_some_and(|pid| list.split(',').any(|own| own == pid));
    Ok([header].into_iter().chain(text.lines().filter(is_listed)).map(|line| format!("{line}\n")).collect())
}
