//! The endpoint table as agents see it. `site` has the harness, and `replica` an agent's copy.

mod declared;
mod drain;
mod histories;
mod ingress;
mod lifecycles;
mod names;
mod owners;
mod partial;
mod replica;
mod site;
mod table;
