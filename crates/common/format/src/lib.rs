//! The output formats of Docker and kubectl: Go templates, JSONPath, tables, sizes and durations.
//!
//! ```
//! let rows = [coracle_json::json!({"ID": "4f1c", "Names": "web"})];
//! let text = coracle_format::list(r"table {{.ID}}\t{{.Names}}", &[("ID", "ID"), ("Names", "NAMES")], &rows)?;
//! assert_eq!(text, "ID        NAMES\n4f1c      web\n");
//! # Ok::<(), coracle_format::Error>(())
//! ```

mod escapes;
mod jsonpath;
mod output;
mod template;
mod units;

pub use jsonpath::{JsonPath, JsonPathError};
pub use output::{align, inspect, list};
pub use template::{Template, go_text};
pub use units::{binary_size, human_duration, human_size, parse_size};

/// The result of parsing or rendering.
pub type Result<T> = std::result::Result<T, Error>;

/// Invalid input of the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A template is malformed.
    #[error("template parsing error: {0}")]
    Syntax(String),
    /// A template does not suit the data that it is applied to.
    #[error("template execution error: {0}")]
    Execution(String),
    /// This text is not a size.
    #[error("invalid size {0:?}: use a number with an optional unit, such as 512m or 2g")]
    Size(String),
}
