//! Sends SIGKILL at arbitrary points: during the first start, while pods start, run and terminate, during image pulls
//! and exec, and during a reset. Kill points are either random, from a printed seed, or triggered by on-disk state.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use coracle_json::Value;
use coracle_testkit::{
    Cluster, ImageSpec, Kubectl, Registry, busybox_files, coracle_binary, isolated_command, wait_for, write_layout,
};

use super::SOON;

/// How long to wait for a kill point before killing anyway.
const KILL_POINT_WAIT_MAX: Duration = Duration::from_secs(3);
/// Number of rounds with a random kill point in the gate. `CORACLE_TEST_ROUNDS` overrides it.
const RANDOM_ROUNDS: usize = 3;
/// Size of the incompressible data that slows down a pull.
const LARGE_BYTES: usize = 24 << 20;

/// An xorshift generator. The same seed gives the same kill points.
struct Random(u64);

impl Random {
    /// Seeds the generator from `CORACLE_TEST_SEED`, or else from the clock.
    fn new() -> Self {
        let clock = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").subsec_nanos();
        let given = std::env::var("CORACLE_TEST_SEED").ok().and_then(|text| text.parse().ok());
        let seed = given.unwrap_or(u64::from(clock)) | 1;
        println!("CORACLE_TEST_SEED={seed}");
        Self(seed)
    }

    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }

    fn pause(&mut self, millis_max: u64) {
        std::thread::sleep(Duration::from_millis(self.below(millis_max)));
    }
}

/// A kill point, identified by on-disk state that shows Coracle's progress.
#[derive(Debug, Clone, Copy)]
enum KillPoint {
    Random,
    Sandbox,
    Shim,
    Container,
    Started,
    Pulling,
    Unpacking,
    Stopped,
}

const KILL_POINTS: [KillPoint; 7] = [
    KillPoint::Sandbox,
    KillPoint::Shim,
    KillPoint::Container,
    KillPoint::Started,
    KillPoint::Pulling,
    KillPoint::Unpacking,
    KillPoint::Stopped,
];

struct Test {
    cluster: Cluster,
    registry: Registry,
    kubectl: Kubectl,
    random: Random,
    image: String,
    instance: String,
    kept: Vec<(String, String)>,
    written: BTreeSet<String>,
}

