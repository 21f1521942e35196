//! Groups the instructions of a Dockerfile into stages.

use std::collections::BTreeSet;

use crate::Result;
use crate::error::invalid;
use crate::expand::{Variables, expand, split_words, unquote};
use crate::parse::{Instruction, decode, parse};

/// Stages that depend on each other are built recursively.
const STAGES_MAX: usize = 200;

/// A parsed Dockerfile.
#[derive(Debug)]
pub struct Dockerfile {
    /// Names the file in errors.
    pub(crate) name: String,
    /// The `ARG` instructions before the first stage.
    pub(crate) global_args: Vec<Instruction>,
    pub(crate) stages: Vec<Stage>,
}

#[derive(Debug)]
pub(crate) struct Stage {
    pub from: Instruction,
    /// An image or an earlier stage, before variables are expanded.
    pub base: String,
    /// In lower case.
    pub name: Option<String>,
    pub instructions: Vec<Instruction>,
}

impl Dockerfile {
    /// Parses the content of the file `name`. Fails on unknown instructions and flags, in any stage.
    pub fn parse(name: &str, content: &[u8]) -> Result<Self> {
        let mut dockerfile = Self { name: name.to_owned(), global_args: Vec::new(), stages: Vec::new() };
        for instruction in parse(name, &decode(content))? {
            let line = instruction.line;
            dockerfile.push(instruction).map_err(|error| error.at(name, line))?;
        }
        if dockerfile.stages.is_empty() {
            return Err(match (content.is_empty(), dockerfile.global_args.is_empty()) {
                (true, _) => invalid!("{name} cannot be empty"),
                (_, true) => invalid!("{name} is a file with no instructions"),
                _ => invalid!("{name} has no FROM instruction"),
            });
        }
        Ok(dockerfile)
    }

    fn push(&mut self, instruction: Instruction) -> Result<()> {
        match (instruction.keyword, self.stages.last_mut()) {
            ("FROM", _) => return self.start_stage(instruction),
            (_, Some(stage)) => stage.instructions.push(instruction),
            ("ARG", None) => self.global_args.push(instruction),
            (keyword, None) => return Err(invalid!("{keyword} must follow a FROM instruction")),
        }
        Ok(())
    }

    fn start_stage(&mut self, from: Instruction) -> Result<()> {
        let (base, name) = match split_words(&from.arguments, from.escape).as_slice() {
            [base] => ((*base).to_owned(), None),
            [base, word, name] if word.eq_ignore_ascii_case("as") => ((*base).to_owned(), Some(name.to_lowercase())),
            _ => return Err(invalid!("FROM takes IMAGE or IMAGE AS NAME")),
        };
        if let Some(name) = &name {
            let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            if !name.starts_with(|first: char| first.is_ascii_alphabetic()) || !name.bytes().all(is_valid) {
                return Err(invalid!(
                    "invalid stage name {name:?}: it must begin with a letter and contain no symbols"
                ));
            }
        }
        if self.stages.len() >= STAGES_MAX {
            return Err(invalid!("more than {STAGES_MAX} stages"));
        }
        self.stages.push(Stage { from, base, name, instructions: Vec::new() });
        Ok(())
    }

    /// Returns the index of the last stage with this name among the first `count`.
    pub(crate) fn find_stage(&self, name: &str, count: usize) -> Option<usize> {
        let is_named = |stage: &Stage| stage.name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name));
        self.stages[..count].iter().rposition(is_named)
    }

    /// Returns the stage that `--from` names in the stage `current`, or `None` for an image.
    pub(crate) fn find_source(&self, name: &str, current: usize) -> Result<Option<usize>> {
        let by_name = || self.find_stage(name, current).or(self.find_stage(name, self.stages.len()));
        match name.parse().ok().or_else(by_name) {
            Some(index) if index >= current => Err(invalid!("the stage {name} must be defined before this one")),
            found => Ok(found),
        }
    }

    /// Returns the other stages that `target` needs, as far as that is known before any is built. A stage for whose
    /// name `is_replaced` needs nothing.
    pub(crate) fn needed_by(
        &self,
        target: usize,
        global_args: &Variables,
        is_replaced: &dyn Fn(&str) -> bool,
    ) -> BTreeSet<usize> {
        let mut needed = BTreeSet::new();
        for (index, stage) in self.stages[..=target].iter().enumerate().rev() {
            if (index != target && !needed.contains(&index)) || stage.name.as_deref().is_some_and(is_replaced) {
                continue;
            }
            let base = expand(&stage.base, stage.from.escape, global_args).ok();
            needed.extend(base.and_then(|base| self.find_stage(&base, index)));
            for instruction in &stage.instructions {
                let unquoted = |name| instruction.flag_values(name).flat_map(|it| unquote(it, instruction.escape).ok());
                let mounts: Vec<_> = unquoted("mount").collect();
                let mounted = mounts.iter().flat_map(|it| it.split(',')).filter_map(|it| it.strip_prefix("from="));
                let names = unquoted("from").chain(mounted.map(str::to_owned));
                needed.extend(names.filter_map(|name| self.find_source(&name, index).ok().flatten()));
            }
        }
        needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Dockerfile> {
        Dockerfile::parse("f", text.as_bytes())
    }

    #[test]
    fn instructions_belong_to_the_stage_before_them() {
        let file = parsed("ARG A\nFROM $A As Build\nARG B\nRUN a\nFROM build\nCMD b").unwrap();
        let stages: Vec<_> = file.stages.iter().map(|stage| (stage.base.as_str(), stage.instructions.len())).collect();
        assert_eq!((file.global_args.len(), stages), (1, vec![("$A", 2), ("build", 1)]));
        assert_eq!(["BUILD", "other", ""].map(|name| file.find_stage(name, 2)), [Some(0), None, None]);
    }

    #[test]
    fn a_target_needs_its_base_and_its_sources() {
        let text = "FROM i AS a\nFROM i AS unused\nFROM i AS b\nFROM i AS c\nFROM b AS b\nCOPY --from=0 x y\n\
            FROM $BASE\nRUN --mount=target=/x,from=c true\nCOPY --from=image x y";
        let file = parsed(text).unwrap();
        let args = Variables::from([("BASE".into(), "b".into())]);
        assert_eq!(Vec::from_iter(file.needed_by(5, &args, &|_| false)), [0, 2, 3, 4]);
        assert_eq!(Vec::from_iter(file.needed_by(5, &args, &|name| name == "b")), [3, 4]);
        assert!(file.find_source("c", 2).is_err() && file.find_source("5", 5).is_err());
    }

    #[test]
    fn rejects_invalid_stages() {
        assert!(parsed(&"FROM a\n".repeat(STAGES_MAX)).is_ok());
        for (text, expected) in [
            ("ARG A", "f has no FROM instruction"),
            ("ENV A=1\nFROM a", "f:1: ENV must follow a FROM instruction"),
            ("FROM a b", "f:1: FROM takes IMAGE or IMAGE AS NAME"),
            // `--from=0` means the first stage.
            ("FROM a AS 0", "f:1: invalid stage name \"0\""),
            ("FROM a AS b/c", "f:1: invalid stage name \"b/c\""),
            (&"FROM a\n".repeat(STAGES_MAX + 1), "f:201: more than 200 stages"),
        ] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
