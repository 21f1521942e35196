//! The licenses of all that the binary links, and the list of those components in CycloneDX.
//!
//! `cargo-about` finds the crates. Rust's standard library and the C library are linked too, and are not crates.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use coracle_json::{Value, json};

use super::{Architecture, output, workspace};

/// What is linked and is no crate.
struct Toolchain {
    rust: String,
    /// The version of Debian's or Ubuntu's package.
    glibc: String,
}

/// Returns the path of `cargo-about`, and installs it in `target` if the machine has none.
pub(super) fn program() -> Result<PathBuf> {
    if Command::new("cargo-about").arg("--version").output().is_ok() {
        return Ok("cargo-about".into());
    }
    output(&mut Command::new(workspace().join("scripts/install-cargo-about")))?;
    Ok(workspace().join("target/cargo-about/bin/cargo-about"))
}

/// Returns the names and contents of the files. They describe this checkout.
pub(super) fn collect(about: &Path, version: &str, architecture: Architecture) -> Result<Vec<(&'static str, Vec<u8>)>> {
    let report = report(about, architecture)?;
    let c_library = match architecture.is_native() {
        true => "libc6".to_owned(),
        false => format!("libc6-{}-cross", architecture.name()),
    };
    let rustc = |arguments: &[&str]| output(Command::new("rustc").current_dir(workspace()).args(arguments));
    let toolchain = Toolchain {
        rust: rustc(&["--version"])?.split(' ').nth(1).context("rustc names no version")?.to_owned(),
        glibc: glibc_version(architecture)?,
    };

    let mut text = crate_licenses(&report)?;
    let title = format!(
        "The GNU C Library {}, linked statically\nIts source is the distribution's package glibc of that version. \
         Coracle's source lets you link it with another.",
        toolchain.glibc
    );
    let texts = [format!("/usr/share/doc/{c_library}/copyright"), "/usr/share/common-licenses/LGPL-2.1".to_owned()];
    section(&mut text, &title, &texts.iter().map(|path| read(Path::new(path))).collect::<Result<String>>()?);
    section(&mut text, "GCC's runtime library", "GPL-3.0-or-later, with the GCC Runtime Library Exception 3.1");

    let standard_library = Path::new(rustc(&["--print=sysroot"])?.trim()).join("share/doc/rust/COPYRIGHT-library.html");
    Ok(vec![
        ("third-party-licenses.txt", text.into_bytes()),
        ("rust-library-licenses.html", read(&standard_library)?.into_bytes()),
        ("components.cdx.json", components(&report, version, &toolchain).to_string().into_bytes()),
    ])
}

/// Reads the banner of the shared library beside the static one, such as `GNU C Library (Debian GLIBC 2.36-9)`.
fn glibc_version(architecture: Architecture) -> Result<String> {
    let compiler = format!("{}-linux-gnu-gcc", architecture.cpu());
    let library = read(Path::new(output(Command::new(compiler).arg("-print-file-name=libc.so.6"))?.trim()))?;
    let version = library.split_once(" GLIBC ").and_then(|(_, rest)| rest.split_once(')'));
    Ok(version.context("the C library is not Debian's or Ubuntu's")?.0.to_owned())
}

/// Runs `cargo-about`, which accepts the licenses that `deny.toml` allows.
fn report(about: &Path, architecture: Architecture) -> Result<Value> {
    let policy: toml::Table = toml::from_str(&read(&workspace().join("deny.toml"))?)?;
    let config = tempfile::NamedTempFile::new()?;
    // Searching every source file for the text of a license would take many minutes.
    let settings =
        "max-depth = 1\nignore-build-dependencies = true\nignore-dev-dependencies = true\nprivate.ignore = true";
    let allowed = policy["licenses"]["allow"].as_array().into_iter().flatten().filter_map(toml::Value::as_str);
    fs::write(&config, format!("accepted = {:?}\n{settings}\n", Vec::from_iter(allowed)))?;

    let mut command = Command::new(about);
    command.current_dir(workspace()).args(["generate", "--locked", "--fail", "--format=json"]);
    command.arg(format!("--target={}-unknown-linux-gnu", architecture.cpu()));
    command.arg("--manifest-path=crates/coracle/Cargo.toml").arg("--config").arg(config.path());
    let report: Value = coracle_json::from_str(&output(&mut command)?)?;
    ensure!(crates(&report).next().is_some(), "cargo-about found no crates");
    Ok(report)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text_of(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the entries of crates that are not Coracle's own.
fn crates(report: &Value) -> impl Iterator<Item = &Value> {
    items(&report["crates"]).filter(|entry| !entry["package"]["source"].is_null())
}

fn name_and_version(package: &Value) -> String {
    format!("{} {}", text_of(&package["name"]), text_of(&package["version"]))
}

fn crate_licenses(report: &Value) -> Result<String> {
    let mut text =
        "The licenses of what Coracle links. Those of Rust's standard library are in rust-library-licenses.html.\n"
            .to_owned();
    for license in items(&report["licenses"]) {
        let users = Vec::from_iter(items(&license["used_by"]).map(|user| name_and_version(&user["crate"])));
        section(&mut text, &format!("{}\n{}", text_of(&license["name"]), users.join(", ")), text_of(&license["text"]));
    }

    for package in crates(report).map(|entry| &entry["package"]) {
        let dir = Path::new(text_of(&package["manifest_path"])).parent().context("a crate has no manifest")?;
        for file in further_notices(dir, !package["links"].is_null())? {
            let title = format!("{}: {}", name_and_version(package), file.strip_prefix(dir)?.display());
            section(&mut text, &title, &read(&file)?);
        }
    }
    Ok(text)
}

/// Returns a crate's NOTICE, which the Apache license wants passed on, and the licenses of the C code that it bundles.
fn further_notices(dir: &Path, has_c_code: bool) -> Result<Vec<PathBuf>> {
    let mut find = Command::new("find");
    find.arg(dir).args(["-type", "f", "(", "-name", "NOTICE*"]);
    if has_c_code {
        find.args(["-o", "-name", "LICENSE*"]);
    }
    let mut files = Vec::from_iter(output(find.arg(")"))?.lines().map(PathBuf::from));
    files.sort();
    Ok(files)
}

fn section(text: &mut String, title: &str, body: &str) {
    let rule = "=".repeat(80);
    let _ = write!(text, "\n{rule}\n{title}\n{rule}\n\n{}\n", body.trim_end());
}

fn components(report: &Value, version: &str, toolchain: &Toolchain) -> Value {
    let component = |kind: &str, name: &str, version: &str, license: &str| {
        let url = format!("pkg:{kind}/{name}@{}", version.replace('+', "%2B"));
        json!({"type": "library", "name": name, "version": version, "purl": url, "licenses": [{"expression": license}]})
    };
    let of_crate = |entry: &Value| {
        let package = &entry["package"];
        component("cargo", text_of(&package["name"]), text_of(&package["version"]), text_of(&entry["license"]))
    };

    let mut list = Vec::from_iter(crates(report).map(of_crate));
    list.push(component("generic", "rust-std", &toolchain.rust, "MIT OR Apache-2.0"));
    list.push(component("generic", "glibc", &toolchain.glibc, "LGPL-2.1-or-later"));
    json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "components": list,
        "metadata": {"component": {"type": "application", "name": "coracle", "version": version}},
    })
}

fn read(path: &Path) -> Result<String> {
    let bytes = fs::read(path).with_context(|| format!("read {}", path.display()))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
