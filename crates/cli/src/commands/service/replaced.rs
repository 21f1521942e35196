//! What is lost when the service's files replace those of an earlier installation.

use std::collections::BTreeSet;

use anyhow::{Result, bail};

/// Fails if the `new` unit would run on another data directory than the `old` one.
pub fn check_same_data_dir(old: &str, new: &str) -> Result<()> {
    if let Some(dir) = data_dir(old)
        && Some(dir) != data_dir(new)
    {
        bail!(
            "the installed service runs the cluster in {dir}: pass --data-dir {dir} to keep it, or name another directory"
        );
    }
    Ok(())
}

/// Returns the flags of the `old` unit that the `new` one lacks. Their values may be secret, and are left out.
pub fn dropped_flags<'a>(old: &'a str, new: &str) -> Vec<&'a str> {
    let kept: BTreeSet<_> = flags(new).map(name).chain(["--foreground"]).collect();
    let names: BTreeSet<_> = flags(old).map(name).collect();
    names.into_iter().filter(|name| !kept.contains(name)).collect()
}

/// Returns whether the units are the same, apart from flags that `new` omits and whose value the cluster keeps.
pub fn has_same_effect(old: &str, new: &str, is_kept: impl Fn(&str) -> bool) -> bool {
    let mut idle = dropped_flags(old, new);
    idle.retain(|flag| is_kept(flag.trim_start_matches('-')));

    let is_idle = |line: &&str| idle.contains(&name(line.trim_start_matches([' ', '"'])));
    let [old, new] = [old, new].map(|unit| unit.lines().map(|line| line.trim_end_matches(" \\")));
    old.filter(|line| !is_idle(line)).eq(new)
}

/// Returns the variables of the `old` environment file that the `new` one lacks.
pub fn dropped_variables<'a>(old: &'a str, new: &str) -> Vec<&'a str> {
    let kept: BTreeSet<_> = new.lines().map(name).collect();
    let assignments = old.lines().filter(|line| line.contains('=') && !line.starts_with('#'));
    assignments.map(name).filter(|name| !kept.contains(name)).collect()
}

/// A unit that an administrator has written or edited may name the directory only in its command line.
fn data_dir(unit: &str) -> Option<&str> {
    let mut words = words(unit).skip_while(|word| name(word) != "--data-dir");
    let given = words.next().and_then(|flag| flag.strip_prefix("--data-dir=").or_else(|| words.next()));
    let dir = given.or_else(|| unit.lines().find_map(|line| line.strip_prefix("RequiresMountsFor=")))?;
    Some(dir.trim_end_matches('/'))
}

fn flags(unit: &str) -> impl Iterator<Item = &str> {
    words(unit).map(|word| word.trim_matches('"')).filter(|word| word.starts_with("--"))
}

/// Returns the words of `ExecStart`, whose lines continue after a backslash.
fn words(unit: &str) -> impl Iterator<Item = &str> {
    let mut continues = true;
    let lines = unit.lines().skip_while(|line| !line.starts_with("ExecStart="));
    lines
        .take_while(move |line| std::mem::replace(&mut continues, line.ends_with('\\')))
        .flat_map(str::split_whitespace)
}

fn name(assignment: &str) -> &str {
    assignment.split_once('=').map_or(assignment, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn unit(flags: &[&str], data_dir: &str) -> String {
        let flags: Vec<_> = flags.iter().map(ToString::to_string).collect();
        super::super::unit::unit(Path::new("/usr/bin/coracle"), "up", &flags, Path::new(data_dir)).expect("a unit")
    }

    #[test]
    fn names_what_goes_without_its_value() {
        let old = unit(&["--max-pods=5", "--node-labels=a=b c", "--demo", "--log=info"], "/d");
        assert_eq!(dropped_flags(&old, &unit(&["--log=warn"], "/d")), ["--demo", "--max-pods", "--node-labels"]);
        assert_eq!(dropped_variables("HTTPS_PROXY=\"u:p@h\"\nNO_PROXY=\"a\"\n", "NO_PROXY=\"b\"\n"), ["HTTPS_PROXY"]);
    }

    #[test]
    fn only_the_omission_of_a_kept_flag_has_no_effect() {
        let old = unit(&["--max-pods=5", "--etcd-binary=/a b"], "/d");
        for (flags, is_same) in [
            (&["--max-pods=5", "--etcd-binary=/a b"][..], true),
            (&["--max-pods=5"], true),
            (&["--max-pods=5", "--etcd-binary=/c"], false),
            (&["--max-pods=6"], false),
            (&[], false),
        ] {
            assert_eq!(has_same_effect(&old, &unit(flags, "/d"), |key| key == "etcd-binary"), is_same, "{flags:?}");
        }
    }

    #[test]
    fn refuses_another_data_directory() {
        let new = unit(&[], "/var/lib/coracle");
        for (old, is_same) in [
            (new.clone(), true),
            (unit(&["--data-dir=/var/lib/coracle/"], "/var/lib/coracle"), true),
            (unit(&["--data-dir=/srv/a"], "/srv/a"), false),
            (unit(&["--data-dir=/srv/a b"], "/srv/a b"), false),
            (unit(&["--config=/etc/other.yaml"], "/srv/a"), false),
            ("[Service]\nExecStart=/usr/bin/coracle up --data-dir /srv/a\n".to_owned(), false),
        ] {
            assert_eq!(check_same_data_dir(&old, &new).is_ok(), is_same, "{old}");
        }
    }
}
