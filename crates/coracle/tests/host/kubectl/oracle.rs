//! Runs each case with both clients under the name `kubectl`, and compares the exit code, the output and the objects.
//! `CORACLE_TEST_ONLY` is a regular expression for the lines to run.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Result, ensure};
use coracle_testkit::{
    Cluster, Options, busybox_files, coracle_binary, enter_private_host, isolated_command, write_layout,
};
use regex::Regex;

use super::cases;
use super::objects::Objects;
use crate::no_node::TestDir;

pub const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/kubectl");

/// What differs between two runs of one client, and what stands for it.
const VARYING: [(&str, &str); 10] = [
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r#"(resourceVersion|nodePort)([\\": ]+)[0-9]+"#, "$1${2}N"),
    (r"[0-9-]{10}[T ][0-9:]{8}(\.[0-9]+)?(Z| ?[+-][0-9:]+)|[A-Z][a-z]{2}, [0-9]{2} [A-Z][a-z]{2} [0-9: +-]+", "TIME"),
    (r"(?m)(AGE|(^|  |over )([0-9]+[ydhm])?[0-9]+[dhms])(  +|$|\)| \()", " AGE "),
    (r" +AGE ", " AGE "),
    (r"10\.[0-9]+\.[0-9]+\.[0-9]+ *|CLUSTER-IP +", "IP "),
    (r"debugger-(a-)?[a-z0-9]{5}", "debugger"),
    (r"(LIVE|MERGED)-[A-Za-z0-9]+", "$1"),
    // Stock kubectl records its flags in another spelling.
    (r"change-cause: '?kubectl .*(\n {6}\S.*)*", "change-cause: COMMAND"),
    // Stock kubectl's log lines.
    (r"(?m)^[IWE][0-9]{4} .*\n", ""),
];

struct Oracle {
    dir: TestDir,
    kubeconfig: PathBuf,
    data_dir: PathBuf,
}

impl Oracle {
    fn new(kubeconfig: PathBuf, data_dir: PathBuf) -> Result<Self> {
        let dir = TestDir::new();
        ensure!(isolated_command("cp").arg("-r").arg(format!("{DIR}/files")).arg(dir.path("work")).status()?.success());
        for (client, program) in [("stock", super::STOCK), ("ours", coracle_binary())] {
            std::fs::create_dir(dir.path(client))?;
            symlink(program, dir.path(client).join("kubectl"))?;
        }
        Ok(Self { dir, kubeconfig, data_dir })
    }

    /// Returns the exit code, the output and the error output. The script has a fresh directory `tmp`.
    fn run(&self, client: &str, script: &str) -> Result<[String; 3]> {
        let tmp = self.dir.path("work/tmp");
        std::fs::create_dir(&tmp)?;
        std::fs::copy(&self.kubeconfig, tmp.join("config"))?;

        let path = format!(
            "{}:{}:{}",
            self.dir.path(client).display(),
            self.dir.path("work").display(),
            std::env::var("PATH")?
        );
        let mut command = isolated_command("timeout");
        command.args(["200", "bash", "-c", &format!(". ./functions.sh; {script}")]).current_dir(self.dir.path("work"));
        command
            .env("PATH", path)
            .env("HOME", self.dir.path(""))
            .env("KUBECONFIG", tmp.join("config"))
            .env("DATA_DIR", &self.data_dir);
        let output = command.env("TZ", "UTC").stdin(Stdio::null()).output()?;
        std::fs::remove_dir_all(tmp)?;
        ensure!(output.status.code() != Some(124), "{client}: `{script}` hangs: {output:?}");
        let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Ok([output.status.to_string(), out, err])
    }

