//! Runs the `console` blocks of `docs/getting-started/tutorial.md` on a machine of its own, and compares their output with the page.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{Lab, Machine, busybox_files, try_wait_for, write_layout};

const PAGE: &str = include_str!("../../../../docs/getting-started/tutorial.md");
const DOCKERFILE: &str = include_str!("../../../../examples/hello/Dockerfile");
const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");
const CORACLE: &str = env!("CARGO_BIN_EXE_coracle");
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
    let machine = lab.machine("laptop")?;
    prepare(&machine)?;
    let blocks = blocks();
    let [start, steps @ .., reset] = blocks.as_slice() else { panic!("the tutorial has too few blocks") };

    // The default directory would give the cluster the cgroups of one that this host may run. Later commands find this one
    // through the kubeconfig.
    ensure!(start.commands == ["sudo coracle up"], "the first block does not start the cluster");
    let mut up = machine.spawn("up", machine.command(CORACLE).args(["up", "--data-dir=data"]))?;
    start.check(&up.wait_for_log("Ready after", TIMEOUT)?)?;
    for step in steps {
        let is_query = step.commands.iter().all(|command| QUERIES.iter().any(|query| command.starts_with(query)));
        let result = if is_query {
            try_wait_for("the page's output", TIMEOUT, || step.run(&machine))
        } else {
            step.run(&machine)
        };
        result.with_context(|| format!("coracle up printed:\n{}", up.log_tail()))?;
    }
    ensure!(up.stop("INT")?.success(), "Ctrl-C failed:\n{}", up.log_tail());
    reset.run(&machine)?;
    ensure!(!machine.data_dir().exists(), "the reset left the data directory");
    Ok(())
}

/// Stands in for the installation, and for Docker Hub with an image that has the base image's name.
fn prepare(machine: &Machine) -> Result<()> {
    let base = DOCKERFILE.lines().find_map(|line| line.strip_prefix("FROM ")).context("no base image")?;
    write_layout(&machine.dir().join("base"), base, &busybox_files()?)?;
    let script = format!(
        "mkdir bin; ln -s '{CORACLE}' bin/coracle; ln -s \"$(command -v env)\" bin/sudo; ln -s '{EXAMPLES}' examples
         bin/coracle load -i base --data-dir data"
    );
    machine.sh(&script).map(drop)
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
    fn run(&self, machine: &Machine) -> Result<()> {
        let script = format!("export PATH=$HOME/bin:$PATH TMPDIR=$HOME; exec 2>&1\n{}", self.commands.join("\n"));
        self.check(&machine.sh(&script)?)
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
