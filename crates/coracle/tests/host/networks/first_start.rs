//! What the first start makes of the host's network, and what it says about that.

use anyhow::{Result, ensure};
use coracle_testkit::Lab;

use crate::networks::host::{self, Host, TIMEOUT};

#[test]
fn a_new_cluster_suits_its_host() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?];
    let result = dry_runs(&hosts[0]).and_then(|()| late_lease(&mut hosts[0]));
    host::with_logs(result, &hosts)
}

/// Leaves the host without IPv4.
fn dry_runs(a: &Host) -> Result<()> {
    let says = |command: &str, expected: &str| {
        let output = a.sh(&format!("coracle {command} --data-dir data 2>&1 || true"))?;
        ensure!(output.contains(expected), "`{command}` does not say {expected:?}:\n{output}");
        Ok(())
    };
    says(
        "up --dry-run --pod-cidr 192.0.2.128/25",
        "--pod-cidr 192.0.2.128/25 overlaps the host's subnet 192.0.2.0/24",
    )?;
    says("up --dry-run --ip-families IPv4,IPv6 --pod-mtu 1200", "an MTU of at least 1280")?;
    a.sh("ip route add 10.96.0.0/16 via 192.0.2.1")?;
    says("doctor", "gets the address 192.0.2.11, 10.244.0.0/24 for pods and 10.97.0.0/16 for Services")?;

    a.sh("ip -4 address flush dev eth0; ip address add 2001:db8::11/64 dev eth0 nodad; ip link set eth0 mtu 1280")?;
    says("up --dry-run", "pods also get IPv6 addresses")?;
    says("init --dry-run --network mesh", "the cluster uses IPv6 only")?;
    says("init --foreground --ip-families IPv6", "--network vxlan needs an MTU of 1350")?;
    a.assert_untouched()
}

fn late_lease(a: &mut Host) -> Result<()> {
    let mut client = a.machine.command("busybox");
    let mut client =
        a.machine.spawn("dhcp", client.args(["udhcpc", "-f", "-t", "999", "-i", "eth0", "-s", "/bin/true"]))?;
    client.wait_for_log("discover", TIMEOUT)?;
    a.start("up --pod-mtu 1200", "Waiting 65s for a DHCP lease")?;

    a.sh("ip address add 192.0.2.11/24 dev eth0")?;
    let output = a.process()?.wait_for_log("Ready after", TIMEOUT)?;
    ensure!(output.contains("pods 10.244.0.0/24, services 10.96.0.0/16\n"), "{output}");
    a.prints("ip link show type bridge | grep -o 'mtu [0-9]*'", "mtu 1200")
}
