//! Streams to a pod from the real client libraries, whose programs are in `tests/clients`, and from `kubectl run`.

use coracle_json::json;
use coracle_testkit::{Kubectl, coracle_binary, isolated_command, runs_all_modes, wait_for};

use super::{IMAGE, TIMEOUT, container, create_pod, wait_ready};

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/clients");

pub fn client_go(kubectl: &Kubectl) {
    for protocol in ["spdy", "websocket"] {
        run_on_new_pod(kubectl, "client-go", protocol, &[protocol]);
    }
}

pub fn fabric8(kubectl: &Kubectl) {
    run_on_new_pod(kubectl, "fabric8", "target", &[]);
}

/// The commands print and end at different moments: before, while and after kubectl attaches.
pub fn run_prints_once_and_returns_the_exit_code(kubectl: &Kubectl) {
    let rounds = if runs_all_modes() { 200 } else { 10 };
    for round in 0..rounds {
        let code = round % 3;
        let pause = format!("usleep {}", round * 7 % 40 * 2000);
        let script = format!("printf 'one\\ntw'; {pause}; printf 'o\\nthree'; {pause}; exit {code}");

        let mut command = isolated_command(coracle_binary());
        command.args(["kubectl", "-n", &kubectl.namespace, "--kubeconfig"]).arg(&kubectl.kubeconfig);
        command.args(["run", "short", "-qi", "--rm", "--restart=Never", "--image", IMAGE, "--", "sh", "-c", &script]);
        let output = command.output().expect("run");

        assert_eq!(output.stdout, b"one\ntwo\nthree", "{script}: {output:?}");
        assert_eq!(output.status.code(), Some(code), "{script}: {output:?}");
    }
}

fn run_on_new_pod(kubectl: &Kubectl, program: &str, pod: &str, arguments: &[&str]) {
    let with_input = json!({"stdin": true, "stdinOnce": true});
    let probed = json!({"readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}});
    let containers = [
        container("web", "exec httpd -f -p 8080 -h /etc", &probed),
        container("echo", "printf 'prompt: '; cat; echo done >&2; exit 3", &with_input),
        container("early", "echo early; cat", &with_input),
    ];
    create_pod(kubectl, pod, json!({"containers": containers, "restartPolicy": "Never"}));
    wait_ready(kubectl, pod);
    wait_for("the early output", TIMEOUT, || kubectl.ok(&["logs", pod, "-c", "early"]) == "early\n");

    let mut command = isolated_command(format!("{PROGRAMS}/{program}"));
    command.arg(&kubectl.kubeconfig).args([&kubectl.namespace, pod]).args(arguments);
    let output = command.output().expect("run scripts/setup first: it builds the clients");
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}
