//! The packages of `cargo xtask dist`. These tests need cc, readelf, dpkg-deb, tar and gzip.

use std::path::Path;
use std::process::{Command, Output};

/// Stands in for the binary, whose build takes many minutes.
const PROGRAM: &str = r#"#include <stdio.h>
#include <string.h>
#include <unistd.h>
int main(int argc, char **argv) {
  if (argc < 3) return puts("coracle 1.2.3-rc.1") < 0;
  if (strcmp(argv[1], "man-pages")) return printf("completes %s\n", argv[2]) < 0;
  return chdir(argv[2]) || fputs(".TH coracle 1\n", fopen("coracle.1", "w")) < 0;
}
"#;

fn shell(dir: &Path, script: &str) -> String {
    let output = Command::new("sh").current_dir(dir).args(["-ec", script]).output().expect("sh");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// Compiles the program with `flags` and packages it into `out`.
fn package(dir: &Path, flags: &str) -> Output {
    std::fs::write(dir.join("main.c"), PROGRAM).expect("write");
    shell(dir, &format!("cc {flags} main.c -o program"));
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    xtask.current_dir(dir).args(["dist", "--binary=program", "--out=out"]).output().expect("xtask")
}

#[test]
fn packages_the_binary_license_man_pages_and_completions() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let output = package(dir.path(), "-static");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let shell = |script: &str| shell(dir.path(), script);
    assert_eq!(
        shell("ls -A out | sed 's/a[mr][dm]64/ARCH/' | LC_ALL=C sort"),
        "coracle-1.2.3-rc.1-image-ARCH.tar\ncoracle-1.2.3-rc.1-linux-ARCH.tar.gz\ncoracle_1.2.3~rc.1_ARCH.deb\n"
    );
    let list = "find . -type f -printf '%m %P\\n' | LC_ALL=C sort";
    assert_eq!(
        shell(&format!("mkdir tar; tar -xzf out/*.tar.gz -C tar; cd tar/coracle-*; {list}; ./coracle --version")),
        "644 LICENSE\n644 completions/_coracle\n644 completions/coracle\n644 completions/coracle.fish\n\
         644 man/man1/coracle.1.gz\n755 coracle\ncoracle 1.2.3-rc.1\n"
    );
    assert_eq!(
        shell(&format!(
            "dpkg-deb -R out/*.deb deb; cd deb; {list}; cat usr/share/zsh/*/_coracle; zcat usr/share/man/*/*"
        )),
        "644 DEBIAN/control\n644 usr/share/bash-completion/completions/coracle\n644 usr/share/coracle/apparmor\n\
         644 usr/share/doc/coracle/copyright\n\
         644 usr/share/fish/vendor_completions.d/coracle.fish\n644 usr/share/man/man1/coracle.1.gz\n\
         644 usr/share/zsh/vendor-completions/_coracle\n\
         755 DEBIAN/postinst\n755 DEBIAN/prerm\n755 usr/bin/coracle\ncompletes zsh\n.TH coracle 1\n"
    );
    assert_eq!(
        shell("sh -n deb/DEBIAN/postinst; sh -n deb/DEBIAN/prerm; dpkg-deb -f out/*.deb Version"),
        "1.2.3~rc.1\n"
    );
}

#[test]
fn rejects_a_dynamically_linked_binary() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let output = package(dir.path(), "");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("is linked dynamically"), "{error}");
}
