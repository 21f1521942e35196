//! The parser.

use crate::{
    ast::{Comprehension, ComprehensionKind, Expr, Kind, Literal},
    error::Issue,
    lex::{INVALID_INT, Token, tokens},
    sig,
};

/// Maximum length of the source.
const SOURCE_BYTES_MAX: usize = 100_000;
/// Maximum nesting of expressions.
const DEPTH_MAX: usize = 100;
/// Maximum height of the syntax tree, which long chains of operators or selections increase.
const HEIGHT_MAX: usize = 250;
const TOO_DEEP: &str = "expression recursion limit exceeded";
/// Binary operators, lowest precedence first. The first two short-circuit on either operand.
const PRECEDENCE: [&[(&str, &str)]; 5] = [
    &[("||", "_||_")],
    &[("&&", "_&&_")],
    &[("==", "_==_"), ("!=", "_!=_"), ("<=", "_<=_"), (">=", "_>=_"), ("<", "_<_"), (">", "_>_"), ("in", "@in")],
    &[("+", "_+_"), ("-", "_-_")],
    &[("*", "_*_"), ("/", "_/_"), ("%", "_%_")],
];

/// Parses an expression. `binds` enables the `cel.bind` macro.
pub(crate) fn parse(source: &str, binds: bool) -> Result<Expr, Vec<Issue>> {
    if source.len() > SOURCE_BYTES_MAX {
        let text = format!("expression code point size exceeds limit: {SOURCE_BYTES_MAX}");
        return Err(vec![Issue { at: 0, text }]);
    }
    let (tokens, mut issues) = tokens(source).map_err(|issue| vec![issue])?;
    let mut parser = Parser { source, tokens, next: 0, depth: 0, height: 0, binds };
    match parser.parse_all() {
        Ok(expr) if issues.is_empty() => Ok(expr),
        other => {
            issues.extend(other.err());
            Err(issues)
        }
    }
}

struct Parser<'s> {
    source: &'s str,
    tokens: Vec<(usize, Token)>,
    next: usize,
    depth: usize,
    /// The height of the tallest subtree parsed so far in the current expression.
    height: usize,
    binds: bool,
}

type Parsed<T> = Result<T, Issue>;

fn call(at: usize, name: &str, args: Vec<Expr>) -> Expr {
    Expr { at, kind: Kind::Call { name: name.to_owned(), target: None, args } }
}

/// Builds a balanced tree from terms, each with the offset of its preceding operator.
fn balanced_tree(name: &str, first: Expr, mut rest: Vec<(usize, Expr)>) -> Expr {
    if rest.is_empty() {
        return first;
    }
    let mut right = rest.split_off(rest.len() / 2);
    let (at, middle) = right.remove(0);
    call(at, name, vec![balanced_tree(name, first, rest), balanced_tree(name, middle, right)])
}

/// The tokens that can start an expression, as cel-go's errors list them.
const EXPRESSION_STARTS: &str =
    "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";

fn starts_expression(token: &Token) -> bool {
    match token {
        Token::Literal(_) | Token::Ident(_) => true,
        Token::Punct(punct) => matches!(*punct, "[" | "{" | "(" | "." | "-" | "!"),
        Token::End => false,
    }
}

