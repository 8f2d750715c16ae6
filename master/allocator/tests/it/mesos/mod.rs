//! Scenarios from Mesos' own allocator and sorter tests, each named after the fact that it
//! verifies. All of them also run against the reference allocator.

mod filters;
mod quota;
mod shares;
