//! Compile and evaluation errors, with cel-go's messages.

/// Maximum number of reported issues, and of bytes in a quoted source line. Source: cel-go's `common`.
const ISSUES_MAX: usize = 100;
const LINE_BYTES_MAX: usize = 16_384;

/// An error at a position in an expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issue {
    /// Byte offset in the source.
    pub at: usize,
    /// The message, without the position.
    pub text: String,
}

/// A compile error. `Display` gives `ERROR: <input>:1:5: ...` with the source line and a caret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.render())]
pub struct CompileError {
    /// The expression, which the message quotes.
    pub source_text: String,
    /// What is wrong, and where.
    pub issues: Vec<Issue>,
}

impl CompileError {
    fn render(&self) -> String {
        let mut texts: Vec<String> =
            self.issues.iter().take(ISSUES_MAX).map(|issue| self.render_issue(issue)).collect();
        if self.issues.len() > ISSUES_MAX {
            texts.push(format!("{} more errors were truncated", self.issues.len() - ISSUES_MAX));
        }
        texts.join("\n")
    }

    fn render_issue(&self, issue: &Issue) -> String {
        let before = self.source_text.get(..issue.at).unwrap_or(&self.source_text);
        let start = before.rfind('\n').map_or(0, |end| end + 1);
        let line = before.matches('\n').count() + 1;
        let column = before.get(start..).unwrap_or_default().chars().count();
        let text = self.source_text.get(start..).unwrap_or_default().lines().next().unwrap_or_default();
        let error = format!("ERROR: <input>:{line}:{}: {}", column + 1, issue.text);
        if text.len() > LINE_BYTES_MAX {
            return error;
        }
        format!("{error}\n | {text}\n | {}^", ".".repeat(column))
    }
}

/// An evaluation error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EvalError {
    /// The cost limit was exceeded. Unlike other errors, this is never absorbed by `&&`, `||` or macros.
    #[error("operation cancelled: actual cost limit exceeded")]
    Cost,
    /// No variant of the function or operator takes arguments of these types.
    #[error("no such overload")]
    Overload,
    /// A map or object does not have this key.
    #[error("no such key: {0}")]
    NoKey(String),
    /// This variable has no value.
    #[error("no such attribute(s): {0}")]
    NoAttribute(String),
    /// This index is outside the list.
    #[error("index out of bounds: {0}")]
    Index(i64),
    /// An integer was divided by zero.
    #[error("division by zero")]
    DivideByZero,
    /// The right operand of `%` was zero.
    #[error("modulus by zero")]
    ModulusByZero,
    /// The result does not fit its type.
    #[error("integer overflow")]
    Overflow,
    /// An error of a library function, with its whole message.
    #[error("{0}")]
    Other(String),
}

impl EvalError {
    pub(crate) fn other(text: impl Into<String>) -> Self {
        Self::Other(text.into())
    }
}