impl Parser<'_> {
    fn parse_all(&mut self) -> Parsed<Expr> {
        let expr = self.expr()?;
        match (self.peek(), self.peek_second()) {
            (Token::End, _) => Ok(expr),
            (_, Token::End) => self.syntax_error("extraneous", "<EOF>"),
            _ => self.unexpected("<EOF>"),
        }
    }

    fn peek(&self) -> &Token {
        self.tokens.get(self.next).map_or(&Token::End, |(_, token)| token)
    }

    /// Returns the token after the next one.
    fn peek_second(&self) -> &Token {
        self.tokens.get(self.next + 1).map_or(&Token::End, |(_, token)| token)
    }

    /// Returns the source text of the next token.
    fn token_text(&self) -> &str {
        let end = self.tokens.get(self.next + 1).map_or(self.source.len(), |(at, _)| *at);
        match self.peek() {
            Token::End => "<EOF>",
            _ => self.source.get(self.at()..end).unwrap_or_default().trim_end(),
        }
    }

    fn at(&self) -> usize {
        self.tokens.get(self.next).or(self.tokens.last()).map_or(0, |(at, _)| *at)
    }

    fn accept(&mut self, punct: &str) -> bool {
        let found = matches!(self.peek(), Token::Punct(found) if *found == punct);
        self.next += usize::from(found);
        found
    }

    fn expect(&mut self, punct: &str) -> Parsed<()> {
        if self.accept(punct) {
            return Ok(());
        }
        if punct == ")" && *self.peek() == Token::End {
            return Err(Issue { at: self.at(), text: "Syntax error: missing ')' at '<EOF>'".to_owned() });
        }
        self.unexpected(&format!("'{punct}'"))
    }

    fn unexpected<T>(&self, expected: &str) -> Parsed<T> {
        self.syntax_error("mismatched", expected)
    }

    fn syntax_error<T>(&self, problem: &str, expected: &str) -> Parsed<T> {
        let text = format!("Syntax error: {problem} input '{}' expecting {expected}", self.token_text());
        Err(Issue { at: self.at(), text })
    }

    /// The error for a construct starting at `from` that cannot continue with the next token.
    fn no_viable_alternative<T>(&self, from: usize) -> Parsed<T> {
        let input = format!("{}{}", self.source.get(from..self.at()).unwrap_or_default(), self.token_text());
        Err(Issue { at: self.at(), text: format!("Syntax error: no viable alternative at input '{input}'") })
    }

    fn expr(&mut self) -> Parsed<Expr> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Issue { at: self.at(), text: TOO_DEEP.to_owned() });
        }
        let expr = self.sibling(Self::conditional)?;
        self.depth -= 1;
        Ok(expr)
    }

    /// Parses a sibling subtree, whose height does not add to that of the previous ones.
    fn sibling(&mut self, read: impl FnOnce(&mut Self) -> Parsed<Expr>) -> Parsed<Expr> {
        let before = std::mem::take(&mut self.height);
        let expr = read(self)?;
        self.height = self.height.max(before);
        Ok(expr)
    }

    /// Adds a level above the parsed subtrees.
    fn add_level(&mut self) -> Parsed<()> {
        self.height += 1;
        if self.height > HEIGHT_MAX {
            return Err(Issue { at: self.at(), text: TOO_DEEP.to_owned() });
        }
        Ok(())
    }

    fn conditional(&mut self) -> Parsed<Expr> {
        let condition = self.binary(0)?;
        let at = self.at();
        if !self.accept("?") {
            return Ok(condition);
        }
        let then = self.sibling(|parser| parser.binary(0))?;
        self.expect(":")?;
        let otherwise = self.expr()?;
        self.add_level()?;
        Ok(call(at, "_?_:_", vec![condition, then, otherwise]))
    }

    fn binary(&mut self, level: usize) -> Parsed<Expr> {
        let Some(operators) = PRECEDENCE.get(level) else { return self.unary() };
        if let [(punct, name)] = operators {
            return self.logical(level, punct, name);
        }
        let mut left = self.binary(level + 1)?;
        loop {
            let at = self.at();
            let Some((_, name)) = operators.iter().find(|(punct, _)| self.accept(punct)) else { return Ok(left) };
            let right = self.sibling(|parser| parser.binary(level + 1))?;
            self.add_level()?;
            left = call(at, name, vec![left, right]);
        }
    }

    /// Parses a chain of `||` or `&&`, which may be as long as the source.
    fn logical(&mut self, level: usize, punct: &str, name: &str) -> Parsed<Expr> {
        let first = self.binary(level + 1)?;
        let mut rest = Vec::new();
        loop {
            let at = self.at();
            if !self.accept(punct) {
                break;
            }
            rest.push((at, self.sibling(|parser| parser.binary(level + 1))?));
        }
        for _ in 0..rest.len().checked_ilog2().map_or(0, |levels| levels + 1) {
            self.add_level()?;
        }
        Ok(balanced_tree(name, first, rest))
    }

    fn unary(&mut self) -> Parsed<Expr> {
        let at = self.at();
        let mut count = 0;
        let operator = match self.peek() {
            Token::Punct("!") => "!",
            Token::Punct("-") => "-",
            _ => return self.member(),
        };
        while self.accept(operator) {
            count += 1;
        }
        if operator == "-" && matches!(self.peek(), Token::Literal(Literal::Int(_) | Literal::Double(_))) {
            count -= 1;
            let operand = self.negative(at)?;
            return Ok(if count % 2 == 0 { operand } else { call(at, "-_", vec![operand]) });
        }
        let operand = self.member()?;
        let name = if operator == "!" { "!_" } else { "-_" };
        Ok(if count % 2 == 0 { operand } else { call(at, name, vec![operand]) })
    }

    /// Parses a number after a minus sign.
    fn negative(&mut self, at: usize) -> Parsed<Expr> {
        let literal = match self.peek() {
            Token::Literal(Literal::Int(value)) => Literal::Int(value.wrapping_neg()),
            Token::Literal(Literal::Double(value)) => Literal::Double(-value),
            _ => return self.unexpected("a number"),
        };
        self.next += 1;
        self.suffixes(Expr { at, kind: Kind::Literal(literal) })
    }

    fn member(&mut self) -> Parsed<Expr> {
        let primary = self.primary()?;
        self.suffixes(primary)
    }

    fn suffixes(&mut self, mut operand: Expr) -> Parsed<Expr> {
        loop {
            let at = self.at();
            if matches!(self.peek(), Token::Punct("." | "[")) {
                self.add_level()?;
            }
            if self.accept(".") {
                let optional = self.accept("?");
                let Some(field) = self.ident() else { return self.no_viable_alternative(at) };
                // A call's position is its opening parenthesis.
                let call_at = self.at();
                operand = if !optional && self.accept("(") {
                    let args = self.args()?;
                    let is_bind =
                        self.binds && field == "bind" && matches!(&operand.kind, Kind::Ident(name) if name == "cel");
                    if is_bind && args.len() == 3 {
                        bind(call_at, args)?
                    } else {
                        member_call(call_at, operand, field, args)?
                    }
                } else {
                    Expr { at, kind: Kind::Select { operand: Box::new(operand), field, optional } }
                };
            } else if self.accept("[") {
                let optional = self.accept("?");
                let index = Box::new(self.expr()?);
                self.expect("]")?;
                operand = Expr { at, kind: Kind::Index { operand: Box::new(operand), index, optional } };
            } else if matches!(self.peek(), Token::Punct("{")) && qualified(&operand).is_some() {
                let name = qualified(&operand).unwrap_or_default();
                self.next += 1;
                operand = Expr { at, kind: Kind::Object { name, fields: self.fields()? } };
            } else {
                return Ok(operand);
            }
        }
    }

    fn ident(&mut self) -> Option<String> {
        let Token::Ident(name) = self.peek() else { return None };
        let name = name.clone();
        self.next += 1;
        Some(name)
    }

    fn primary(&mut self) -> Parsed<Expr> {
        let at = self.at();
        let token = self.peek().clone();
        match token {
            Token::Literal(literal) => {
                self.next += 1;
                if literal == Literal::Int(i64::MIN) {
                    return Err(Issue { at, text: INVALID_INT.to_owned() });
                }
                Ok(Expr { at, kind: Kind::Literal(literal) })
            }
            Token::Ident(name) => {
                self.next += 1;
                // A call's position is its opening parenthesis.
                let call_at = self.at();
                if self.accept("(") {
                    let args = self.args()?;
                    return global_call(call_at, name, args);
                }
                Ok(Expr { at, kind: Kind::Ident(name) })
            }
            // A name may have one leading dot.
            Token::Punct(".") => {
                self.next += 1;
                if matches!(self.peek(), Token::Ident(_)) { self.primary() } else { self.no_viable_alternative(at) }
            }
            Token::Punct("(") => {
                self.next += 1;
                let expr = self.expr()?;
                self.expect(")")?;
                Ok(expr)
            }
            Token::Punct("[") => {
                self.next += 1;
                Ok(Expr { at, kind: Kind::List(self.items()?) })
            }
            Token::Punct("{") => {
                self.next += 1;
                Ok(Expr { at, kind: Kind::Map(self.entries()?) })
            }
            _ if starts_expression(self.peek_second()) => self.syntax_error("extraneous", EXPRESSION_STARTS),
            _ => self.unexpected(EXPRESSION_STARTS),
        }
    }

    fn args(&mut self) -> Parsed<Vec<Expr>> {
        let mut args = Vec::new();
        while !self.accept(")") {
            args.push(self.expr()?);
            if !self.accept(",") {
                self.expect(")")?;
                break;
            }
        }
        Ok(args)
    }

    fn items(&mut self) -> Parsed<Vec<(Expr, bool)>> {
        let mut items = Vec::new();
        while !self.accept("]") {
            let optional = self.accept("?");
            items.push((self.expr()?, optional));
            if self.accept("]") {
                break;
            }
            if !self.accept(",") {
                return self.unexpected("{']', ','}");
            }
        }
        Ok(items)
    }

    fn entries(&mut self) -> Parsed<Vec<(Expr, Expr, bool)>> {
        let mut entries = Vec::new();
        while !self.accept("}") {
            let optional = self.accept("?");
            let key = self.expr()?;
            self.expect(":")?;
            entries.push((key, self.expr()?, optional));
            if !self.accept(",") {
                self.expect("}")?;
                break;
            }
        }
        Ok(entries)
    }

    fn fields(&mut self) -> Parsed<Vec<(String, Expr, bool)>> {
        let mut fields = Vec::new();
        while !self.accept("}") {
            let optional = self.accept("?");
            let Some(name) = self.ident() else { return self.unexpected("IDENTIFIER") };
            self.expect(":")?;
            fields.push((name, self.expr()?, optional));
            if !self.accept(",") {
                self.expect("}")?;
                break;
            }
        }
        Ok(fields)
    }
}

