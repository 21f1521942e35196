//! Reads the files `stat` and `mountinfo` of a process in `/proc`.

use std::fmt::Display;
use std::path::{Path, PathBuf};

/// `PF_EXITING` of the kernel's `include/linux/sched.h`.
const FLAG_EXITING: u64 = 0x4;

/// The state of a process. Times are in clock ticks, of which a second has 100. Source: proc_pid_stat(5).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stat {
    /// The first 15 bytes of the command's name.
    pub name: String,
    /// Such as `R` for running, `T` for stopped, and `Z` for a zombie.
    pub state: char,
    /// The parent's PID.
    pub parent: u32,
    /// The process group, or 0 if its leader is outside of this PID namespace.
    pub group: u32,
    /// The device number of the controlling terminal, or 0.
    pub terminal: u64,
    /// Whether the process has begun to exit.
    pub is_exiting: bool,
    /// Page faults that needed no disk.
    pub minor_faults: u64,
    /// Page faults that read from a disk.
    pub major_faults: u64,
    /// CPU time in user mode and in the kernel.
    pub cpu_ticks: [u64; 2],
    /// The same for the children that the process has reaped.
    pub children_cpu_ticks: [u64; 2],
    /// When the process started, counted from boot.
    pub start_ticks: u64,
    /// The size of its address space.
    pub virtual_bytes: u64,
    /// Where its arguments are in its memory. An emulator may leave this out.
    pub arguments_address: Option<u64>,
}

impl Stat {
    /// Takes a PID or `self`. Returns `None` if there is no such process.
    pub fn of(pid: impl Display) -> Option<Self> {
        Self::read(format!("/proc/{pid}").as_ref())
    }

    /// Like [`Self::of`], for a process's directory in any mount of `proc`.
    #[must_use]
    pub fn read(dir: &Path) -> Option<Self> {
        Self::parse(&std::fs::read(dir.join("stat")).ok()?)
    }

    fn parse(line: &[u8]) -> Option<Self> {
        // The name may hold anything, including parentheses and half a character.
        let line = String::from_utf8_lossy(line);
        let (name, rest) = line.split_once('(')?.1.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        // Numbered as in the manual page.
        let number = |position: usize| fields.get(position - 3)?.parse::<u64>().ok();
        Some(Self {
            name: name.to_owned(),
            state: fields.first()?.chars().next()?,
            parent: number(4)?.try_into().ok()?,
            group: number(5)?.try_into().ok()?,
            // The kernel prints a large number as negative.
            terminal: number(7).unwrap_or(0),
            is_exiting: number(9)? & FLAG_EXITING != 0,
            minor_faults: number(10)?,
            major_faults: number(12)?,
            cpu_ticks: [number(14)?, number(15)?],
            children_cpu_ticks: [number(16)?, number(17)?],
            start_ticks: number(22)?,
            virtual_bytes: number(23)?,
            arguments_address: number(48),
        })
    }
}

/// One line of the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountInfo {
    /// Unique among the current mounts.
    pub id: u64,
    /// The ID of the mount that holds the mount point.
    pub parent: u64,
    /// Major and minor number of the device: `98:0`.
    pub device: String,
    /// The directory of the file system that is the root of this mount.
    pub root: PathBuf,
    /// The mount point.
    pub target: PathBuf,
    /// Such as `ext4` or `overlay`.
    pub fs_type: String,
    /// Such as `/dev/sda1`; arbitrary for virtual file systems.
    pub source: String,
    /// Options of the mount: `ro,nosuid`.
    pub options: String,
    /// Options of the file system: `rw,cpu`.
    pub fs_options: String,
    /// Whether the mount propagates events to a peer group.
    pub shared: bool,
}

impl MountInfo {
    /// Parses one line. Source: proc_pid_mountinfo(5): `36 35 98:0 /root /target options optional... - type source super`.
    #[must_use]
    pub fn parse(line: &str) -> Option<Self> {
        let (left, right) = line.split_once(" - ")?;
        let mut left = left.split(' ');
        let id = left.next()?.parse().ok()?;
        let parent = left.next()?.parse().ok()?;
        let device = left.next()?.to_owned();
        let root = left.next()?;
        let target = left.next()?;
        let options = left.next()?.to_owned();
        let shared = left.any(|field| field.starts_with("shared:"));
        let mut right = right.split(' ');
        Some(Self {
            id,
            parent,
            device,
            root: unescape(root).into(),
            target: unescape(target).into(),
            fs_type: right.next()?.to_owned(),
            source: unescape(right.next()?),
            fs_options: right.next().unwrap_or_default().to_owned(),
            options,
            shared,
        })
    }
}

/// Decodes the octal escapes that the mount table uses for whitespace.
pub(crate) fn unescape(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, tail)) = rest.split_first() {
        let code = (first == b'\\').then(|| tail.get(..3)).flatten();
        let code = code.and_then(|digits| std::str::from_utf8(digits).ok());
        match code.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = tail.get(3..).unwrap_or_default();
            }
            None => {
                bytes.push(first);
                rest = tail;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_follow_a_name_of_any_bytes() {
        let numbers: Vec<String> = (4..=52).map(|position| position.to_string()).collect();
        let stat = Stat::parse(&[&b"1 (a) (\xc3) S "[..], numbers.join(" ").as_bytes()].concat()).unwrap();
        assert_eq!((stat.name.as_str(), stat.state), ("a) (\u{fffd}", 'S'));
        assert_eq!((stat.parent, stat.group, stat.terminal, stat.is_exiting), (4, 5, 7, false));
        assert_eq!((stat.minor_faults, stat.major_faults), (10, 12));
        assert_eq!((stat.cpu_ticks, stat.children_cpu_ticks), ([14, 15], [16, 17]));
        assert_eq!((stat.start_ticks, stat.virtual_bytes, stat.arguments_address), (22, 23, Some(48)));

        assert_eq!(Stat::of("self").unwrap().parent, std::os::unix::process::parent_id());
        assert_eq!(Stat::of(0), None);
    }

    #[test]
    fn mountinfo_lines_are_parsed() {
        let line = r"36 35 98:0 /mnt1 /mnt\0402 rw,noatime shared:1 master:2 - ext4 /dev/root rw,errors=continue";
        let info = MountInfo::parse(line).unwrap();
        assert_eq!(info.target, Path::new("/mnt 2"));
        assert_eq!((info.device.as_str(), info.root.as_path()), ("98:0", Path::new("/mnt1")));
        assert_eq!(info.fs_type, "ext4");
        assert!(info.shared);
        assert_eq!(MountInfo::parse("nonsense"), None);
    }
}
