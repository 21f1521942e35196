//! A worker that reboots while its control plane is stopped.

use anyhow::{Result, ensure};
use coracle_testkit::Lab;

use super::{restart, shop, start_cluster};
use crate::cluster::host::{Host, IMAGE, TIMEOUT, with_logs};

/// Appends what it gets from the API to its volume at each start.
const TILL: &str = "
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Secret, metadata: {name: till}, stringData: {pin: first}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: till}
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
- apiVersion: v1
  kind: Pod
  metadata: {name: till}
  spec:
    nodeSelector: {kubernetes.io/hostname: east}
    terminationGracePeriodSeconds: 1
    containers:
    - name: till
      image: images.test/busybox:1.0
      command: [sh, -ec, 'test -s /var/run/secrets/*/*/token; cat /secret/pin >>/data/starts; exec sleep 1d']
      volumeMounts: [{name: data, mountPath: /data}, {name: secret, mountPath: /secret}]
    volumes: [{name: data, persistentVolumeClaim: {claimName: till}}, {name: secret, secret: {secretName: till}}]
";
const TILLS: &str = "pgrep -cf '^sleep 1d' || true";

#[test]
fn a_worker_starts_its_last_pods_without_the_api() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "main")?, Host::new(&lab, "east")?];
    let result = scenario(&mut hosts);
    with_logs(result, &hosts)
}

fn scenario(hosts: &mut [Host; 2]) -> Result<()> {
    start_cluster(hosts, "--start-offline")?;
    hosts[1].load_image()?;
    // These take the addresses that a new start would give out first.
    for _ in 0..2 {
        shop::apply(&hosts[0], &include_str!("shop.yaml").replace("NODE", "east"))?;
        hosts[0].sh("kubectl wait --for=condition=Ready pod/east --timeout=180s; kubectl delete pod east")?;
    }
    shop::apply(&hosts[0], TILL)?;
    shop::deploy(hosts)?;
    let clients = [shop::client(hosts, 0, 1, 3)?, shop::client(hosts, 1, 1, 3)?];

    let [main, east] = hosts;
    east.prints("cat data/volumes/*/starts", "first")?;
    main.sh(r#"kubectl patch secret till -p '{"stringData":{"pin":"second"}}'"#)?;
    east.prints("grep -q $(printf second | base64) data/node/offline.json; stat -c %a data/node/offline.json", "600")?;
    east.sh(&format!("coracle run --data-dir data -d --name always --restart always {IMAGE}"))?;
    east.machine.power_off()?;
    main.sh("kubectl delete pod till --force")?;
    main.stop()?;

    east.machine.power_on()?;
    // The DHCP server is down too.
    let address = east.sh("ip -o -4 address show eth0 | grep -oE '[0-9.]+/24'")?;
    east.sh("ip -4 address flush dev eth0")?;
    let fixed = format!("join --foreground --node-ip {}", east.machine.address());
    east.fails(&format!("NOTIFY_SOCKET=/run/none coracle {fixed} --data-dir data"), "not found in the host's")?;
    east.sh("coracle exec --data-dir data always true; coracle rm --data-dir data -f always")?;
    east.start(&format!("{fixed} --start-offline"), "without the API server. The node")?;
    east.prints("cat data/volumes/*/starts", "firstsecond")?;
    east.stop()?;
    east.start("join --foreground --start-offline", "without the API server. The node")?;
    east.sh(&format!("ip address add {address} dev eth0"))?;
    east.prints(&clients[1], "")?;
    main.prints(&clients[0], "")?;
    east.prints(TILLS, "1")?;
    let server = east.sh("pgrep --oldest -f '^httpd -f'")?;

    let output = east.process()?.wait_for_log("Started after", TIMEOUT)?;
    ensure!(!output.contains("Ready after"), "{output}");

    main.start("init --foreground", "Ready after")?;
    east.process()?.wait_for_log("Ready after", TIMEOUT)?;
    east.prints(TILLS, "0")?;
    main.prints("kubectl get pod east -o jsonpath='{.status.containerStatuses[0].restartCount}'", "1")?;
    east.prints("pgrep --oldest -f '^httpd -f'", &server)?;

    east.sh("ip route delete 10.244.1.0/24")?;
    east.prints(&clients[1], "")?;

    restart(east, "")?;
    east.sh("test ! -e data/node/offline.json").map(drop)
}
