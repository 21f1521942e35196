//! Tests of backup files with control planes that have no node.

use std::path::PathBuf;
use std::time::Duration;

use coracle_testkit::{isolated_command, wait_for};

use crate::no_node::TestDir;

pub const TIMEOUT: Duration = Duration::from_secs(180);
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup-1");

pub fn apply(dir: &TestDir, manifest: &str) {
    std::fs::write(dir.path("manifest.yaml"), manifest).expect("written");
    wait_for("the objects", TIMEOUT, || dir.coracle("kubectl apply -f manifest.yaml").0.then_some(()));
}

/// Unpacks the backup directory that release 0.8.0 wrote.
pub fn unpack_directory(dir: &TestDir, name: &str) {
    std::fs::create_dir(dir.path(name)).expect("created");
    let mut tar = isolated_command("tar");
    tar.arg("-xzf").arg(format!("{FIXTURE}/../backup-directory/directory.tar.gz")).arg("-C").arg(dir.path(name));
    assert!(tar.status().expect("tar").success());
}

fn secret(dir: &TestDir) -> String {
    dir.kubectl(&["-n", "shop", "get", "secret", "password", "-o", "jsonpath={.data.value}"])
}

#[test]
fn bad_input_gets_one_message_and_changes_nothing() {
    let dir = TestDir::new();
    drop(dir.start(&dir.path("data")));
    for (name, text) in
        [("key", "a long passphrase\n"), ("wrong", "another passphrase"), ("short", "x"), ("notes", "mine")]
    {
        std::fs::write(dir.path(name), text).expect("written");
    }
    dir.succeeds("backup --data-dir data --file whole");
    dir.succeeds("backup --data-dir data --backup-key-file key encrypted");
    let whole = std::fs::read(dir.path("whole")).expect("read");
    let changed =
        |at: usize| Vec::from_iter(whole.iter().enumerate().map(|(index, byte)| byte ^ (4 * u8::from(index == at))));
    let truncated = whole[..whole.len() - 1].to_vec();
    for (name, bytes) in [("truncated", truncated), ("altered", changed(whole.len() / 2)), ("newer", changed(15))] {
        std::fs::write(dir.path(name), bytes).expect("written");
    }
    for (from, message) in [
        ("truncated", "truncated: it is truncated"),
        ("altered", "it is damaged or was altered"),
        ("newer", "written by a newer Coracle"),
        ("notes", "it is not a Coracle backup"),
        ("missing", "No such file"),
        ("encrypted", "it is encrypted: pass --backup-key-file"),
        ("encrypted --backup-key-file wrong", "encrypted with another key"),
        ("whole --service-cidr 10.77.0.0/16", "the backup's cluster has --service-cidr"),
    ] {
        dir.fails(&format!("up --no-node --listen 127.0.0.1:0 --data-dir new --from {from}"), message);
        assert!(!dir.path("new").exists(), "{from}");
    }
    std::fs::create_dir_all(dir.path("killed/restoring")).expect("created");
    dir.fails(
        "up --no-node --listen 127.0.0.1:0 --data-dir killed",
        "has not finished: repeat the command with --from",
    );

    for (command, message) in [
        ("up --no-node --from whole", "has a cluster, and a restore overwrites nothing"),
        ("restore altered --replace", "it is damaged or was altered"),
        ("restore whole", "pass --replace"),
        ("restore whole --namespace missing", "has no namespace missing"),
        (&format!("restore {FIXTURE}/plain.backup --replace"), "a backup of another cluster"),
        ("backup notes", "overwrites nothing"),
        ("backup --file --hooks none", "--hooks has no effect"),
        ("backup --file whole", "overwrites nothing"),
        ("backup --file data", "it is a directory"),
        ("backup --backup-key-file short none", "must hold a passphrase"),
        ("backup --volumes none", "need a running cluster"),
    ] {
        dir.fails(&format!("{command} --data-dir data"), message);
    }
    assert!(!dir.path("none").exists() && std::fs::read(dir.path("whole")).expect("read") == whole);
    assert_eq!(std::fs::read_to_string(dir.path("notes")).expect("read"), "mine");
}