    fn compare(&self, file: &str, reset: &mut dyn FnMut() -> Result<String>) -> Result<()> {
        let only = Regex::new(&std::env::var("CORACLE_TEST_ONLY").unwrap_or_default())?;
        let varying = VARYING.map(|(pattern, replacement)| (Regex::new(pattern).expect("a pattern"), replacement));
        let root = cases::definitions();

        let mut count = 0;
        let mut different = 0;
        let mut needed = BTreeMap::new();
        for (turn, section) in cases::read(file).into_iter().enumerate() {
            let help = std::cell::LazyCell::new(|| {
                self.run("stock", &format!("kubectl {} --help", section.verb)).expect("help").concat()
            });
            // Deprecated flags are hidden.
            let has_record = !matches!(section.verb.as_str(), "set env" | "set subject");
            let stock_has = |flag: &str| help.contains(&format!("{flag}=")) || flag == "--record" && has_record;
            let mut chosen = section.cases(&root, &stock_has);
            if only.as_str().is_empty() && !coracle_testkit::runs_all_modes() {
                // The cases of streams are few, and share little code.
                chosen = cases::sample(chosen, if file == "streams" { 1 } else { 3 }, turn);
            }

            for case in chosen.iter().filter(|case| only.is_match(&case.ours)) {
                let mut observe = |client, script: &str| {
                    let [code, out, err] = self.run(client, script)?;
                    let out = if script.contains("--output=json") { with_sorted_keys(&out) } else { out };
                    let objects = reset()?;
                    anyhow::Ok([format!("empty: {}", err.is_empty()), err].map(|err| {
                        let text = format!("{code}\n{out}\n- errors:\n{err}\n- objects:\n{objects}");
                        let text: String = text.split_inclusive('\n').map(with_sorted_manifest).collect();
                        varying.iter().fold(text, |text, (pattern, new)| pattern.replace_all(&text, *new).into_owned())
                    }))
                };
                let [stock_without_wording, stock] = observe("stock", &case.stock)?;
                let [ours_without_wording, ours] = observe("ours", &case.ours)?;
                count += 1;

                let mut differs = !is_equal(&stock, &ours);
                if let Some(exemption) = &case.exemption {
                    *needed.entry(exemption.clone()).or_insert(false) |= differs;
                    differs = case.is_compared() && !is_equal(&stock_without_wording, &ours_without_wording);
                }
                if differs {
                    let diff = similar::TextDiff::from_lines(&stock, &ours);
                    println!("== {}\n{}", case.ours, diff.unified_diff().context_radius(1));
                    different += 1;
                }
            }
        }
        println!("{count} lines of {file} were compared");
        ensure!(different == 0, "{different} lines differ: in the output, - is stock kubectl and + is ours");

        needed.retain(|_, is_needed| !*is_needed);
        ensure!(
            needed.is_empty() || !coracle_testkit::runs_all_modes(),
            "no longer a difference: {:#?}",
            needed.keys()
        );
        Ok(())
    }
}

/// Stock kubectl prints some objects in the order of their Go fields.
fn with_sorted_keys(output: &str) -> String {
    let sorted = |text: &str| coracle_json::from_str(text).map_or(text.to_owned(), |it| coracle_kubectl::to_yaml(&it));
    output.split_inclusive("\n}\n").map(sorted).collect()
}

/// Does the same for a line that holds a last applied configuration, where empty annotations mean nothing.
fn with_sorted_manifest(line: &str) -> String {
    let is_manifest = line.starts_with("      {\"");
    if is_manifest { with_sorted_keys(&line.replace("\"annotations\":{},", "")) } else { line.to_owned() }
}

/// Managers are in the order of their last write, to the second, so for them any order of the lines will do.
fn is_equal(stock: &str, ours: &str) -> bool {
    let unordered = |text: &str| {
        let (before, after) = text.split_once("managedFields").unwrap_or((text, ""));
        let mut lines: Vec<&str> = after.lines().collect();
        lines.sort_unstable();
        format!("{before}{}", lines.join("\n"))
    };
    unordered(stock) == unordered(ours)
}

fn compare_without_node(file: &str) -> Result<()> {
    let dir = TestDir::new();
    let plugins = "--disable-admission-plugins=ServiceAccount,DefaultTolerationSeconds";
    let _running = dir.start_with(&dir.path("data"), &["--no-controllers", "--no-scheduler", plugins]);
    let oracle = Oracle::new(dir.path("kubeconfig"), dir.path("data"))?;
    oracle.run("ours", "kubectl create -f crd.yaml && kubectl wait -f crd.yaml --for condition=Established && eventually kubectl get widgets")?;

    let runtime = tokio::runtime::Runtime::new()?;
    let mut objects = runtime.block_on(Objects::create(&oracle.kubeconfig, &oracle.dir.path("work")))?;
    oracle.compare(file, &mut || runtime.block_on(objects.reset()))
}

#[test]
fn reading() -> Result<()> {
    compare_without_node("read")
}

#[test]
fn creating() -> Result<()> {
    compare_without_node("create")
}

#[test]
fn changing() -> Result<()> {
    compare_without_node("change")
}

#[test]
fn streams() -> Result<()> {
    enter_private_host();
    let cluster = Cluster::start(Options { binary: coracle_binary().into(), ..Options::default() })?;
    cluster.load_image(&write_layout(
        &cluster.scratch().join("image"),
        "registry.example/busybox:1",
        &busybox_files()?,
    )?)?;

    let oracle = Oracle::new(cluster.kubeconfig(), cluster.data_dir())?;
    let [code, out, err] = oracle.run("ours", "start_pods")?;
    ensure!(code.ends_with(" 0"), "{out}{err}");
    oracle.compare("streams", &mut || Ok(String::new()))
}
