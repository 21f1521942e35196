//! Tests of the machines made of namespaces. They need root.

mod lab;
