//! Checks a running cluster against the CIS Kubernetes Benchmark, for `coracle doctor --security`.
//!
//! [`examine`] reads this machine and probes its cluster, and the pure functions in `items` judge what it found. It
//! changes nothing: its only writes are access reviews and dry runs. The numbers are those of the benchmark; what an item
//! asks of a flag or a file of upstream's is asked here of its counterpart.

mod cluster;
mod facts;
mod items;
mod machine;
mod settings;

use std::fmt;

use coracle_bootstrap::DataDir;

pub use self::settings::Settings;

/// The version of the benchmark that the items are numbered by.
pub const BENCHMARK_VERSION: &str = "1.12";

/// How a cluster stands on an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It is met.
    Pass,
    /// It is not met.
    Fail,
    /// A person must judge what was found.
    Review,
    /// It is about something that this machine does not have.
    NotApplicable,
    /// It could not be checked.
    Unknown,
}

impl Verdict {
    /// All verdicts, in the order of a summary.
    pub const ALL: [Self; 5] = [Self::Pass, Self::Fail, Self::Review, Self::NotApplicable, Self::Unknown];

    /// Returns the word in the output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Pass => "pass",
            Self::Fail => "fail",
            Self::Review => "review",
            Self::NotApplicable => "n/a",
            Self::Unknown => "unknown",
        }
    }
}

/// One item of the benchmark, displayed as one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// Such as `1.2.1`.
    pub id: &'static str,
    /// The result.
    pub verdict: Verdict,
    /// What was found, and after a failure the remedy.
    pub message: String,
}

impl fmt::Display for Item {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:<8}{:<8}{}", self.verdict.name(), self.id, self.message)
    }
}

/// The cluster to examine.
#[derive(Debug, Clone)]
pub struct Request<'a> {
    /// That of a control plane, or of a worker, which gets only the items about nodes.
    pub data_dir: &'a DataDir,
    /// The process that runs it.
    pub pid: u32,
    /// The settings of that process.
    pub settings: Settings,
}

/// Returns the items in the benchmark's order. Fails if the data directory is unreadable.
pub async fn examine(request: Request<'_>) -> anyhow::Result<Vec<Item>> {
    let machine = machine::read(&request)?;
    let kubelet = cluster::probe_kubelet(&machine, request.data_dir).await;
    let api = match machine.is_worker {
        true => None,
        false => Some(cluster::probe_api(request.data_dir, &machine).await?),
    };
    Ok(items::judge(&machine, &kubelet, api.as_ref()))
}
