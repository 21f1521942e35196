//! nginx's snippets as data. `syntax` parses one into directives, `read` turns those that it knows into a [`Snippet`], and
//! `evaluate` applies that to a request. No directive can name a file, a program or an address to connect to.

pub(crate) mod evaluate;
pub(crate) mod harmless;
pub(crate) mod read;
pub(crate) mod syntax;

use serde::{Deserialize, Serialize};

use crate::model::TextMatch;
use crate::route::Range;

/// What the directives of one block ask for. Its texts can have nginx's variables.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Snippet {
    /// Taken in order. The other fields apply even if a step ends the request.
    steps: Vec<Step>,
    headers: Vec<HeaderRule>,
    /// Whether each range is allowed, where `None` is all clients. The first that has the client decides.
    access: Vec<(bool, Option<Range>)>,
    content_type: Option<String>,
    keeps_underscores: bool,
}

/// A change of a header.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HeaderRule {
    /// What is changed.
    pub effect: Effect,
    /// In lower case. With an empty value, a final `*` stands for any ending.
    pub name: String,
    /// No header is sent with an empty value.
    pub value: String,
    /// The responses that it applies to. If there are none, all.
    pub statuses: Vec<u16>,
}

/// What a [`HeaderRule`] changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Replaces a header of the request.
    Request,
    /// Removes a header of the backend's response.
    Hide,
    /// Replaces a header of the response.
    Set,
    /// Adds a header to the response.
    Add,
}

/// What the snippets of a host and a route have decided about a request.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// The status of a `return`, with its location or its body. It comes before the checks of the client.
    pub reply: Option<(u16, String)>,
    /// The type of that body.
    pub content_type: Option<String>,
    /// The status for a request that is not passed on.
    pub refusal: Option<u16>,
    /// In order, with their variables replaced.
    pub headers: Vec<HeaderRule>,
    /// Whether headers with `_` in their names are passed on.
    pub keeps_underscores: bool,
    /// The path and the query after a `rewrite`.
    pub(crate) rewritten: Option<(String, Option<String>)>,
    /// Whether a `break` has kept the route from its own rewrite.
    pub(crate) is_final: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Step {
    If(Condition, Box<Snippet>),
    Return(u16, String),
    Rewrite {
        regex: String,
        target: String,
        then: Then,
    },
    Set(String, String),
    Break,
    /// The end of a `location` that has no backend.
    NotFound,
}

/// What follows a `rewrite` that matched.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Then {
    Continue,
    Last,
    Break,
    Redirect(u16),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Condition {
    variable: String,
    /// `None` asks for a value other than nothing and `0`.
    wanted: Option<TextMatch>,
    is_negated: bool,
}

impl Snippet {
    /// Returns whether it can refuse a request.
    pub(crate) fn guards(&self) -> bool {
        let refuses = |step: &Step| match step {
            Step::If(_, inner) => inner.guards(),
            Step::Return(status, _) => *status >= 400,
            _ => *step == Step::NotFound,
        };
        self.access.iter().any(|(allows, _)| !allows) || self.steps.iter().any(refuses)
    }

    /// Returns whether it does more than change the headers of responses.
    pub(crate) fn decides(&self) -> bool {
        !(self.steps.is_empty() && self.access.is_empty()) || self.headers.iter().any(|it| it.effect == Effect::Request)
    }

    /// Returns the memory that it takes besides its texts.
    pub(crate) fn fixed_bytes(&self) -> usize {
        let inner = self.steps.iter().map(|step| if let Step::If(_, inner) = step { inner.fixed_bytes() } else { 0 });
        size_of::<Self>() + size_of_val(&*self.steps) + size_of_val(&*self.headers) + inner.sum::<usize>()
    }

    pub(crate) fn regexes(&self) -> Vec<&String> {
        let mut all = Vec::new();
        for step in &self.steps {
            if let Step::Rewrite { regex, .. } | Step::If(Condition { wanted: Some(TextMatch::Regex(regex)), .. }, _) =
                step
            {
                all.push(regex);
            }
            if let Step::If(_, inner) = step {
                all.extend(inner.regexes());
            }
        }
        all
    }
}
