//! Tests of the binary that need root or other programs.

#![allow(clippy::disallowed_methods)]

mod authentication;
mod backup;
mod build;
mod cluster;
mod components;
mod control_plane;
mod dashboard;
mod data_loss;
mod devices;
mod disk;
mod dns;
mod docker_api;
mod e2e;
mod engine;
mod envtest;
mod etcd;
mod examples;
mod failures;
mod flags;
mod full;
mod guest;
mod ha;
mod health;
mod images;
mod ingress;
mod insight;
mod install;
mod kubectl;
mod laptop;
mod load_balancer;
mod machines;
mod monitoring;
mod networks;
#[path = "../no_node/mod.rs"]
mod no_node;
mod node;
mod nodes;
mod pods;
mod policy;
mod rootless;
mod scheduler;
mod servers;
mod site;
mod soak;
mod startup_errors;
mod storage;
mod systemd;
mod tutorial;
mod upgrade;
mod upstream;
mod versions;
mod why;
