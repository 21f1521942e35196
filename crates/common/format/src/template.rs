//! Go's `text/template` over JSON values, with the functions of Docker and kubectl.

mod functions;
mod parse;

use coracle_json::Value;

use self::functions::{is_true, print};
use crate::{Error, Result};

/// Maximum size of the text rendered for one value.
const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// Maximum total size of the values that are computed for one value. It bounds both memory and time.
const WORK_BYTES_MAX: usize = 256 << 20;
/// What each value counts for at least. A turn of a loop counts for several.
const STEP_BYTES: usize = 64;
/// How many times the size of its input a template may compute in addition.
const PASSES_MAX: usize = 16;
/// Maximum nesting of blocks and of calls to named templates.
const DEPTH_MAX: usize = 200;

/// A parsed template.
#[derive(Debug)]
pub struct Template(Vec<Node>);

/// Which names are an error if an object lacks them.
#[derive(Clone, Copy)]
enum Required {
    None,
    /// Those that would be fields of Docker's structs.
    Capitalized,
    /// Those of the one struct, whose other objects are maps of strings.
    Fields,
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Jump {
    Break,
    Continue,
}

#[derive(Debug)]
enum Node {
    Text(String),
    Action(Pipeline),
    Jump(Jump),
    Define(String, Vec<Node>),
    Call(String, Pipeline),
    Block { kind: BlockKind, pipeline: Pipeline, body: Vec<Node>, otherwise: Vec<Node> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockKind {
    If,
    With,
    Range,
}

#[derive(Debug, Default)]
struct Pipeline {
    variables: Vec<String>,
    /// `=` instead of `:=`.
    is_assignment: bool,
    commands: Vec<Vec<Operand>>,
}

#[derive(Debug)]
enum Operand {
    Literal(Value),
    Function(String),
    /// A value and the fields that are selected from it.
    Path(Base, Vec<String>),
}

#[derive(Debug)]
enum Base {
    Dot,
    Variable(String),
    Pipeline(Pipeline),
}

impl Template {
    /// Parses a template. Fails on invalid syntax and unknown functions.
    pub fn parse(source: &str) -> Result<Self> {
        parse::parse(source).map(Self)
    }

    /// Renders the template with `value` as dot. Fails on unknown fields and arguments of the wrong type.
    pub fn render(&self, value: &Value) -> Result<String> {
        self.execute(value, false, Required::Capitalized)
    }

    /// Like [`Self::render`], for a struct in which every nested object is a map of strings, so its keys may be absent.
    pub fn render_struct(&self, fields: &Value) -> Result<String> {
        self.execute(fields, false, Required::Fields)
    }

    /// Renders the template for a Kubernetes object. A missing key is an error unless `allow_missing` is set.
    pub fn render_object(&self, object: &Value, allow_missing: bool) -> Result<String> {
        self.execute(object, false, if allow_missing { Required::None } else { Required::All })
    }

    /// Renders column titles, which functions leave unchanged.
    pub(crate) fn render_header(&self, titles: &Value) -> Result<String> {
        self.execute(titles, true, Required::Capitalized)
    }

    fn execute(&self, value: &Value, is_header: bool, required: Required) -> Result<String> {
        let variables = vec![("$".to_owned(), value.clone())];
        let work_left = WORK_BYTES_MAX + PASSES_MAX * size(value);
        let mut renderer = Renderer {
            top: &self.0,
            variables,
            output: String::new(),
            is_header,
            required,
            jump: None,
            depth: 0,
            work_left,
        };
        renderer.nodes(&self.0, value)?;
        Ok(renderer.output)
    }
}

/// Formats a value like Go's `%v`.
#[must_use]
pub fn go_text(value: &Value) -> String {
    print(value)
}

struct Renderer<'a> {
    /// The nodes among which templates are defined.
    top: &'a [Node],
    required: Required,
    /// Ends the current turn of the innermost loop.
    jump: Option<Jump>,
    depth: usize,
    variables: Vec<(String, Value)>,
    output: String,
    is_header: bool,
    work_left: usize,
}

impl Renderer<'_> {
    fn spend(&mut self, bytes: usize) -> Result<()> {
        let left = self.work_left.checked_sub(bytes);
        self.work_left = left.ok_or_else(|| Error::Execution("the template computes too much".to_owned()))?;
        Ok(())
    }

