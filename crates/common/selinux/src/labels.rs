//! The labels of one pod or container, and how options change them. A label is `user:role:type:level`.

use serde::{Deserialize, Serialize};

use crate::{Error, Options, Result};

/// The positions of a label's parts.
const USER: usize = 0;
const ROLE: usize = 1;
const TYPE: usize = 2;
const LEVEL: usize = 3;
/// The level without categories, whose files all containers may use.
const SHARED_LEVEL: &str = "s0";

/// The labels of a pod or container. They are stored, so this type may only gain fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Labels {
    /// Of its processes. With `None` they keep the runtime's label.
    pub process: Option<String>,
    /// Of its root file system and volumes.
    pub file: String,
    /// Of image layers, which all containers read.
    pub image: String,
    /// Of privileged processes, if the policy has one.
    pub privileged: Option<String>,
}

impl Labels {
    /// Applies the parts that `options` sets. The role and the type belong to the process alone.
    ///
    /// Fails for characters that could end a label, since it becomes a part of mount options.
    pub fn with(&self, options: &Options) -> Result<Self> {
        let parts = [
            ("user", USER, &options.user),
            ("role", ROLE, &options.role),
            ("type", TYPE, &options.kind),
            ("level", LEVEL, &options.level),
        ];
        let mut labels = self.clone();
        for (name, position, value) in parts.into_iter().filter(|(_, _, value)| !value.is_empty()) {
            check_part(name, position, value)?;
            labels.process = labels.process.map(|label| replace(&label, position, value));
            if position == USER || position == LEVEL {
                labels.file = replace(&labels.file, position, value);
            }
        }
        Ok(labels)
    }

    /// Replaces the type of the files.
    pub fn with_file_type(self, kind: &str) -> Result<Self> {
        check_part("file type", TYPE, kind)?;
        Ok(Self { file: replace(&self.file, TYPE, kind), ..self })
    }

    /// Lifts the confinement of the processes. The files keep their label, so that other containers cannot read them.
    #[must_use]
    pub fn unconfined(self) -> Self {
        Self { process: self.privileged.clone(), ..self }
    }

    /// Returns the level of the files, such as `s0:c1,c2`.
    #[must_use]
    pub fn level(&self) -> &str {
        self.file.splitn(LEVEL + 1, ':').nth(LEVEL).unwrap_or_default()
    }

    /// Returns the label of files that all containers may read and write.
    #[must_use]
    pub fn shared_file(&self) -> String {
        replace(&self.file, LEVEL, SHARED_LEVEL)
    }

    /// Reads a file such as `lxc_contexts`. Returns `None` unless it has labels with levels for processes and files.
    pub(crate) fn parse(contexts: &str) -> Option<Self> {
        let entries = || contexts.lines().filter_map(|line| line.split_once('='));
        let find = |key: &str| {
            let (_, value) = entries().rfind(|(name, _)| name.trim() == key)?;
            let label = value.trim().trim_matches('"');
            (label.split(':').count() > LEVEL).then(|| label.to_owned())
        };

        let process = find("process")?;
        let file = find("file")?;
        Some(Self {
            image: find("ro_file").unwrap_or_else(|| replace(&file, TYPE, "container_ro_file_t")),
            privileged: Some(replace(&process, TYPE, "spc_t")),
            process: Some(process),
            file,
        })
    }
}

/// Returns the option of mount(2) and mount(8) that gives a whole file system one label.
#[must_use]
pub fn mount_option(label: &str) -> String {
    // A level has commas.
    format!("context=\"{label}\"")
}

fn check_part(name: &'static str, position: usize, value: &str) -> Result<()> {
    let punctuation = if position == LEVEL { "-.:," } else { "-._" };
    let is_valid = !value.is_empty() && value.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c));
    if is_valid { Ok(()) } else { Err(Error::InvalidOption(name, value.to_owned())) }
}

fn replace(label: &str, position: usize, value: &str) -> String {
    let parts = label.splitn(LEVEL + 1, ':').enumerate();
    parts.map(|(index, part)| if index == position { value } else { part }).collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXTS: &str = "# process = \"a:b:c:d\"\nprocess = \"u:r:container_t:s0\"\nfile=\"u:o:file_t:s0\"\n";

    fn policy() -> Labels {
        Labels::parse(CONTEXTS).expect("labels")
    }

    fn options([user, role, kind, level]: [&str; 4]) -> Options {
        Options { user: user.into(), role: role.into(), kind: kind.into(), level: level.into() }
    }

    #[test]
    fn reads_the_contexts_of_a_policy() {
        assert_eq!(policy().process.as_deref(), Some("u:r:container_t:s0"));
        assert_eq!(policy().image, "u:o:container_ro_file_t:s0");
        assert_eq!(
            Labels::parse(&format!("{CONTEXTS}ro_file = \"u:o:ro_t:s0\"")).expect("labels").image,
            "u:o:ro_t:s0"
        );
        // A policy without levels cannot tell two pods apart.
        assert_eq!(Labels::parse(&CONTEXTS.replace(":s0", "")), None);
    }

    #[test]
    fn files_take_only_the_user_and_the_level() {
        let labels = policy().with(&options(["x", "y", "z_t", "s0:c1,c2"])).expect("labels");
        assert_eq!(labels.process.as_deref(), Some("x:y:z_t:s0:c1,c2"));
        assert_eq!([&labels.file, &labels.shared_file()], ["x:o:file_t:s0:c1,c2", "x:o:file_t:s0"]);
        assert_eq!((labels.level(), &labels.image), ("s0:c1,c2", &policy().image));
        assert_eq!(labels.with(&Options::default()).expect("labels"), labels);
    }

    #[test]
    fn the_files_of_an_unconfined_container_keep_their_level() {
        let labels = policy().with(&options(["", "", "", "s0:c1,c2"])).expect("labels").unconfined();
        assert_eq!((labels.process.as_deref(), labels.level()), (Some("u:r:spc_t:s0"), "s0:c1,c2"));
    }

    #[test]
    fn an_option_cannot_reach_beyond_its_part() {
        for parts in
            [["u:r:spc_t", "", "", ""], ["", "", "a,b", ""], ["", "", "", "s0\",upperdir=/"], ["", "r\n", "", ""]]
        {
            assert!(matches!(policy().with(&options(parts)), Err(Error::InvalidOption(..))), "{parts:?}");
        }
        assert!(policy().with_file_type("a\"").is_err());
    }
}
