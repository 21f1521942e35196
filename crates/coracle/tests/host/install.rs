//! `doctor`, `completion`, the kubeconfig under sudo, and `service` on hosts where it cannot work. No pods run here;
//! `systemd/` tests the service itself.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, lchown, symlink};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use coracle_testkit::{coracle_binary, isolated_command};

const UID: u32 = 4242;
const UP: &str = "exec coracle up --no-node --listen 127.0.0.1:0 --data-dir data";

/// A directory with the homes of root and of the user `ada`.
struct Host(tempfile::TempDir);

/// Kills the process on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Host {
    fn new() -> Self {
        let host = Self(tempfile::tempdir().expect("temporary directory"));
        fs::set_permissions(host.0.path(), fs::Permissions::from_mode(0o755)).expect("chmod");
        for dir in ["root", "ada", "bin"] {
            fs::create_dir(host.path(dir)).expect("mkdir");
        }
        chown(host.path("ada"), Some(UID), Some(UID)).expect("chown");
        symlink(coracle_binary(), host.path("bin/coracle")).expect("symlink");
        let passwd = format!("root:x:0:0::/root:/bin/sh\nada:x:{UID}:{UID}::{}:/bin/sh\n", host.path("ada").display());
        fs::write(host.path("passwd"), passwd).expect("write");
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns a command that runs `script` as if `ada` had used sudo, in a mount namespace with its own `/run`.
    fn sudo(&self, script: &str) -> Command {
        let mut command = isolated_command("unshare");
        let script = format!("mount --bind passwd /etc/passwd; mount -t tmpfs tmpfs /run; {script}");
        command.args(["--mount", "sh", "-ec", &script]).current_dir(self.0.path()).env_clear();
        command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.path("bin").display()));
        command.env("CORACLE_CONFIG", "").env("HOME", self.path("root")).env("SUDO_UID", UID.to_string());
        command
    }

    /// Returns the exit code and both outputs.
    fn run(&self, script: &str) -> (i32, String) {
        let output = self.sudo(script).output().expect("run");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.code().expect("exit code"), text)
    }

    /// Starts a cluster and returns its "Ready" line. Standard error goes to the file `log`.
    fn up(&self, script: &str) -> (Running, String) {
        let log = fs::File::create(self.path("log")).expect("create");
        let mut running = Running(self.sudo(script).stdout(Stdio::piped()).stderr(log).spawn().expect("run"));
        let stdout = BufReader::new(running.0.stdout.take().expect("pipe"));
        let ready = stdout.lines().map_while(Result::ok).find(|line| line.starts_with("Ready after"));
        (running, ready.unwrap_or_else(|| panic!("the cluster did not start: {}", self.read("log"))))
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect("read")
    }

    /// Returns a file's owner and permissions.
    fn stat(&self, name: &str) -> (u32, u32) {
        let metadata = fs::metadata(self.path(name)).expect(name);
        (metadata.uid(), metadata.mode() & 0o777)
    }
}

#[test]
fn sudo_writes_the_kubeconfig_for_the_calling_user() {
    let host = Host::new();
    let (running, ready) = host.up(UP);
    assert!(ready.ends_with(&format!("is in {}.", host.path("ada/.kube/config").display())), "{ready}");
    assert_eq!((host.stat("ada/.kube"), host.stat("ada/.kube/config")), ((UID, 0o700), (UID, 0o600)));
    assert_eq!(host.stat("root/.kube/config"), (0, 0o600));
    for flags in ["", "--kubeconfig ada/.kube/config"] {
        let output = host.run(&format!("coracle kubectl get namespace default -o name {flags}"));
        assert_eq!(output, (0, "namespace/default\n".to_owned()));
    }
    drop(running);
    let (code, text) = host.run("coracle reset --yes");
    assert_eq!(code, 0, "{text}");
    for gone in ["data", "ada/.kube/config", "root/.kube/config"] {
        assert!(!host.path(gone).exists(), "{gone}");
    }
}

#[test]
fn an_explicit_kubeconfig_belongs_to_the_owner_of_its_directory() {
    let host = Host::new();
    drop(host.up(&format!("{UP} --kubeconfig ada/cluster")));
    drop(host.up(&format!("{UP} --kubeconfig root/cluster")));
    assert_eq!((host.stat("ada/cluster"), host.stat("root/cluster")), ((UID, 0o600), (0, 0o600)));
    assert!(!host.path("ada/.kube").exists());
    let (code, text) = host.run(&format!("{UP} --kubeconfig-user bob"));
    assert_eq!((code, text.as_str()), (1, "coracle: --kubeconfig-user \"bob\": no such user\n"));
}