    fn nodes(&mut self, nodes: &[Node], dot: &Value) -> Result<()> {
        let scope = self.variables.len();
        self.spend(4 * STEP_BYTES)?;
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Error::Execution(format!("nested more than {DEPTH_MAX} levels deep")));
        }

        for node in nodes {
            match node {
                _ if self.jump.is_some() => break,
                Node::Jump(jump) => self.jump = Some(*jump),
                Node::Define(..) => {}
                Node::Call(name, pipeline) => self.call(name, pipeline, dot)?,
                Node::Text(text) => self.output.push_str(text),
                Node::Action(pipeline) => {
                    let value = self.pipeline(pipeline, dot)?;
                    match (pipeline.variables.as_slice(), value) {
                        ([], Value::Null) => self.output.push_str("<no value>"),
                        ([], value) => self.output.push_str(&print(&value)),
                        ([name, ..], value) => self.bind(name, value, pipeline.is_assignment)?,
                    }
                }
                Node::Block { kind, pipeline, body, otherwise } => self.block(*kind, pipeline, body, otherwise, dot)?,
            }
            if self.output.len() > OUTPUT_BYTES_MAX {
                return Err(Error::Execution(format!("the output exceeds {OUTPUT_BYTES_MAX} bytes")));
            }
        }
        self.variables.truncate(scope);
        self.depth -= 1;
        Ok(())
    }

    fn call(&mut self, name: &str, pipeline: &Pipeline, dot: &Value) -> Result<()> {
        self.spend(self.top.len())?;
        let Some(Node::Define(_, body)) =
            self.top.iter().find(|node| matches!(node, Node::Define(it, _) if it == name))
        else {
            return Err(Error::Execution(format!("no such template {name:?}")));
        };

        let value = self.pipeline(pipeline, dot)?;
        let outer = std::mem::replace(&mut self.variables, vec![("$".to_owned(), value.clone())]);
        self.nodes(body, &value)?;
        self.variables = outer;
        Ok(())
    }

    fn block(&mut self, kind: BlockKind, head: &Pipeline, body: &[Node], other: &[Node], dot: &Value) -> Result<()> {
        let value = self.pipeline(head, dot)?;
        let scope = self.variables.len();
        if let Some(name) = head.variables.first().filter(|_| kind != BlockKind::Range) {
            self.bind(name, value.clone(), head.is_assignment)?;
        }
        match kind {
            _ if !is_true(&value) => self.nodes(other, dot)?,
            BlockKind::If => self.nodes(body, dot)?,
            BlockKind::With => self.nodes(body, &value)?,
            BlockKind::Range => {
                for (key, element) in elements(&value)? {
                    for (name, value) in head.variables.iter().rev().zip([element.clone(), key]) {
                        self.bind(name, value, head.is_assignment)?;
                    }
                    self.nodes(body, element)?;
                    self.variables.truncate(scope);
                    if self.jump.take() == Some(Jump::Break) {
                        break;
                    }
                }
            }
        }
        self.variables.truncate(scope);
        Ok(())
    }

    fn bind(&mut self, name: &str, value: Value, is_assignment: bool) -> Result<()> {
        if is_assignment {
            *self.variable(name)? = value;
        } else {
            self.variables.push((name.to_owned(), value));
        }
        Ok(())
    }

    fn variable(&mut self, name: &str) -> Result<&mut Value> {
        let found = self.variables.iter_mut().rfind(|(candidate, _)| candidate == name);
        found.map(|(_, value)| value).ok_or_else(|| Error::Execution(format!("undefined variable {name:?}")))
    }

    fn pipeline(&mut self, pipeline: &Pipeline, dot: &Value) -> Result<Value> {
        let mut piped = None;
        for command in &pipeline.commands {
            piped = Some(self.command(command, piped, dot)?);
        }
        Ok(piped.unwrap_or_default())
    }

    fn command(&mut self, command: &[Operand], piped: Option<Value>, dot: &Value) -> Result<Value> {
        let Some((first, rest)) = command.split_first() else { return Ok(Value::Null) };
        let mut arguments = Vec::new();
        for operand in rest {
            let value = self.operand(operand, dot)?;
            if matches!(first, Operand::Function(name) if name == if is_true(&value) { "or" } else { "and" }) {
                return Ok(value);
            }
            arguments.push(value);
        }
        arguments.extend(piped);
        match (first, arguments.as_slice()) {
            (Operand::Function(name), [title, ..]) if self.is_header && functions::keeps_titles(name) => {
                Ok(title.clone())
            }
            // Docker's maps of strings have the empty string as their zero value.
            (Operand::Function(name), [map, Value::String(key)])
                if name == "index"
                    && matches!(self.required, Required::Capitalized | Required::Fields)
                    && is_string_map(map) =>
            {
                Ok(Value::String(map[key.as_str()].as_str().unwrap_or_default().to_owned()))
            }
            (Operand::Function(name), _) => {
                self.spend(growth(name, &arguments))?;
                functions::call(name, &arguments)
            }
            // The result of a method whose only possible argument is `nil` is stored as a field.
            (_, []) | (Operand::Path(..), [Value::Null]) => self.operand(first, dot),
            (Operand::Path(Base::Dot, fields), [Value::String(key)]) if fields == &["Label"] => {
                Ok(Value::String(if self.is_header { key.to_uppercase() } else { label(dot, key) }))
            }
            _ => Err(Error::Execution("only a function takes arguments".to_owned())),
        }
    }

    fn operand(&mut self, operand: &Operand, dot: &Value) -> Result<Value> {
        let required = self.required;
        let value = match operand {
            Operand::Literal(value) => value.clone(),
            Operand::Function(name) => functions::call(name, &[])?,
            Operand::Path(Base::Dot, fields) => select(dot, fields, required)?,
            Operand::Path(Base::Variable(name), fields) => select(self.variable(name)?, fields, required)?,
            Operand::Path(Base::Pipeline(pipeline), fields) => {
                select(&self.pipeline(pipeline, dot)?, fields, required)?
            }
        };
        self.spend(size(&value))?;
        Ok(value)
    }
}

