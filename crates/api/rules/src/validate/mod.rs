//! Validation, one module per group of kinds. Messages, reasons and their order match upstream
//! (`pkg/apis/<group>/validation`).

pub mod admission;
pub mod autoscaling;
pub mod batch;
pub mod certificates;
pub mod core;
pub mod endpoints;
pub mod events;
pub mod extensions;
pub mod flowcontrol;
pub mod lease;
pub mod migration;
pub mod networking;
pub mod node;
pub mod pod;
pub mod policy;
pub mod quota;
pub mod rbac;
pub mod resource;
pub mod scheduling;
pub mod service;
pub mod storage;
pub mod trust;
pub mod volumes;
pub mod warnings;
pub mod webhook;
pub mod workloads;
