//! The targets for what comes with images: Dockerfiles, the templates of `--format`, and layers.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use coracle_image::internals::{Hasher, unpack};

use crate::confined::Confined;

const BLOCK_BYTES: usize = 512;

/// Parses and plans a Dockerfile, and reads the input as a `.dockerignore` too.
pub fn dockerfile(data: &[u8]) {
    let _ = coracle_dockerfile::internals::plan(data);
    coracle_dockerfile::internals::ignores(data, Path::new("a/b.txt"));
}

/// Parses a template and renders it.
pub fn template(data: &[u8]) {
    let Some(template) = std::str::from_utf8(data).ok().and_then(|text| coracle_format::Template::parse(text).ok())
    else {
        return;
    };
    let _ = template.render(&coracle_json::json!({
        "Id": "abcdéf", "State": {"Pid": 42, "Load": 0.5}, "Env": ["A=1", "B=2"], "None": null, "Labels": "a=b,c=d",
    }));
}

/// Unpacks an archive on top of itself. The checksums of its headers are corrected, so that mutations get past them.
pub fn archive(data: &[u8]) {
    let mut data = data.to_vec();
    data.chunks_exact_mut(BLOCK_BYTES).filter(|block| block[257..262] == *b"ustar").for_each(set_checksum);
    unpack_confined(&[data.clone(), data]);
}

/// Unpacks layers that are written as text: see [`tar`]. An empty line starts the next one.
pub fn layers(data: &[u8]) {
    unpack_confined(&String::from_utf8_lossy(data).split("\n\n").take(3).map(tar).collect::<Vec<_>>());
}

/// Builds an archive from lines of `TYPE PATH [ARGUMENT]`. The argument is a link's target, or else the content, with `;`
/// for a newline.
pub(crate) fn tar(text: &str) -> Vec<u8> {
    let mut archive = Vec::new();
    // The owner is this user, so that it works without root.
    let own = std::fs::metadata("/proc/self").expect("procfs");
    for line in text.lines() {
        let mut words = line.splitn(3, ' ');
        let [kind, path, argument] = [(); 3].map(|()| words.next().unwrap_or_default());
        let (target, content) =
            if matches!(kind, "1" | "2") { (argument, String::new()) } else { ("", argument.replace(';', "\n")) };
        let numbers = format!("0000755\0{:07o}\0{:07o}\0{:011o}\0", own.uid(), own.gid(), content.len());
        let mut header = [0; BLOCK_BYTES];
        for (range, text) in
            [(0..100, path), (100..136, &numbers), (156..157, kind), (157..257, target), (257..265, "ustar\x0000")]
        {
            header[range].iter_mut().zip(text.bytes()).for_each(|(field, byte)| *field = byte);
        }
        set_checksum(&mut header);
        archive.extend(header.into_iter().chain(content.bytes()));
        archive.resize(archive.len().next_multiple_of(BLOCK_BYTES), 0);
    }
    archive
}

fn set_checksum(header: &mut [u8]) {
    header[148..156].fill(b' ');
    let sum: u32 = header.iter().copied().map(u32::from).sum();
    header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
}

/// Panics if a layer changes anything outside its directory, or takes far more space than its archive.
fn unpack_confined(archives: &[Vec<u8>]) {
    let confined = Confined::new();
    let mut lower = Vec::new();
    for archive in archives {
        let unpack = |dir: &Path| unpack(archive.as_slice(), dir, &lower, Hasher::default()).map(|_| dir.to_owned());
        let Ok(dir) = confined.write(unpack) else { return };
        lower.push(dir);
    }
}
