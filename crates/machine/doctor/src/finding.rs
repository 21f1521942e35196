//! The result of a check.

use std::fmt;
use std::str::FromStr;

/// No check has a name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected one of {}", Check::ALL.map(Check::name).join(", "))]
pub struct UnknownCheck;

/// How much a finding matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The check found nothing wrong.
    Ok,
    /// Worth knowing, but common and mostly harmless. `up` does not print it.
    Note,
    /// The cluster starts, but some of it will not work.
    Warning,
    /// The cluster cannot work.
    Error,
}

/// What a finding is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// Whether the process may do what a node needs.
    Privileges,
    /// The kernel's system calls, namespaces and security modules.
    Kernel,
    /// The kernel's optional features that containers and their network use.
    Features,
    /// The cgroup hierarchy and its controllers.
    Cgroups,
    /// Whether the host uses swap.
    Swap,
    /// Kernel settings.
    Sysctls,
    /// The drivers of GPUs, and CDI specs.
    Gpus,
    /// The data directory and its file system.
    DataDir,
    /// Whether the cluster's ports are free.
    Ports,
    /// The host's routes, and its way to registries.
    Network,
    /// The system clock.
    Clock,
    /// Firewalls that may drop the traffic of pods.
    Firewall,
}

impl Check {
    pub(crate) const ALL: [Self; 12] = [
        Self::Privileges,
        Self::Kernel,
        Self::Features,
        Self::Cgroups,
        Self::Swap,
        Self::Sysctls,
        Self::Gpus,
        Self::DataDir,
        Self::Ports,
        Self::Network,
        Self::Clock,
        Self::Firewall,
    ];

    /// Returns the name in the output and in `--ignore-preflight-errors`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Privileges => "privileges",
            Self::Kernel => "kernel",
            Self::Features => "features",
            Self::Cgroups => "cgroups",
            Self::Swap => "swap",
            Self::Sysctls => "sysctls",
            Self::Gpus => "gpus",
            Self::DataDir => "data-dir",
            Self::Ports => "ports",
            Self::Network => "network",
            Self::Clock => "clock",
            Self::Firewall => "firewall",
        }
    }

    /// Creates a finding of this check. Unless all is well, `message` ends with the remedy.
    pub fn finding(self, severity: Severity, message: impl Into<String>) -> Finding {
        Finding { check: self, severity, message: message.into() }
    }

    pub(crate) fn ok(self, message: impl Into<String>) -> Finding {
        self.finding(Severity::Ok, message)
    }

    pub(crate) fn note(self, message: impl Into<String>) -> Finding {
        self.finding(Severity::Note, message)
    }

    pub(crate) fn warning(self, message: impl Into<String>) -> Finding {
        self.finding(Severity::Warning, message)
    }

    pub(crate) fn error(self, message: impl Into<String>) -> Finding {
        self.finding(Severity::Error, message)
    }
}

/// An item of `--ignore-preflight-errors`: one check, or `all`. As with kubeadm, case does not matter.
#[derive(Debug, Clone, Copy)]
pub struct Ignored(Option<Check>);

impl Ignored {
    /// Returns whether the errors of `check` are ignored.
    #[must_use]
    pub fn covers(self, check: Check) -> bool {
        self.0.is_none_or(|own| own == check)
    }
}

impl FromStr for Ignored {
    type Err = UnknownCheck;

    fn from_str(name: &str) -> Result<Self, UnknownCheck> {
        let name = name.to_ascii_lowercase();
        (name != "all").then(|| name.parse()).transpose().map(Self)
    }
}

impl FromStr for Check {
    type Err = UnknownCheck;

    fn from_str(name: &str) -> Result<Self, UnknownCheck> {
        let check = Self::ALL.into_iter().find(|check| check.name() == name);
        check.ok_or(UnknownCheck)
    }
}

/// One result, displayed as one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The check that found it.
    pub check: Check,
    /// Whether it stops the cluster from working.
    pub severity: Severity,
    /// What was found, for the user.
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Ok => "ok",
            Severity::Note => "note",
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        write!(formatter, "{severity:<8}{:<11}{}", self.check.name(), self.message)
    }
}
