//! Maintenance tasks of the repository.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod architecture;
mod bench;
mod code_size;
mod dist;
mod gate;
mod gen_schema;
mod judge;
mod manual;
mod markdown;
mod module_order;
#[cfg(test)]
mod profiles;
mod protobuf;
mod results_page;
mod suites;
#[cfg(test)]
mod test_layout;
mod typed_errors;
#[cfg(test)]
mod well_known;

use std::path::{Path, PathBuf};

use clap::Parser;

#[derive(Parser)]
enum Task {
    /// Runs the benchmarks on the binary of the packages, and rewrites their tables in the manual. Needs root.
    Bench(bench::Options),
    /// Compares `architecture.toml` with the manifests.
    CheckArchitecture,
    /// Compares our protobuf messages with those in the programs that `scripts/setup` unpacks.
    CheckProtobuf,
    /// Prints the bytes of machine code that each crate emits in a release build. Needs binutils.
    CodeSize,
    /// Runs the conformance tests of Kubernetes' `e2e.test` on three nodes. Needs root and kubectl.
    Conformance {
        #[command(flatten)]
        options: suites::Options,
        /// Runs the other tests of sig-api-machinery, sig-apps, sig-auth, sig-cli and sig-node instead, with those of DRA.
        #[arg(long)]
        further: bool,
    },
    /// Runs the validation tests of cri-tools' `critest` on `coracle runtime`. Needs root.
    Critest(suites::Options),
    /// Builds a tarball, a Debian package, an RPM and a container image of the static binary.
    Dist(dist::Options),
    /// Builds the packages, and runs the host and slow tests on their binary. Continues an unfinished run. Needs root.
    Gate(gate::Options),
    /// Writes the table of the built-in kinds (`crates/api/schema/data/builtin.txt`).
    GenSchema {
        /// Directory with the inputs; see `gen_schema` for how to fill it.
        #[arg(long)]
        inputs: PathBuf,
        /// The table of the built-in kinds, to write only the differences from it.
        #[arg(long, requires = "out")]
        against: Option<PathBuf>,
        /// File to write.
        #[arg(long, default_value = "crates/api/schema/data/builtin.txt")]
        out: PathBuf,
    },
    /// Runs a test that generates its cases from seeds. Without a name, lists these tests.
    Judge(judge::Options),
    /// Builds the manual as a site with search, in target/manual/site. Needs mdbook.
    Manual,
    /// Runs the node tests of Kubernetes' `e2e.test` on an emulated worker with cgroup v2, in parts. Needs root and kubectl.
    NodeTests(suites::worker::Options),
    /// Writes the result of a full run of `conformance`, `critest` or `node-tests` into the manual.
    PublishResult(suites::publish::Options),
}

fn main() -> anyhow::Result<()> {
    match Task::parse() {
        Task::Bench(options) => bench::run(&options),
        Task::CheckArchitecture => architecture::check(Path::new(".")),
        Task::CheckProtobuf => protobuf::check(Path::new(".")),
        Task::CodeSize => code_size::run(),
        Task::Conformance { options, further: true } => suites::run(suites::Suite::Further, &options),
        Task::Conformance { options, further: false } => suites::run(suites::Suite::Conformance, &options),
        Task::Critest(options) => suites::run(suites::Suite::Critest, &options),
        Task::Dist(options) => dist::run(&options),
        Task::Gate(options) => gate::run(&options),
        Task::GenSchema { inputs, against, out } => gen_schema::run(&inputs, against.as_deref(), &out),
        Task::Judge(options) => judge::run(&options),
        Task::Manual => manual::build(&dist::workspace()),
        Task::NodeTests(options) => suites::worker::run(&options),
        Task::PublishResult(options) => suites::publish::run(&options),
    }
}

/// Returns the Rust sources below `dir`.
fn rust_files(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(rust_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    Ok(files)
}
