//! Workloads, operators, builds, containers and nodes come and go in rounds of fixed work, on three machines. The last
//! round must add nothing, and the control plane's memory must come back.
//!
//! The control plane has a disk of 400 MiB, and the test prunes nothing. Each round creates, uses and deletes these four
//! times, under new names:
//!
//! - A namespace with a Deployment, a failing DaemonSet, a Job, a PVC, a Service, a NetworkPolicy, an Ingress and
//!   160 ConfigMaps.
//! - Ten CRDs, each with objects, two webhooks, an admission policy, a role, a token and a FlowSchema.
//! - Three built images, and containers of the engine with a network and a volume.
//!
//! In each round the third machine is also drained, reset and joined under a new name. Then another program fills the
//! small disk: the build cache and the unused images must go, while a pod and a named image stay.
//!
//! The first two machines are measured before and after the last round, each time after a rest.

mod usage;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coracle_testkit::Lab;
use usage::Usage;

use crate::cluster::host::{self, Host, IMAGE};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/soak");
const ROUNDS_DEFAULT: u32 = 3;
const PASSES_PER_ROUND: u32 = 4;
/// By then a new cluster has released what its start needed.
const FIRST_REST: Duration = Duration::from_secs(90);
/// Longer than the ten minutes of changes that the store keeps for watches.
const REST: Duration = Duration::from_secs(15 * 60);
const MEMORY_RATIO_MAX: f64 = 2.0;
const NODE_FLAGS: &str = "--foreground --insecure-registry 192.0.2.11:5000 --minimum-image-ttl-duration 10s";
/// What is kept for hours by default is kept so briefly that it reaches its limit before the first measurement.
const RETENTION: &str = "--event-ttl 1m --history-max-size 1 --audit-log-maxsize 1 --backup-interval 5m --backup-keep 2 \
    --eviction-pressure-transition-period 5s";

struct Site<'a> {
    hosts: &'a mut [Host; 3],
    pass: u32,
}

#[test]
#[ignore = "rests for half an hour"]
fn what_comes_and_goes_leaves_nothing_behind() -> Result<()> {
    let rounds = std::env::var("CORACLE_SOAK_ROUNDS").map_or(Ok(ROUNDS_DEFAULT), |text| text.parse())?;
    ensure!(rounds >= ROUNDS_DEFAULT, "bounded caches, such as those of TLS sessions, take two rounds to fill");

    let lab = Lab::new()?;
    let servers = lab.machine("servers")?;
    let host = |name| Host::new(&lab, name).map(|host| host.with_variable("CORACLE_COUNT_HEAP", "1"));
    let mut hosts = [host("first")?, host("second")?, host("third")?];
    let ca_file = hosts[0].machine.dir().join("webhook-ca.crt");
    let _serving = servers.spawn("servers", servers.command(format!("{SCRIPTS}/servers.sh")).arg(ca_file))?;

    let result = Site { hosts: &mut hosts, pass: 0 }.soak(rounds);
    host::with_logs(result, &hosts)
}

impl Site<'_> {
    fn soak(&mut self, rounds: u32) -> Result<()> {
        self.steps("mount_small_disk")?;
        self.hosts[0].start(&format!("init {NODE_FLAGS} {RETENTION}"), "--discovery-token-ca-cert-hash")?;
        std::thread::sleep(FIRST_REST);
        let new_kib = usage::anonymous_kib(&self.hosts[0])?;

        self.hosts[0].load_image()?;
        self.join(1, "second")?;
        self.join(2, "third-0")?;
        self.steps("settle")?;

        // Parts that start at their first use, and pools that grow with the load, belong to the first measurement.
        (1..rounds).try_for_each(|round| self.round(round))?;
        self.rest(new_kib)?;
        let before = self.usage()?;
        self.round(rounds)?;
        let ratio = self.rest(new_kib)?;

        let grown = usage::compare(&before, &self.usage()?);
        ensure!(grown.is_empty(), "the last round has added to {grown:?}");
        ensure!(ratio <= MEMORY_RATIO_MAX, "the control plane keeps {ratio:.2} times its first memory");
        Ok(())
    }

    fn round(&mut self, round: u32) -> Result<()> {
        let began = Instant::now();
        for index in 0..PASSES_PER_ROUND {
            self.pass += 1;
            self.steps("arrive install_operators")?;
            if index == 0 {
                self.replace_node(round)?;
            }
            self.steps("change remove_operators leave build run_containers")?;
        }
        self.steps("run_out_of_space")?;

        let kib = usage::anonymous_kib(&self.hosts[0])?;
        println!("round {round} took {} s, and leaves {kib} KiB of anonymous memory", began.elapsed().as_secs());
        Ok(())
    }

    fn replace_node(&mut self, round: u32) -> Result<()> {
        let name = format!("third-{}", round - 1);
        self.hosts[0].sh(&format!("kubectl drain {name} --force --ignore-daemonsets --delete-emptydir-data"))?;
        self.hosts[2].stop()?;
        self.hosts[2].sh("coracle reset --keep-engine=false --data-dir data --yes")?;
        self.hosts[2].assert_untouched()?;
        self.hosts[0].sh(&format!("kubectl delete node --ignore-not-found {name}"))?;
        self.join(2, &format!("third-{round}"))
    }

    /// A worker's disk is large, so its images go by their age.
    fn join(&mut self, index: usize, name: &str) -> Result<()> {
        let join = host::join_arguments(&self.hosts[0].sh("coracle token create --ttl 5m --print-join-command")?)?;
        let arguments = format!("{join} {NODE_FLAGS} --node-name {name} --image-maximum-gc-age 20s");
        self.hosts[index].start(&arguments, "Ready after").map(drop)
    }

    fn steps(&self, steps: &str) -> Result<()> {
        self.hosts[0].sh(&format!("{SCRIPTS}/steps.sh {} {IMAGE} {steps}", self.pass)).map(drop)
    }

    /// Returns the control plane's anonymous memory after the rest, as a multiple of `new_kib`.
    fn rest(&self, new_kib: u32) -> Result<f64> {
        std::thread::sleep(REST);
        let kib = usage::anonymous_kib(&self.hosts[0])?;
        let ratio = f64::from(kib) / f64::from(new_kib);
        println!("anonymous memory: {new_kib} KiB when new, {kib} KiB after the rest, a ratio of {ratio:.2}");
        Ok(ratio)
    }

    /// The third machine is reset again and again, and checked each time.
    fn usage(&self) -> Result<Vec<Usage>> {
        let kubeconfig = self.hosts[0].machine.dir().join(".kube/config");
        let mut usage = Usage::of(&self.hosts[0], &kubeconfig)?;
        usage.extend(Usage::of(&self.hosts[1], &kubeconfig)?);
        Ok(usage)
    }
}
