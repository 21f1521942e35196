//! Machines behind NAT: workers behind masquerading routers, a control plane behind 1:1 NAT, and virtual machines that
//! all have the same address on their default route.

use anyhow::{Result, ensure};
use coracle_testkit::Lab;

use super::host::{self, Host};
use super::workloads::run_server;

/// The address that the switch translates to the control plane's.
const EXTERNAL: &str = "198.51.100.1";
const FOLLOW_LOGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/cluster/follow_logs.py");

#[test]
fn workers_behind_nat_need_only_reach_the_control_plane() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "cloud")?, Host::new(&lab, "home")?, Host::new(&lab, "office")?];
    let result = wire(&lab, &hosts).and_then(|()| behind_nat(&lab, &mut hosts));
    host::with_logs(result, &hosts)
}

/// Gives machine N the private network 172.16.N.0/24 and the public address 198.51.100.N, behind the switch as its router.
/// Only the first is reachable at that address, and the others get random ports.
fn wire(lab: &Lab, hosts: &[Host]) -> Result<()> {
    for (n, host) in (1..).zip(hosts) {
        let port = format!("port{}", host.machine.address().octets()[3]);
        lab.sh(&format!("ip link set {port} nomaster; ip address add 172.16.{n}.1/24 dev {port}"))?;
        host.sh(&format!(
            "ip -4 address flush dev eth0; ip address add 172.16.{n}.2/24 dev eth0; ip route replace default via 172.16.{n}.1"
        ))?;
    }
    let rules = format!(
        "table ip router {{
           chain arriving {{ type nat hook prerouting priority dstnat; ip daddr {EXTERNAL} dnat to 172.16.1.2; }}
           chain passing {{ type filter hook forward priority filter; ct status ! dnat drop; }}
           chain leaving {{
             type nat hook postrouting priority srcnat
             ip saddr 172.16.1.2 snat to {EXTERNAL}
             ip saddr 172.16.2.2 snat to 198.51.100.2 random
             ip saddr 172.16.3.2 snat to 198.51.100.3 random
           }}
         }}"
    );
    lab.sh(&format!(
        "echo 1 >/proc/sys/net/ipv4/ip_forward; ip route add default dev switch; echo '{rules}' | nft -f -"
    ))
    .map(drop)
}

fn behind_nat(lab: &Lab, [cloud, home, office]: &mut [Host; 3]) -> Result<()> {
    let init = format!("init --foreground --network mesh --node-external-ip {EXTERNAL}");
    let join = host::join_arguments(&cloud.start(&init, "--discovery-token-ca-cert-hash")?)?;
    ensure!(join.starts_with(&format!("join {EXTERNAL}:6443 ")), "{join}");
    cloud.prints(
        "kubectl get node cloud -o jsonpath='{.status.addresses[*].address}'",
        &format!("172.16.1.2 {EXTERNAL} cloud"),
    )?;
    home.spawn(&format!("{join} --foreground --kubeconfig node.conf"))?;
    office.fails(
        &format!(
            "timeout 170 coracle {join} --foreground --data-dir data --resolv-conf= --node-external-ip {EXTERNAL}"
        ),
        "machines that share a NAT address join with --behind-nat",
    )?;
    office.start(&format!("{join} --foreground --behind-nat"), "Ready after")?;
    let output = home.process()?.wait_for_log("Ready after", host::TIMEOUT)?;
    ensure!(output.contains("a tunnel that this node opens"), "{output}");

    for host in [&*cloud, &*home, &*office] {
        run_server(cloud, host)?;
    }
    cloud.sh("kubectl annotate node home coracle.local/behind-nat-")?;
    cloud.prints("kubectl get node home -o yaml | grep -c behind-nat", "1")?;
    requests_reach_the_worker(cloud)?;
    one_user_leaves_room_in_the_tunnel(cloud)?;
    pods_reach_each_other(cloud)?;
    let request = "curl -sS -m 60 --http1.1 --cacert data/pki/ca.crt -E data/pki/kubelet-client-current.pem \
                   -H 'Connection: upgrade' -H 'Upgrade: coracle-node-tunnel.v1'";
    let uid = cloud.sh("kubectl get node office -o jsonpath='{.metadata.uid}'")?;
    let headers = format!("-H 'Coracle-Api-Server: {EXTERNAL}:6443' -H 'Coracle-Node-Uid: {uid}'");
    let refusal = home.sh(&format!("{request} {headers} https://{EXTERNAL}:6443/coracle/node-tunnel"))?;
    ensure!(refusal.contains("Node home was deleted, replaced"), "{refusal}");
    let impersonate = "kubectl --as system:node:home --as-group system:nodes get --raw /coracle/node-tunnel";
    cloud.fails(impersonate, "only a node itself")?;

    // One worker gets a new public address, and the control plane forgets the tunnels and the endpoints.
    cloud.stop()?;
    lab.sh("nft insert rule ip router leaving ip saddr 172.16.2.2 snat to 198.51.100.22 random")?;
    cloud.start(&init, "Ready after")?;
    pods_reach_each_other(cloud)
}

