//! Clusters of other Kubernetes versions than the default.

mod controllers;
