//! CNI in both directions, with Debian's plugins.

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::Lab;

use crate::networks::apply;
use crate::networks::dual_stack::{gets, server, service};
use crate::networks::host::{self, Host, IMAGE};

const PLUGINS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/debian/usr/lib/cni");

#[test]
fn other_plugins_connect_the_pods() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?];
    let result = run_plugins(&mut hosts[0]);
    host::with_logs(result, &hosts)
}

fn configure(host: &Host, plugins: &[Value]) -> Result<()> {
    let list = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": plugins});
    Ok(std::fs::write(host.machine.dir().join("net.d/10-pods.conflist"), list.to_string())?)
}

fn run_plugins(a: &mut Host) -> Result<()> {
    a.sh(r"mkdir net.d; printf '#!/bin/sh\necho hello\n' >bin/nonsense; chmod +x bin/nonsense")?;
    let up = format!("up --network cni --cni-conf-dir net.d --cni-bin-dir bin,{PLUGINS}");
    a.start(&up, "Ready after")?;
    a.load_image()?;
    let ready =
        |field| format!("kubectl get node a -o jsonpath='{{.status.conditions[?(@.type==\"Ready\")].{field}}}'");
    a.prints(&(ready("message") + " | grep -c 'no CNI configuration in .*: install a network plugin'"), "1")?;
    // Calico takes the node's address from a link of any other name.
    a.sh("coracle network create containers --data-dir data")?;
    a.prints("ip -o -4 address | awk '$2 !~ /^(lo|cni|br-)/ { print $2 }'", "eth0")?;
    // Without this chain, Calico uses the legacy iptables.
    let hints = "iptables-save -t mangle | grep -c KUBE-IPTABLES-HINT || true";
    a.prints(hints, "1")?;
    let mut on_host = server("on-host", "a");
    on_host["spec"]["hostNetwork"] = json!(true);
    apply(a, &[on_host])?;
    a.prints("curl -s 127.0.0.1", "on-host")?;

    configure(a, &[json!({"type": "nonsense"})])?;
    apply(a, &[server("client", "a")])?;
    a.prints(
        "kubectl get events | grep -c -m1 'nonsense (ADD) printed \"hello\" instead of a result: check' || true",
        "1",
    )?;

    let ipam = json!({"type": "host-local", "routes": [{"dst": "0.0.0.0/0"}]});
    let with = |name: &str, capability: &str| {
        let mut plugin = json!({"type": name, "capabilities": {}});
        plugin["capabilities"][capability] = json!(true);
        plugin
    };
    let mut ptp = with("ptp", "ipRanges");
    ptp["ipam"] = ipam;
    configure(a, &[ptp, with("portmap", "portMappings"), with("bandwidth", "bandwidth")])?;
    a.prints(&ready("status"), "True")?;
    let mut web = server("web", "a");
    web["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 8080}]);
    web["metadata"]["annotations"] = json!({"kubernetes.io/ingress-bandwidth": "100M"});
    apply(a, &[web, service("web")])?;
    gets(a, "client", "web", "web")?;
    a.prints("curl -s 192.0.2.11:8080", "web")?;
    a.prints(
        "tc qdisc | grep -o 'rate [^ ]*'; ip -brief link show master $(ip -brief link | grep -om1 '^cnidns[^ ]*')",
        "rate 100Mbit",
    )?;
    a.prints(
        "kubectl exec client -- sh -c 'nc -w 2 kubernetes.default 443 </dev/null && echo connected'",
        "connected",
    )?;

    // Pods are detached with the configuration that attached them.
    let addresses = "ls /var/lib/cni/networks/pods | grep -c '^10\\.' || true";
    a.sh("mv net.d/* .; kubectl delete pod web")?;
    a.prints(&format!("{addresses}; iptables-save | grep -c 8080 || true"), "1\n0")?;
    a.stop()?;
    a.sh("coracle reset --data-dir data --keep-data --now")?;
    a.prints(addresses, "0")?;

    a.sh("mv *.conflist net.d")?;
    a.start(&up, "Ready after")?;
    a.prints(&format!("kubectl exec client -- true && {addresses}"), "1")?;
    a.stop()?;
    a.sh("coracle reset --keep-engine=false --data-dir data --yes")?;
    a.prints(&format!("ip link show type bridge; {addresses}; {hints}"), "0\n0")
}

/// Weave Net and Calico have default ranges of their own, and Calico cannot detach a pod without the API server.
#[test]
fn a_plugin_may_have_its_own_range_and_need_the_api() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?];
    let result = run_with_own_range(&mut hosts[0]);
    host::with_logs(result, &hosts)
}

