//! Profile-guided optimization: builds a binary that counts its branches, trains it, and builds the packages' binary with the counts.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::{PROFILE, builder, cargo_build, executable_of, output, workspace};

/// A process that writes its counts while it runs cannot record values, such as the targets of calls. Both builds must know that.
const NO_VALUES: &str = "-Cllvm-args=-disable-vp";
const PROFDATA: &str = "llvm-profdata";

/// Builds the binary of this machine's packages, and returns its path. Needs root.
pub fn build() -> Result<PathBuf> {
    // Before the long builds, which a missing right or tool would waste.
    ensure!(
        fs::metadata("/proc/self")?.uid() == 0,
        "the training of the binary needs root. `cargo xtask dist --untrained` skips it"
    );
    let profdata = find_profdata()?;

    let root = workspace().canonicalize()?;
    let dir = root.join("target/training");
    let counts = dir.join("counts");
    let instrumented = build_instrumented(&dir, &counts)?;

    if counts.exists() {
        fs::remove_dir_all(&counts)?;
    }
    let mut train = Command::new(root.join("scripts/train"));
    train.env("CORACLE_CONFIG", "").env("CORACLE_ADMIN_CONF", "");
    let status = train.arg(executable_of(&instrumented)?).stdout(std::io::stderr()).status()?;
    ensure!(status.success(), "scripts/train: {status}");

    let profile = dir.join("coracle.profdata");
    output(Command::new(profdata).arg("merge").arg("--output").arg(&profile).arg(&counts))?;
    let mut cargo = cargo_build(PROFILE);
    cargo.arg(rustflags(&[&format!("-Cprofile-use={}", profile.display()), NO_VALUES]));
    let optimized = output(&mut cargo)?;

    // The compiler ignores the counts of a function whose name it does not know, and says nothing.
    ensure!(
        symbol_hash(&instrumented)? == symbol_hash(&optimized)?,
        "the two builds name their functions differently, so the training has had no effect"
    );
    executable_of(&optimized)
}

/// Builds in `dir` a binary whose processes add up their counts in `counts`. Returns cargo's messages.
fn build_instrumented(dir: &Path, counts: &Path) -> Result<String> {
    let mut cargo = cargo_build(PROFILE);
    cargo.arg("--target-dir").arg(dir).arg(counting_flags(counts));
    // The level of the last crate is that of the link, which takes most of the time and changes no count.
    cargo.arg(format!("--config=profile.{PROFILE}.package.coracle.opt-level=1"));
    // A commit that changes no code then needs no new link.
    cargo.env("CORACLE_COMMIT", "unknown");
    output(&mut cargo)
}

fn counting_flags(counts: &Path) -> String {
    rustflags(&[
        // The Ingress proxy and the shims start without an environment and are often killed. So the path is compiled in, and
        // its `%c` makes each process map the file instead of writing it at its exit.
        &format!("-Cprofile-generate={}/%c", counts.display()),
        "-Cllvm-args=-runtime-counter-relocation",
        NO_VALUES,
        // rustc leaves this out here. Unused functions of nix would then need symbols that the static C library lacks.
        "-Clink-arg=-Wl,--gc-sections",
    ])
}

/// Returns the hash in the names of the last library's functions. It changes with the hash of any crate below.
fn symbol_hash(messages: &str) -> Result<String> {
    let library = |line: &str| {
        let message: coracle_json::Value = coracle_json::from_str(line).ok()?;
        let mut files = message["filenames"].as_array()?.iter().filter_map(coracle_json::Value::as_str);
        files.find(|file| file.contains("/libcoracle_cli") && file.ends_with(".rlib")).map(PathBuf::from)
    };
    let library = messages.lines().find_map(library).context("cargo built no coracle-cli")?;

    // The code is in a member named CRATE-FILE_HASH.CRATE.SYMBOL_HASH-cgu.0.rcgu.o.
    let members = output(Command::new("ar").arg("t").arg(&library))?;
    let hash = members.lines().find_map(|member| member.split_once("-cgu.")?.0.rsplit('.').next());
    Ok(hash.with_context(|| format!("{} has no code", library.display()))?.to_owned())
}

