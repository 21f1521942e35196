//! Reads and edits the `filter` table of legacy iptables, which nftables cannot see, through its programs.

use std::path::PathBuf;

use super::openings;
use super::plan::{self, Action, Chains, Edit, Hook, Rule, Side};
use crate::{Admitted, HostAccess, Opening, Result, program};

/// Waits for the xtables lock.
const WAIT: &str = "-w";

#[derive(Clone, Copy)]
pub(super) struct Family {
    program: &'static str,
    /// Lists the loaded tables, below `/proc/net`.
    proc_file: &'static str,
}

const FAMILIES: [Family; 2] = [
    Family { program: "iptables", proc_file: "ip_tables_names" },
    Family { program: "ip6tables", proc_file: "ip6_tables_names" },
];

/// The families that have a `filter` table. Running the program for any other would create one.
pub(super) fn loaded_families() -> Vec<Family> {
    let is_loaded = |family: &Family| {
        let names = std::fs::read_to_string(format!("/proc/thread-self/net/{}", family.proc_file));
        names.is_ok_and(|names| names.lines().any(|name| name == "filter"))
    };
    FAMILIES.into_iter().filter(is_loaded).collect()
}

impl Family {
    pub(super) fn of(family: coracle_nft::Family) -> Self {
        FAMILIES[usize::from(family == coracle_nft::Family::Ip6)]
    }

    pub(super) fn describe(self) -> String {
        format!("the filter table of {}-legacy", self.program)
    }

    /// Where there is no nftables variant, the legacy program has the plain name.
    async fn find_program(self) -> Result<PathBuf> {
        let legacy = program::find(&format!("{}-legacy", self.program));
        if legacy.is_err()
            && let Ok(plain) = program::find(self.program)
            && !String::from_utf8_lossy(&program::run(&plain, &["--version"]).await?.stdout).contains("nf_tables")
        {
            return Ok(plain);
        }
        legacy
    }

    pub(super) fn ip_family(self) -> coracle_nft::Family {
        if self.program == "iptables" { coracle_nft::Family::Ip } else { coracle_nft::Family::Ip6 }
    }

