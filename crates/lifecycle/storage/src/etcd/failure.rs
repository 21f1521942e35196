//! Why etcd has exited, and what to do about it.

/// What to do about a member that the cluster has removed.
pub const REMOVED: &str = "this machine's etcd member was removed from the cluster: to make it a control plane again, with its pods \
    and volumes, stop Coracle, run `coracle recover --rejoin` and start it; to retire it, run `coracle service uninstall` and `coracle reset`";

/// A known cause of an exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    Removed,
    DiskFull,
    DiskFailed,
    Inconsistent,
    Damaged,
    StaleMembership,
    TooOld,
    NeverVoted,
    Address,
    Certificates,
    Flags,
    Killed,
    Unknown,
}

/// Texts of etcd 3.5 to 3.7. Causes come before their consequences.
const SIGNS: &[(Failure, &[&str])] = &[
    (Failure::Removed, &["permanently removed from the cluster", "data-dir used by this member must be removed"]),
    (Failure::DiskFull, &["no space left on device", "disk quota exceeded"]),
    (Failure::DiskFailed, &["input/output error", "read-only file system", "permission denied"]),
    (Failure::Inconsistent, &["found data inconsistency"]),
    (Failure::StaleMembership, &["too many learner"]),
    (Failure::TooOld, &["invalid downgrade", "incompatible with current running cluster", "newer than supported"]),
    (Failure::NeverVoted, &["removed all voters"]),
    (Failure::Address, &["address already in use", "cannot assign requested address"]),
    (Failure::Flags, &["flag provided but not defined", "unrecognized feature gate"]),
    (
        Failure::Damaged,
        &[
            "crc mismatch",
            "wal: ",
            "walpb: ",
            "snap: ",
            "failed to read WAL",
            "failed to open WAL",
            "failed to open database",
            "failed to recover v3 backend",
            "failed to find database snapshot file",
            "invalid database",
            "freepages",
            "go.etcd.io/bbolt",
            "is out of range",
            "unexpected EOF",
            "proto: ",
        ],
    ),
    (Failure::Certificates, &["x509: ", "tls: ", ".crt: ", ".key: "]),
];

impl Failure {
    /// `log` is what the process has written. `is_killed` is whether SIGKILL ended it.
    pub fn of(log: &str, is_killed: bool) -> Self {
        if is_killed {
            return Self::Killed;
        }
        // Warnings are mostly about other members and clients.
        let is_final = |line: &&str| {
            let is_warning = line.starts_with(r#"{"level":"warn""#) || line.starts_with(r#"{"level":"error""#);
            !is_warning || line.contains(r#""msg":"server error""#) || line.contains("checkInitialHashKV")
        };
        let lines: Vec<&str> = log.lines().filter(is_final).collect();
        let is_logged = |text: &&str| lines.iter().any(|line| line.contains(text));
        SIGNS.iter().find(|(_, texts)| texts.iter().any(is_logged)).map_or(Self::Unknown, |(failure, _)| *failure)
    }

    /// Returns the cause and the remedy. `dir` holds etcd's data and log; `has_others` is whether there are other members.
    pub fn explain(self, dir: &str, has_others: bool) -> String {
        let replace = match has_others {
            true => {
                "stop Coracle, run `coracle recover --rejoin` and start it, which copies the data from the other members"
            }
            false => "stop Coracle, move that directory away and run `coracle restore BACKUP`",
        };
        match self {
            Self::Removed => REMOVED.to_owned(),
            Self::DiskFull => format!("etcd has no space left in {dir}: free some on that disk"),
            Self::DiskFailed => format!(
                "etcd cannot read or write its files in {dir}: check the disk (`dmesg`), its mount and the files' owner"
            ),
            Self::Inconsistent => {
                format!("etcd's data in {dir}/data differs from that of another member: if the others work, {replace}")
            }
            Self::Damaged => format!("etcd's data in {dir}/data is damaged: {replace}"),
            Self::StaleMembership => {
                "this etcd cannot take over from a release before 3.5.26: first run etcd 3.5.26 or a \
                later 3.5 release on every control plane, one at a time (--etcd-binary)"
                    .to_owned()
            }
            Self::TooOld => {
                "this etcd's minor version does not fit the cluster's: install the one that the members last \
                ran (see `coracle status`), or name it with --etcd-binary"
                    .to_owned()
            }
            Self::NeverVoted => {
                "this machine never finished joining etcd: run `coracle recover` on another control plane".to_owned()
            }
            Self::Address => {
                "etcd cannot listen on ports 2379 and 2380 of this machine's address: stop the program that \
                does, such as etcd.service, or restore the address"
                    .to_owned()
            }
            Self::Certificates => {
                "etcd cannot use its certificates: check the clock, and run `coracle certs renew`".to_owned()
            }
            Self::Flags => {
                "this release of etcd does not take the flags that Coracle gives it: install etcd 3.5 or 3.6, \
                or name it with --etcd-binary"
                    .to_owned()
            }
            Self::Killed => "etcd was killed: if that was not you, look for a lack of memory in `dmesg`".to_owned(),
            Self::Unknown => format!(
                "etcd exited for a reason that Coracle does not know, which {dir}/etcd.log may have: if it keeps failing \
                 on the data in {dir}/data, {replace}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_cause_and_ignores_warnings_about_others() {
        let noise = r#"{"level":"warn","msg":"rejected connection","error":"tls: bad certificate; unexpected EOF"}"#;
        let line = |level, message, error| format!(r#"{{"level":"{level}","msg":"{message}","error":"{error}"}}"#);
        let fatal = |error| line("fatal", "discovery failed", error);
        for (log, expected) in [
            (
                line("warn", "server error", "the member has been permanently removed from the cluster"),
                Failure::Removed,
            ),
            (line("fatal", "failed to open WAL", "write 0.tmp: no space left on device"), Failure::DiskFull),
            (fatal("5a1 found data inconsistency with peers"), Failure::Inconsistent),
            (fatal("membership: too many learner members in cluster"), Failure::StaleMembership),
            (fatal("walpb: crc mismatch"), Failure::Damaged),
            (fatal("listen tcp 192.0.2.1:2380: bind: address already in use"), Failure::Address),
            (fatal("tls: failed to find any PEM data in key input"), Failure::Certificates),
            ("panic: freepages: failed to get all reachable pages".to_owned(), Failure::Damaged),
            ("flag provided but not defined: -snapshot-count".to_owned(), Failure::Flags),
            (String::new(), Failure::Unknown),
        ] {
            assert_eq!(Failure::of(&format!("{noise}\n{log}\n{noise}"), false), expected, "{log}");
        }
        assert_eq!(Failure::of(noise, true), Failure::Killed);
    }

    #[test]
    fn no_remedy_for_bad_data_resets_the_machine() {
        for failure in [Failure::Inconsistent, Failure::Damaged, Failure::Unknown] {
            assert!(failure.explain("/d", true).contains("coracle recover --rejoin"));
            assert!(failure.explain("/d", false).contains("coracle restore"));
        }
    }
}
