//! Backups of volumes that pods and containers are writing, beside one that cannot be copied.

use anyhow::{Result, ensure};
use coracle_testkit::Lab;

use crate::cluster::host::{self, Host, IMAGE};

const BACKUP: &str = "coracle backup --data-dir data --volumes";
/// Writes the same counter to two volumes, in place. At any moment the first is ahead by at most one.
const WRITER: &str = "i=0; while :; do i=$((i+1)); echo $i 1<>/a/count; echo $i 1<>/b/count; usleep 2000; done";

#[test]
fn volumes_in_use_are_of_one_moment_and_a_bad_one_costs_only_itself() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "one")?, Host::new(&lab, "new")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([one, new]: &mut [Host; 2]) -> Result<()> {
    start_writers(one)?;
    one.sh("cd data/volumes/*_default_deep; mkdir -p $(printf 'd/%.0s' $(seq 410))")?;
    let output =
        one.sh(&format!("{BACKUP} partial || echo code $?; coracle backup --verify partial || echo again $?"))?;
    for part in ["Volumes:  2", "and 3 of containers", "default/deep on node one: its directories", "code 3", "again 3"]
    {
        ensure!(output.contains(part), "no {part:?} in:\n{output}");
    }
    one.prints("coracle inspect --data-dir data -f '{{.State.Status}}' writer paused", "running\npaused")?;

    let failing =
        "kubectl get --raw /api/v1/nodes/one/proxy/metrics | awk '/^coracle_backup_failing.*manual/ { print $2 }'";
    one.prints(failing, "1")?;
    one.prints("kubectl get events --field-selector reason=BackupIncomplete -o name | wc -l", "1")?;
    one.sh("rm -r data/volumes/*_default_deep/d")?;
    one.fails(&format!("{BACKUP} late --freeze-timeout 1ms"), "pod default/writer was thawed after 1ms")?;
    let count = one.sh("cat data/volumes/*_default_a/count")?;
    one.prints(&format!("test $(cat data/volumes/*_default_a/count) -gt {count}"), "")?;

    one.sh(&format!("{BACKUP} {}/whole", new.machine.dir().display()))?;
    one.prints(failing, "0")?;

    new.start("up --no-node --from whole", "Ready after")?;
    for pair in ["data/volumes/*_default_[ab]/count", "data/engine/volumes/[ab]/_data/count"] {
        let counts: Vec<u64> = new.sh(&format!("cat {pair}"))?.lines().map(str::parse).collect::<Result<_, _>>()?;
        ensure!(matches!(counts[..], [a, b] if a.abs_diff(b) <= 1), "{pair}: {counts:?}");
    }
    one.sh("coracle rm --data-dir data -f writer paused").map(drop)
}

fn start_writers(host: &mut Host) -> Result<()> {
    host.start("up", "Ready after")?;
    host.load_image()?;

    let each = |text: &str| ["a", "b", "deep"].map(|name| text.replace("NAME", name)).concat();
    let claims = each(
        "---\n{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: NAME},
          spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}\n",
    );
    let volumes = each("{name: NAME, persistentVolumeClaim: {claimName: NAME}},");
    let mounts = each("{name: NAME, mountPath: /NAME},");
    let manifest = format!(
        "{claims}---\n{{apiVersion: v1, kind: Pod, metadata: {{name: writer}}, spec: {{volumes: [{volumes}],
          containers: [{{name: c, image: '{IMAGE}', command: [sh, -c, '{WRITER}'], volumeMounts: [{mounts}]}}]}}}}"
    );
    std::fs::write(host.machine.dir().join("writer.yaml"), manifest)?;
    host.prints("kubectl apply -f writer.yaml >/dev/null", "")?;

    let run = "coracle run --data-dir data -d --network none";
    host.sh(&format!(
        "{run} --name writer -v a:/a -v b:/b {IMAGE} sh -c '{WRITER}'
         {run} --name paused -v c:/c {IMAGE}; coracle pause --data-dir data paused"
    ))?;
    host.prints("cat data/volumes/*/count data/engine/volumes/*/_data/count | wc -l", "4")?;

    // These are read between the two counters, so a writer that is not frozen gets ahead.
    host.sh("for count in data/volumes/*/count data/engine/volumes/*/_data/count; do touch $count-{1..500}; done")
        .map(drop)
}