/// Returns whether the expression is the dotted name `name`. Compares from the end, where most mismatches are.
pub(crate) fn is_named(expr: &Expr, name: &str) -> bool {
    match &expr.kind {
        Kind::Ident(ident) => ident == name,
        Kind::Select { operand, field, optional: false } => name
            .strip_suffix(field.as_str())
            .and_then(|rest| rest.strip_suffix('.'))
            .is_some_and(|rest| is_named(operand, rest)),
        _ => false,
    }
}

/// Returns the expression as a dotted name such as `a.b.c`, if it is one.
fn qualified(expr: &Expr) -> Option<String> {
    match &expr.kind {
        Kind::Ident(name) => Some(name.clone()),
        Kind::Select { operand, field, optional: false } => Some(format!("{}.{field}", qualified(operand)?)),
        _ => None,
    }
}

fn global_call(at: usize, name: String, mut args: Vec<Expr>) -> Parsed<Expr> {
    if name == "has" && args.len() == 1 {
        let arg = args.swap_remove(0);
        return match arg.kind {
            Kind::Select { operand, field, .. } => Ok(Expr { at, kind: Kind::Has { operand, field } }),
            _ => Err(Issue { at: arg.at, text: "invalid argument to has() macro".to_owned() }),
        };
    }
    Ok(Expr { at, kind: Kind::Call { name, target: None, args } })
}

