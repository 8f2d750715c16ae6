//! The invariants of every allocation module, as a suite that any module's own tests can run.
//!
//! ```no_run
//! # use allotment_allocator::{Allocator, Drf, conformance};
//! conformance::check(|| Box::new(Drf::default()) as Box<dyn Allocator>);
//! ```
//!
//! The suite replays seeded histories against the module and maintains its own model of the state.
//! It checks the invariants against that model after each input and each round. A violation is
//! reported with its seed and the shortest history that reproduces it.
//!
//! - [`history`]: generates steps from a seed.
//! - [`world`]: turns steps into module inputs and updates the model.
//! - `model`, `invariants`: the model, and the invariants of the module's responses.
//! - `starvation`: checks that no framework starves.
//! - [`shrink`]: minimizes a failing history.
//!
//! A call may return before its round is complete ([`Round::unfinished`](crate::Round)). Inputs may
//! arrive in between, and end-of-round invariants are checked only once the round completes.
//!
//! The order in which a module serves frameworks is not checked, because modules differ in it.

mod fixtures;
pub mod history;
mod invariants;
mod model;
pub mod shrink;
mod starvation;
pub mod world;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::history::Step;
use self::world::ConformanceWorld;
use crate::Allocator;

/// The number and length of the histories to test.
#[derive(Debug, Clone, Copy)]
pub struct Effort {
    /// The seed of the first history. Later histories use consecutive seeds.
    pub seed: u64,
    /// The number of histories.
    pub histories: u64,
    /// The number of steps per history.
    pub steps: usize,
}

impl Default for Effort {
    /// Takes a few seconds in an unoptimized build.
    fn default() -> Self {
        Self {
            seed: 1,
            histories: 60,
            steps: 250,
        }
    }
}

/// A violated invariant and the history that reproduces it.
#[derive(Debug, Clone)]
pub struct Violation {
    /// The seed of the history.
    pub seed: u64,
    /// The shortest history that was found.
    pub history: Vec<Step>,
    /// A description of the violation, with the values involved.
    pub law: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\nseed {}, shortest history:", self.law, self.seed)?;
        for step in &self.history {
            writeln!(f, "    {step:?},")?;
        }
        Ok(())
    }
}

/// Replays histories against the module and panics if it violates an invariant.
///
/// # Panics
/// With the [`Violation`], if one is found.
pub fn check(make: impl Fn() -> Box<dyn Allocator>) {
    if let Some(violation) = find_violation(&make, Effort::default()) {
        panic!("{violation}");
    }
}

/// Returns the first violation found, if any.
pub fn find_violation(make: impl Fn() -> Box<dyn Allocator>, effort: Effort) -> Option<Violation> {
    for seed in effort.seed..effort.seed.saturating_add(effort.histories) {
        let steps = Step::history(seed, effort.steps);
        let broken = |steps: &[Step]| calmly(|| replay(&make, steps));
        if broken(&steps).is_some() {
            let (history, law) = shrink::shortest(steps, broken);
            return Some(Violation { seed, history, law });
        }
    }
    let starving = calmly(|| starvation::check_no_starvation(&make))?;
    Some(Violation {
        seed: effort.seed,
        history: Vec::new(),
        law: starving,
    })
}

/// Replays the steps against two instances of the module, which must make identical decisions.
fn replay(make: &impl Fn() -> Box<dyn Allocator>, steps: &[Step]) -> Result<(), String> {
    let (mut module, mut twin) = (make(), make());
    let mut world = ConformanceWorld::default();
    for step in steps {
        for fact in world.facts(step) {
            let response = fact.tell(&mut *module);
            let twin_response = fact.tell(&mut *twin);
            if response != twin_response {
                return Err(format!(
                    "the same history produced different decisions on a second \
                     run:\n{response:?}\nand\n{twin_response:?}"
                ));
            }
            world.record(&fact, &response, &*module)?;
        }
    }
    world.wind_up(&mut *module)
}

/// Runs `play` and returns its error or panic message, if any.
pub fn calmly(play: impl FnOnce() -> Result<(), String>) -> Option<String> {
    match catch_unwind(AssertUnwindSafe(play)) {
        Ok(result) => result.err(),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Some(format!("a panic: {}", text.unwrap_or("without a message")))
        }
    }
}