#[test]
fn root_does_not_write_through_the_users_symlinks() {
    let host = Host::new();
    let original = "apiVersion: v1\nkind: Config\n";
    fs::create_dir(host.path("protected")).expect("mkdir");
    fs::write(host.path("protected/config"), original).expect("write");
    symlink(host.path("protected"), host.path("ada/.kube")).expect("symlink");
    lchown(host.path("ada/.kube"), Some(UID), Some(UID)).expect("chown");
    let (_running, ready) = host.up(UP);
    assert!(ready.ends_with("root/.kube/config."), "{ready}");
    assert!(host.read("log").contains("as user 4242: permission denied"), "{}", host.read("log"));
    assert_eq!(host.read("protected/config"), original);
}

#[test]
fn doctor_accepts_this_host_and_reports_each_area() {
    let host = Host::new();
    let (code, text) = host.run("coracle doctor --data-dir data --listen 127.0.0.1:0");
    assert_eq!(code, 0, "{text}");
    for check in ["kernel", "features", "cgroups", "swap", "sysctls", "data-dir", "ports", "clock", "firewall"] {
        assert!(text.lines().any(|line| line.split_whitespace().nth(1) == Some(check)), "{check}: {text}");
    }
    assert!(!host.path("data").exists());
}

#[test]
fn doctor_reports_a_taken_port_unless_the_cluster_has_it() {
    let host = Host::new();
    let (_running, _) = host.up(UP);
    let kubeconfig = host.read("data/admin.kubeconfig");
    let address = kubeconfig.split("https://").nth(1).and_then(|rest| rest.split(['"', '\'', '\n']).next());
    let doctor = format!("coracle doctor --no-node --listen {} --data-dir", address.expect("server address"));
    let (code, text) = host.run(&format!("{doctor} data"));
    assert_eq!(code, 0, "{text}");
    let (code, text) = host.run(&format!("{doctor} other"));
    assert!(code == 1 && text.contains("error   ports      coracle (pid "), "{text}");
}

#[test]
fn up_stops_before_it_changes_a_host_that_cannot_run_pods() {
    let host = Host::new();
    let overlay = "mkdir -p lower upper work merged; \
                   mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work,volatile merged; rm -r work/*";
    for command in ["doctor", "up"] {
        let (code, text) = host.run(&format!("{overlay}; exec unshare --net coracle {command} --data-dir merged/data"));
        assert!(code == 1 && text.contains("merged/data is on overlayfs") && text.contains("--data-dir"), "{text}");
        assert!(!host.path("upper/data").exists());
    }
    // The kernel seems to lack a system call of Linux 5.12.
    let old_kernel =
        "exec unshare --net strace -f -o /dev/null -e trace=mount_setattr -e inject=mount_setattr:error=ENOSYS";
    let (code, text) = host.run(&format!("{old_kernel} coracle up --data-dir data"));
    assert!(code == 1 && text.contains("too old") && text.contains("--ignore-preflight-errors=kernel"), "{text}");
    assert!(!text.contains("ok  "), "only problems are printed: {text}");
    // With the check ignored, the start gets as far as the next mistake.
    for command in [
        "up --ignore-preflight-errors=kernel",
        "init --foreground --ignore-preflight-errors=all --service-dns-domain=a.test",
    ] {
        let ignored = format!("coracle {command} --data-dir data --pod-max-pids 0");
        let (_, text) = host.run(&format!("{old_kernel} {ignored}"));
        assert!(text.contains("warning kernel") && text.contains("--pod-max-pids 0"), "{text}");
    }
}

#[test]
fn service_validates_flags_and_needs_systemd() {
    let host = Host::new();
    for (arguments, message) in [
        ("install --watch-cache=true", "does not run systemd"),
        ("uninstall", "does not run systemd"),
        ("install --pod-cidr nonsense", "--pod-cidr \"nonsense\""),
        ("install --etcd-servers x", "--etcd-servers"),
        ("install --accept-data-loss", "must not apply to every start"),
    ] {
        let (code, text) = host.run(&format!("coracle service {arguments}"));
        assert!(code != 0 && text.contains(message), "{arguments}: {text}");
    }
}

#[test]
fn prints_completion_scripts() {
    let host = Host::new();
    for shell in ["bash", "zsh", "fish"] {
        let (code, text) = host.run(&format!("coracle completion {shell}"));
        assert!(code == 0 && text.contains("doctor") && text.contains("data-dir"), "{shell}: {text}");
    }
    let complete = r#"source <(coracle completion bash); COMP_WORDS=(coracle service un); COMP_CWORD=2
                      _coracle coracle un service; echo "${COMPREPLY[@]}""#;
    assert_eq!(host.run(&format!("bash -c '{complete}'")), (0, "uninstall uninstall-restarts\n".to_owned()));
}
