//! The `RuntimeDefault` profile, which behaves like containerd's. It allows what ordinary programs need and what the
//! container's capabilities permit. Other calls fail with `EPERM`.

use coracle_host::caps::Caps;

use super::numbers::Abi;
use super::{Action, Compare, Condition, Profile, Rule};

const EPERM: u16 = 1;
pub(super) const ENOSYS: u16 = 38;
/// `CLONE_NEW*` of mount, UTS, IPC, user, pid, network and cgroup namespaces. Source: linux/sched.h.
pub(super) const CLONE_NAMESPACES: u64 = 0x7e02_0000;
/// Address families that are always denied: the kernel crypto API and sockets to the hypervisor. Source: linux/socket.h
/// `AF_ALG`, `AF_VSOCK`.
pub(super) const FORBIDDEN_FAMILIES: [u64; 2] = [38, 40];
/// Source: linux/personality.h: `PER_LINUX`, `PER_LINUX32`, `UNAME26`, both, and the question what it is.
pub(super) const PERSONALITIES: [u64; 5] = [0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// Always allowed.
#[rustfmt::skip]
const ALWAYS: &[&str] = &[
    "accept", "accept4", "access", "adjtimex", "alarm", "arch_prctl", "bind", "brk", "cachestat", "capget", "capset",
    "chdir", "chmod", "chown", "clock_adjtime", "clock_getres", "clock_gettime", "clock_nanosleep", "close",
    "close_range", "connect", "copy_file_range", "creat", "dup", "dup2", "dup3", "epoll_create", "epoll_create1",
    "epoll_ctl", "epoll_ctl_old", "epoll_pwait", "epoll_pwait2", "epoll_wait", "epoll_wait_old", "eventfd", "eventfd2",
    "execve", "execveat", "exit", "exit_group", "faccessat", "faccessat2", "fadvise64", "fallocate", "fanotify_mark",
    "fchdir", "fchmod", "fchmodat", "fchmodat2", "fchown", "fchownat", "fcntl", "fdatasync", "fgetxattr", "flistxattr",
    "flock", "fork", "fremovexattr", "fsetxattr", "fstat", "fstatfs", "fsync", "ftruncate", "futex", "futex_requeue",
    "futex_wait", "futex_waitv", "futex_wake", "futimesat", "getcpu", "getcwd", "getdents", "getdents64", "getegid",
    "geteuid", "getgid", "getgroups", "getitimer", "getpeername", "getpgid", "getpgrp", "getpid", "getppid",
    "getpriority", "getrandom", "getresgid", "getresuid", "getrlimit", "get_robust_list", "getrusage", "getsid",
    "getsockname", "getsockopt", "get_thread_area", "gettid", "gettimeofday", "getuid", "getxattr", "getxattrat",
    "inotify_add_watch", "inotify_init", "inotify_init1", "inotify_rm_watch", "io_cancel", "ioctl", "io_destroy",
    "io_getevents", "io_pgetevents", "ioprio_get", "ioprio_set", "io_setup", "io_submit", "kill", "landlock_add_rule",
    "landlock_create_ruleset", "landlock_restrict_self", "lchown", "lgetxattr", "link", "linkat", "listen", "listmount",
    "listxattr", "listxattrat", "llistxattr", "lremovexattr", "lseek", "lsetxattr", "lsm_get_self_attr",
    "lsm_list_modules", "lsm_set_self_attr", "lstat", "madvise", "map_shadow_stack", "membarrier", "memfd_create",
    "memfd_secret", "mincore", "mkdir", "mkdirat", "mknod", "mknodat", "mlock", "mlock2", "mlockall", "mmap",
    "modify_ldt", "mprotect", "mq_getsetattr", "mq_notify", "mq_open", "mq_timedreceive", "mq_timedsend", "mq_unlink",
    "mremap", "mseal", "msgctl", "msgget", "msgrcv", "msgsnd", "msync", "munlock", "munlockall", "munmap",
    "name_to_handle_at", "nanosleep", "newfstatat", "open", "openat", "openat2", "pause", "pidfd_open",
    "pidfd_send_signal", "pipe", "pipe2", "pkey_alloc", "pkey_free", "pkey_mprotect", "poll", "ppoll", "prctl",
    "pread64", "preadv", "preadv2", "prlimit64", "process_mrelease", "process_vm_readv", "process_vm_writev",
    "pselect6", "ptrace", "pwrite64", "pwritev", "pwritev2", "read", "readahead", "readlink", "readlinkat", "readv",
    "recvfrom", "recvmmsg", "recvmsg", "remap_file_pages", "removexattr", "removexattrat", "rename", "renameat",
    "renameat2", "restart_syscall", "rmdir", "rseq", "rt_sigaction", "rt_sigpending", "rt_sigprocmask",
    "rt_sigqueueinfo", "rt_sigreturn", "rt_sigsuspend", "rt_sigtimedwait", "rt_tgsigqueueinfo", "sched_getaffinity",
    "sched_getattr", "sched_getparam", "sched_get_priority_max", "sched_get_priority_min", "sched_getscheduler",
    "sched_rr_get_interval", "sched_setaffinity", "sched_setattr", "sched_setparam", "sched_setscheduler",
    "sched_yield", "seccomp", "select", "semctl", "semget", "semop", "semtimedop", "sendfile", "sendmmsg", "sendmsg",
    "sendto", "setfsgid", "setfsuid", "setgid", "setgroups", "setitimer", "setpgid", "setpriority", "setregid",
    "setresgid", "setresuid", "setreuid", "setrlimit", "set_robust_list", "setsid", "setsockopt", "set_thread_area",
    "set_tid_address", "setuid", "setxattr", "setxattrat", "shmat", "shmctl", "shmdt", "shmget", "shutdown",
    "sigaltstack", "signalfd", "signalfd4", "socketpair", "splice", "stat", "statfs", "statmount", "statx", "symlink",
    "symlinkat", "sync", "sync_file_range", "syncfs", "sysinfo", "tee", "tgkill", "time", "timer_create",
    "timer_delete", "timer_getoverrun", "timer_gettime", "timer_settime", "timerfd_create", "timerfd_gettime",
    "timerfd_settime", "times", "tkill", "truncate", "umask", "uname", "unlink", "unlinkat", "uretprobe", "utime",
    "utimensat", "utimes", "vfork", "vmsplice", "wait4", "waitid", "write", "writev",
];

/// Always allowed; these exist only in 32-bit ABIs.
#[rustfmt::skip]
const ALWAYS_32: &[&str] = &[
    "_llseek", "_newselect", "chown32", "clock_adjtime64", "clock_getres_time64", "clock_gettime64",
    "clock_nanosleep_time64", "fadvise64_64", "fchown32", "fcntl64", "fstat64", "fstatat64", "fstatfs64", "ftruncate64",
    "futex_time64", "getegid32", "geteuid32", "getgid32", "getgroups32", "getresgid32", "getresuid32", "getuid32",
    "io_pgetevents_time64", "ipc", "lchown32", "lstat64", "mmap2", "mq_timedreceive_time64", "mq_timedsend_time64",
    "ppoll_time64", "pselect6_time64", "recvmmsg_time64", "rt_sigtimedwait_time64", "sched_rr_get_interval_time64",
    "semtimedop_time64", "sendfile64", "setfsgid32", "setfsuid32", "setgid32", "setgroups32", "setregid32",
    "setresgid32", "setresuid32", "setreuid32", "setuid32", "sigprocmask", "sigreturn", "socketcall", "stat64",
    "statfs64", "timer_gettime64", "timer_settime64", "timerfd_gettime64", "timerfd_settime64", "truncate64",
    "ugetrlimit", "utimensat_time64", "waitpid",
    // ARM only.
    "arm_fadvise64_64", "arm_sync_file_range", "breakpoint", "cacheflush", "recv", "send", "set_tls", "sync_file_range2",
];

/// Allowed with a capability.
#[rustfmt::skip]
const WITH_CAPABILITY: &[(&str, &[&str])] = &[
    ("DAC_READ_SEARCH", &["open_by_handle_at"]),
    ("SYS_ADMIN", &[
        "bpf", "clone", "clone3", "fanotify_init", "fsconfig", "fsmount", "fsopen", "fspick", "lookup_dcookie", "mount",
        "mount_setattr", "move_mount", "open_tree", "perf_event_open", "quotactl", "quotactl_fd", "setdomainname",
        "sethostname", "setns", "syslog", "umount", "umount2", "unshare",
    ]),
    ("SYS_BOOT", &["reboot"]),
    ("SYS_CHROOT", &["chroot"]),
    ("SYS_MODULE", &["delete_module", "init_module", "finit_module"]),
    ("SYS_PACCT", &["acct"]),
    ("SYS_PTRACE", &["kcmp", "pidfd_getfd", "process_madvise"]),
    ("SYS_RAWIO", &["iopl", "ioperm"]),
    ("SYS_TIME", &["settimeofday", "stime", "clock_settime", "clock_settime64"]),
    ("SYS_TTY_CONFIG", &["vhangup"]),
    ("SYS_NICE", &["get_mempolicy", "mbind", "set_mempolicy", "set_mempolicy_home_node"]),
    ("SYSLOG", &["syslog"]),
    ("BPF", &["bpf"]),
    ("PERFMON", &["perf_event_open"]),
];

/// Returns the calls that a container with `caps` may make with any arguments.
pub(super) fn allowed_names(caps: Caps) -> Vec<&'static str> {
    let granted =
        WITH_CAPABILITY.iter().filter(|(name, _)| Caps::from_name(name).is_some_and(|cap| caps.contains(cap)));
    ALWAYS.iter().chain(ALWAYS_32).chain(granted.flat_map(|(_, names)| names.iter())).copied().collect()
}

