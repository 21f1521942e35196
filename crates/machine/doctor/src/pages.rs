//! The size of memory pages, which is 16 KiB on a Raspberry Pi 5 and 64 KiB on some arm64 servers.

use std::io::{BufRead as _, BufReader};
use std::path::Path;

use crate::{Check, Finding};

/// The size that some programs take for granted.
const USUAL_KIB: u64 = 4;
/// Where a Raspberry Pi's firmware is told which kernel to boot.
const FIRMWARE_CONFIG: &str = "/boot/firmware/config.txt";

#[derive(Debug, Clone, Copy)]
pub(crate) struct Pages {
    kib: u64,
    is_raspberry_pi: bool,
}

pub(crate) fn probe() -> Pages {
    // The first mapping is enough, and the kernel walks the page tables of each one that is read.
    let lines = std::fs::File::open("/proc/self/smaps").map(|file| BufReader::new(file).lines().map_while(Result::ok));
    let size = |line: String| line.strip_prefix("KernelPageSize:")?.split_whitespace().next()?.parse().ok();
    let kib = lines.ok().and_then(|mut lines| lines.find_map(size));
    Pages { kib: kib.unwrap_or(USUAL_KIB), is_raspberry_pi: Path::new(FIRMWARE_CONFIG).exists() }
}

pub(crate) fn check(pages: Pages) -> Option<Finding> {
    if pages.kib == USUAL_KIB {
        return None;
    }
    let remedy = if pages.is_raspberry_pi {
        format!("add `kernel=kernel8.img` to {FIRMWARE_CONFIG} and reboot")
    } else {
        "boot a kernel with 4 KiB pages".to_owned()
    };
    let kib = pages.kib;
    Some(
        Check::Kernel
            .note(format!("memory pages are {kib} KiB: if an image crashes because it expects 4 KiB, {remedy}")),
    )
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::lines;

    #[test]
    fn notes_pages_of_more_than_4_kib() {
        let hosts = [(4, true), (16, true), (64, false)].map(|(kib, is_raspberry_pi)| Pages { kib, is_raspberry_pi });
        expect![[r#"
            note    kernel     memory pages are 16 KiB: if an image crashes because it expects 4 KiB, add `kernel=kernel8.img` to /boot/firmware/config.txt and reboot
            note    kernel     memory pages are 64 KiB: if an image crashes because it expects 4 KiB, boot a kernel with 4 KiB pages
        "#]].assert_eq(&lines(hosts.into_iter().filter_map(check)));
    }
}
