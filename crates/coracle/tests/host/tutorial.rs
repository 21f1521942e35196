//! Runs the `console` blocks of `docs/getting-started/tutorial.md` as an ordinary user without subordinate IDs, and
//! compares their output with the page.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{Lab, busybox_files, try_wait_for, write_layout};

use crate::rootless::User;

const PAGE: &str = include_str!("../../../../docs/getting-started/tutorial.md");
const DOCKERFILE: &str = include_str!("../../../../examples/hello/Dockerfile");
const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");
const TIMEOUT: Duration = Duration::from_secs(180);
/// Commands that only look. A reader repeats them until the cluster has caught up.
const QUERIES: [&str; 3] = ["coracle kubectl get ", "coracle why ", "curl "];

/// The commands of a block, and what they print.
struct Block {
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

    start.run(&user)?;
    load_base_image(&user)?;
    for step in steps {
        let is_query = step.commands.iter().all(|command| QUERIES.iter().any(|query| command.starts_with(query)));
        let result =
            if is_query { try_wait_for("the page's output", TIMEOUT, || step.run(&user)) } else { step.run(&user) };
        result.with_context(|| format!("the cluster's log: {:?}", user.sh("coracle cluster logs tutorial")))?;
    }

    // Images outlive the cluster, and so does their store.
    user.sh("coracle reset --yes")?;
    user.has_left_nothing()
}

/// Stands in for Docker Hub with an image that has the base image's name.
fn load_base_image(user: &User) -> Result<()> {
    let base = DOCKERFILE.lines().find_map(|line| line.strip_prefix("FROM ")).context("no base image")?;
    write_layout(&user.machine.dir().join("base"), base, &busybox_files()?)?;
    user.machine.sh("chmod -R a+rX base work")?;
    user.sh("coracle load -i ../base").map(drop)
}

fn blocks() -> Vec<Block> {
    let block = |text: &'static str| {
        let (commands, output): (Vec<_>, Vec<_>) =
            text.lines().take_while(|line| *line != "```").partition(|line| line.starts_with("$ "));
        Block { commands: commands.into_iter().map(|line| &line[2..]).collect(), output: output.join("\n") }
    };
    PAGE.split("```console\n").skip(1).map(block).collect()
}

impl Block {
    fn run(&self, user: &User) -> Result<()> {
        let script = format!("cd ../work; export TMPDIR=$PWD\n{}", self.commands.join("\n"));
        self.check(&user.sh(&script)?)
    }

    fn check(&self, output: &str) -> Result<()> {
        let Self { commands, output: expected } = self;
        ensure!(matches(expected, output), "{commands:#?} printed:\n{output}\nbut the tutorial says:\n{expected}");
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
