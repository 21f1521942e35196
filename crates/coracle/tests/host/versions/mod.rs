//! Tests of the Kubernetes versions.

mod controllers;
mod raise;
