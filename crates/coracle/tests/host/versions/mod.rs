//! Tests of the Kubernetes versions.

mod raise;
