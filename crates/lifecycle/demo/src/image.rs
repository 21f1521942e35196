//! The demo's image: this binary and, if it is linked dynamically, its loader and shared libraries.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use coracle_image::{ImageStore, NewContent, NewFile, ProcessConfig};

/// Source: elf(5).
const PT_INTERP: u64 = 3;
const INTERPRETER_BYTES_MAX: u64 = 4096;

/// Builds the image and stores it as `name`. Blocks.
pub(crate) fn import(images: &ImageStore, name: &str) -> Result<()> {
    // Not /proc/self, as the loader opens it too.
    let binary = PathBuf::from(format!("/proc/{}/exe", std::process::id()));
    let (files, env) = contents(&binary)?;
    let entrypoint = vec!["/coracle".to_owned(), "demo-web".to_owned()];
    images.import_single_layer(name, &files, ProcessConfig { entrypoint, env, ..ProcessConfig::default() })?;
    Ok(images.pin(name)?)
}

/// Returns the files and the environment with which `binary` runs as `/coracle`.
pub fn contents(binary: &Path) -> Result<(Vec<NewFile>, Vec<String>)> {
    let file = |path: &Path, content| NewFile {
        path: path.to_string_lossy().trim_start_matches('/').to_owned(),
        content,
        mode: 0o755,
    };
    let mut files = vec![file(Path::new("coracle"), NewContent::CopyOf(binary.to_owned()))];
    let Some(loader) = interpreter(binary).context("read this binary's ELF headers")? else {
        return Ok((files, Vec::new()));
    };
    let mut libraries = shared_libraries(&loader, binary)?;
    libraries.retain(|library| *library != loader);
    // The image has no ld.so.cache, so all libraries go into one directory, under the names that they are loaded by.
    let directory = Path::new("/libraries");
    for library in libraries {
        let target = directory.join(library.file_name().unwrap_or_default());
        files.push(file(&target, NewContent::CopyOf(library)));
    }
    files.push(file(&loader, NewContent::CopyOf(loader.clone())));
    Ok((files, vec![format!("LD_LIBRARY_PATH={}", directory.display())]))
}

/// Returns the dynamic loader of a 64-bit little-endian ELF file; `None` if it is linked statically.
fn interpreter(binary: &Path) -> Result<Option<PathBuf>> {
    let file = File::open(binary)?;
    let number = |offset: u64, size: usize| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes[..size], offset).map(|()| u64::from_le_bytes(bytes))
    };
    ensure!(number(0, 6)?.to_le_bytes().starts_with(b"\x7fELF\x02\x01"), "not a 64-bit little-endian ELF file");
    // e_phoff, e_phentsize and e_phnum.
    let table = number(0x20, 8)?;
    let entry_size = number(0x36, 2)?;
    let entries = number(0x38, 2)?;
    for header in (0..entries).map(|index| table + index * entry_size) {
        if number(header, 4)? == PT_INTERP {
            // p_offset and p_filesz.
            let offset = number(header + 0x08, 8)?;
            let size = number(header + 0x20, 8)?;
            let mut path = vec![0; usize::try_from(size.min(INTERPRETER_BYTES_MAX))?];
            file.read_exact_at(&mut path, offset)?;
            return Ok(Some(String::from_utf8(path)?.trim_end_matches('\0').into()));
        }
    }
    Ok(None)
}

/// Has the loader resolve the libraries, as `ldd` does.
fn shared_libraries(loader: &Path, binary: &Path) -> Result<BTreeSet<PathBuf>> {
    let output = Command::new(loader).arg("--list").arg(binary).output();
    let output = output.with_context(|| format!("run {}", loader.display()))?;
    ensure!(output.status.success(), "list shared libraries: {}", String::from_utf8_lossy(&output.stderr).trim());
    // `libc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x00007f5e2a200000)`
    let path = |line: &str| Some(PathBuf::from(line.split_once(" => ")?.1.rsplit_once(" (")?.0));
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(path).collect())
}
