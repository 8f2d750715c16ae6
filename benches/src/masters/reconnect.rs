//! The failover of 10,000 agents with TLS beside plaintext, in alternating rounds.

use std::time::Duration;

use super::{MastersBenchContext, number, state_recovery};
use crate::report::{BenchFigure, ms, note, percentile};

const AGENTS: usize = 10_000;
const ROUNDS: usize = 3;

/// The name, whether it uses TLS, and whether agents have a standby connection to the successor.
const MODES: [(&str, bool, bool); 3] = [
    ("plaintext", false, false),
    ("TLS", true, true),
    ("TLS without standby connections", true, false),
];

pub(super) fn measure(context: &MastersBenchContext<'_>) -> anyhow::Result<Vec<BenchFigure>> {
    let n_agents = (AGENTS / context.shrink).max(1);
    let mut samples = MODES.map(|_| Vec::new());
    for round in 1..=ROUNDS {
        for ((mode, is_secured, has_standby), samples) in MODES.into_iter().zip(&mut samples) {
            let context = MastersBenchContext {
                is_secured,
                has_standby,
                ..*context
            };
            let back = state_recovery::measure_recovery(&context, n_agents)?;
            note(&format!(
                "round {round} of {ROUNDS}, {mode}: {}; CPU of the leader {}, of the agents {}; {} \
                 full and {} resumed handshakes",
                ms(back.took),
                ms(back.leader),
                ms(back.agents),
                back.n_full_handshakes,
                back.n_resumed_handshakes,
            ));
            samples.push(back.took);
        }
    }
    let [plaintext, standby, cold] = samples.map(|mut samples| percentile(&mut samples, 50));
    let row = |mode: &str, took: Duration, target| {
        number(
            &format!("failover of {n_agents} agents, {mode}"),
            format!("{}, {:.2} x", ms(took), plaintext.div_duration_f64(took)),
            target,
            &format!("plaintext: {}", ms(plaintext)),
        )
    };
    Ok(vec![
        row(MODES[1].0, standby, ">= 0.8 x"),
        row(MODES[2].0, cold, ""),
    ])
}
