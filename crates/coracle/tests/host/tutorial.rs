//! Runs the `console` blocks of `docs/getting-started/tutorial.md` as an ordinary user without subordinate IDs, and
//! compares their output with the page.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{Lab, busybox_files, try_wait_for, write_layout};

use crate::rootless::User;

const PAGE: &str = include_str!("../../../../docs/getting-started/tutorial.md");
const DOCKERFILE: &str = include_str!("../../../../examples/hello/Dockerfile");
pub const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");
const TIMEOUT: Duration = Duration::from_secs(180);
/// Commands that only look. A reader repeats them until the cluster has caught up.
const QUERIES: [&str; 3] = ["coracle kubectl get ", "coracle why ", "curl "];

/// The commands of a block, and what they print.
pub struct Block {
    commands: Vec<&'static str>,
    output: String,
}

#[test]
fn the_tutorial_works_as_written() -> Result<()> {
    let lab = Lab::new()?;
    let user = User::new(&lab, "", ":/usr/bin:/bin")?;
    user.machine.sh(&format!("install -d -o 1234 work; cp -r '{EXAMPLES}' work/examples"))?;
    let blocks = blocks();
    let [start, steps @ ..] = blocks.as_slice() else { panic!("the tutorial has no blocks") };
    let run = |script: &str| user.sh(&format!("cd ../work; export TMPDIR=$PWD\n{script}"));

    start.follow(TIMEOUT, run)?;
    write_base_image(&user.machine.dir().join("base"))?;
    user.machine.sh("chmod -R a+rX base work")?;
    user.sh("coracle load -i ../base")?;
    for step in steps {
        let result = step.follow(TIMEOUT, run);
        result.with_context(|| format!("the cluster's log: {:?}", user.sh("coracle cluster logs tutorial")))?;
    }

    // Images outlive the cluster, and so does their store.
    user.sh("coracle reset --keep-engine=false --yes")?;
    user.has_left_nothing()
}

/// Writes the OCI layout of an image that has the base image's name, and stands in for Docker Hub.
pub fn write_base_image(dir: &Path) -> Result<PathBuf> {
    let base = DOCKERFILE.lines().find_map(|line| line.strip_prefix("FROM ")).context("no base image")?;
    write_layout(dir, base, &busybox_files()?)
}

/// Returns the page's blocks. The first starts the cluster, and the last removes it.
pub fn blocks() -> Vec<Block> {
    blocks_of(PAGE)
}

/// Returns the `console` blocks of any page.
pub fn blocks_of(page: &'static str) -> Vec<Block> {
    let block = |text: &'static str| {
        let (commands, output): (Vec<_>, Vec<_>) =
            text.lines().take_while(|line| *line != "```").partition(|line| line.starts_with("$ "));
        Block { commands: commands.into_iter().map(|line| &line[2..]).collect(), output: output.join("\n") }
    };
    page.split("```console\n").skip(1).map(block).collect()
}

impl Block {
    /// Passes the commands to `run`, and compares its output with the page. Queries are repeated for up to `timeout`.
    pub fn follow(&self, timeout: Duration, run: impl Fn(&str) -> Result<String>) -> Result<()> {
        let attempt = || self.check(&run(&self.script())?);
        let is_query = self.commands.iter().all(|command| QUERIES.iter().any(|query| command.starts_with(query)));
        if is_query { try_wait_for("the page's output", timeout, attempt) } else { attempt() }
    }

    pub fn script(&self) -> String {
        self.commands.join("\n")
    }

    fn check(&self, output: &str) -> Result<()> {
        let Self { commands, output: expected } = self;
        ensure!(matches(expected, output), "{commands:#?} printed:\n{output}\nbut the page says:\n{expected}");
        Ok(())
    }
}

/// Compares texts apart from their spacing. `...` in `pattern` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let [pattern, text] = [pattern, text].map(|text| text.split_whitespace().collect::<String>());
    let Some((first, rest)) = pattern.split_once("...") else { return pattern == text };
    let (middle, last) = rest.rsplit_once("...").unwrap_or(("", rest));
    let between = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    between.and_then(|text| middle.split("...").try_fold(text, |text, part| Some(text.split_once(part)?.1))).is_some()
}
