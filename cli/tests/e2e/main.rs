//! End to end: the real binary, real processes, real sockets.
//!
//! Few and fast; each waits on states with a deadline. One test binary, so that it links once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod accounting;
mod agent_failure;
mod apps;
mod architecture;
mod bad_input;
mod balancer;
mod batch;
mod common;
mod condor;
mod demo;
mod disk_loss;
mod doctor;
mod ephemeral;
mod exec;
mod executors;
mod faults;
mod framework;
mod full_cluster;
mod full_disk;
mod full_disk_start;
mod functions;
mod holes;
mod htcondor;
mod images;
mod jobs;
mod kubernetes;
mod local;
mod mapreduce;
mod masters;
mod membership;
mod mesos;
mod nonroot;
mod offers;
mod oidc;
mod operations;
mod operator;
mod oversubscription;
mod page;
mod pods;
mod pools;
mod providers;
mod reference;
mod regions;
mod released;
mod restarts;
mod rotation;
mod run;
mod runtime;
mod secured;
mod service_network;
mod sharing;
mod site;
mod spark;
mod stacks;
mod standby;
mod store;
mod teams;
mod terminal;
mod tutorial;
mod volumes;