pub fn at_any_point(cluster: Cluster) {
    let mut test = Test::begin(cluster);
    test.start_long_lived_pods();
    let default = if coracle_testkit::runs_all_modes() { RANDOM_ROUNDS } else { 1 };
    let rounds = std::env::var("CORACLE_TEST_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(default);
    for (round, point) in KILL_POINTS.into_iter().chain(std::iter::repeat_n(KillPoint::Random, rounds)).enumerate() {
        test.round(round, point);
    }
    test.assert_pods_are_cleaned_up();
    test.kill_during_reset();
}

impl Test {
    /// Kills the first start several times.
    fn begin(mut cluster: Cluster) -> Self {
        let mut random = Random::new();
        for _ in 0..4 {
            cluster.begin().expect("run");
            random.pause(400);
            cluster.kill().expect("killed");
        }
        cluster.up().expect("the cluster starts");
        let registry = Registry::start().expect("the registry starts");
        let layout = cluster.scratch().join("busybox");
        write_layout(&layout, "1.0", &busybox_files().expect("busybox")).expect("layout");
        registry.push(&layout, "1.0", "busybox:1.0").expect("push");
        let settings = std::fs::read(cluster.data_dir().join("cluster.json")).expect("settings");
        let settings: Value = coracle_json::from_slice(&settings).expect("JSON");
        let _ = cluster.kubectl("default").ok(&["create", "namespace", "killed"]);
        Self {
            kubectl: cluster.kubectl("killed"),
            image: registry.image("busybox:1.0"),
            instance: settings["instance"].as_str().expect("instance").to_owned(),
            cluster,
            registry,
            random,
            kept: Vec::new(),
            written: BTreeSet::new(),
        }
    }

    fn pod(&self, name: &str, image: &str, command: &str) -> String {
        format!(
            "apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{{name: main, image: '{image}', command: [sh, -c, '{command}'], resources: {{limits: {{memory: 64Mi}}}}}}]
---
"
        )
    }

    fn start_long_lived_pods(&mut self) {
        let ticks = self.pod("steady", &self.image, "i=0; while true; do echo beat $i; i=$((i+1)); sleep 1; done");
        self.kubectl.apply(&ticks);
        self.kubectl.apply(&format!(
            "apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 2
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{{name: main, image: '{}', command: [sh, -c, 'trap \"exit 0\" TERM; while true; do sleep 1; done']}}]
",
            self.image
        ));
        self.kubectl.wait("pod/steady", ".status.phase", "Running", SOON);
        self.kubectl.wait("deployment/web", ".status.availableReplicas", "2", SOON);
        self.kept = vec![("pod/steady".to_owned(), self.identity("pod/steady"))];
    }

    fn identity(&self, pod: &str) -> String {
        let one = ".status.containerStatuses[0]";
        let parts = [".containerID", ".restartCount", ".state.running.startedAt"];
        parts.map(|part| self.kubectl.value(pod, &format!("{one}{part}"))).join(" ")
    }

    /// Kills the cluster while pod creations and deletions, a rollout, an exec and writes are in progress.
    fn round(&mut self, round: usize, point: KillPoint) {
        let begin = Instant::now();
        let mut busy = vec![
            self.spawn(&["exec", "steady", "--", "sleep", "1000"], ""),
            self.spawn(&["set", "env", "deployment/web", &format!("ROUND={round}")], ""),
        ];
        let image = if matches!(point, KillPoint::Pulling | KillPoint::Unpacking) {
            self.push_large(round)
        } else {
            self.image.clone()
        };
        let seen = DiskSnapshot::now(&self.cluster.data_dir());
        let mut pods = String::new();
        for name in [format!("a{round}"), format!("b{round}")] {
            pods += &self.pod(&name, &image, "sleep 1000");
        }
        busy.push(self.spawn(&["apply", "-f", "-"], &pods));
        if let Some(before) = round.checked_sub(1) {
            let names = [format!("a{before}"), format!("b{before}")];
            busy.push(self.spawn(&["delete", "pod", &names[0], &names[1], "--wait=false"], ""));
        }
        let writer = self.writer(round);
        match point {
            KillPoint::Random => self.random.pause(900),
            chosen => {
                let end = begin + KILL_POINT_WAIT_MAX;
                while !seen.has_reached(chosen) && Instant::now() < end {
                    std::thread::sleep(Duration::from_millis(1));
                }
                self.random.pause(4);
            }
        }
        self.cluster.kill().expect("killed");
        self.written.extend(acknowledged(writer));
        for mut child in busy {
            // The process may have exited already. Its effects are checked below.
            let _ = child.kill();
            let _ = child.wait();
        }
        self.cluster.up().expect("the cluster restarts");
        println!("round {round}, {point:?}: killed and up again after {:?}", begin.elapsed());
        self.assert_nothing_lost();
        // Retry the writes that were not acknowledged.
        self.kubectl.apply(&pods);
        for name in [format!("pod/a{round}"), format!("pod/b{round}")] {
            self.kubectl.wait(&name, ".status.containerStatuses[0].ready", "true", SOON);
            let restarts = self.kubectl.value(&name, ".status.containerStatuses[0].restartCount");
            assert_eq!(restarts, "0", "{}\n{}", self.kubectl.ok(&["describe", &name]), self.cluster.log());
        }
        if let Some(before) = round.checked_sub(1) {
            let names = [format!("a{before}"), format!("b{before}")];
            let _ = self.kubectl.ok(&["delete", "pod", &names[0], &names[1], "--ignore-not-found", "--wait=false"]);
        }
        self.assert_no_duplicates();
    }

    fn push_large(&mut self, round: usize) -> String {
        let noise: Vec<u8> = (0..LARGE_BYTES / 8)
            .flat_map(|_| {
                self.random.below(2);
                self.random.0.to_le_bytes()
            })
            .collect();
        let busybox = busybox_files().expect("busybox");
        let mut files = busybox.files.clone();
        files.push(("root/noise".to_owned(), noise, 0o644));
        let layout = self.cluster.scratch().join(format!("large-{round}"));
        write_layout(&layout, "1.0", &ImageSpec { files, ..busybox }).expect("layout");
        self.registry.push(&layout, "1.0", &format!("large:{round}")).expect("push");
        self.registry.image(&format!("large:{round}"))
    }

    fn spawn(&self, arguments: &[&str], input: &str) -> Child {
        let mut command = self.kubectl.command(arguments);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("kubectl");
        if let Some(mut stdin) = child.stdin.take() {
            // The write fails if the command exits early.
            let _ = std::io::Write::write_all(&mut stdin, input.as_bytes());
        }
        child
    }

    /// Spawns a process that writes many objects sequentially. Each line that it prints is an acknowledged write.
    fn writer(&self, round: usize) -> Child {
        let mut many = String::new();
        for number in 0..400 {
            many += &format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: w{round}-{number}}}\n");
        }
        let file = self.cluster.scratch().join("writes.yaml");
        std::fs::write(&file, many).expect("write");
        let mut command = self.kubectl.command(&["create", "-f", &file.to_string_lossy(), "--request-timeout=2s"]);
        command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("kubectl")
    }

    fn assert_nothing_lost(&self) {
        let present = self.kubectl.ok(&["get", "configmaps", "-o", "name"]);
        let present: BTreeSet<String> = present.lines().map(str::to_owned).collect();
        let lost: Vec<&String> = self.written.difference(&present).collect();
        assert!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
        assert_eq!(self.kubectl.value("node/node-1", ".status.conditions[?(@.type==\"Ready\")].status"), "True");
        for (pod, identity) in &self.kept {
            assert_eq!(&self.identity(pod), identity, "{pod} was restarted");
        }
        let log = self.kubectl.ok(&["logs", "steady"]);
        let ticks: Vec<u32> = log.lines().filter_map(|line| line.strip_prefix("beat ")?.parse().ok()).collect();
        assert!(ticks.iter().zip(0..).all(|(tick, expected)| *tick == expected), "{log}");
    }

    /// Asserts that each pod has one running sandbox, with one container of each name.
    fn assert_no_duplicates(&self) {
        let runtime = self.cluster.data_dir().join("node/runtime");
        let mut seen = BTreeSet::new();
        for (_, record) in records(&runtime.join("sandboxes")).filter(|(_, record)| record["phase"] == "Ready") {
            let uid = record["config"]["metadata"]["uid"].to_string();
            assert!(seen.insert(uid), "two sandboxes of one pod: {record}");
        }
        for (dir, record) in records(&runtime.join("containers")) {
            let state = std::fs::read(dir.join("state.json")).unwrap_or_default();
            let state: Value = coracle_json::from_slice(&state).unwrap_or_default();
            let runs = state["started_at"].as_i64().unwrap_or(0) != 0 && state["finished_at"].as_i64() == Some(0);
            let name = format!("{} {}", record["sandbox_id"], record["config"]["metadata"]["name"]);
            assert!(!runs || seen.insert(name), "two containers of one name: {record}");
        }
    }

    /// Deletes all pods and asserts that they leave nothing on the host.
    fn assert_pods_are_cleaned_up(&self) {
        self.kubectl.wait("deployment/web", ".status.updatedReplicas", "2", SOON);
        let _ = self.kubectl.ok(&["delete", "deployment/web", "--wait=false"]);
        let _ = self.kubectl.ok(&["delete", "pods", "--all", "--timeout=60s"]);
        wait_for("the pods to be cleaned up", SOON, || {
            let leftovers = self.pod_leftovers();
            if leftovers.is_empty() { Ok(()) } else { Err(format!("{leftovers:#?}")) }
        });
    }

    fn pod_leftovers(&self) -> Vec<String> {
        let data = self.cluster.data_dir();
        let mut leftovers = Vec::new();
        let run = Path::new("/run").join(&self.instance).join("runtime");
        let mut dirs = vec![run.clone(), data.join("node/images/tmp")];
        dirs.extend(["sandboxes", "containers"].map(|name| data.join("node/runtime").join(name)));
        dirs.push(data.join("node/kubelet/pods"));
        for dir in dirs {
            leftovers.extend(names(&dir).map(|name| dir.join(name).display().to_string()));
        }
        leftovers
            .extend(names(Path::new("/run/netns")).filter(|name| name.starts_with(&format!("{}-", self.instance))));
        let links = output("ip", &["-o", "link", "show", "master", &self.instance.replace("coracle-", "cor")]);
        leftovers.extend(links.lines().map(str::to_owned));
        // The DNS server belongs to the cluster, not to a pod.
        for dir in cgroups(&self.instance).into_iter().filter(|path| !path.ends_with("dns")) {
            let processes = std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            if !processes.is_empty() || dir.to_string_lossy().contains("/pod") {
                leftovers.push(format!("{}: {processes}", dir.display()));
            }
        }
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("mounts");
        let ours = [data.display().to_string(), run.display().to_string()];
        leftovers.extend(mounts.lines().filter(|line| ours.iter().any(|path| line.contains(path))).map(str::to_owned));
        leftovers
    }

    /// Asserts that a killed reset is completed by the next one, which leaves no trace of the cluster on the host.
    fn kill_during_reset(mut self) {
        let last = self.pod("last", &self.image, "sleep 1000") + &self.pod("last-too", &self.image, "sleep 1000");
        self.kubectl.apply(&last);
        self.kubectl.wait("pod/last", ".status.phase", "Running", SOON);
        self.kubectl.wait("pod/last-too", ".status.phase", "Running", SOON);
        self.cluster.kill().expect("killed");
        // `reset --all` prompts, because the host may have other clusters. The prompt lists what it would remove.
        let mut listed = isolated_command(coracle_binary());
        let listed = listed.args(["reset", "--all"]).stdin(Stdio::null()).output().expect("run");
        let listed = String::from_utf8_lossy(&listed.stderr).into_owned();
        let dir = self.cluster.data_dir().display().to_string();
        assert!(listed.contains(&format!("the cluster in {dir}")), "{listed}");
        let mut finished = false;
        for _ in 0..4 {
            let mut reset = self
                .cluster
                .command(&["reset", "--yes", "--keep-engine=false"])
                .stdout(Stdio::null())
                .spawn()
                .expect("run");
            self.random.pause(250);
            finished |= reset.try_wait().expect("waited").is_some();
            let _ = reset.kill();
            let _ = reset.wait();
        }
        let reset = self.cluster.coracle(&["reset", "--yes", "--keep-engine=false"]).expect("run");
        let message = String::from_utf8_lossy(&[reset.stdout, reset.stderr].concat()).into_owned();
        assert!(reset.status.success() || finished, "{message}");
        let leftovers = self.pod_leftovers();
        assert!(leftovers.is_empty() && cgroups(&self.instance).is_empty(), "{leftovers:#?}");
        // The directory itself is removed last, so a reset that is killed just before that leaves it empty.
        let entries = std::fs::read_dir(self.cluster.data_dir()).into_iter().flatten().flatten();
        assert_eq!(entries.map(|entry| entry.path()).collect::<Vec<_>>(), Vec::<PathBuf>::new());
        assert!(!Path::new("/run").join(&self.instance).exists());
        assert!(!output("nft", &["list", "tables"]).contains(&self.instance));
    }
}