fn is_string_map(value: &Value) -> bool {
    value.as_object().is_some_and(|map| map.values().all(Value::is_string))
}

fn size(value: &Value) -> usize {
    STEP_BYTES
        + match value {
            Value::String(text) => text.len(),
            Value::Array(items) => items.iter().map(size).sum(),
            Value::Object(map) => map.iter().map(|(key, value)| key.len() + size(value)).sum(),
            _ => 0,
        }
}

/// Estimates the size of a function's result before it is called. Piped values are counted here.
fn growth(function: &str, arguments: &[Value]) -> usize {
    let repeated = match (function, arguments) {
        ("join", [Value::Array(items), Value::String(separator)]) => items.len().saturating_mul(separator.len()),
        ("split", [Value::String(text), Value::String(separator)]) => {
            text.matches(separator.as_str()).count() * STEP_BYTES
        }
        _ => 0,
    };
    repeated.saturating_add(arguments.last().map_or(0, size))
}

/// Looks a label up in a list row, whose `Labels` is `key=value,...`.
fn label(row: &Value, key: &str) -> String {
    let labels = row["Labels"].as_str().unwrap_or_default();
    labels.split(',').find_map(|label| label.strip_prefix(key)?.strip_prefix('=')).unwrap_or_default().to_owned()
}

/// Returns the keys and elements of an array, or of an object in the order of its keys.
fn elements(value: &Value) -> Result<Vec<(Value, &Value)>> {
    match value {
        Value::Array(items) => Ok((0_u64..).map(Value::from).zip(items).collect()),
        Value::Object(map) => {
            let mut entries = map.iter().collect::<Vec<_>>();
            entries.sort_by_key(|(key, _)| *key);
            Ok(entries.into_iter().map(|(key, value)| (Value::String(key.clone()), value)).collect())
        }
        other => Err(Error::Execution(format!("range can't iterate over {}", print(other)))),
    }
}

