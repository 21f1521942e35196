//! Exec, attach, terminals and port-forward.

use std::time::Duration;

use coracle_cri::{AttachRequest, Error, ExecRequest, RuntimeService, TerminalSize};
use coracle_testkit::wait_for_async;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{Fixture, WAIT_MAX};

fn strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|item| (*item).to_owned()).collect()
}

/// Reads until the output contains `end`.
async fn read_until(from: &mut coracle_cri::BoxRead, end: &str) -> String {
    let mut text = String::new();
    let read = async {
        let mut buffer = [0; 1024];
        while !text.contains(end) {
            match from.read(&mut buffer).await.unwrap() {
                0 => break,
                count => text.push_str(std::str::from_utf8(&buffer[..count]).unwrap()),
            }
        }
    };
    let in_time = tokio::time::timeout(WAIT_MAX, read).await.is_ok();
    assert!(in_time && text.contains(end), "waited for {end:?} in {text:?}");
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_sync_returns_output_and_exit_code() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("exec").await;
    let id = fixture.start(&pod, "main", "echo $$ > /tmp/pid; exec sleep 1000").await;
    let run = |command: &[&str], timeout| {
        let runtime = fixture.runtime.clone();
        let id = id.clone();
        let command = strings(command);
        async move { runtime.exec_sync(&id, &command, timeout).await }
    };
    let result = run(&["sh", "-c", "echo out; echo err >&2; echo $FROM_IMAGE-$HOSTNAME; exit 5"], None).await.unwrap();
    assert_eq!(String::from_utf8(result.stdout).unwrap(), "out\n1-exec\n");
    assert_eq!((String::from_utf8(result.stderr).unwrap().as_str(), result.exit_code), ("err\n", 5));
    let error = run(&["nope"], None).await.unwrap_err().to_string();
    assert!(error.ends_with(r#"exec: "nope": executable file not found in $PATH"#), "{error}");
    let error = run(&["sleep", "1000"], Some(Duration::from_millis(200))).await.unwrap_err();
    assert_eq!(error, Error::DeadlineExceeded("command \"sleep 1000\" timed out".into()));
    // A background process does not delay the result forever.
    let result = run(&["sh", "-c", "sleep 1000 & echo done"], None).await.unwrap();
    assert_eq!(result.stdout, b"done\n");
    let big = run(&["sh", "-c", "head -c 1000000 /dev/zero"], None).await.unwrap();
    assert_eq!(big.stdout.len(), 1_000_000);
    let result = run(&["sh", "-c", "kill -9 $$"], None).await.unwrap();
    assert_eq!(result.exit_code, 137);
    fixture.runtime.stop_container(&id, Duration::ZERO).await.unwrap();
    assert!(matches!(run(&["true"], None).await, Err(Error::FailedPrecondition(_))));
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_supports_streams_and_terminals() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("tty").await;
    let id = fixture.start(&pod, "main", "exec sleep 1000").await;
    let request = ExecRequest { command: strings(&["cat"]), stdin: true, stdout: true, ..ExecRequest::default() };
    let mut streams = fixture.runtime.exec(&id, &request).await.unwrap();
    let mut stdin = streams.stdin.take().unwrap();
    stdin.write_all(b"through\n").await.unwrap();
    stdin.shutdown().await.unwrap();
    let mut text = String::new();
    streams.stdout.take().unwrap().read_to_string(&mut text).await.unwrap();
    assert_eq!((text.as_str(), streams.exit.await.unwrap().unwrap()), ("through\n", 0));

    let request = ExecRequest { command: strings(&["sh"]), tty: true, stdin: true, stdout: true, stderr: true };
    let streams = fixture.runtime.exec(&id, &request).await.unwrap();
    assert!(streams.stderr.is_none());
    let mut stdin = streams.stdin.unwrap();
    let mut stdout = streams.stdout.unwrap();
    streams.resize.send(TerminalSize { width: 123, height: 45 }).await.unwrap();
    stdin.write_all(b"until [ \"$(stty size)\" = '45 123' ]; do :; done; tty; echo si''ze ok\n").await.unwrap();
    let text = read_until(&mut stdout, "size ok").await;
    assert!(text.contains("/dev/pts/0"), "{text}");
    stdin.write_all(b"exit 4\n").await.unwrap();
    assert_eq!(streams.exit.await.unwrap().unwrap(), 4);
    // Dropping the streams terminates the command.
    let request = ExecRequest { command: strings(&["sleep", "4321"]), stdout: true, ..ExecRequest::default() };
    drop(fixture.runtime.exec(&id, &request).await.unwrap());
    let pid = fixture.status(&id).await.pid.unwrap();
    let children = || std::fs::read_to_string(format!("/proc/{pid}/root/proc/1/stat")).is_ok();
    assert!(children());
    let gone = || !cgroup_pids(&fixture.cgroup).iter().any(|pid| command_of(*pid).contains("4321"));
    fixture.wait_for("the command to end", gone).await;
    fixture.end().await;
}

fn cgroup_pids(cgroup: &str) -> Vec<i32> {
    coracle_host::cgroup::Cgroups::discover().unwrap().group(cgroup).unwrap().pids()
}

fn command_of(pid: i32) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_clients_attach_to_one_container() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("attach").await;
    let mut config = fixture.config("main", "while read line; do echo got $line; echo err >&2; done; echo end");
    (config.stdin, config.stdin_once) = (true, true);
    let id = fixture.start_of(&pod, &config).await;
    let all = AttachRequest { tty: false, stdin: true, stdout: true, stderr: true };
    let mut first = fixture.runtime.attach(&id, &all).await.unwrap();
    let watcher = AttachRequest { tty: false, stdin: false, stdout: true, stderr: false };
    let mut second = fixture.runtime.attach(&id, &watcher).await.unwrap();
    let mut stdin = first.stdin.take().unwrap();
    stdin.write_all(b"one\n").await.unwrap();
    for streams in [&mut first, &mut second] {
        assert_eq!(read_until(streams.stdout.as_mut().unwrap(), "one\n").await, "got one\n");
    }
    assert_eq!(read_until(first.stderr.as_mut().unwrap(), "\n").await, "err\n");
    stdin.shutdown().await.unwrap();
    assert_eq!(read_until(second.stdout.as_mut().unwrap(), "end\n").await, "end\n");
    let code = tokio::time::timeout(WAIT_MAX, first.exit).await.unwrap();
    assert_eq!(code.unwrap().unwrap(), 0);
    assert_eq!(fixture.log(&pod, "main"), "stdout F got one\nstderr F err\nstdout F end\n");
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_have_terminals() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("terminal").await;
    let script = "tty; read line; echo first $line; read line; echo got $line; stty size; test -c /dev/console";
    let mut config = fixture.config("main", script);
    (config.stdin, config.stdin_once, config.tty) = (true, true, true);
    let id = fixture.start_of(&pod, &config).await;
    let all = AttachRequest { tty: false, stdin: true, stdout: true, stderr: true };
    // A client can detach and reattach.
    let mut streams = fixture.runtime.attach(&id, &all).await.unwrap();
    streams.stdin.as_mut().unwrap().write_all(b"one\n").await.unwrap();
    read_until(streams.stdout.as_mut().unwrap(), "first one").await;
    drop(streams);
    let mut streams = fixture.runtime.attach(&id, &all).await.unwrap();
    streams.resize.send(TerminalSize { width: 80, height: 25 }).await.unwrap();
    let terminal = format!("/proc/{}/fd/0", fixture.status(&id).await.pid.unwrap());
    fixture
        .wait_for("the size", || {
            let size = std::process::Command::new("stty").args(["-F", &terminal, "size"]).output().unwrap();
            size.stdout == b"25 80\n"
        })
        .await;
    streams.stdin.as_mut().unwrap().write_all(b"word\n").await.unwrap();
    let text = read_until(streams.stdout.as_mut().unwrap(), "25 80").await;
    assert!(text.contains("got word\r\n"), "{text:?}");
    assert_eq!(fixture.wait_exited(&id).await.exit_code, 0);
    let log = std::fs::read_to_string(fixture.status(&id).await.log_path).unwrap();
    assert!(log.contains(" stdout F got word\n"), "{log:?}");
    fixture.end().await;
}

/// systemd does this with its console.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminal_can_be_reopened() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("reopened").await;
    let mut config = fixture.config("main", "echo one; exec <&- >&- 2>&-; sleep 0.3; echo two > /dev/console");
    config.tty = true;
    assert_eq!(fixture.run_of(&pod, &config).await, (0, "one\ntwo".to_owned()));
    fixture.end().await;
}