#[test]
fn format_1_opens_and_one_namespace_of_it_goes_into_another_cluster() {
    let dir = TestDir::new();
    dir.succeeds(&format!("backup --verify {FIXTURE}/encrypted.backup --backup-key-file {FIXTURE}/passphrase"));
    let summary = dir.succeeds(&format!("backup --verify {FIXTURE}/plain.backup"));
    assert!(summary.contains("Volumes:  1") && summary.contains("Images:   1"), "{summary}");

    let _running = dir.start(&dir.path("data"));
    apply(&dir, "{apiVersion: v1, kind: Namespace, metadata: {name: taken}}");
    let address = "{apiVersion: v1, kind: Service, metadata: {name: a, namespace: taken}, spec: {type: NodePort, ports: [{port: 1, nodePort: 30080}]}}";
    apply(&dir, address);
    let restore = format!("restore {FIXTURE}/plain.backup --namespace shop --data-dir data");
    let (is_success, output) = dir.coracle(&restore);
    assert!(!is_success && output.contains("Service web cannot have its node port 30080"), "{output}");
    assert!(!output.contains("its address"), "{output}");
    assert_eq!(secret(&dir), "c2VzYW1l");
    let get =
        |object: &str, path: &str| dir.kubectl(&["-n", "shop", "get", object, "-o", &format!("jsonpath={{{path}}}")]);
    assert_eq!(get("orders.example.com/first", ".spec.item"), "rope");
    assert_eq!(get("replicasets", ".items[*].metadata.ownerReferences[*].uid"), get("deployment/web", ".metadata.uid"));
    assert!(dir.succeeds(&restore).contains("created 0 objects"));
    assert!(dir.kubectl(&["get", "namespace", "files"]).contains("NotFound"));
}

#[test]
fn format_2_opens_and_says_what_it_lacks() {
    let dir = TestDir::new();
    let verify = format!("backup --verify {FIXTURE}/../backup-2");
    let summary = dir.succeeds(&format!("{verify}/whole.backup"));
    assert!(summary.contains("Volumes:  1 (5B)") && summary.contains("and 1 of containers (6B)"), "{summary}");

    let (is_success, summary) = dir.coracle(&format!("{verify}/incomplete.backup"));
    assert!(!is_success && summary.contains("Volumes:  1 (5B)"), "{summary}");
    assert!(summary.contains("Failed:   container volume notes on node node-1"), "{summary}");
}

#[test]
fn format_3_opens_as_a_file_and_as_a_stream() {
    for name in ["whole.backup", "whole.stream"] {
        let summary = TestDir::new().succeeds(&format!("backup --verify {FIXTURE}/../backup-3/{name}"));
        assert!(summary.contains("Volumes:  1 (5B)") && summary.contains("and 1 of containers (6B)"), "{summary}");
    }
}

#[test]
fn backups_happen_by_themselves_and_bring_a_lost_store_back() {
    let dir = TestDir::new();
    let flags = ["--backup-interval=1s", "--backup-keep=2"];
    let running = dir.start_with(&dir.path("data"), &flags);
    let stored = || {
        let paths = dir.path("data/backups").read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        let mut files: Vec<PathBuf> = paths.filter(|path| path.extension().is_some_and(|it| it == "backup")).collect();
        files.sort();
        files
    };
    let first = wait_for("a backup", TIMEOUT, || stored().into_iter().next());
    apply(&dir, "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}");
    apply(
        &dir,
        "{apiVersion: v1, kind: Secret, metadata: {name: password, namespace: shop}, stringData: {value: sesame}}",
    );
    let mut count = 0;
    // The second backup from now on began after the Secret was created.
    let known = stored();
    wait_for("two newer backups, and no other", TIMEOUT, || {
        count += 1;
        dir.kubectl(&["label", "--overwrite", "namespace", "shop", &format!("count={count}")]);
        let files = stored();
        (files.len() == 2 && !files.iter().any(|file| known.contains(file))).then_some(())
    });
    assert!(!first.exists());
    wait_for("the status", TIMEOUT, || dir.coracle("status --data-dir data").1.find("data/backups/"));
    drop(running);

    std::fs::remove_dir_all(dir.path("data/store")).expect("removed");
    dir.succeeds("restore data/backups --replace --data-dir data");
    // Nothing can be written there.
    std::os::unix::fs::symlink("missing/below", dir.path("gone")).expect("link");
    // With the default interval, in place of the last start's, no attempt would come in time.
    let _running = dir.start_with(&dir.path("data"), &[&format!("--backup-to={}", dir.path("gone").display())]);
    assert_eq!(secret(&dir), "c2VzYW1l");
    wait_for("the problem", TIMEOUT, || dir.coracle("status --data-dir data").1.find("automatic backup failed"));
    wait_for("the Event", TIMEOUT, || dir.kubectl(&["get", "events"]).find("BackupFailed"));
}

/// A kubelet ignores a version of a pod that seems older than the one that it has.
#[test]
fn a_resource_version_rises_through_every_kind_of_restore() -> std::io::Result<()> {
    let dir = TestDir::new();
    let mut seen = 0;
    let mut check_and_change = || {
        let version = |text: String| text.parse::<u64>().expect(&text);
        let output = "-o=jsonpath={.metadata.resourceVersion}";
        let restored = version(dir.kubectl(&["get", "namespace", "default", output]));
        assert!(restored > seen, "{restored} comes after {seen}");
        seen =
            version(dir.kubectl(&["label", "--overwrite", "namespace", "default", &format!("a={restored}"), output]));
    };

    let original = dir.start(&dir.path("data"));
    dir.succeeds("backup --data-dir data --file saved");
    check_and_change();
    drop(original);

    dir.succeeds("restore saved --replace --data-dir data");
    let from = format!("--from={}", dir.path("saved").display());
    for (data, flags) in [("data", &[][..]), ("new", &[from.as_str()])] {
        std::fs::remove_file(dir.path("kubeconfig"))?;
        let _running = dir.start_with(&dir.path(data), flags);
        check_and_change();
    }
    Ok(())
}