    pub(super) async fn listing(self) -> Result<String> {
        let output = program::run(&self.find_program().await?, &[WAIT, "-S"]).await?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    pub(super) async fn chains(self, interface: Option<&str>) -> Result<Chains> {
        Ok(parse(&self.listing().await?, interface))
    }

    pub(super) async fn admit(self, interface: &str, access: HostAccess, admitted: &mut Admitted) -> Result<usize> {
        let chains = self.chains(Some(interface)).await?;
        admitted.guards_host |= plan::guards_host(&chains);
        self.apply(interface, &plan::admit(&chains, interface, access)).await
    }

    pub(super) async fn withdraw(self, interface: &str) -> Result<usize> {
        // Without the program no rule was added.
        if self.find_program().await.is_err() {
            return Ok(0);
        }
        self.apply(interface, &plan::withdraw(&self.chains(Some(interface)).await?, interface)).await
    }

    pub(super) async fn set_openings(self, owner: &str, desired: &[Opening]) -> Result<usize> {
        // Without the program no rule was added.
        if desired.is_empty() && self.find_program().await.is_err() {
            return Ok(0);
        }
        let chains = self.chains(None).await?;
        let edits = openings::plan(&chains, Some(self.ip_family()), owner, desired);
        for edit in &edits {
            let matches = edit.rule.iptables_matches();
            let comment = edit.rule.comment(owner);
            let add = if edit.is_last { "-A" } else { "-I" };
            let mut rule = vec![WAIT, if edit.delete.is_some() { "-D" } else { add }, edit.chain];
            rule.extend(matches.split(' ').chain(["-m", "comment", "--comment", &comment, "-j", "ACCEPT"]));
            program::run(&self.find_program().await?, &rule).await?;
        }
        Ok(edits.len())
    }

    pub(super) async fn run(self, arguments: &[impl AsRef<str>]) -> Result<()> {
        let arguments: Vec<&str> = [WAIT].into_iter().chain(arguments.iter().map(AsRef::as_ref)).collect();
        program::run(&self.find_program().await?, &arguments).await.map(drop)
    }

    /// Deletes the rules of a chain by their comments.
    pub(super) async fn delete_rules(self, chain: &str, is_obsolete: impl Fn(&str) -> bool) -> Result<()> {
        for mut words in self.listing().await?.lines().map(split) {
            let has_comment = words.windows(2).any(|pair| pair[0] == "--comment" && is_obsolete(&pair[1]));
            if has_comment && words[..2] == ["-A", chain] {
                "-D".clone_into(&mut words[0]);
                self.run(&words).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn apply(self, interface: &str, edits: &[Edit<'_>]) -> Result<usize> {
        for edit in edits {
            let (command, chain, side) = match *edit {
                Edit::Insert { chain, side } => ("-I", chain, side),
                Edit::Append { chain, side } => ("-A", chain, side),
                Edit::Delete { chain, side, .. } => ("-D", chain, side),
            };
            let direction = if side.is_out() { "-o" } else { "-i" };
            let comment = side.comment(interface);
            let mark = if side == Side::InIfMarked { openings::iptables_mark() } else { String::new() };
            let mut rule = vec![WAIT, command, chain, direction, interface];
            rule.extend(mark.split_whitespace());
            rule.extend(["-m", "comment", "--comment", &comment, "-j", side.jump().unwrap_or("ACCEPT")]);
            program::run(&self.find_program().await?, &rule).await?;
        }
        Ok(edits.len())
    }
}

/// Parses the output of `iptables -S`.
fn parse(listing: &str, interface: Option<&str>) -> Chains {
    let mut chains = Chains::new();
    for line in listing.lines() {
        let words = split(line);
        match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
            ["-P", name, policy] => {
                let chain = chains.entry((*name).to_owned()).or_default();
                chain.policy_drop = *policy == "DROP";
                chain.hook = Some(match *name {
                    "INPUT" => Hook::Input,
                    "FORWARD" => Hook::Forward,
                    _ => Hook::Output,
                });
            }
            ["-N", name] => _ = chains.entry((*name).to_owned()).or_default(),
            ["-A", name, rest @ ..] => chains.entry((*name).to_owned()).or_default().rules.push(rule(rest, interface)),
            _ => {}
        }
    }
    chains
}

fn rule(mut words: &[&str], interface: Option<&str>) -> Rule {
    let mut rule = Rule::default();
    let mut catch_all = true;
    loop {
        let negated = words.first() == Some(&"!");
        let [option, value, rest @ ..] = &words[usize::from(negated)..] else { return rule };
        words = rest;
        match *option {
            "-j" | "-g" if catch_all => {
                let drops = matches!(*value, "DROP" | "REJECT");
                return Rule { action: if drops { Action::Drop } else { Action::Jump((*value).to_owned()) }, ..rule };
            }
            "--comment" => rule.comment = Some((*value).to_owned()),
            "-m" => catch_all &= matches!(*value, "comment" | "conntrack" | "state"),
            "-i" | "-o" => catch_all &= negated && Some(*value) != interface,
            "-p" => catch_all &= negated || matches!(*value, "tcp" | "udp"),
            "--ctstate" | "--state" => catch_all &= value.split(',').any(|state| state == "NEW") != negated,
            _ => catch_all = false,
        }
    }
}

/// Splits a line at spaces outside double quotes.
pub(super) fn split(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quoted = false;
    let mut characters = line.trim().chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' if quoted => word.extend(characters.next()),
            '"' => quoted = !quoted,
            ' ' if !quoted => words.push(std::mem::take(&mut word)),
            other => word.push(other),
        }
    }
    words.push(word);
    words
}
