//! In generated situations, doing what `allot why` advises makes the task start.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::cluster::ContentionCluster;
use super::mixes::probe;
use super::users::UserWorkKind::{App, Job};

/// Two turnovers of the short jobs, or the default preemption delay.
const START_TIMEOUT: f64 = 95.0;

/// Follows the first piece of advice in the text, and returns its name.
fn follow(c: &mut ContentionCluster, text: &str) -> String {
    let phrases = [
        "`allot role ",
        "wait: ",
        "wait for its turn",
        "add an agent",
        "add a larger agent",
    ];
    let first = phrases
        .into_iter()
        .filter_map(|phrase| Some((text.find(phrase)?, phrase)))
        .min();
    let (at, phrase) = first.unwrap_or_else(|| panic!("no advice in {text}"));
    if phrase.starts_with('`') {
        let command = text[at + phrase.len()..].split('`').next().unwrap();
        c.operate(command);
        return command.split(' ').next().unwrap().to_owned();
    }
    if phrase.starts_with("add") {
        c.add_agent(12);
        return "agent".to_owned();
    }
    "wait".to_owned()
}

#[test]
#[ignore = "slow"]
fn following_the_advice_makes_the_task_start() {
    let mut followed = BTreeSet::new();
    for seed in super::seeds().flat_map(|seed| seed * 7..seed * 7 + 7) {
        let rng = &mut Rng::with_seed(seed);
        let (mut c, mut work) = (ContentionCluster::new(seed, &[8, 8, 8]), probe(rng));
        c.operate("weight prod 0.5");
        let mut filler = Job.of("filler", 200, 1).lasting(0, rng.bool());
        match seed % 7 {
            0 => c.operate(&format!(
                "quota set prod --limit cpus={},mem=9000",
                rng.u64(..work.cpus)
            )),
            1 => c.operate(&format!(
                "quota set other --guarantee cpus={}",
                25 - work.cpus
            )),
            2 => work.cpus = rng.u64(9..=12),
            3 => drop(c.submit(&App.of("site", 3, 9 - work.cpus))),
            4 => {
                work.cpus = work.cpus.min(4);
                c.submit(&App.of("site", 3, 4).team("prod"));
            }
            5 => {
                c.submit(&Job.of("long", 24, 1));
                c.advance(1.0);
                c.operate("quota set prod --guarantee cpus=8");
            }
            _ => filler.avoids = rng.bool().then_some(0),
        }
        c.advance(1.0);
        for seconds in [19, 31, 45] {
            c.submit(&super::users::TestWorkload {
                count: 6,
                seconds,
                ..filler.clone()
            });
        }
        filler.seconds = 40;
        c.submit(&filler);
        c.advance(10.0 + 20.0 * rng.f64());
        let job = c.submit(&work);
        if !c.starts_within("probe", 1, 1.5) {
            let text = c.why(&work, job);
            println!("seed {seed}: {work:?}: {text}");
            followed.insert(follow(&mut c, &text));
            c.expect_start("probe", 1, START_TIMEOUT);
        }
    }
    assert_eq!(
        Vec::from_iter(followed),
        ["agent", "preemption", "quota", "wait", "weight"]
    );
}
