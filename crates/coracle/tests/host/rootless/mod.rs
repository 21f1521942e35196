//! An ordinary user's cluster and containers, on a machine of its own.

mod host;
mod inside;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{BUSYBOX, Lab, Machine, Process, coracle_binary, try_wait_for, wait_for_output};

const TIMEOUT: Duration = Duration::from_secs(120);
/// What the user's commands must not change.
const HOST_STATE: &str = "ip -o link | cut -d: -f2 | cut -d@ -f1; nft list ruleset; ls -A /run /var/lib /var/log; grep -c $PWD /proc/self/mountinfo";
const DOCKERFILE: &str = r#"FROM scratch
COPY busybox /bin/
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir /www && echo hello >/www/index.html && chown -R 1000:1000 /www
USER 1000
CMD ["httpd", "-f", "-p", "8080", "-h", "/www"]
"#;

pub struct User {
    pub machine: Machine,
    /// The script that makes the user's mounts at each boot.
    setup: String,
    host_state: String,
}

impl User {
    pub fn new(lab: &Lab, subordinate: &str, path: &str) -> Result<Self> {
        let machine = lab.machine("laptop")?;
        let variables = format!("coracle='{}' subordinate='{subordinate}' path='{path}'", coracle_binary());
        let setup = format!("{variables}\n{}", include_str!("user.sh"));
        machine.sh(&setup)?;
        Ok(Self { host_state: machine.sh(HOST_STATE)?, setup, machine })
    }

    /// Cuts the machine's power, and boots it again.
    pub fn reboot(&self) -> Result<()> {
        self.machine.power_off()?;
        self.machine.power_on()?;
        self.machine.sh(&self.setup).map(drop)
    }

    /// Runs a script as the user, and returns both of its outputs.
    pub fn sh(&self, script: &str) -> Result<String> {
        let script = format!("exec 2>&1; kubectl() {{ coracle kubectl \"$@\"; }}\n{script}");
        let output =
            self.machine.command("./as-ada").args(["/bin/bash", "-euo", "pipefail", "-c", &script]).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "`{script}` failed:\n{text}");
        Ok(text)
    }

    fn up(&self, flags: &[&str]) -> Result<Process> {
        let mut up = self.machine.spawn("up", self.machine.command("./as-ada").args(["coracle", "up"]).args(flags))?;
        up.wait_for_log("Ctrl-C stops", TIMEOUT)?;
        Ok(up)
    }

    fn wait_for_hello(&self, url: &str) -> Result<()> {
        let script = format!("curl -sS -m 5 {url}");
        wait_for_output(&script, "hello\n", TIMEOUT, || self.machine.sh(&script))
    }

    fn reset_leaves_nothing(&self) -> Result<()> {
        self.sh("coracle reset --keep-engine=false --yes")?;
        self.has_left_nothing()
    }

    pub fn has_left_nothing(&self) -> Result<()> {
        let rest = "pgrep -a -U 1234 -r D,R,S || true; ss -Htln 'not src 127.0.0.53 and not sport 8000'
            find home -mindepth 1 ! -path home/.local ! -path home/.local/share ! -path home/.local/state ! -path 'home/.kube*'";
        wait_for_output(rest, "", TIMEOUT, || self.machine.sh(rest))?;
        let before = &self.host_state;
        let after = self.machine.sh(HOST_STATE)?;
        ensure!(after == *before, "the host has changed from\n{before}to\n{after}");
        Ok(())
    }
}

