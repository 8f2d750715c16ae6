//! Scenario tests of the master's core. See `cluster` for the test harness.

mod accounting;
mod agents;
mod cluster;
mod demand;
mod detection;
mod executors;
mod frameworks;
mod gone;
mod hostile;
mod large;
mod large_cluster;
mod large_shares;
mod lifetime;
mod network;
mod offers;
mod operator;
mod preemption;
mod random;
mod reservations;
mod revocable;
mod shares;
mod store;
mod tasks;