fn requests_reach_the_worker(cloud: &Host) -> Result<()> {
    cloud.prints("kubectl logs home", "serving on home")?;
    cloud.prints("head -c 2000000 /dev/zero | kubectl exec -i home -- cat | wc -c", "2000000")?;
    let forward = "timeout 60 kubectl port-forward pod/home 8080:80 >/dev/null & trap 'kill $!' EXIT
                   curl -s --retry 30 --retry-connrefused --retry-delay 1 http://127.0.0.1:8080/cgi-bin/who";
    cloud.prints(forward, "home 127.0.0.1")?;
    cloud.prints("kubectl get --raw /api/v1/nodes/home:10256/proxy/healthz | grep -c lastUpdated", "1")?;
    cloud.prints("kubectl top nodes --no-headers | grep -vc unknown", "3")
}

fn one_user_leaves_room_in_the_tunnel(cloud: &Host) -> Result<()> {
    cloud.sh("kubectl create rolebinding viewer --clusterrole=view --serviceaccount=default:default")?;
    cloud.prints("kubectl auth can-i get pods --as system:serviceaccount:default:default", "yes")?;

    let output = cloud.sh(&format!("python3 {FOLLOW_LOGS} $(kubectl create token default) home kubectl logs home"))?;
    let is_refused = output.starts_with("429 after ") && output.contains("its share of the 256 connections");
    ensure!(is_refused && output.ends_with("serving on home"), "{output}");
    Ok(())
}

fn pods_reach_each_other(cloud: &Host) -> Result<()> {
    let ip = |pod: &str| cloud.sh(&format!("kubectl get pod {pod} -o jsonpath='{{.status.podIP}}'"));
    for (from, to) in [("cloud", "home"), ("home", "cloud"), ("home", "office"), ("office", "home")] {
        let get = format!("kubectl exec {from} -- timeout 3 wget -qO- http://{}/cgi-bin/who", ip(to)?);
        cloud.prints(&get, &format!("{to} {}", ip(from)?))?;
    }
    cloud.prints("kubectl exec home -- timeout 3 nc kubernetes.default.svc.cluster.local 443 -e true", "")
}

#[test]
#[ignore = "slow: CI runs workers that each have a NAT address"]
fn machines_with_one_nat_address_use_their_common_network() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "second")?];
    let result = one_nat_address(&mut hosts);
    host::with_logs(result, &hosts)
}

fn one_nat_address([first, second]: &mut [Host; 2]) -> Result<()> {
    for (n, host) in (1..).zip([&*first, &*second]) {
        host.sh(&format!(
            "ip -4 address flush dev eth0; ip address add 198.51.100.{n}/24 dev eth0
             ip link add nat0 up type veth peer name nat1; ip link set nat1 up
             ip address add 10.0.2.15/24 dev nat0; ip route replace default via 10.0.2.2"
        ))?;
    }
    let init = "init --foreground --apiserver-advertise-address 198.51.100.1";
    let join = host::join_arguments(&first.start(init, "--discovery-token-ca-cert-hash")?)?;
    let to_itself = join.replace("198.51.100.1", "10.0.2.15");
    second.fails(
        &format!("coracle {to_itself} --data-dir data --discovery-timeout 1s"),
        "--apiserver-advertise-address",
    )?;
    second.start(&format!("{join} --foreground"), "Ready after")?;
    first.prints(
        "kubectl get nodes -o jsonpath='{.items[*].status.addresses[0].address}'",
        "198.51.100.1 198.51.100.2",
    )?;
    second.prints("coracle net status --data-dir data | grep -c '^first .* yes'", "1")?;

    first.stop()?;
    first.start("init --foreground --node-ip 10.0.2.15", "Ready after")?;
    second.process()?.wait_for_log("restart Coracle there with --node-ip", host::TIMEOUT).map(drop)
}
