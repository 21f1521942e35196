//! API Priority and Fairness: decides whether a request runs, is queued or is rejected.
//!
//! [`Config::read`] parses FlowSchema and PriorityLevelConfiguration objects, [`Config::classify`] assigns a request to
//! a schema and a flow, and [`Work::estimate`] estimates its cost. [`Flow`] tracks the seats of each priority level,
//! queues requests by flow and lets levels borrow unused seats.
//!
//! Time is passed in, so fairness is tested by simulation. Only non-empty queues are allocated, so a level with ten
//! million queues costs nothing. The crate never blocks and is independent of HTTP. Source: KEP-1040,
//! `k8s.io/apiserver/pkg/util/flowcontrol`.

mod classify;
mod config;
mod demand;
mod drops;
mod flow;
mod level;
mod share;
mod work;

pub use classify::{Classified, Request};
pub use config::{Config, Distinguisher, LevelSpec, Response, Schema, dangling_condition};
pub use drops::Drops;
pub use flow::{Counts, Flow, LevelReport, QueueReport, Rejected, WaitingReport};
pub use level::Ticket;
pub use work::{Load, Work};
