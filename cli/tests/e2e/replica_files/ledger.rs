//! Generated submissions and replica losses. A ledger says what each machine's files must contain.

#![expect(clippy::print_stdout, reason = "a failure shows the generated steps")]

use std::collections::{BTreeMap, BTreeSet};

use super::Machine;
use super::site::Site;
use crate::batch::events;
use crate::common::eventually;

const N_STEPS: usize = 16;

/// What one machine must have in the end.
#[derive(Default)]
struct MachineLedger {
    files: BTreeMap<String, String>,
    clusters: Vec<String>,
    /// The jobs in its event log.
    logged: BTreeSet<String>,
}

impl MachineLedger {
    fn write(&mut self, machine: &Machine, name: &str, content: &str) {
        machine.write(name, content);
        self.files.insert(name.to_owned(), content.to_owned());
    }

    /// Submits jobs that copy `data`, which differs between the machines, to `STEP.PROC`.
    fn submit(&mut self, machine: &Machine, step: usize, random: &mut fastrand::Rng) {
        let (n_jobs, agent) = (random.u32(1..4), ["a", "b", "worker"][random.usize(..3)]);
        let (mut content, to) = (self.files["data"].clone(), format!("{step}.$(Process)"));
        let files = match random.u8(..4) {
            0 => format!("executable = /bin/cat\ninput = data\noutput = {to}"),
            1 => {
                format!("executable = /bin/cp\narguments = data {to}\ntransfer_input_files = data")
            }
            2 => format!(
                "executable = /bin/cat\narguments = data\ntransfer_input_files = data\noutput = {to}"
            ),
            _ => {
                // It has the file only if it runs in place, which needs the submit machine's agent.
                content = if agent == machine.name {
                    content
                } else {
                    String::new()
                };
                format!("executable = /bin/sh\narguments = \"-c 'cat data; true'\"\noutput = {to}")
            }
        };
        let text = format!(
            "{files}\ntransfer_executable = false\nrequirements = Machine == \"{agent}\"\n\
             request_cpus = 4\nlog = jobs.log\nqueue {n_jobs}\n"
        );
        println!("step {step} on {}: {text:?}", machine.name);
        self.write(machine, "job.sub", &text);
        let command = ["condor_submit job.sub", "allot job add job.sub"][random.usize(..2)];
        let printed = machine.run(command).ok();
        let id = printed
            .trim()
            .trim_end_matches('.')
            .rsplit(' ')
            .next()
            .unwrap();
        for proc in 0..n_jobs {
            self.files.insert(format!("{step}.{proc}"), content.clone());
            self.logged.insert(format!("{id:0>3}.{proc:03}.000"));
        }
        self.clusters.push(id.to_owned());
    }

    fn check(&self, machine: &Machine) {
        let entries = machine.file("").read_dir().unwrap();
        let names = entries.map(|it| it.unwrap().file_name().into_string().unwrap());
        let names = BTreeSet::from_iter(names.filter(|name| name != "jobs.log"));
        assert_eq!(
            names,
            self.files.keys().cloned().collect(),
            "on {}",
            machine.name
        );
        for (name, content) in &self.files {
            let found = machine.read(name);
            assert!(found == *content, "{name} on {}: {found:.20}", machine.name);
        }
        let once = BTreeMap::from_iter(self.logged.iter().map(|job| (job.clone(), 1)));
        for event in ["000 ", "005 "] {
            let found = eventually("the events are written", || {
                Some(events(&machine.file("jobs.log"), event)).filter(|it| it.len() >= once.len())
            });
            assert_eq!(found, once, "event {event}on {}", machine.name);
        }
    }
}

fn run_seed(seed: u64) {
    println!("seed {seed}");
    let (mut site, mut random) = (Site::start(), fastrand::Rng::with_seed(seed));
    let mut ledgers: [MachineLedger; 4] = Default::default();
    for (ledger, machine) in ledgers.iter_mut().zip(&site.machines) {
        // The larger size takes several chunks.
        let n_lines = [1, 500_000][random.usize(..2)];
        ledger.write(
            machine,
            "data",
            &format!("of {}\n", machine.name).repeat(n_lines),
        );
    }
    for step in 0..N_STEPS {
        let index = if step < 4 { step } else { random.usize(..4) };
        ledgers[index].submit(&site.machines[index], step, &mut random);
        let lost = match (step, random.u8(..6)) {
            (8, _) => site.leader(),
            (_, 0) => random.usize(..3),
            _ => continue,
        };
        println!("the replica on {} is lost", site.machines[lost].name);
        site.replicas[lost].take().unwrap().kill_9();
        site.leader();
        site.replicas[lost] = Some(site.machines[lost].replica());
        site.machines[lost].until_in_sync(3);
    }
    for (ledger, machine) in ledgers.iter().zip(&site.machines) {
        machine
            .run(&format!("allot job wait {}", ledger.clusters.join(" ")))
            .ok();
    }
    for (ledger, machine) in ledgers.iter().zip(&site.machines) {
        ledger.check(machine);
    }
}

/// `ALLOT_SEEDS=3,4` chooses other seeds.
#[test]
#[ignore = "needs root and iproute2"]
fn a_path_means_a_file_of_its_submit_machine_through_random_losses() {
    let seeds = std::env::var("ALLOT_SEEDS").unwrap_or_else(|_| "1".to_owned());
    seeds
        .split(',')
        .for_each(|seed| run_seed(seed.parse().unwrap()));
}
