//! Two machines with a full cluster, PostgreSQL under Patroni, and a client that never stops writing.

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{Process, try_wait_for};

use crate::cluster::host::{self, Host, TIMEOUT};
use crate::full::fixture::FullCluster;

const PYTHON: &str = "/usr/bin/python3";
const DROPPED_PORT: &str = "  - {name: dropped, port: 8008}\n";
const FUNCTIONS: &str = r#"K="kubectl -n shop"
state() { $K get configmap db-$1 -o jsonpath="{.metadata.annotations.$2}"; }
patroni() { curl -fsS --noproxy '*' -m 60 "http://$($K get pod $1 -o jsonpath='{.status.podIP}'):8008/$2" "${@:3}"; }
"#;

pub struct Site<'a> {
    /// The control plane, which also runs the webhook and the client.
    pub first: &'a mut Host,
    pub worker: &'a mut Host,
    full: FullCluster,
    manifest: String,
    /// The directory with Patroni and its driver for PostgreSQL.
    packages: String,
    _client: Process,
}

impl<'a> Site<'a> {
    pub fn start(first: &'a mut Host, worker: &'a mut Host) -> Result<Self> {
        let packages = crate::backup::tools()?.with_file_name("patroni").canonicalize();
        let packages = packages.context("target/patroni: run scripts/setup")?.display().to_string();

        let init = format!("init --foreground --control-plane-endpoint {}", first.machine.address());
        let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)?;
        worker.start(&format!("{join} --foreground"), "Ready after")?;
        first.load_image()?;
        worker.load_image()?;
        first.prints("kubectl get nodes -o jsonpath='{..taints}'", "")?;
        let full = FullCluster::install(&first.machine, "first")?;

        let sockets = first.sh("mkdir -m 777 sockets; touch acknowledged second-primary; realpath sockets")?;
        std::fs::write(first.machine.dir().join("client.py"), include_str!("client.py"))?;
        let mut command = first.machine.command("env");
        let client = first
            .machine
            .spawn("client", command.args([&format!("PYTHONPATH={packages}"), PYTHON, "client.py", "run"]))?;

        let manifest = crate::backup::with_tools(first, include_str!("patroni.yaml"))?;
        let manifest = manifest.replace("SOCKETS", &sockets).replace("PATRONI", &packages);
        Ok(Self { first, worker, full, manifest, packages, _client: client })
    }

    /// Runs a script on the control plane. `$K` is kubectl for the database's namespace.
    pub fn sh(&self, script: &str) -> Result<String> {
        self.first.sh(&format!("{FUNCTIONS}{script}"))
    }

    pub fn wait(&self, script: &str) -> Result<String> {
        try_wait_for(script, TIMEOUT, || self.sh(script))
    }

    /// Applies the whole manifest and takes a backup. The file `saved-rows` has the rows that it must hold.
    pub fn back_up(&self) -> Result<()> {
        self.full.sync(&self.first.machine, &self.manifest)?;
        self.check()?;

        // On a busy machine, the default pause may not suffice to capture both replicas at one moment.
        self.sh("cp acknowledged saved-rows; rm -f saved; coracle backup --data-dir data --volumes --images --pause-timeout 60s saved").map(drop)
    }

    /// Waits until the database has a synchronous replica and takes writes. Fails if it has ever had a second primary, or
    /// lacks an acknowledged row.
    pub fn check(&self) -> Result<()> {
        self.sh("$K rollout status statefulset/db --timeout=360s")?;
        self.wait(r#"replica=$(state sync sync_standby); patroni "${replica:?}" synchronous"#)?;
        let count = self.sh("wc -l <acknowledged")?;
        self.wait(&format!("test $(wc -l <acknowledged) -gt {count}"))?;

        let primaries = self.sh("uniq second-primary")?;
        ensure!(primaries.is_empty(), "there were two primaries: {primaries}");
        let lost = self.wait(&format!("PYTHONPATH={} {PYTHON} client.py count-lost", self.packages))?;
        ensure!(lost == "0", "{lost} acknowledged rows are lost");
        Ok(())
    }

    pub fn primary(&self) -> Result<String> {
        self.wait("state leader leader | grep db-")
    }

    /// Promotes the replica. Patroni refuses that until the replica has caught up.
    pub fn fail_over(&self) -> Result<()> {
        let old = self.primary()?;
        let new = if old == "db-0" { "db-1" } else { "db-0" };

        let request = format!(r#"patroni {old} failover -d '{{"candidate": "{new}"}}'"#);
        self.wait(&format!("patroni {new} primary || {{ {request}; patroni {new} primary; }}"))?;
        self.check()
    }

    pub fn roll_out(&self) -> Result<()> {
        self.sh("$K rollout restart statefulset/db")?;
        self.check()
    }

    /// Fails unless a port that leaves the manifest also leaves the Service.
    pub fn drop_field(&self) -> Result<()> {
        self.full.wait_enforced(&self.first.machine)?;
        self.full.sync(&self.first.machine, &self.manifest.replace(DROPPED_PORT, ""))?;

        let ports = self.sh("$K get service primary -o jsonpath='{.spec.ports[*].name}'")?;
        ensure!(ports == "sql", "the Service has the ports {ports}");
        Ok(())
    }

    /// Returns the pods and the end of their logs, for a failure.
    pub fn describe(&self) -> String {
        let described = self.sh("$K get pods,pvc -o wide; $K logs -l app=db --prefix --tail 25 || true");
        described.unwrap_or_else(|error| format!("{error:#}"))
    }
}
