//! Parses templates.

use coracle_json::Value;

use super::{Base, BlockKind, Jump, Node, Operand, Pipeline, functions};
use crate::{Error, Result};

/// Maximum nesting of blocks and parentheses.
const DEPTH_MAX: usize = 64;

pub(super) fn parse(source: &str) -> Result<Vec<Node>> {
    match (Parser { rest: source }).nodes(0)? {
        (nodes, Terminator::Eof) => Ok(nodes),
        _ => Err(syntax("unexpected {{end}} or {{else}}")),
    }
}

fn syntax(message: impl Into<String>) -> Error {
    Error::Syntax(message.into())
}

/// What ended a list of nodes. The rest of its action is not consumed yet.
enum Terminator {
    Eof,
    Else,
    End,
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn nodes(&mut self, depth: usize) -> Result<(Vec<Node>, Terminator)> {
        let mut nodes = Vec::new();
        while let Some((text, action)) = self.rest.split_once("{{") {
            let trimmed = action.strip_prefix('-').filter(|rest| rest.starts_with(char::is_whitespace));
            nodes.push(Node::Text(if trimmed.is_some() { text.trim_end() } else { text }.to_owned()));
            self.rest = trimmed.unwrap_or(action);
            if self.eat("/*") {
                self.rest = self.rest.split_once("*/").ok_or_else(|| syntax("unclosed comment"))?.1;
                self.close()?;
            } else if self.keyword("else") {
                return Ok((nodes, Terminator::Else));
            } else if self.keyword("end") {
                return Ok((nodes, Terminator::End));
            } else if let Some(node) = self.statement(depth)? {
                nodes.push(node);
                self.close()?;
            } else if let Some(kind) = self.block_kind() {
                nodes.push(self.block(kind, depth + 1)?);
            } else {
                nodes.push(Node::Action(self.pipeline(depth)?));
                self.close()?;
            }
        }
        nodes.push(Node::Text(std::mem::take(&mut self.rest).to_owned()));
        Ok((nodes, Terminator::Eof))
    }

    /// Consumes `break`, `continue`, `template` or `define`, up to its last closing braces.
    fn statement(&mut self, depth: usize) -> Result<Option<Node>> {
        let name = |parser: &mut Self| if parser.eat("\"") { parser.quoted() } else { Err(parser.unexpected()) };
        Ok(Some(if depth > 0 && self.keyword("break") {
            Node::Jump(Jump::Break)
        } else if depth > 0 && self.keyword("continue") {
            Node::Jump(Jump::Continue)
        } else if self.keyword("template") {
            let name = name(self)?;
            let is_bare = self.rest.trim_start().trim_start_matches('-').starts_with("}}");
            Node::Call(name, if is_bare { Pipeline::default() } else { self.pipeline(depth)? })
        } else if depth == 0 && self.keyword("define") {
            let name = name(self)?;
            self.close()?;
            let (body, Terminator::End) = self.nodes(1)? else { return Err(syntax("missing {{end}}")) };
            Node::Define(name, body)
        } else {
            return Ok(None);
        }))
    }

    fn block_kind(&mut self) -> Option<BlockKind> {
        let kinds = [("if", BlockKind::If), ("with", BlockKind::With), ("range", BlockKind::Range)];
        kinds.into_iter().find(|(keyword, _)| self.keyword(keyword)).map(|(_, kind)| kind)
    }

    fn block(&mut self, kind: BlockKind, depth: usize) -> Result<Node> {
        let pipeline = self.pipeline(depth)?;
        self.close()?;
        let (body, mut terminator) = self.nodes(depth)?;
        let mut otherwise = Vec::new();
        if matches!(terminator, Terminator::Else) {
            if let Some(chained) = self.block_kind() {
                return Ok(Node::Block { kind, pipeline, body, otherwise: vec![self.block(chained, depth + 1)?] });
            }
            self.close()?;
            (otherwise, terminator) = self.nodes(depth)?;
        }
        if !matches!(terminator, Terminator::End) {
            return Err(syntax("missing {{end}}"));
        }
        self.close()?;
        Ok(Node::Block { kind, pipeline, body, otherwise })
    }

    fn close(&mut self) -> Result<()> {
        if self.eat("-}}") {
            self.rest = self.rest.trim_start();
        } else if !self.eat("}}") {
            return Err(self.unexpected());
        }
        Ok(())
    }