#[test]
fn an_ordinary_user_builds_deploys_and_resets() -> Result<()> {
    let lab = Lab::new()?;
    let user = User::new(&lab, "ada:200000:65536", ":/usr/bin:/bin")?;
    let context = user.machine.dir().join("context");
    std::fs::create_dir(&context)?;
    std::fs::copy(BUSYBOX, context.join("busybox"))?;
    std::fs::write(context.join("Dockerfile"), DOCKERFILE)?;
    std::fs::write(context.join("index.html"), "hello\n")?;
    user.machine.sh("for net in 10.96.0.0/16 172.24.0.0/16; do ip route add $net via 192.0.2.1; done")?;
    let built = user.sh("coracle build -t web:1 ../context")?;
    ensure!(!built.contains("warning"), "{built}");
    user.sh("coracle run -d --name web -p 8081:8080 web:1")?;
    user.wait_for_hello("127.0.0.1:8081")?;
    user.wait_for_hello("[::1]:8081")?;
    let address = user.sh("coracle inspect -f '{{.NetworkSettings.IPAddress}}' web")?;
    ensure!(address.starts_with("172.25."), "a container at {address} hides a network of the real host");
    let refused = user.sh("! coracle run -d --rm -p 80:8080 web:1")?;
    ensure!(refused.contains("ip_unprivileged_port_start=80"), "{refused}");
    let copied = user.sh("! tar -c -C /dev null -C \"$PWD/../context\" Dockerfile | coracle cp - web:/")?;
    ensure!(copied.contains("null: only root can create devices"), "{copied}");
    user.sh("coracle cp web:/Dockerfile - | tar -t")?;
    // Nothing that is written there would outlast the namespaces.
    for command in ["run --rm -v /var/lib/data:/data web:1 true", "save -o /var/lib/web.tar web:1"] {
        let refused = user.sh(&format!("! coracle {command}"))?;
        ensure!(refused.contains("does not see the host's /var/lib/"), "{refused}");
    }

    let mut up = user.up(&["--nodes=2"])?;
    ensure!(up.log().contains("Ingresses are at http://localhost:20080"), "{}", up.log());
    ensure!(up.log().contains("services 10.97.0.0/16"), "{}", up.log());
    user.sh("kubectl create deployment web --image web:1 --replicas 2
        kubectl expose deployment web --type LoadBalancer --port 8082 --target-port 8080
        kubectl create ingress web --rule 'web.localhost/*=web:8082'
        kubectl rollout status deployment/web; coracle node ls")
        .with_context(|| up.log_tail())?;
    let node_port = user.sh("kubectl get service web -o jsonpath={.spec.ports[0].nodePort}")?;
    for url in ["web.localhost:20080", "127.0.0.1:8082", "[::1]:8082", &format!("localhost:{node_port}")] {
        user.wait_for_hello(url).with_context(|| up.log_tail())?;
    }
    try_wait_for("a healthy status", TIMEOUT, || user.sh("coracle status"))?;
    let open = user.machine.sh("ss -Htln 'not src 127.0.0.1 and not src [::1]' | awk '{ print $4 }'")?;
    ensure!(open == "0.0.0.0:8081\n", "other machines can reach {open}");
    pods_reach_other_machines_but_not_loopback(&lab, &user)?;

    // The keeper takes the ports and `up` with it, but not the pods.
    let pods = "kubectl get pods -o 'jsonpath={..containerID}'";
    let before = user.sh(pods)?;
    user.sh("kill -KILL $(pgrep -f '^[^ ]*coracle rootless-keeper')")?;
    ensure!(!up.wait(TIMEOUT)?.success() && up.log().contains("run `coracle up` again"), "{}", up.log_tail());
    let mut up = user.up(&["--listen=0.0.0.0:6443"])?;
    let refused = user.sh("coracle kubeconfig --server laptop.test >/dev/null; ! coracle kubeconfig")?;
    ensure!(refused.contains("with --server"), "{refused}");
    let refused = user.sh("! coracle token create --print-join-command")?;
    ensure!(refused.contains("other machines cannot join"), "{refused}");
    user.wait_for_hello("localhost:8081")?;
    user.wait_for_hello("web.localhost:20080")?;
    ensure!(user.sh(pods)? == before, "the pods were not adopted");
    ensure!(up.stop("INT")?.success(), "{}", up.log_tail());
    user.wait_for_hello("web.localhost:20080")?;
    user.reset_leaves_nothing()
}

fn pods_reach_other_machines_but_not_loopback(lab: &Lab, user: &User) -> Result<()> {
    let other = lab.machine("server")?;
    let root = user.machine.dir().join("context");
    let serve = |machine: &Machine, address: &str| {
        machine.spawn("httpd", machine.command(BUSYBOX).args(["httpd", "-f", "-p", address, "-h"]).arg(&root))
    };
    let _servers = [serve(&other, "8000")?, serve(&user.machine, "127.0.0.1:8000")?];
    let dnsmasq =
        ["-d", "-C/dev/null", "-R", "-z", "-a127.0.0.53", &format!("--address=/server.test/{}", other.address())];
    let _dns = user.machine.spawn("dns", user.machine.command("dnsmasq").args(dnsmasq))?;
    user.wait_for_hello("127.0.0.1:8000")?;
    let fetch = |host: &str| user.sh(&format!("kubectl exec deployment/web -- timeout 5 wget -qO- {host}:8000"));
    wait_for_output("wget", "hello\n", TIMEOUT, || fetch("server.test."))?;
    // The node, pasta's gateway and the host.
    for host in ["10.254.254.2", "10.254.254.1", "host.coracle.internal."] {
        ensure!(fetch(host).is_err(), "{host} leads to the host's loopback");
    }
    Ok(())
}

#[test]
fn the_demo_needs_neither_subordinate_ids_nor_pasta() -> Result<()> {
    let lab = Lab::new()?;
    let user = User::new(&lab, "bob:100000:65536", "")?;
    // Stands for a cluster of root.
    let taken =
        user.machine.spawn("httpd", user.machine.command(BUSYBOX).args(["httpd", "-f", "-p", "127.0.0.1:6443"]))?;
    try_wait_for("the port to be taken", TIMEOUT, || user.machine.sh("ss -Htln | grep 6443"))?;
    let mut up = user.up(&["--demo"])?;
    drop(taken);
    let log = up.wait_for_log("answers: Hello from", TIMEOUT)?;
    let report = user.sh("coracle doctor")?;
    for advice in ["sudo usermod --add-subuids 165536-231071 --add-subgids 165536-231071 ada", "pasta is not installed"]
    {
        ensure!(log.contains(advice) && report.contains(advice), "{log}\n{report}");
    }
    ensure!(log.contains("https://127.0.0.1:6444"), "{log}");
    user.sh("kubectl get deployment demo")?;
    // Only the containers survive, in namespaces that no command can join.
    up.stop("KILL")?;
    user.machine.sh("kill -KILL $(pgrep -U 1234 -f 'rootless-keeper|dns-server|shims')")?;
    user.reset_leaves_nothing()
}