/// A snapshot of the earlier on-disk state.
struct DiskSnapshot {
    data: PathBuf,
    sandboxes: BTreeSet<String>,
    containers: BTreeSet<String>,
}

impl DiskSnapshot {
    fn now(data: &Path) -> Self {
        let runtime = data.join("node/runtime");
        Self {
            sandboxes: names(&runtime.join("sandboxes")).collect(),
            containers: names(&runtime.join("containers")).collect(),
            data: data.to_owned(),
        }
    }

    fn has_reached(&self, point: KillPoint) -> bool {
        let runtime = self.data.join("node/runtime");
        let tmp = self.data.join("node/images/tmp");
        let fresh = |dir: &str, existing: &BTreeSet<String>| {
            let dir = runtime.join(dir);
            names(&dir).filter(|name| !existing.contains(name)).map(|name| dir.join(name)).collect::<Vec<_>>()
        };
        match point {
            KillPoint::Random => true,
            KillPoint::Sandbox => !fresh("sandboxes", &self.sandboxes).is_empty(),
            KillPoint::Shim => fresh("sandboxes", &self.sandboxes).iter().any(|dir| dir.join("shim.json").exists()),
            KillPoint::Container => !fresh("containers", &self.containers).is_empty(),
            KillPoint::Started => {
                fresh("containers", &self.containers).iter().any(|dir| dir.join("state.json").exists())
            }
            KillPoint::Pulling => names(&tmp).any(|name| name.ends_with(".partial")),
            KillPoint::Unpacking => names(&tmp).any(|name| !name.ends_with(".partial")),
            KillPoint::Stopped => {
                let now = names(&runtime.join("containers")).collect::<BTreeSet<_>>();
                let existing = &self.containers;
                existing.iter().any(|name| !now.contains(name))
            }
        }
    }
}