    fn pipeline(&mut self, depth: usize) -> Result<Pipeline> {
        if depth > DEPTH_MAX {
            return Err(syntax(format!("nested more than {DEPTH_MAX} levels deep")));
        }
        let mut pipeline = self.declaration().unwrap_or_default();
        loop {
            let mut command = vec![self.operand(depth)?];
            while !["|", ")", "}}", "-}}"].iter().any(|end| self.rest.trim_start().starts_with(end)) {
                command.push(self.operand(depth)?);
            }
            pipeline.commands.push(command);
            if !self.eat("|") {
                return Ok(pipeline);
            }
        }
    }

    /// Consumes `$a :=`, `$a, $b :=` or `$a =`, if present.
    fn declaration(&mut self) -> Option<Pipeline> {
        let mut ahead = Parser { rest: self.rest };
        let mut variables = Vec::new();
        while variables.is_empty() || (variables.len() == 1 && ahead.eat(",")) {
            variables.push(ahead.eat("$").then(|| format!("${}", ahead.identifier()))?);
        }
        let is_assignment = ahead.eat("=");
        (is_assignment || ahead.eat(":=")).then(|| {
            self.rest = ahead.rest;
            Pipeline { variables, is_assignment, commands: Vec::new() }
        })
    }

    fn operand(&mut self, depth: usize) -> Result<Operand> {
        let base = if self.eat("(") {
            let pipeline = self.pipeline(depth + 1)?;
            self.eat(")").then_some(Base::Pipeline(pipeline)).ok_or_else(|| syntax("unclosed left parenthesis"))?
        } else if self.eat("$") {
            Base::Variable(format!("${}", self.identifier()))
        } else if self.rest.starts_with('.') {
            Base::Dot
        } else {
            return self.literal_or_function();
        };
        let mut fields = Vec::new();
        while let Some(rest) = self.rest.strip_prefix('.') {
            self.rest = rest;
            match self.identifier() {
                "" => break,
                field => fields.push(field.to_owned()),
            }
        }
        Ok(Operand::Path(base, fields))
    }

    fn literal_or_function(&mut self) -> Result<Operand> {
        let value = if self.eat("\"") {
            Value::String(self.quoted()?)
        } else if self.eat("`") {
            let (text, rest) = self.rest.split_once('`').ok_or_else(|| syntax("unterminated raw string"))?;
            self.rest = rest;
            Value::String(text.to_owned())
        } else if self.rest.starts_with(|c: char| c.is_ascii_digit() || c == '-') {
            let text = self.take_while(|c| c.is_ascii_digit() || matches!(c, '-' | '.'));
            Value::Number(text.parse().map_err(|_| syntax(format!("bad number {text:?}")))?)
        } else {
            match self.identifier() {
                "" => return Err(self.unexpected()),
                "nil" => Value::Null,
                text @ ("true" | "false") => Value::Bool(text == "true"),
                name if functions::NAMES.contains(&name) => return Ok(Operand::Function(name.to_owned())),
                name => return Err(syntax(format!("function {name:?} not defined"))),
            }
        };
        Ok(Operand::Literal(value))
    }

    fn quoted(&mut self) -> Result<String> {
        let mut is_escaped = false;
        let is_end = |character: char| {
            let is_end = character == '"' && !is_escaped;
            is_escaped = character == '\\' && !is_escaped;
            is_end
        };
        let (text, rest) = self.rest.split_once(is_end).ok_or_else(|| syntax("unterminated quoted string"))?;
        self.rest = rest;
        crate::escapes::unescape(text).ok_or_else(|| syntax("unsupported escape in a quoted string"))
    }

    fn unexpected(&self) -> Error {
        self.rest.chars().next().map_or_else(|| syntax("unclosed action"), |c| syntax(format!("unexpected {c:?}")))
    }

    /// Skips white space, and consumes `token` if it follows.
    fn eat(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn keyword(&mut self, keyword: &str) -> bool {
        let mut ahead = Parser { rest: self.rest.trim_start() };
        let found = ahead.identifier() == keyword;
        if found {
            self.rest = ahead.rest;
        }
        found
    }

    fn identifier(&mut self) -> &'a str {
        self.take_while(|c| c.is_alphanumeric() || c == '_')
    }

    fn take_while(&mut self, matches: impl Fn(char) -> bool) -> &'a str {
        let (taken, rest) = self.rest.split_at(self.rest.find(|c| !matches(c)).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }
}