fn run_with_own_range(a: &mut Host) -> Result<()> {
    let up = format!("up --network cni --cni-conf-dir net.d --cni-bin-dir bin,{PLUGINS}");
    let ipam = json!({"type": "host-local", "subnet": "198.51.100.0/24", "routes": [{"dst": "0.0.0.0/0"}]});
    let plugin = format!("#!/bin/sh\n[ ! -e {}/no-api ] && exec {PLUGINS}/ptp\n", a.machine.dir().display());
    a.sh(&format!("mkdir net.d; echo '{plugin}' >bin/needs-api; chmod +x bin/needs-api"))?;
    configure(a, &[json!({"type": "needs-api", "ipam": ipam})])?;
    a.start(&up, "Ready after")?;
    a.load_image()?;

    let mut web = server("web", "a");
    let script = r##"mkdir /tmp/cgi-bin; cd /tmp; printf "#!/bin/sh\necho; echo \$REMOTE_ADDR" >cgi-bin/index.cgi
        chmod +x cgi-bin/*; exec httpd -f -p 0.0.0.0:80"##;
    web["spec"]["containers"][0]["command"] = json!(["sh", "-c", script]);
    apply(a, &[server("client", "a"), web, service("web")])?;
    a.prints("kubectl get pod client -o jsonpath={.status.phase}", "Running")?;
    let client = a.sh("kubectl get pod client -o jsonpath={.status.podIP}")?;
    gets(a, "client", "web", &client)?;
    // The node's own source is the same on every node, so it must still be masqueraded.
    a.prints("curl -sm 5 $(kubectl get service web -o jsonpath={.spec.clusterIP})", "198.51.100.1")?;

    a.stop()?;
    a.start(&up, "Ready after")?;
    a.sh("kubectl expose pod web --name later --port 80")?;
    gets(a, "client", "later", &client)?;

    a.stop()?;
    a.sh("touch no-api; coracle reset --data-dir data --yes")?;
    a.prints("ip netns list; ip route show root 198.51.100.0/24", "")
}

#[test]
fn calico_skips_the_bridges_of_containers() -> Result<()> {
    let lab = Lab::new()?;
    let a = Host::new(&lab, "a")?;
    let links = "ip -o -4 address | awk '{ print $2 }' | grep -oE '^(cnet|ceng|br-ceng|br-)' | sort | xargs";
    a.load_image()?;
    a.sh("coracle network create earlier --data-dir data")?;

    a.sh("mkdir /var/lib/calico")?;
    a.sh("coracle network create later --data-dir data")?;
    for network in ["earlier", "later", "bridge", "bridge"] {
        a.sh(&format!("coracle run --data-dir data --rm --network {network} {IMAGE} ping -c 1 192.0.2.11"))?;
    }
    a.prints(links, "br- br-ceng cnet")?;

    a.sh("coracle reset --keep-engine=false --yes --data-dir data")?;
    a.prints("ip link show type bridge; nft list tables", "")
}

/// Runs our plugin for the container whose network namespace is `name`.
fn call(host: &Host, command: &str, name: &str, more: Value) -> Result<Value> {
    let mut config =
        json!({"cniVersion": "1.1.0", "name": "pods", "type": "coracle", "subnets": ["10.88.0.0/29", "fd00:88::/64"]});
    for (field, value) in more.as_object().into_iter().flatten() {
        config[field.as_str()] = value.clone();
    }
    let variables = format!("CNI_COMMAND={command} CNI_CONTAINERID={name} CNI_NETNS=/run/netns/{name} CNI_IFNAME=eth0");
    let output = host.sh(&format!("echo '{config}' | {variables} coracle || true"))?;
    Ok(if output.is_empty() { Value::Null } else { coracle_json::from_str(&output)? })
}

#[test]
fn our_plugin_follows_the_specification() -> Result<()> {
    let lab = Lab::new()?;
    let a = Host::new(&lab, "a")?;
    a.sh("for name in one two three; do ip netns add $name; done; echo one >index.html")?;
    let plain = |command, name| call(&a, command, name, json!({}));
    ensure!(plain("VERSION", "")?["supportedVersions"].to_string().contains("1.1.0") && plain("STATUS", "")?.is_null());
    let mappings =
        json!({"runtimeConfig": {"portMappings": [{"HostPort": 8080, "ContainerPort": 80, "Protocol": "tcp"}]}});
    let one = call(&a, "ADD", "one", mappings)?;
    ensure!(
        one["ips"]
            == json!([{"address": "10.88.0.2/32", "interface": 1}, {"address": "fd00:88::2/128", "interface": 1}]),
        "{one}"
    );
    ensure!(plain("ADD", "two")?["ips"][0]["address"] == json!("10.88.0.3/32"), "allocations are stored");
    a.sh("nsenter --net=/run/netns/one busybox httpd >/dev/null 2>&1")?;
    for address in ["10.88.0.2", "[fd00:88::2]", "192.0.2.11:8080"] {
        a.prints(&format!("nsenter --net=/run/netns/two curl -sgm 2 {address}"), "one")?;
    }
    ensure!(plain("CHECK", "two")?.is_null() && plain("CHECK", "three")?["code"] == json!(3));
    a.sh("ip -n two address flush dev eth0")?;
    ensure!(plain("CHECK", "two")?["msg"].to_string().contains("does not have the address 10.88.0.3"));

    ensure!(
        call(&a, "GC", "", json!({"cni.dev/valid-attachments": [{"containerID": "one", "ifname": "eth0"}]}))?.is_null()
    );
    a.prints("ip -brief link show master cni-coracle0 | wc -l; curl -s 192.0.2.11:8080", "1\none")?;
    ensure!(plain("DEL", "one")?.is_null() && plain("DEL", "one")?.is_null());
    a.prints("ip -brief link show master cni-coracle0 | wc -l; nft list ruleset | grep -c 8080 || true", "0\n0")?;
    for (config, code) in
        [(json!({"cniVersion": "0.1.0"}), 1), (json!({"subnets": ["nonsense"]}), 7), (json!({"name": "../x"}), 7)]
    {
        ensure!(call(&a, "ADD", "three", config.clone())?["code"] == json!(code), "{config}");
    }
    Ok(())
}
