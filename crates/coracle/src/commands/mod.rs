//! The subcommands, one module each.

pub mod about;
pub mod backup;
pub mod certs;
pub mod components;
pub mod config;
pub mod demo;
pub mod detached;
pub mod dns;
pub mod doctor;
pub mod envtest;
pub mod etcd;
pub mod history;
pub mod init;
pub mod join;
pub mod join_control_plane;
pub mod kubeconfig;
pub mod net;
pub mod node;
pub mod recover;
pub mod reset;
pub mod restore;
pub mod rootless;
pub mod service;
pub mod status;
pub mod token;
pub mod up;