/// The shim is outside the pod's limits, so a container must not be able to make it spin.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_stdin_does_not_make_the_shim_spin() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("closed").await;
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let shims = cgroups.group(&format!("{}/shims", fixture.cgroup)).unwrap();
    for (name, tty) in [("pipe", false), ("terminal", true)] {
        let mut config = fixture.config(name, "exec sleep 1000 <&- >&- 2>&-");
        (config.stdin, config.tty) = (true, tty);
        let id = fixture.start_of(&pod, &config).await;
        let before = shims.usage().cpu;
        fixture.runtime.exec_sync(&id, &strings(&["sleep", "1"]), None).await.unwrap();
        let used = Duration::from_nanos(shims.usage().cpu - before);
        assert!(used < Duration::from_millis(400), "{name}: {used:?}");
    }
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwards_ports() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("ports").await;
    let id = fixture.start(&pod, "main", "echo ready; while true; do echo served | nc -l -p 80 127.0.0.1; done").await;
    fixture.wait_for("the server", || !fixture.log(&pod, "main").is_empty()).await;
    let error = fixture.runtime.port_forward(&pod.id, 81).await.err().unwrap().to_string();
    assert!(error.contains("localhost:81 inside sandbox") && error.contains("connection refused"), "{error}");
    let mut stream =
        wait_for_async("a connection", WAIT_MAX, async || fixture.runtime.port_forward(&pod.id, 80).await).await;
    let mut text = [0; 7];
    stream.read_exact(&mut text).await.unwrap();
    assert_eq!(&text, b"served\n");
    assert!(fixture.status(&id).await.pid.is_some());
    fixture.end().await;
}

/// It writes more than a pipe holds, after the runtime that ran the hook has gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_background_process_of_a_hook_may_keep_writing() {
    let mut fixture = Fixture::new().await;
    let pod = fixture.pod("hook").await;
    let id = fixture.start(&pod, "main", "exec sleep 1000").await;
    let hook = "mkfifo /go /done; { cat /go; seq 99999 && seq 99999 >&2; echo $? >/done; } &";
    fixture.runtime.exec_sync(&id, &strings(&["sh", "-c", hook]), None).await.unwrap();

    fixture.restart().await;
    let result = fixture.runtime.exec_sync(&id, &strings(&["sh", "-c", ": >/go; cat /done"]), Some(WAIT_MAX)).await;
    assert_eq!(result.unwrap().stdout, b"0\n");
    fixture.end().await;
}
