//! Tests of the file's keys and of how they meet the command line.

use expect_test::expect;

use super::keys::{self, Keys};
use super::*;

/// Resolves a command line whose default file has `content`, and checks that clap takes the result.
fn resolved(kind: Kind, content: impl AsRef<[u8]>, line: &str) -> Result<(Resolved, String)> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("config.yaml");
    let name = dir.path().display().to_string();
    std::fs::write(&path, content)?;
    let flags = line.replace("DIR", &name).split_whitespace().map(str::to_owned).collect();
    let resolved = resolve(Some(kind), flags, Location::Default(path));
    let resolved = resolved.map_err(|error| anyhow::anyhow!(format!("{error:#}").replace(&name, "DIR")))?;
    resolved.kind.command().try_get_matches_from(&resolved.arguments)?;
    Ok((resolved, name))
}

/// Returns the flags, and on further lines the warnings; or the error.
fn outcome(kind: Kind, content: impl AsRef<[u8]>, line: &str) -> String {
    match resolved(kind, content, line) {
        Ok((it, dir)) => [vec![it.arguments.join(" ")], it.warnings].concat().join("\n").replace(&dir, "DIR"),
        Err(error) => format!("error: {error}"),
    }
}

const SAMPLE: &str = "\
# A comment.
node-name: no
max-pods: 50
demo: yes
profiling: false
service-cluster-ip-range: [10.1.0.0/16, 'fd00::/112']
node-labels: {version: 1.10, empty: }
insecure-registry:
- a:1
- b:2
eviction-hard: {}
disable: []
log:
audit-policy-file: policy.yaml
audit-log-path: '-'
allow-privileged: true
feature-gates: {WatchList: true}
";

#[test]
fn the_garbage_collectors_flag_reaches_the_controllers() {
    for line in ["--enable-garbage-collector=false", "--enable-garbage-collector false"] {
        assert_eq!(outcome(Kind::Up, "", line), line);
    }
    let overridden = outcome(Kind::Up, "enable-garbage-collector: false", "--enable-garbage-collector");
    assert_eq!(overridden, "--enable-garbage-collector=true");
}

#[test]
fn a_flag_with_an_optional_path_can_be_on_or_off() -> Result<()> {
    assert_eq!(outcome(Kind::Up, "docker-socket: false", ""), "");
    assert_eq!(outcome(Kind::Up, "docker-socket: true", ""), "--docker-socket=/run/coracle-docker.sock");
    assert_eq!(outcome(Kind::Up, "docker-socket: a.sock", ""), "--docker-socket=DIR/a.sock");

    let (bare, _) = resolved(Kind::Up, "", "--docker-socket")?;
    assert_eq!(bare.settings[0].values, ["/run/coracle-docker.sock"]);
    Ok(())
}

