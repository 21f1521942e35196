//! What the builder, the engine and a node do inside the namespaces of a user who has no cgroup.

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{BUSYBOX, Lab, wait_for_output};

use super::{TIMEOUT, User};

/// The archive has owners, a set-ID bit and a device that the user may lack. The last step makes a whiteout and an opaque
/// directory, and copies up a file of another owner.
const CONTEXT: &str = r#"mkdir -p context root/bin root/etc root/app root/old/dir
cp $busybox root/bin/ && chroot root /bin/busybox --install -s /bin
echo wheel:x:10:root >root/etc/group && echo root:x:0:0::/:/bin/sh >root/etc/passwd
touch root/app/file root/far root/old/file root/old/dir/file && mknod root/disk b 8 0
chown -R 1000:1000 root/app && chown 70000 root/far && chmod 4755 root/far
tar -C root -cf context/root.tar .
printf '%s\n' 'FROM scratch' 'ADD root.tar /' \
    'RUN rm -r /old/* && mkdir /old/dir && touch /old/dir/new && echo more >>/app/file' >context/Dockerfile"#;

const PODS: &str = "
kind: Pod
apiVersion: v1
metadata: {name: shared}
spec:
  shareProcessNamespace: true
  restartPolicy: Never
  securityContext: {runAsUser: 1000, fsGroup: 2000}
  volumes: [{name: memory, emptyDir: {medium: Memory}}]
  containers:
  - {name: ends, image: 'app:1', command: [sh, -c, '(setsid sleep 7001 &)']}
  - name: main
    image: app:1
    command: [sleep, '7002']
    resources: {limits: {memory: 64Mi}}
    volumeMounts: [{name: memory, mountPath: /memory}]
---
kind: Pod
apiVersion: v1
metadata: {name: host}
spec:
  hostPID: true
  hostIPC: true
  hostNetwork: true
  restartPolicy: Never
  containers: [{name: main, image: 'app:1', securityContext: {privileged: true}, command: [sh, -c, 'sleep 7003 & sleep 7004']}]
---
kind: Pod
apiVersion: v1
metadata: {name: nested}
spec: {hostUsers: false, containers: [{name: main, image: 'app:1'}]}
";

impl User {
    /// Waits until the standard output of a script contains `part`.
    fn expect(&self, script: &str, part: &str) -> Result<()> {
        let run = || self.sh(script).map(|text| if text.contains(part) { part.to_owned() } else { text });
        wait_for_output(script, part, TIMEOUT, run)
    }

    /// Runs a script once, and compares its standard output.
    fn prints(&self, script: &str, expected: &str) -> Result<()> {
        let printed = self.sh(&format!("{{ {script}\n}} 2>stderr || {{ cat stderr; false; }}"))?;
        ensure!(printed == expected, "`{script}` printed:\n{printed}");
        Ok(())
    }

    /// Waits until exactly these `sleep` commands of this machine's pods are left.
    fn wait_for_sleepers(&self, expected: &str) -> Result<()> {
        let script = "{ pgrep -a -u 1234,300999 -f '^sleep 700[1-4]$' || true; } | cut -d' ' -f3 | sort | xargs";
        wait_for_output(script, &format!("{expected}\n"), TIMEOUT, || self.machine.sh(script))
    }
}

#[test]
fn images_and_pods_work_with_one_id_and_then_with_many() -> Result<()> {
    let lab = Lab::new()?;
    let user = User::new(&lab, "", ":/usr/bin:/bin")?;
    user.machine.sh(&format!("busybox={BUSYBOX}\n{CONTEXT}"))?;
    one_id(&user)?;

    wait_for_output("the keeper to end", "", TIMEOUT, || user.machine.sh("find home -name keeper.sock"))?;
    user.machine.sh("echo ada:300000:65536 | tee etc/subuid >etc/subgid")?;
    let owners = "coracle run --rm -u 1000 app:1 stat -c '%u %a' /app /app/file /far";
    user.prints(owners, "1000 755\n1000 644\n0 755\n")?;
    let as_root = user.machine.sh("! bin/coracle images --data-dir home/.local/share/coracle 2>&1")?;
    ensure!(as_root.contains("were stored without root"), "{as_root}");

    let up = user.up(&[])?;
    let checked = pods(&user).with_context(|| up.log_tail());
    drop(up);
    user.sh("coracle reset --keep-engine=false --yes")?;
    checked.and_then(|()| user.wait_for_sleepers(""))
}

fn one_id(user: &User) -> Result<()> {
    user.sh("coracle build -t app:1 ../context")?;
    user.prints(
        "coracle run --rm app:1 sh -c 'find /old; stat -c %u /app; id -u >/dev/null'",
        "/old\n/old/dir\n/old/dir/new\n0\n",
    )?;
    let refused = user.sh("! coracle run --rm -u 1000 app:1 true")?;
    ensure!(refused.contains("cannot use UID 1000 without root: this user has no subordinate IDs"), "{refused}");

    let started = user.sh("coracle run -d --name app -m 64m app:1 sleep 600")?;
    ensure!(started.contains("limits are not enforced for memory"), "{started}");
    user.prints(
        "coracle exec app sh -c 'rm -r /old/dir; mkdir /old/dir'; coracle diff app",
        "C /old\nC /old/dir\nD /old/dir/new\n",
    )?;
    user.sh("coracle pause app")?;
    user.expect("ps -o state= -p $(coracle inspect -f '{{.State.Pid}}' app)", "T")?;
    user.sh("coracle unpause app; coracle commit app app:2; coracle rm -f app")?;
    user.prints("coracle run --rm app:2 find /old", "/old\n/old/dir\n")
}

fn pods(user: &User) -> Result<()> {
    user.expect("kubectl get serviceaccount default", "default")?;
    user.sh(&format!("kubectl apply -f - <<'END'{PODS}END"))?;
    user.expect("kubectl get pod shared -o 'jsonpath={..terminated.reason}'", "Completed")?;
    user.wait_for_sleepers("7002 7003 7004")?;
    user.expect("kubectl exec shared -c main -- stat -c 'group %g' /memory", "group 2000")?;
    user.expect("kubectl exec host -- grep -o sleep /proc/$(pgrep -u 1234 -f '^sleep 7004')/comm", "sleep")?;
    user.expect("kubectl get events", "Limits are not enforced for memory")?;
    user.expect("kubectl get events", "hostUsers: false needs a node that runs as root")?;
    // Without their shim and without a PID namespace of their own, the processes are still found.
    user.sh("kill -KILL $(ps -o ppid= -p $(pgrep -u 1234 -f '^sleep 7004'))")?;
    user.wait_for_sleepers("7002")
}