fn names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned())
}

fn records(dir: &Path) -> impl Iterator<Item = (PathBuf, Value)> + use<> {
    let dir = dir.to_owned();
    names(&dir.clone()).filter_map(move |name| {
        let dir = dir.join(name);
        let text = std::fs::read(dir.join("record.json")).ok()?;
        Some((dir, coracle_json::from_slice(&text).ok()?))
    })
}

/// Returns every cgroup of the cluster.
fn cgroups(instance: &str) -> Vec<PathBuf> {
    let tops = names(Path::new("/sys/fs/cgroup")).map(|name| Path::new("/sys/fs/cgroup").join(name).join(instance));
    let mut all: Vec<PathBuf> = tops.filter(|path| path.exists()).collect();
    let mut next = 0;
    while let Some(dir) = all.get(next).cloned() {
        next += 1;
        all.extend(names(&dir).map(|name| dir.join(name)).filter(|path| path.is_dir()));
    }
    all
}

fn acknowledged(mut writer: Child) -> BTreeSet<String> {
    let stdout = BufReader::new(writer.stdout.take().expect("piped"));
    // The server is gone, and the writer's output is already in the pipe.
    let _ = writer.kill();
    let lines = stdout.lines().map_while(Result::ok);
    let names = lines.filter_map(|line| Some(line.strip_suffix(" created")?.to_owned())).collect();
    let _ = writer.wait();
    names
}

fn output(program: &str, arguments: &[&str]) -> String {
    let output = isolated_command(program).args(arguments).output().expect("installed");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