#[test]
fn keys_become_flags() {
    let expected = "--node-name=no --max-pods=50 --demo --profiling=false --service-cidr=10.1.0.0/16,fd00::/112 \
        --node-labels=version=1.10 --node-labels=empty= --insecure-registry=a:1 --insecure-registry=b:2 --eviction-hard= \
        --audit-policy-file=DIR/policy.yaml --audit-log-path=-";
    let windows = format!("\u{feff}---\n---\n{SAMPLE}---\n").replace('\n', "\r\n");
    for content in [SAMPLE.into(), windows.encode_utf16().flat_map(u16::to_be_bytes).collect(), windows.into_bytes()] {
        assert_eq!(outcome(Kind::Up, content, ""), expected);
    }
    assert_eq!(outcome(Kind::Up, r#"{"max-pods": 5}"#, ""), "--max-pods=5");
    assert_eq!(outcome(Kind::Up, "# Nothing yet.\n", ""), "");
}

#[test]
fn flags_win() {
    let file = "demo: true\nnode-labels: [a=b]\nservice-cidr: 10.1.0.0/16\nvirtual-ip: 192.0.2.1";
    let line = "--demo=false --node-labels c=d --service-cluster-ip-range 10.2.0.0/16";
    expect![[r#"
        --node-labels c=d --service-cluster-ip-range 10.2.0.0/16
        DIR/config.yaml:4: virtual-ip has no effect with `coracle up`"#]]
    .assert_eq(&outcome(Kind::Up, file, line));
    expect![[r#"
        --no-node
        DIR/config.yaml:1: max-pods has no effect with --no-node"#]]
    .assert_eq(&outcome(Kind::Up, "max-pods: 5", "--no-node"));
    assert_eq!(outcome(Kind::Up, "wrong: 1", "--config="), "--config=");
}

#[test]
fn mistakes_name_their_line() {
    for (content, message) in [
        ("demo: true\n\nmax-pod: 5", r#"DIR/config.yaml:3: unknown key "max-pod": the nearest is "max-pods""#),
        ("node-name:\u{a0}a", "line 1 has a no-break space"),
        ("---\n---\nnodeName: a", r#":3: unknown key "nodeName": the nearest is "node-name""#),
        ("--data_dir: /a", r#"the nearest is "data-dir""#),
        ("\nmax-pods: many", r#":2: max-pods: invalid value "many": invalid digit"#),
        ("proxy-mode: fast", "choose one of"),
        ("network: flannel", "--network vxlan is its default mode"),
        ("network: calico", "--network ipip is its default mode"),
        ("network: weave", "--network mesh is its counterpart"),
        ("token: secret", ":1: token: invalid value: "),
        ("data-dir: ~/cluster", ":1: data-dir: only a shell expands the ~"),
        ("demo: 2", "expected true or false"),
        ("node-name: [a, b]", "expected one value"),
        ("node-labels: {a: [b]}", "without further nesting"),
        ("demo: true\ndemo: false", r#"line 2: key "demo" already set"#),
        ("cri-socket: /a\ncontainer-runtime-endpoint: /b", ":2: container-runtime-endpoint is given twice"),
        ("accept-data-loss: true", "must not apply to every start"),
        ("secure-port: 1", ":1: --secure-port is not supported: use --listen"),
        ("demo: true\n---\nnodes: 2", "several documents"),
        ("kind: KubeletConfiguration", "--kubelet-config"),
        ("- a", "must consist of lines such as"),
        ("a: [", "DIR/config.yaml: yaml: "),
    ] {
        let text = outcome(Kind::Up, content, "");
        assert!(text.starts_with("error: ") && text.contains(message), "{content}: {text}");
    }
    assert_eq!(outcome(Kind::Up, "", "--config DIR/typo"), "error: there is no configuration file DIR/typo");
}

#[test]
fn later_starts_read_the_file_again() -> Result<()> {
    let later = |line| {
        let (resolved, dir) = resolved(Kind::Up, "max-pods: 5\ndemo: true", line)?;
        let matches = Kind::Up.command().try_get_matches_from(&resolved.arguments)?;
        let flags = crate::commands::service::flags_of::<crate::commands::up::Options>(&matches, &[])?;
        anyhow::Ok(resolved.for_later_starts(flags, Repeater::Restart).join(" ").replace(&dir, "DIR"))
    };
    assert_eq!(later("--nodes 2 --demo=false")?, "--nodes=2 --demo=false");
    assert_eq!(later("--config DIR/config.yaml --max-pods 6")?, "--max-pods=6 --config=DIR/config.yaml");
    assert_eq!(later("--from /a --exclude-images --kubernetes-version 1.35 --selinux")?, "--selinux=true");
    assert_eq!(later("--config=")?, "--config=");
    Ok(())
}

#[test]
fn a_file_for_joining_also_suits_the_service() -> Result<()> {
    let token = "token: abcdef.0123456789abcdef\n";
    let key = format!("certificate-key: {}\n", "0".repeat(64));
    assert_eq!(outcome(Kind::Join, token, "a:1"), "--token=abcdef.0123456789abcdef a:1");
    assert_eq!(outcome(Kind::Join, token, "--foreground"), "--foreground");

    let file = format!("endpoint: a:1\n{token}{key}control-plane: true\nnetwork: mesh\nevent-ttl: 2h");
    let (joining, _) = resolved(Kind::Join, &file, "")?;
    assert_eq!((joining.kind, joining.arguments.len(), joining.warnings.len()), (Kind::JoinControlPlane, 4, 1));
    assert!(!format!("{:?}", joining.record()).contains("0123456789abcdef"));
    let (service, _) = resolved(Kind::Init, &file, "")?;
    assert!(service.describes_join && service.warnings.is_empty());
    assert_eq!(service.arguments, ["--network=mesh", "--event-ttl=2h"]);
    Ok(())
}

#[test]
fn the_password_of_a_mirror_is_used_but_not_shown() -> Result<()> {
    let flag = "--registry-mirror=https://me:sesame@a.test";
    let (given, _) = resolved(Kind::Up, "", flag)?;
    assert!(given.arguments.concat().contains("me:sesame@"));

    for shown in [given.record().pairs(), all_flags(&[flag.to_owned()], None)] {
        assert_eq!(shown, [("registry-mirror".to_owned(), "https://<hidden>@a.test".to_owned())]);
    }
    Ok(())
}

#[test]
fn what_is_shown_can_be_read_again() -> Result<()> {
    let (first, _) = resolved(Kind::Up, SAMPLE, "--oidc-username-prefix=a:#b --pod-max-pids -1")?;
    let shown = show::render(&first.record(), &DataDir::new(Path::new("/nonexistent")), true)?;
    assert!(shown.contains("/config.yaml:3\n") && shown.contains("\n# proxy-mode: nftables\n"), "{shown}");
    let values = |it: &Resolved| Vec::from_iter(it.settings.iter().map(|it| (it.key.clone(), it.values.clone())));
    assert_eq!(values(&resolved(Kind::Up, shown, "")?.0), values(&first));
    Ok(())
}

#[test]
fn the_schema_has_every_flag() {
    let schema = schema::schema();
    let properties = &schema["properties"];
    for kind in Kind::ALL {
        for key in Keys::of(kind).arguments().map(keys::key_of) {
            assert!(properties[key]["description"].as_str().is_some_and(|text| !text.is_empty()), "{key}");
        }
    }
    let types = ["max-pods", "demo", "profiling", "goaway-chance"].map(|key| properties[key]["type"].as_str());
    assert_eq!(types, ["integer", "boolean", "boolean", "number"].map(Some));
    assert_eq!(properties["disable"]["anyOf"][0]["items"]["enum"][0].as_str(), Some("dns"));
    assert!(properties["accept-data-loss"].is_null());
}
