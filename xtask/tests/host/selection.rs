//! Which tests `scripts/test` selects.

use crate::shell;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts");

#[test]
fn a_change_selects_its_crate_and_the_dependents() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let write = |path: &str, text: &str| {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().expect("a directory")).expect("create");
        std::fs::write(path, text).expect("write");
    };
    write("Cargo.toml", "[workspace]\nmembers = ['base', 'user', 'reader']");
    for (name, dependency, source) in
        [("base", "", ""), ("user", "base.path = '../base'", ""), ("reader", "", r#"// "README.md""#)]
    {
        write(&format!("{name}/Cargo.toml"), &format!("[package]\nname = \"{name}\"\n[dependencies]\n{dependency}"));
        write(&format!("{name}/src/lib.rs"), source);
    }
    let commit = "git add -A; git -c user.name=test -c user.email=test@example.test commit -qm change";
    shell(dir.path(), &format!("git init -qb main; cargo generate-lockfile -q; {commit}; git checkout -qb work"));

    for (change, expected) in [
        ("true", ""),
        ("touch user/src/new.rs", "user"),
        (&format!("echo >>base/src/lib.rs; {commit}"), "base user"),
        ("touch README.md", "reader"),
        ("echo >>Cargo.toml", "base reader user"),
    ] {
        let script = format!("git reset -q --hard main; git clean -qfd; {change}; '{SCRIPTS}/changed-crates'");
        assert_eq!(shell(dir.path(), &script).trim().replace('\n', " "), expected, "{change}");
    }
}

#[test]
fn root_without_privileges_leaves_out_the_host_tests() {
    let verdict = |wrapper: &str| shell("/".as_ref(), &format!("{wrapper} '{SCRIPTS}/may-run-host-tests' || echo no"));
    assert_eq!(verdict(""), "");
    assert!(verdict("setpriv --bounding-set -sys_admin --inh-caps -all").ends_with("all privileges\nno\n"));
}
