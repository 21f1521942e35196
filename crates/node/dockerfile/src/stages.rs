//! Groups the instructions of a Dockerfile into stages.

use crate::Result;
use crate::error::invalid;
use crate::expand::split_words;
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
            return Err(invalid!("{name} has no FROM instruction"));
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
            } else if self.find_stage(name).is_some() {
                return Err(invalid!("duplicate stage name {name:?}"));
            }
        }
        if self.stages.len() >= STAGES_MAX {
            return Err(invalid!("more than {STAGES_MAX} stages"));
        }
        self.stages.push(Stage { from, base, name, instructions: Vec::new() });
        Ok(())
    }

    /// Returns the index of the stage with this name.
    pub(crate) fn find_stage(&self, name: &str) -> Option<usize> {
        self.stages.iter().position(|stage| stage.name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name)))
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
        assert_eq!(["BUILD", "other", ""].map(|name| file.find_stage(name)), [Some(0), None, None]);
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
            ("FROM a AS x\nFROM b AS X", "f:2: duplicate stage name \"x\""),
            (&"FROM a\n".repeat(STAGES_MAX + 1), "f:201: more than 200 stages"),
        ] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
