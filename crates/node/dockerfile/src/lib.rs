//! Builds images from Dockerfiles.
//!
//! [`Dockerfile::parse`] splits the text into stages and instructions. The planner expands each instruction, applies
//! it to the image configuration and returns what must be done to the files. Neither does IO. [`build`] executes the
//! steps against an image store, and leaves pulling images and running commands to a [`Backend`].
//!
//! Source: Docker's Dockerfile reference; BuildKit `frontend/dockerfile`.
//!
//! The builder writes `COPY` layers directly, and makes `RUN` layers from the upper directory of an overlay. It then
//! unpacks each archive as a pull would, so that an image has the same files where it was built and where it is pulled.
//! Each needed stage has a thread, and waits for the stages that it reads; of two equal steps, the second waits for the
//! first and finds it in the cache.

mod build;
mod error;
mod expand;
mod git;
#[doc(hidden)]
pub mod internals;
mod parse;
mod pattern;
mod plan;
mod stages;

pub use build::{
    Backend, BackendResult, Client, Command, Event, Format, Mount, MountSource, NamedContext, Options, Outcome, build,
};
pub use error::{Error, Result};
pub use git::GitSource;
pub use parse::is_standard_frontend;
pub use plan::{Network, Permissions, apply_changes, check_platform};
pub use stages::Dockerfile;
