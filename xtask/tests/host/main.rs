//! The packages of `cargo xtask dist`. These tests need cc, readelf, dpkg-deb, rpm, tar and gzip.

mod runner;
mod selection;
mod suites;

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

/// Stands in for `cargo-about`, whose build takes minutes. The gate checks the real one's result.
const ABOUT: &str = r#"#!/bin/sh
package='{"name": "squeeze-sys", "version": "1.0.0+c.2", "source": "registry", "links": "squeeze",
  "authors": ["The squeeze project"],
  "manifest_path": "'${0%/*}'/crate/Cargo.toml"}'
echo '{"licenses": [{"name": "MIT License", "text": "Text of the crate", "used_by": [{"crate": '$package'}]}],
  "crates": [{"license": "MIT", "package": '$package'}, {"package": {"name": "coracle-cli"}}]}'
"#;

fn shell(dir: &Path, script: &str) -> String {
    let output = Command::new("sh").current_dir(dir).args(["-ec", script]).output().expect("sh");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// Compiles the program with `flags` and packages it into `out`.
fn package(dir: &Path, flags: &str) -> Output {
    std::fs::write(dir.join("main.c"), PROGRAM).expect("write");
    std::fs::write(dir.join("about"), ABOUT).expect("write");
    shell(dir, &format!("cc {flags} main.c -o program"));
    shell(
        dir,
        "install -D about bin/cargo-about; mkdir -p bin/crate/c; echo 'Text of the C code' >bin/crate/c/LICENSE",
    );

    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    xtask.env("PATH", format!("{}/bin:{}", dir.display(), std::env::var("PATH").expect("PATH")));
    xtask.current_dir(dir).args(["dist", "--binary=program", "--out=out"]).output().expect("xtask")
}

#[test]
fn packages_the_binary_licenses_man_pages_and_completions() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let output = package(dir.path(), "-static");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let shell = |script: &str| shell(dir.path(), script);
    assert_eq!(
        shell(
            "cd out; sha256sum --quiet -c SHA256SUMS; cut -c67- SHA256SUMS | sed -E 's/a[mr][dm]64|x86_64|aarch64/ARCH/'"
        ),
        "coracle-1.2.3-rc.1-linux-ARCH.tar.gz\ncoracle_1.2.3~rc.1_ARCH.deb\ncoracle-1.2.3-rc.1-image-ARCH.tar\n\
         coracle-1.2.3~rc.1-1.ARCH.rpm\ninstall.sh\n"
    );
    let list = "find . -type f -printf '%m %P\\n' | LC_ALL=C sort";
    assert_eq!(
        shell(&format!("mkdir tar; tar -xzf out/*.tar.gz -C tar; cd tar/coracle-*; {list}; ./coracle --version")),
        "644 LICENSE\n644 completions/_coracle\n644 completions/coracle\n644 completions/coracle.fish\n\
         644 components.cdx.json\n644 man/man1/coracle.1.gz\n644 rust-library-licenses.html\n\
         644 third-party-licenses.txt\n755 coracle\ncoracle 1.2.3-rc.1\n"
    );
    assert_eq!(
        shell(&format!(
            "dpkg-deb -R out/*.deb deb; cd deb; {list}; cat usr/share/zsh/*/_coracle; zcat usr/share/man/*/*"
        )),
        "644 DEBIAN/control\n644 DEBIAN/md5sums\n\
         644 usr/share/bash-completion/completions/coracle\n644 usr/share/coracle/apparmor\n\
         644 usr/share/doc/coracle/components.cdx.json\n644 usr/share/doc/coracle/copyright\n\
         644 usr/share/doc/coracle/rust-library-licenses.html\n644 usr/share/doc/coracle/third-party-licenses.txt\n\
         644 usr/share/fish/vendor_completions.d/coracle.fish\n644 usr/share/man/man1/coracle.1.gz\n\
         644 usr/share/zsh/vendor-completions/_coracle\n\
         755 DEBIAN/postinst\n755 DEBIAN/preinst\n755 DEBIAN/prerm\n755 usr/bin/coracle\ncompletes zsh\n.TH coracle 1\n"
    );
    assert_eq!(
        shell("sh -n deb/DEBIAN/postinst; sh -n deb/DEBIAN/prerm; dpkg-deb -f out/*.deb Version"),
        "1.2.3~rc.1\n"
    );
    assert_eq!(shell("cd deb; md5sum --quiet -c DEBIAN/md5sums; wc -l <DEBIAN/md5sums"), "10\n");

    the_rpm_has_the_same_binary_and_scripts(dir.path());
    notices_name_all_that_is_linked(dir.path());
}

fn the_rpm_has_the_same_binary_and_scripts(dir: &Path) {
    let query = |arguments: &str| shell(dir, &format!("rpm --dbpath \"$PWD/database\" -qp {arguments} out/*.rpm"));
    let files = query("--queryformat '[%{FILEMODES:perms} %{FILEUSERNAME} %{FILEDIGESTS} %{FILENAMES}\n]'");
    let digest = shell(dir, "sha256sum program | cut -c-64");
    assert!(files.contains(&format!("-rwxr-xr-x root {} /usr/bin/coracle\n", digest.trim())), "{files}");
    for file in ["licenses/coracle/third-party-licenses.txt", "zsh/site-functions/_coracle", "man/man1/coracle.1.gz"] {
        assert!(files.contains(file), "{file} is not in {files}");
    }

    for (tag, script) in [("PREIN", "preinst"), ("POSTTRANS", "postinst"), ("PREUN", "prerm")] {
        let body = shell(dir, &format!("tail -n +4 deb/DEBIAN/{script}"));
        assert!(query(&format!("--queryformat '%{{{tag}}}'")).ends_with(body.trim_end()), "{tag}");
    }
}

fn notices_name_all_that_is_linked(dir: &Path) {
    let in_image = |file: &str| {
        shell(dir, &format!("tar -xOf out/*-image-* layer.tar | tar -xO ./usr/share/licenses/coracle/{file}"))
    };
    let licenses = in_image("third-party-licenses.txt");
    for text in [
        "squeeze-sys 1.0.0",
        "The squeeze project",
        "Text of the crate",
        "Text of the C code",
        "miniz_oxide",
        "GNU LESSER",
    ] {
        assert!(licenses.contains(text), "{text}");
    }

    let list: coracle_json::Value = coracle_json::from_str(&in_image("components.cdx.json")).expect("JSON");
    let components = list["components"].as_array().expect("a list");
    let names = Vec::from_iter(components.iter().filter_map(|component| component["name"].as_str()));
    assert_eq!(names, ["squeeze-sys", "rust-std", "libgcc", "glibc"]);
    assert_eq!(components[0]["purl"], "pkg:cargo/squeeze-sys@1.0.0%2Bc.2");
}

#[test]
fn rejects_a_dynamically_linked_binary() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let output = package(dir.path(), "");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("is linked dynamically"), "{error}");
}