/// Expands `cel.bind(name, value, body)` to `[value].map(name, body)[0]`.
fn bind(at: usize, mut args: Vec<Expr>) -> Parsed<Expr> {
    let value = args.remove(1);
    let range = Expr { at, kind: Kind::List(vec![(value, false)]) };
    let comprehension =
        Expr { at, kind: Kind::Comprehension(Box::new(comprehension(ComprehensionKind::Map, range, args)?)) };
    let index = Expr { at, kind: Kind::Literal(Literal::Int(0)) };
    Ok(Expr { at, kind: Kind::Index { operand: Box::new(comprehension), index: Box::new(index), optional: false } })
}

/// Builds a method call, a macro, or a namespaced function call (`sets.contains`).
fn member_call(at: usize, target: Expr, name: String, mut args: Vec<Expr>) -> Parsed<Expr> {
    if let Kind::Ident(namespace) = &target.kind {
        let function = format!("{namespace}.{name}");
        // A variable may have the same name as a namespace.
        if !sig::overloads(&function).is_empty() {
            return Ok(Expr { at, kind: Kind::Call { name: function, target: None, args } });
        }
    }
    let comprehension = match (name.as_str(), args.len()) {
        ("all", 2 | 3) => Some(ComprehensionKind::All),
        ("exists", 2 | 3) => Some(ComprehensionKind::Exists),
        ("exists_one", 2 | 3) | ("existsOne", 3) => Some(ComprehensionKind::ExistsOne),
        ("filter", 2) => Some(ComprehensionKind::Filter),
        ("map", 2 | 3) => Some(ComprehensionKind::Map),
        ("sortBy", 2) => Some(ComprehensionKind::SortBy),
        ("transformList", 3 | 4) => Some(ComprehensionKind::TransformList),
        ("transformMap", 3 | 4) => Some(ComprehensionKind::TransformMap),
        ("transformMapEntry", 3 | 4) => Some(ComprehensionKind::TransformMapEntry),
        _ => None,
    };
    if let Some(kind) = comprehension {
        return Ok(Expr { at, kind: Kind::Comprehension(Box::new(self::comprehension(kind, target, args)?)) });
    }
    if matches!(name.as_str(), "optMap" | "optFlatMap") && args.len() == 2 {
        let body = Box::new(args.remove(1));
        let flat = name == "optFlatMap";
        let name = variable(&args[0])?;
        return Ok(Expr { at, kind: Kind::OptMap { target: Box::new(target), name, body, flat } });
    }
    Ok(Expr { at, kind: Kind::Call { name, target: Some(Box::new(target)), args } })
}