/// Returns an argument of Cargo that adds `flags` to those of `.cargo/config.toml`. `RUSTFLAGS` would replace them.
fn rustflags(flags: &[&str]) -> String {
    // An array of strings in JSON is also one in TOML.
    format!("--config=target.\"cfg(all())\".rustflags={}", coracle_json::Value::from(flags.to_vec()))
}

/// Returns the first `llvm-profdata` that is of the compiler's LLVM: rustup's, that of `scripts/setup`, or the one on the `PATH`.
fn find_profdata() -> Result<PathBuf> {
    let compiler = output(builder("rustc").arg("-vV"))?;
    let wanted = llvm_release(&compiler).context("rustc names no version of LLVM")?;
    let libraries = output(builder("rustc").arg("--print=target-libdir"))?;

    let candidates = [
        Path::new(libraries.trim()).with_file_name("bin").join(PROFDATA),
        workspace().join("target/llvm/bin").join(PROFDATA),
        PathBuf::from(PROFDATA),
    ];
    let fits = |program: &PathBuf| {
        let version = output(Command::new(program).args(["merge", "--version"]));
        version.is_ok_and(|text| llvm_release(&text) == Some(wanted))
    };
    candidates.into_iter().find(fits).with_context(|| {
        format!("the training needs {PROFDATA} of LLVM {wanted}: run `rustup component add llvm-tools`")
    })
}

/// Returns the major version of LLVM that a program prints. The format of counts changes between those.
fn llvm_release(text: &str) -> Option<u32> {
    let (_, version) = text.split_once("LLVM version")?;
    version.trim_start_matches([':', ' ']).split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_release_of_llvm_from_both_programs() {
        assert_eq!(llvm_release("release: 1.95.0\nLLVM version: 22.1.2\n"), Some(22));
        assert_eq!(llvm_release("LLVM (http://llvm.org/):\n  LLVM version 22.1.2-rust-1.95.0-stable\n"), Some(22));
        assert_eq!(llvm_release("Debian LLVM version 14.0.6\n"), Some(14));
        assert_eq!(llvm_release("unknown option"), None);
    }

    #[test]
    fn builds_are_told_apart_by_the_names_of_their_functions_alone() -> Result<()> {
        let dir = tempfile::tempdir()?;
        fs::write(dir.path().join("lib.rs"), "#[inline(never)] pub fn f() {}")?;
        let hash = |file: &str, metadata: &str| {
            let mut rustc = builder("rustc");
            rustc
                .args(["--crate-name=coracle_cli", "--crate-type=rlib", "-Ccodegen-units=1", "--out-dir"])
                .arg(dir.path());
            rustc.arg(format!("-Cextra-filename=-{file}")).arg(format!("-Cmetadata={metadata}"));
            output(rustc.arg(dir.path().join("lib.rs")))?;

            let library = format!("{}/libcoracle_cli-{file}.rlib", dir.path().display());
            symbol_hash(&coracle_json::json!({"filenames": [library]}).to_string())
        };
        assert_eq!(hash("a", "1")?, hash("b", "1")?);
        assert_ne!(hash("a", "1")?, hash("a", "2")?);
        Ok(())
    }

    #[test]
    fn a_path_stays_one_flag() {
        let flag = r#"-Cprofile-use=/a "b"\c/p"#;
        let argument = rustflags(&[flag, NO_VALUES]);
        let config: toml::Table = argument.strip_prefix("--config=").expect("an option").parse().expect("TOML");
        assert_eq!(config["target"]["cfg(all())"]["rustflags"], toml::Value::from(vec![flag, NO_VALUES]));
    }
}
