//! Pods, Services, policies, images and nodes come and go on three machines, and what they used must return to where it
//! was. `scripts/test-soak` runs this for an hour.

mod usage;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use coracle_testkit::{Lab, Machine, try_wait_for};
use usage::Usage;

use crate::cluster::host::{self, Host, IMAGE};

const MINUTES_DEFAULT: u64 = 3;
/// The rounds after which the third machine leaves the cluster, and joins it again under another name.
const ROUNDS_PER_NODE: u32 = 4;
/// The store keeps ten minutes of changes for watches. In the first measurement, they would hide a leak of their size.
const REST: Duration = Duration::from_secs(11 * 60);
const SETTLING: Duration = Duration::from_secs(7 * 60);
const REGISTRY: &str = "192.0.2.11:5000";
/// What is kept for hours by default is kept so briefly that it reaches its limit before the first measurement.
const RETENTION: &str =
    "--event-ttl 1m --history-max-size 1 --audit-log-maxsize 1 --backup-interval 1m --backup-keep 2";
const IMAGE_RETENTION: &str = "--minimum-image-ttl-duration 10s --image-maximum-gc-age 20s";

struct Site<'a> {
    hosts: &'a mut [Host; 3],
    rounds: u32,
}

#[test]
#[ignore = "runs for minutes"]
fn what_comes_and_goes_leaves_nothing_behind() -> Result<()> {
    let minutes = std::env::var("CORACLE_SOAK_MINUTES").map_or(Ok(MINUTES_DEFAULT), |text| text.parse())?;
    let lab = Lab::new()?;
    let registry = lab.machine("registry")?;
    let _server = serve_images(&registry)?;
    let host = |name| Host::new(&lab, name);
    let mut hosts = [host("first")?, host("second")?, host("third")?];
    let result = Site { hosts: &mut hosts, rounds: 0 }.soak(Duration::from_secs(minutes * 60));
    host::with_logs(result, &hosts)
}

fn serve_images(machine: &Machine) -> Result<coracle_testkit::Process> {
    machine.sh(r#"echo "{version: 0.1, log: {level: error, accesslog: {disabled: true}},
        storage: {filesystem: {rootdirectory: $PWD/images}}, http: {addr: ':5000'}}" >registry.yml"#)?;
    machine.spawn("registry", machine.command("docker-registry").args(["serve", "registry.yml"]))
}

impl Site<'_> {
    fn soak(&mut self, length: Duration) -> Result<()> {
        let flags = format!("--foreground --insecure-registry {REGISTRY} {IMAGE_RETENTION}");
        self.hosts[0].start(&format!("init {flags} {RETENTION}"), "--discovery-token-ca-cert-hash")?;
        self.hosts[0].load_image()?;
        self.join(1, "second")?;
        self.join(2, "third-0")?;

        // Parts that start at their first use, and pools that grow with the load, belong to the first measurement.
        self.work_for(length / 6)?;
        let before = self.rest()?;
        let warm_rounds = self.rounds;
        self.work_for(length)?;
        self.rest()?;
        let mut report = String::new();
        let returned = try_wait_for("the usage to return", SETTLING, || {
            std::thread::sleep(Duration::from_secs(10));
            let after = self.usage()?;
            report = usage::report(&before, &after);
            usage::ensure_returned(&before, &after)
        });
        println!("after {} rounds, and after {} more:\n{report}", warm_rounds, self.rounds - warm_rounds);
        returned
    }

    fn join(&mut self, index: usize, name: &str) -> Result<()> {
        let join = host::join_arguments(&self.hosts[0].sh("coracle token create --ttl 5m --print-join-command")?)?;
        let flags = format!("--foreground --node-name {name} --insecure-registry {REGISTRY} {IMAGE_RETENTION}");
        self.hosts[index].start(&format!("{join} {flags}"), "Ready after").map(drop)
    }

    fn work_for(&mut self, length: Duration) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < length {
            let leaving = format!("third-{}", self.rounds);
            for _ in 0..ROUNDS_PER_NODE {
                self.rounds += 1;
                self.step("arrive")?;
                if self.rounds.is_multiple_of(ROUNDS_PER_NODE) {
                    self.replace_node(&leaving)?;
                }
                self.step("change; leave")?;
            }
            println!("{} rounds after {} s", self.rounds, began.elapsed().as_secs());
        }
        Ok(())
    }

    fn replace_node(&mut self, name: &str) -> Result<()> {
        self.hosts[0].sh(&format!("kubectl drain {name} --force --ignore-daemonsets --delete-emptydir-data"))?;
        self.hosts[2].stop()?;
        self.hosts[2].sh("coracle reset --data-dir data --yes")?;
        self.hosts[2].assert_untouched()?;
        self.hosts[0].sh(&format!("kubectl delete node --ignore-not-found {name}"))?;
        self.join(2, &format!("third-{}", self.rounds))
    }

    fn step(&self, step: &str) -> Result<String> {
        let round = self.rounds;
        let steps = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/soak/steps.sh");
        let script = format!("round={round} registry={REGISTRY} base={IMAGE}; . {steps}; {step}");
        self.hosts[0].sh(&script).with_context(|| format!("round {round}"))
    }

    /// Waits until the rounds' objects, events, images and watch history are gone, and measures.
    fn rest(&self) -> Result<Vec<Usage>> {
        std::thread::sleep(REST);
        let is_empty = |host: &Host, script: &str| {
            try_wait_for(script, SETTLING, || {
                std::thread::sleep(Duration::from_secs(5));
                let left = host.sh(script)?;
                anyhow::ensure!(left.is_empty(), "{} has {left}", host.machine.name());
                Ok(())
            })
        };
        is_empty(&self.hosts[0], "kubectl get pods,persistentvolumes,events --all-namespaces -o name")?;
        for host in self.hosts.iter() {
            is_empty(host, &format!("coracle images --data-dir data | grep {REGISTRY} || true"))?;
        }
        self.usage()
    }

    /// The third machine is reset again and again, and checked each time.
    fn usage(&self) -> Result<Vec<Usage>> {
        self.hosts[..2].iter().map(Usage::of).collect()
    }
}
