//! The decisions about names, states and exit codes.

use std::fmt;
use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::str::FromStr;

use anyhow::{Result, ensure};

const NAME_BYTES_MAX: usize = 32;
/// The exit code of `run` if the cluster is at fault. Source: `docker run`, env(1).
pub(crate) const CLUSTER_FAILED: u8 = 125;

/// The name of a cluster, which is safe in a path and in a shell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name(String);

impl FromStr for Name {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        // `coracle-2` is the context of a second cluster without a name.
        let is_valid = text.starts_with(|first: char| first.is_ascii_lowercase())
            && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            && text.len() <= NAME_BYTES_MAX;
        ensure!(
            is_valid,
            "a name has up to {NAME_BYTES_MAX} lower-case letters, digits and dashes, and starts with a letter"
        );
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Running,
    Stopped,
    /// It has flags but no data, as after `coracle reset`.
    Empty,
}

impl State {
    pub fn of(has_process: bool, has_data: bool) -> Self {
        match (has_process, has_data) {
            (true, _) => Self::Running,
            (false, true) => Self::Stopped,
            (false, false) => Self::Empty,
        }
    }
}

/// How the command of `run` has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Outcome {
    Exited(ExitStatus),
    NotStarted(ErrorKind),
    /// `run` itself has received this signal.
    Interrupted(i32),
    ClusterFailed,
}

impl Outcome {
    /// Returns the code that a shell would give. A cluster that is left over turns only a success into a failure.
    pub fn code(self, is_removed: bool) -> u8 {
        let code = match self {
            Self::Exited(status) if status.success() && !is_removed => return CLUSTER_FAILED,
            Self::Exited(status) => status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)),
            Self::NotStarted(ErrorKind::NotFound) => 127,
            Self::NotStarted(_) => 126,
            Self::Interrupted(signal) => 128 + signal,
            Self::ClusterFailed => return CLUSTER_FAILED,
        };
        u8::try_from(code).unwrap_or(u8::MAX)
    }

    /// Returns whether the state of the cluster may explain it. A CI system sends SIGTERM to a job that hangs.
    pub fn needs_diagnosis(self) -> bool {
        match self {
            Self::Exited(status) => !status.success() && status.signal() != Some(rustix::process::Signal::INT.as_raw()),
            Self::NotStarted(_) => false,
            Self::Interrupted(signal) => signal == rustix::process::Signal::TERM.as_raw(),
            Self::ClusterFailed => true,
        }
    }
}

pub(crate) fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let widths: [usize; N] = std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells: Vec<String> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("   ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_neither_a_path_nor_a_number() {
        assert!("pr-12".parse::<Name>().is_ok());
        for text in ["", "a/b", "..", "2", "-a", "Dev", "a b", "é", &"a".repeat(33)] {
            assert!(text.parse::<Name>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_commands_code_wins_unless_it_would_hide_a_leftover() {
        let exited = |raw| Outcome::Exited(ExitStatus::from_raw(raw));
        let outcomes =
            [exited(0), exited(7 << 8), exited(9), Outcome::NotStarted(ErrorKind::NotFound), Outcome::Interrupted(2)];
        assert_eq!(outcomes.map(|it| it.code(true)), [0, 7, 137, 127, 130]);
        assert_eq!(outcomes.map(|it| it.code(false)), [125, 7, 137, 127, 130]);
        assert_eq!(outcomes.map(Outcome::needs_diagnosis), [false, true, true, false, false]);
    }
}
