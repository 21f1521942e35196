//! `cargo xtask conformance`, with scripts in place of Coracle and of upstream's suite.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::shell;

const CORACLE: &str = r#"#!/bin/sh
set -eu
case $1 in
  --version) echo coracle 1.2.3 ;;
  version) echo commit 0123456789 ;;
  up) mkdir "$5"; echo $$ >server.pid; touch "$KUBECONFIG"; exec sleep 300 ;;
  kubectl) printf '%s Ready worker\n' a b c ;;
  reset) printf %s "$4" >was-reset ;;
esac
"#;

/// Its only test passes when it is repeated.
const FLAKY_SUITE: &str = r#"#!/bin/sh
set -eu
for argument; do case $argument in --report-dir=*) dir=${argument#*=} ;; esac; done
case $dir in */repeated) status=passed ;; *) status=failed ;; esac
echo "<testsuites><testsuite name='Kubernetes e2e suite'><properties></properties>
<testcase name='[It] a [Conformance]' status='$status'></testcase></testsuite></testsuites>" >"$dir/junit_01.xml"
printf '%s\n' "$@" >>arguments
printf 'Will run 1 of 9 specs\n• [0.1 seconds]\n'
[ $status = passed ]
"#;

const INTERRUPTING_SUITE: &str = "#!/bin/sh\nset -eu\necho $$ >suite.pid\nkill -INT $PPID\nexec sleep 300\n";

#[test]
fn a_suite_cleans_up_and_a_partial_run_is_not_published() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let dir = dir.path();
    for (name, script) in [("coracle", CORACLE), ("flaky", FLAKY_SUITE), ("interrupting", INTERRUPTING_SUITE)] {
        fs::write(dir.join("script"), script).expect("write");
        shell(dir, &format!("install script {name}"));
    }
    shell(dir, "ln -s /bin/true kubectl");

    for (arguments, succeeds, output, refusal) in [
        ("flaky", true, "| Passed only when repeated | 1 |", "the run lacks a test"),
        ("flaky --focus=a", true, "| Passed only when repeated | 1 |", "only a full run"),
        ("flaky --skip=b", true, "1 of 1 tests: 1 passed", "only a full run"),
        ("flaky --further", false, "the run has an extra test", "only a full run"),
        ("interrupting", false, "interrupted by a signal", "only a full run"),
    ] {
        check(dir, &format!("conformance {arguments} --coracle=coracle --out=out"), succeeds, output);
        shell(dir, "for pid in $(cat *.pid); do test ! -e /proc/$pid; done");
        assert!(!Path::new(&shell(dir, "cat was-reset")).exists());

        check(dir, "publish-result out --suite=script --images=none", false, refusal);
        shell(dir, "rm -r out was-reset *.pid");
    }

    let arguments = shell(dir, "cat arguments");
    for expected in ["--ginkgo.skip=b\n", r"--ginkgo.skip=\[Conformance\]", r"|\[sig\-apps\]|"] {
        assert!(arguments.contains(expected), "{arguments}");
    }

    let run = format!("'{}' conformance flaky --coracle=coracle --out=out", env!("CARGO_BIN_EXE_xtask"));
    shell(dir, &format!("! PATH=$PWD:$PATH {run} >/dev/full 2>error && grep 'standard output' error"));
    assert!(!Path::new(&shell(dir, "cat was-reset")).exists());
}

fn check(dir: &Path, arguments: &str, succeeds: bool, expected: &str) {
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    xtask.env("PATH", format!("{}:{}", dir.display(), std::env::var("PATH").expect("PATH")));
    let output = xtask.current_dir(dir).args(arguments.split(' ')).output().expect("xtask");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    assert!(output.status.success() == succeeds && text.contains(expected), "{arguments}: {text}");
}
