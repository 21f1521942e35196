//! The list of benchmarks and their targets.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use super::figures::Summary;
use super::page;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Catalog {
    benchmark: Vec<Benchmark>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Benchmark {
    /// Also names its block in the page.
    pub name: String,
    /// In `scripts/bench`.
    pub script: String,
    /// Those after the binary.
    #[serde(default)]
    pub arguments: Vec<String>,
    /// How often the script runs. A script may also print several samples of a figure in one run.
    pub runs: u32,
    /// One more run, which shows the peer's fixed costs. `None` if there is no peer, or no input to make smaller.
    pub almost_empty: Option<Input>,
    /// By the figure's name.
    #[serde(default)]
    pub targets: BTreeMap<String, Target>,
}

/// What a script is given.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Input {
    pub arguments: Vec<String>,
    pub environment: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// How many times better than the peer Coracle should be.
    pub ratio: Option<f64>,
    /// The most that Coracle's median should be, in the figure's unit.
    pub max: Option<f64>,
    /// Puts the ratio into the plot, with this label.
    pub plot: Option<String>,
    /// What the peer waits for, also on its users' machines.
    pub waits_for: Option<String>,
}

impl Catalog {
    pub fn parse(text: &str) -> Result<Self> {
        toml::from_str(text).context("read benchmarks.toml")
    }

    /// Returns the named benchmarks, or all if there is no name.
    pub fn choose(&self, names: &[String]) -> Result<Vec<&Benchmark>> {
        if names.is_empty() {
            return Ok(self.benchmark.iter().collect());
        }
        let known = self.benchmark.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
        let find = |name: &String| {
            let found = self.benchmark.iter().find(|it| it.name == *name);
            found.with_context(|| format!("unknown benchmark {name}: choose from {known}"))
        };
        names.iter().map(find).collect()
    }

    /// Returns the label and the ratio of each figure that belongs in the plot and that the page has.
    pub fn plotted(&self, page: &str) -> Vec<(&str, Summary)> {
        let targets = self.benchmark.iter().flat_map(|it| it.targets.iter().map(move |target| (&it.name, target)));
        targets
            .filter_map(|(block, (figure, target))| Some((target.plot.as_deref()?, page::ratio(page, block, figure)?)))
            .collect()
    }
}

impl Benchmark {
    /// Returns the command as a reader would type it.
    pub fn command_line(&self) -> String {
        let words = [format!("scripts/bench/{} CORACLE", self.script)];
        let quoted = self.arguments.iter().map(|it| if it.contains(' ') { format!("'{it}'") } else { it.clone() });
        words.into_iter().chain(quoted).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_benchmark_has_its_script_and_its_block() {
        let root = crate::dist::workspace();
        let read = |path: &str| std::fs::read_to_string(root.join(path)).expect("a file");
        let catalog = Catalog::parse(&read("scripts/bench/benchmarks.toml")).expect("valid");
        let page = read(super::super::PAGE);
        for benchmark in catalog.choose(&[]).expect("all") {
            assert!(root.join("scripts/bench").join(&benchmark.script).is_file(), "{}", benchmark.script);
            page::replace(&page, &benchmark.name, "").expect("a block");
        }
        let error = catalog.choose(&["idel".to_owned()]).expect_err("unknown").to_string();
        assert!(error.starts_with("unknown benchmark idel: choose from site, "), "{error}");
    }
}
