//! What a machine uses, and by how much that may grow.

use std::path::Path;

use anyhow::Result;

use super::SCRIPTS;
use crate::cluster::host::Host;

/// The functions of `usage.sh`, each with how much the last round may add.
const RESOURCES: [(&str, usize); 13] = [
    // First, so that both measurements of memory include what a node keeps once its metrics have been read.
    ("series", 0),
    ("private_kib", 4 << 10),
    // A node that has left keeps its certificate requests and its record, and recorders remember an Event for an hour.
    ("live_kib", 128),
    ("files", 0),
    ("disk_kib", 16 << 10),
    ("processes", 0),
    // Pools keep idle threads and connections for a while.
    ("threads", 4),
    ("descriptors", 8),
    ("mounts", 0),
    ("rules", 0),
    ("links_and_routes", 0),
    ("fixed_neighbors", 0),
    ("cgroups", 0),
];

/// What one machine uses of one resource.
pub struct Usage {
    name: String,
    growth_max: usize,
    amount: usize,
    output: String,
}

impl Usage {
    /// Measures each of [`RESOURCES`].
    pub fn of(host: &Host, kubeconfig: &Path) -> Result<Vec<Self>> {
        let measure = |(resource, growth_max): (&str, usize)| {
            let output = host.sh(&format!("{SCRIPTS}/usage.sh {resource} {}", kubeconfig.display()))?;
            let amount = if resource.ends_with("_kib") { output.parse()? } else { output.lines().count() };
            Ok(Self { name: format!("{resource} of {}", host.machine.name()), growth_max, amount, output })
        };
        RESOURCES.into_iter().map(measure).collect()
    }
}

/// Returns the anonymous memory of a node's main process.
pub fn anonymous_kib(host: &Host) -> Result<u32> {
    Ok(host.sh(&format!("{SCRIPTS}/usage.sh anonymous_kib ''"))?.parse()?)
}

/// Prints both measurements, and returns the names of those that have grown too much.
pub fn compare<'a>(before: &'a [Usage], after: &[Usage]) -> Vec<&'a str> {
    println!("{:<30}{:>10}{:>10}{:>12}", "the last round", "before", "after", "may grow by");
    let mut grown = Vec::new();
    for (old, new) in before.iter().zip(after) {
        println!("{:<30}{:>10}{:>10}{:>12}", old.name, old.amount, new.amount, old.growth_max);
        if new.amount > old.amount + old.growth_max {
            grown.push(old.name.as_str());
            new.output.lines().filter(|line| !old.output.contains(line)).for_each(|line| println!("  + {line}"));
        }
    }
    grown
}