fn comprehension(kind: ComprehensionKind, range: Expr, mut args: Vec<Expr>) -> Parsed<Comprehension> {
    let transforms = matches!(
        kind,
        ComprehensionKind::TransformList | ComprehensionKind::TransformMap | ComprehensionKind::TransformMapEntry
    );
    let first = variable(&args[0])?;
    let two = transforms || (args.len() == 3 && kind != ComprehensionKind::Map);
    let second = if two { Some(variable(&args[1])?) } else { None };
    let mut rest = args.split_off(if two { 2 } else { 1 }).into_iter();
    let (condition, transform) = match (kind, rest.len()) {
        (ComprehensionKind::Map, 1) | (ComprehensionKind::SortBy, _) => (None, rest.next()),
        (ComprehensionKind::Map, _) => (rest.next(), rest.next()),
        _ if transforms && rest.len() == 1 => (None, rest.next()),
        _ if transforms => (rest.next(), rest.next()),
        _ => (rest.next(), None),
    };
    Ok(Comprehension { kind, range, first, second, condition, transform })
}

fn variable(expr: &Expr) -> Parsed<String> {
    match &expr.kind {
        Kind::Ident(name) => Ok(name.clone()),
        _ => Err(Issue { at: expr.at, text: "argument must be a simple name".to_owned() }),
    }
}
