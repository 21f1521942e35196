//! Source to tree.

use crate::{
    ast::{Expr, Fold, FoldKind, Kind, Literal},
    error::Issue,
    lex::{INVALID_INT, Token, tokens},
    sig,
};

/// Longest source.
const SOURCE_BYTES_MAX: usize = 100_000;
/// Expressions inside each other.
const DEPTH_MAX: usize = 100;
/// Levels of operators and members in one expression, as long chains of them have.
const HEIGHT_MAX: usize = 250;
const TOO_DEEP: &str = "expression recursion limit exceeded";
/// Binary operators, loosest first. The first two choose by either side.
const LEVELS: [&[(&str, &str)]; 5] = [
    &[("||", "_||_")],
    &[("&&", "_&&_")],
    &[("==", "_==_"), ("!=", "_!=_"), ("<=", "_<=_"), (">=", "_>=_"), ("<", "_<_"), (">", "_>_"), ("in", "@in")],
    &[("+", "_+_"), ("-", "_-_")],
    &[("*", "_*_"), ("/", "_/_"), ("%", "_%_")],
];

/// With `binds`, `cel.bind` gives a value a name.
pub(crate) fn parse(source: &str, binds: bool) -> Result<Expr, Vec<Issue>> {
    if source.len() > SOURCE_BYTES_MAX {
        let text = format!("expression code point size exceeds limit: {SOURCE_BYTES_MAX}");
        return Err(vec![Issue { at: 0, text }]);
    }
    let (tokens, mut issues) = tokens(source).map_err(|issue| vec![issue])?;
    let mut parser = Parser { source, tokens, next: 0, depth: 0, height: 0, binds };
    match parser.whole() {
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
    /// Levels of the tallest tree that was read of the expression at hand.
    height: usize,
    binds: bool,
}

type Parsed<T> = Result<T, Issue>;

fn call(at: usize, name: &str, args: Vec<Expr>) -> Expr {
    Expr { at, kind: Kind::Call { name: name.to_owned(), target: None, args } }
}

/// Terms with the places of the operators before them, as a tree that is no taller than need be.
fn joined(name: &str, first: Expr, mut rest: Vec<(usize, Expr)>) -> Expr {
    if rest.is_empty() {
        return first;
    }
    let mut right = rest.split_off(rest.len() / 2);
    let (at, middle) = right.remove(0);
    call(at, name, vec![joined(name, first, rest), joined(name, middle, right)])
}

/// What an expression may begin with, as the grammar lists it.
const STARTS: &str =
    "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";

fn starts_expression(token: &Token) -> bool {
    match token {
        Token::Literal(_) | Token::Ident(_) => true,
        Token::Punct(punct) => matches!(*punct, "[" | "{" | "(" | "." | "-" | "!"),
        Token::End => false,
    }
}

impl Parser<'_> {
    fn whole(&mut self) -> Parsed<Expr> {
        let expr = self.expr()?;
        match (self.peek(), self.after()) {
            (Token::End, _) => Ok(expr),
            (_, Token::End) => self.wrong("extraneous", "<EOF>"),
            _ => self.unexpected("<EOF>"),
        }
    }

    fn peek(&self) -> &Token {
        self.tokens.get(self.next).map_or(&Token::End, |(_, token)| token)
    }

    /// The token after the next one.
    fn after(&self) -> &Token {
        self.tokens.get(self.next + 1).map_or(&Token::End, |(_, token)| token)
    }

    /// The next token as it was written.
    fn written(&self) -> &str {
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

    fn unexpected<T>(&self, wanted: &str) -> Parsed<T> {
        self.wrong("mismatched", wanted)
    }

    fn wrong<T>(&self, how: &str, wanted: &str) -> Parsed<T> {
        let text = format!("Syntax error: {how} input '{}' expecting {wanted}", self.written());
        Err(Issue { at: self.at(), text })
    }

    /// What began at `from` cannot go on with the next token.
    fn no_way_on<T>(&self, from: usize) -> Parsed<T> {
        let input = format!("{}{}", self.source.get(from..self.at()).unwrap_or_default(), self.written());
        Err(Issue { at: self.at(), text: format!("Syntax error: no viable alternative at input '{input}'") })
    }

    fn expr(&mut self) -> Parsed<Expr> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Issue { at: self.at(), text: TOO_DEEP.to_owned() });
        }
        let expr = self.beside(Self::choice)?;
        self.depth -= 1;
        Ok(expr)
    }

    /// Reads what stands beside the trees that were read before, not on top of them.
    fn beside(&mut self, read: impl FnOnce(&mut Self) -> Parsed<Expr>) -> Parsed<Expr> {
        let before = std::mem::take(&mut self.height);
        let expr = read(self)?;
        self.height = self.height.max(before);
        Ok(expr)
    }

    /// One more level on top of what was read.
    fn grow(&mut self) -> Parsed<()> {
        self.height += 1;
        if self.height > HEIGHT_MAX {
            return Err(Issue { at: self.at(), text: TOO_DEEP.to_owned() });
        }
        Ok(())
    }

    fn choice(&mut self) -> Parsed<Expr> {
        let condition = self.binary(0)?;
        let at = self.at();
        if !self.accept("?") {
            return Ok(condition);
        }
        let then = self.beside(|parser| parser.binary(0))?;
        self.expect(":")?;
        let otherwise = self.expr()?;
        self.grow()?;
        Ok(call(at, "_?_:_", vec![condition, then, otherwise]))
    }

    fn binary(&mut self, level: usize) -> Parsed<Expr> {
        let Some(operators) = LEVELS.get(level) else { return self.unary() };
        if let [(punct, name)] = operators {
            return self.junction(level, punct, name);
        }
        let mut left = self.binary(level + 1)?;
        loop {
            let at = self.at();
            let Some((_, name)) = operators.iter().find(|(punct, _)| self.accept(punct)) else { return Ok(left) };
            let right = self.beside(|parser| parser.binary(level + 1))?;
            self.grow()?;
            left = call(at, name, vec![left, right]);
        }
    }

    /// `||` and `&&`, whose chains may be as long as the source.
    fn junction(&mut self, level: usize, punct: &str, name: &str) -> Parsed<Expr> {
        let first = self.binary(level + 1)?;
        let mut rest = Vec::new();
        loop {
            let at = self.at();
            if !self.accept(punct) {
                break;
            }
            rest.push((at, self.beside(|parser| parser.binary(level + 1))?));
        }
        for _ in 0..rest.len().checked_ilog2().map_or(0, |levels| levels + 1) {
            self.grow()?;
        }
        Ok(joined(name, first, rest))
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

    /// A number after a minus sign.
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
                self.grow()?;
            }
            if self.accept(".") {
                let optional = self.accept("?");
                let Some(field) = self.ident() else { return self.no_way_on(at) };
                // A call is where its arguments begin.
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
                // A call is where its arguments begin.
                let call_at = self.at();
                if self.accept("(") {
                    let args = self.args()?;
                    return global_call(call_at, name, args);
                }
                Ok(Expr { at, kind: Kind::Ident(name) })
            }
            // One dot may stand before a name.
            Token::Punct(".") => {
                self.next += 1;
                if matches!(self.peek(), Token::Ident(_)) { self.primary() } else { self.no_way_on(at) }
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
            _ if starts_expression(self.after()) => self.wrong("extraneous", STARTS),
            _ => self.unexpected(STARTS),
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

/// Whether the expression is this name, which may have dots. Most are not, and that is to be seen at their end.
pub(crate) fn is_named(expr: &Expr, name: &str) -> bool {
    match &expr.kind {
        Kind::Ident(own) => own == name,
        Kind::Select { operand, field, optional: false } => name
            .strip_suffix(field.as_str())
            .and_then(|rest| rest.strip_suffix('.'))
            .is_some_and(|rest| is_named(operand, rest)),
        _ => false,
    }
}

/// `a.b.c` as a name, when the expression is one.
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

/// `cel.bind(name, value, body)`, as `[value].map(name, body)[0]`.
fn bind(at: usize, mut args: Vec<Expr>) -> Parsed<Expr> {
    let value = args.remove(1);
    let range = Expr { at, kind: Kind::List(vec![(value, false)]) };
    let fold = Expr { at, kind: Kind::Fold(Box::new(fold(FoldKind::Map, range, args)?)) };
    let index = Expr { at, kind: Kind::Literal(Literal::Int(0)) };
    Ok(Expr { at, kind: Kind::Index { operand: Box::new(fold), index: Box::new(index), optional: false } })
}

/// A method, a macro, or a function of a namespace (`sets.contains`).
fn member_call(at: usize, target: Expr, name: String, mut args: Vec<Expr>) -> Parsed<Expr> {
    if let Kind::Ident(namespace) = &target.kind {
        let function = format!("{namespace}.{name}");
        // Variables may have the names of namespaces.
        if !sig::overloads(&function).is_empty() {
            return Ok(Expr { at, kind: Kind::Call { name: function, target: None, args } });
        }
    }
    let fold = match (name.as_str(), args.len()) {
        ("all", 2 | 3) => Some(FoldKind::All),
        ("exists", 2 | 3) => Some(FoldKind::Exists),
        ("exists_one", 2 | 3) | ("existsOne", 3) => Some(FoldKind::ExistsOne),
        ("filter", 2) => Some(FoldKind::Filter),
        ("map", 2 | 3) => Some(FoldKind::Map),
        ("sortBy", 2) => Some(FoldKind::SortBy),
        ("transformList", 3 | 4) => Some(FoldKind::TransformList),
        ("transformMap", 3 | 4) => Some(FoldKind::TransformMap),
        ("transformMapEntry", 3 | 4) => Some(FoldKind::TransformMapEntry),
        _ => None,
    };
    if let Some(kind) = fold {
        return Ok(Expr { at, kind: Kind::Fold(Box::new(self::fold(kind, target, args)?)) });
    }
    if matches!(name.as_str(), "optMap" | "optFlatMap") && args.len() == 2 {
        let body = Box::new(args.remove(1));
        let flat = name == "optFlatMap";
        let name = variable(&args[0])?;
        return Ok(Expr { at, kind: Kind::OptMap { target: Box::new(target), name, body, flat } });
    }
    Ok(Expr { at, kind: Kind::Call { name, target: Some(Box::new(target)), args } })
}

fn fold(kind: FoldKind, range: Expr, mut args: Vec<Expr>) -> Parsed<Fold> {
    let transforms = matches!(kind, FoldKind::TransformList | FoldKind::TransformMap | FoldKind::TransformMapEntry);
    let first = variable(&args[0])?;
    let two = transforms || (args.len() == 3 && kind != FoldKind::Map);
    let second = if two { Some(variable(&args[1])?) } else { None };
    let mut rest = args.split_off(if two { 2 } else { 1 }).into_iter();
    let (condition, transform) = match (kind, rest.len()) {
        (FoldKind::Map, 1) | (FoldKind::SortBy, _) => (None, rest.next()),
        (FoldKind::Map, _) => (rest.next(), rest.next()),
        _ if transforms && rest.len() == 1 => (None, rest.next()),
        _ if transforms => (rest.next(), rest.next()),
        _ => (rest.next(), None),
    };
    Ok(Fold { kind, range, first, second, condition, transform })
}

fn variable(expr: &Expr) -> Parsed<String> {
    match &expr.kind {
        Kind::Ident(name) => Ok(name.clone()),
        _ => Err(Issue { at: expr.at, text: "argument must be a simple name".to_owned() }),
    }
}