/// Returns the rules of one ABI for a container with `caps`.
pub(super) fn profile(caps: Caps, abi: Abi) -> Profile {
    let mut rules = Vec::new();
    let mut add = |name: &str, conditions: &[Condition], action| {
        if let Some(number) = abi.number(name) {
            rules.push(Rule { number, conditions: conditions.to_vec(), action });
        }
    };
    for name in allowed_names(caps) {
        add(name, &[], Action::Allow);
    }
    let has = |name: &str| Caps::from_name(name).is_some_and(|cap| caps.contains(cap));
    for value in PERSONALITIES {
        add("personality", &[Condition { argument: 0, compare: Compare::Equal(value) }], Action::Allow);
    }
    // The kernel reads only the low 32 bits of the family, so high bits could be used to evade the comparison.
    let mut family = vec![Compare::Masked(!u64::from(u32::MAX), 0)];
    family.extend(FORBIDDEN_FAMILIES.map(Compare::NotEqual));
    let family = family.into_iter().map(|compare| Condition { argument: 0, compare }).collect::<Vec<_>>();
    add("socket", &family, Action::Allow);
    if !has("SYS_ADMIN") {
        let compare = Compare::Masked(CLONE_NAMESPACES, 0);
        add("clone", &[Condition { argument: 0, compare }], Action::Allow);
        // A filter cannot inspect its flags, which are in memory. `ENOSYS` makes programs fall back to clone.
        add("clone3", &[], Action::Errno(ENOSYS));
    }
    Profile { abi, default: Action::Errno(EPERM), rules }
}

