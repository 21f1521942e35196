//! The result of a filter plugin.

use std::borrow::Cow;

/// Whether preemption could resolve a rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Code {
    /// Evicting pods from the node might help.
    Unschedulable,
    /// No eviction would help, so preemption skips the node.
    UnschedulableAndUnresolvable,
}

/// A plugin's rejection of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// Whether preemption could help.
    pub code: Code,
    /// The plugin's name, which determines the events that requeue the pod.
    pub plugin: &'static str,
    /// What the user is told.
    pub reason: Reason,
}

/// Why a plugin rejects a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// One message.
    Text(Cow<'static, str>),
    /// Several messages, each counted separately in the summary.
    Several(Vec<&'static str>),
    /// The resources that the node lacks.
    Insufficient(Vec<Shortage>),
}

/// A resource of which a node has too little: `cpu` in millicores, others in whole units.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    /// The resource's name.
    pub resource: Cow<'static, str>,
    /// What the pod requests.
    pub requested: i64,
    /// Requested by the other pods of the node, including those nominated for it.
    pub used: i64,
    /// What the node has for all pods together.
    pub allocatable: i64,
}

impl Shortage {
    /// Returns how much more the node would need.
    #[must_use]
    pub fn missing(&self) -> i64 {
        self.requested.saturating_add(self.used).saturating_sub(self.allocatable)
    }
}

impl Rejection {
    /// A rejection that preemption might resolve.
    #[must_use]
    pub fn unschedulable(plugin: &'static str, reason: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::Unschedulable, plugin, reason: Reason::Text(reason.into()) }
    }

    /// A rejection that preemption cannot resolve.
    #[must_use]
    pub fn unresolvable(plugin: &'static str, reason: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::UnschedulableAndUnresolvable, plugin, reason: Reason::Text(reason.into()) }
    }

    /// Returns whether preemption could resolve the rejection.
    #[must_use]
    pub fn is_resolvable(&self) -> bool {
        self.code == Code::Unschedulable
    }

    /// Returns the reasons in upstream's wording.
    #[must_use]
    pub fn messages(&self) -> Vec<String> {
        let insufficient = |shortage: &Shortage| match &*shortage.resource {
            "pods" => "Too many pods".to_owned(),
            name => format!("Insufficient {name}"),
        };
        match &self.reason {
            Reason::Text(text) => vec![text.to_string()],
            Reason::Several(texts) => texts.iter().map(|text| (*text).to_owned()).collect(),
            Reason::Insufficient(shortages) => shortages.iter().map(insufficient).collect(),
        }
    }

    /// Compares without the amounts of shortages.
    fn is_like(&self, other: &Self) -> bool {
        let same_reason = || match (&self.reason, &other.reason) {
            (Reason::Insufficient(a), Reason::Insufficient(b)) => {
                a.iter().map(|shortage| &shortage.resource).eq(b.iter().map(|shortage| &shortage.resource))
            }
            (a, b) => a == b,
        };
        self.code == other.code && self.plugin == other.plugin && same_reason()
    }
}

/// `Ok` if the pod passes the filter.
pub type FilterResult = Result<(), Rejection>;

/// How many recent entries [`Rejections::intern`] compares.
const INTERN_SEARCH_MAX: usize = 32;

/// Distinct rejections, so that thousands of nodes can refer to a few.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rejections(pub Vec<Rejection>);

impl Rejections {
    /// Returns the index of a rejection with the same messages.
    pub fn intern(&mut self, rejection: Rejection) -> u32 {
        let mut recent = self.0.iter().enumerate().rev().take(INTERN_SEARCH_MAX);
        let found = recent.find(|(_, known)| known.is_like(&rejection)).map(|(index, _)| index);
        let index = found.unwrap_or_else(|| {
            self.0.push(rejection);
            self.0.len() - 1
        });
        index as u32
    }
}