#[test]
fn a_backup_directory_still_restores_in_every_way() {
    let dir = TestDir::new();
    unpack_directory(&dir, "directory");
    let data = dir.path("data");
    let lose_secret = || dir.succeeds("kubectl -n shop delete secret password");

    let running = dir.start_with(&data, &[&format!("--from={}", dir.path("directory").display())]);
    assert_eq!(secret(&dir), "c2VzYW1l");
    lose_secret();
    dir.succeeds("restore directory --namespace shop --data-dir data");
    assert_eq!(secret(&dir), "c2VzYW1l");
    lose_secret();
    drop(running);

    assert!(dir.succeeds("restore directory --replace --data-dir data").contains("The backup was taken at 20"));
    // `protections` starts the directory itself.
    let _running = dir.start(&data);
    assert_eq!(secret(&dir), "c2VzYW1l");
}

#[test]
fn a_backup_is_verified_only_with_working_keys() -> std::io::Result<()> {
    let dir = TestDir::new();
    drop(dir.start(&dir.path("data")));
    unpack_directory(&dir, "copy");

    let other_key = std::fs::read_to_string(dir.path("copy/pki/front-proxy-ca.key"))?;
    for (name, damaged, message) in [
        ("encryption.key", "A".repeat(43) + "=", "cannot decrypt secrets shop/password"),
        ("ca.key", other_key, "is not the key of pki/ca.crt"),
        ("sa.key", String::new(), "pki/sa.key is damaged"),
    ] {
        let path = dir.path("copy/pki").join(name);
        std::fs::rename(&path, dir.path("whole"))?;
        dir.fails("backup --verify copy", &format!("pki/{name} is missing"));
        std::fs::write(&path, damaged)?;
        dir.fails("backup --verify copy", message);
        std::fs::rename(dir.path("whole"), &path)?;
    }
    dir.succeeds("backup --verify copy");
    std::fs::write(dir.path("data/pki/ca.key"), "")?;
    for line in ["backup --data-dir data second", "backup --data-dir data --file second"] {
        dir.fails(line, "pki/ca.key or pki/ca.crt is damaged");
    }
    dir.fails("up --no-node --data-dir new --from copy --service-cidr 10.7.0.0/16 --dry-run", "omit the flag");
    Ok(())
}

#[test]
fn a_key_file_that_has_gone_fails_the_automatic_backups_and_not_the_start() -> std::io::Result<()> {
    let dir = TestDir::new();
    let plug_in = || std::fs::copy(format!("{FIXTURE}/passphrase"), dir.path("key"));
    let key = format!("--backup-key-file={}", dir.path("key").display());
    plug_in()?;
    drop(dir.start_with(&dir.path("data"), &[&format!("--from={FIXTURE}/encrypted.backup"), &key]));
    std::fs::remove_file(dir.path("key"))?;

    // A unit or a named cluster repeats the flag. A new value is still checked.
    let output = dir.succeeds(&format!("up --no-node --data-dir data --dry-run {key}"));
    assert!(output.contains("automatic backups will fail"), "{output}");
    dir.fails(&format!("up --no-node --data-dir data --dry-run {key}-typo"), "key-typo");
    assert!(dir.succeeds("config show --data-dir data").contains("kept from the last start"));

    let _running = dir.start_with(&dir.path("data"), &["--backup-interval=1s"]);
    let status = || dir.coracle("status --data-dir data").1;
    wait_for("the failure", TIMEOUT, || status().find("automatic backup failed"));
    let mut files = dir.path("data/backups").read_dir()?.flatten();
    assert!(files.all(|file| file.path().extension().is_none_or(|extension| extension != "backup")));

    plug_in()?;
    wait_for("a backup", TIMEOUT, || status().find("data/backups/"));
    dir.fails("backup --verify data/backups", "it is encrypted");
    Ok(())
}

#[test]
fn verify_finds_the_encryption_configuration_of_the_local_cluster() -> std::io::Result<()> {
    let dir = TestDir::new();
    let file = dir.path("encryption.yaml");
    let config = "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [{resources: [secrets], \
                  providers: [{aescbc: {keys: [{name: a, secret: AAAAAAAAAAAAAAAAAAAAAA==}]}}]}]}";
    std::fs::write(&file, config)?;
    let running = dir.start_with(&dir.path("data"), &["--encryption-provider-config", &file.to_string_lossy()]);
    dir.succeeds("kubectl create secret generic password --from-literal a=b");
    drop(running);
    dir.succeeds("backup --data-dir data --file copy");

    assert!(dir.succeeds("backup --verify copy").contains("a restore also needs"));
    std::fs::remove_file(file)?;
    dir.fails("backup --verify copy", "cannot decrypt secrets");
    Ok(())
}