#[cfg(test)]
mod tests {
    use super::super::compile::compile;
    use super::*;

    #[test]
    fn every_name_is_known() {
        let names = ALWAYS.iter().chain(ALWAYS_32).chain(WITH_CAPABILITY.iter().flat_map(|(_, names)| names.iter()));
        let unknown = |name: &&&str| [Abi::X86_64, Abi::X86, Abi::Arm].iter().all(|abi| abi.number(name).is_none());
        let unknown = names.filter(unknown).collect::<Vec<_>>();
        assert_eq!(unknown, Vec::<&&str>::new());
        assert!(WITH_CAPABILITY.iter().all(|(cap, _)| Caps::from_name(cap).is_some()));
    }

    #[test]
    fn some_address_families_are_refused() {
        let socket = Abi::X86_64.number("socket").unwrap();
        let rules = profile(Caps::ALL, Abi::X86_64).rules.into_iter();
        let rules = rules.filter(|rule| rule.number == socket).collect::<Vec<_>>();
        let compared = rules[0].conditions.iter().map(|condition| condition.compare).collect::<Vec<_>>();
        let expected = [Compare::Masked(0xffff_ffff_0000_0000, 0), Compare::NotEqual(38), Compare::NotEqual(40)];
        assert_eq!((rules.len(), compared), (1, expected.to_vec()));
    }

    #[test]
    fn the_profile_fits_into_a_filter() {
        for caps in [Caps::default(), Caps::ALL] {
            let profiles = Abi::HOST.iter().map(|abi| profile(caps, *abi)).collect::<Vec<_>>();
            assert!(compile(&profiles).unwrap().len() < 2000);
        }
    }
}
