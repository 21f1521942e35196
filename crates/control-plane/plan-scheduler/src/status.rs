//! The result of a filter plugin.

/// Whether preemption could resolve a rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Code {
    Unschedulable,
    UnschedulableAndUnresolvable,
}

/// A plugin's rejection of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    pub code: Code,
    pub plugin: &'static str,
    pub reasons: Vec<String>,
}

impl Rejection {
    #[must_use]
    pub fn new(code: Code, plugin: &'static str, reason: impl Into<String>) -> Self {
        Self { code, plugin, reasons: vec![reason.into()] }
    }

    #[must_use]
    pub fn unschedulable(plugin: &'static str, reason: impl Into<String>) -> Self {
        Self::new(Code::Unschedulable, plugin, reason)
    }

    #[must_use]
    pub fn unresolvable(plugin: &'static str, reason: impl Into<String>) -> Self {
        Self::new(Code::UnschedulableAndUnresolvable, plugin, reason)
    }
}

/// `Ok` if the pod passes the filter.
pub type FilterResult = Result<(), Rejection>;
