//! Integration tests of the allocator. One binary, so that they link once.

mod accumulations;
mod beyond_mesos;
mod bounds;
mod conformance;
mod hostile;
mod lockstep;
mod mesos;
mod offers;
mod paper;
mod reasons;
mod support;