fn select(mut value: &Value, fields: &[String], required: Required) -> Result<Value> {
    for field in fields {
        let is_required = match required {
            Required::None if value.is_null() => break,
            Required::None => false,
            Required::Capitalized => field.starts_with(char::is_uppercase),
            Required::Fields => !is_string_map(value),
            Required::All => true,
        };
        let Value::Object(map) = value else {
            return Err(Error::Execution(format!("can't evaluate field {field} in {}", print(value))));
        };
        // Docker's structs name the field `ID`, and their JSON `Id`.
        match map.get(field).or_else(|| map.get("Id").filter(|_| field == "ID")) {
            Some(found) => value = found,
            None if is_required => {
                return Err(Error::Execution(format!("map has no entry for key {field:?}")));
            }
            None => return Ok(Value::Null),
        }
    }
    Ok(value.clone())
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn render(source: &str) -> Result<String> {
        let value = json!({
            "Id": "abcdef", "State": {"Pid": 42, "Running": true}, "Env": ["A=1", "B=2"], "None": null,
            "Ports": {"80/tcp": [{"HostPort": "8080"}], "53/udp": null}, "Labels": {"tier": "web"},
        });
        Template::parse(source)?.render(&value)
    }

    #[test]
    fn renders_the_templates_of_dockers_manual() {
        let cases = [
            ("{{ .State.Pid }} {{.ID}}", "42 abcdef"),
            ("{{.Env}} {{.Labels}} {{.Labels.other}}", "[A=1 B=2] map[tier:web] <no value>"),
            (r#"{{define "a"}}<{{.}}>{{end}}{{range .Env}}{{template "a" .}}{{break}}x{{end}}"#, "<A=1>"),
            (r#"{{base64decode "YQ=="}} {{exists . "Env" 1}} {{exists . "X" "Y"}} {{"\x41\101"}}"#, "a true false AA"),
            (r#"<{{index .Labels "other"}}> {{index .Labels "tier"}}"#, "<> web"),
            ("{{json .State}}", r#"{"Pid":42,"Running":true}"#),
            (r#"{{(index (index .Ports "80/tcp") 0).HostPort}}"#, "8080"),
            ("{{range $p, $c := .Ports}}{{$p}}={{len $c}} {{end}}", "53/udp=0 80/tcp=1 "),
            (r#"{{join .Env "}}"}} {{.Id | upper | printf "%-8s|%03d" 7}}"#, "A=1}}B=2 7       |%!d(ABCDEF)"),
            ("{{if .None}}a{{else if gt .State.Pid 41}}b{{else}}c{{end}}", "b"),
            ("{{with .State}}{{.Pid}}{{$.Id}}{{end}} {{range .None}}x{{else}}empty{{end}}", "42abcdef empty"),
            ("a {{- /* note */ -}} b {{- 1 -}} c{{-1}}", "ab1c-1"),
            ("{{$n := 0}}{{range .Env}}{{$n = .}}{{end}}{{$n}}", "B=2"),
            ("{{and .None .None.X}} {{or 0 `x`}} {{not 0}} {{eq 1 2 1}}", "<no value> x true true"),
            (r#"{{slice .Id 1 3}} {{index (split "a:b" ":") 1}} {{println "x" 1}}"#, "bc b x 1\n"),
            (r#"{{printf "%.3s %q %5.1f %03d%%" .Id "a" 1.25 7}}"#, r#"abc "a"   1.2 007%"#),
        ];
        for (source, expected) in cases {
            assert_eq!(render(source).as_deref(), Ok(expected), "{source}");
        }
    }

    #[test]
    fn rejects_invalid_templates() {
        let deep = format!("{{{{{}1{}}}}}", "(".repeat(5000), ")".repeat(5000));
        for source in ["{{.Id", "{{}}", "{{end}}", "{{if .Id}}", "{{nope}}", "{{\"a}}", "{{(.Id}}", "{{1 |}}", &deep] {
            assert!(matches!(render(source), Err(Error::Syntax(_))), "{source}");
        }
        for source in ["{{.Nope}}", "{{.Id.X}}", "{{index .Env 2}}", "{{$x}}", "{{slice .Id 3 1}}", "{{pad .Id -1 0}}"]
        {
            assert!(matches!(render(source), Err(Error::Execution(_))), "{source}");
        }
    }
}
