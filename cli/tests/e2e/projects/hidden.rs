//! A cluster that cannot see the user's files. The tests are in `cli/tests/projects`.

use crate::functions::python_in;
use crate::mesos::passes;

fn run_class(name: &str, seed: u32) {
    let mut python = python_in("python", &format!("test_projects.{name}"));
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/projects");
    passes((python.env("PYTHONPATH", path)).env("SEED", seed.to_string()));
}

macro_rules! classes {
    ($($test:ident: $class:literal $(from $seed:literal)?,)*) => {$(
        #[test]
        #[ignore = "needs root and the tools of .ci/install.sh"]
        fn $test() {
            run_class($class, [$($seed,)? 1][0]);
        }
    )*};
}

// A test has only one seed, so that a slow machine finishes it before it counts as hung.
classes! {
    commands_keep_their_path_and_their_files: "Commands",
    a_full_disk_loses_no_result: "SmallDisk",
    calls_see_what_a_local_process_would: "Executor",
    generated_programs_of_seed_1: "Generated" from 1,
    generated_programs_of_seed_2: "Generated" from 2,
    generated_programs_of_seed_3: "Generated" from 3,
    slow_generated_programs_of_seed_4: "Generated" from 4,
    slow_generated_programs_of_seed_5: "Generated" from 5,
    slow_generated_programs_of_seed_6: "Generated" from 6,
    slow_generated_programs_of_seed_7: "Generated" from 7,
    slow_generated_programs_of_seed_8: "Generated" from 8,
    slow_generated_programs_of_seed_9: "Generated" from 9,
    slow_generated_programs_of_seed_10: "Generated" from 10,
    slow_generated_programs_of_seed_11: "Generated" from 11,
    slow_generated_programs_of_seed_12: "Generated" from 12,
    slow_generated_programs_of_seed_13: "Generated" from 13,
    slow_generated_programs_of_seed_14: "Generated" from 14,
    slow_generated_programs_of_seed_15: "Generated" from 15,
    slow_generated_programs_of_seed_16: "Generated" from 16,
    slow_generated_programs_of_seed_17: "Generated" from 17,
    slow_generated_programs_of_seed_18: "Generated" from 18,
    slow_generated_programs_of_seed_19: "Generated" from 19,
    slow_generated_programs_of_seed_20: "Generated" from 20,
    slow_generated_programs_of_seed_21: "Generated" from 21,
    slow_generated_programs_of_seed_22: "Generated" from 22,
    slow_generated_programs_of_seed_23: "Generated" from 23,
    slow_generated_programs_of_seed_24: "Generated" from 24,
    slow_generated_programs_of_seed_25: "Generated" from 25,
    slow_generated_programs_of_seed_26: "Generated" from 26,
    slow_generated_programs_of_seed_27: "Generated" from 27,
    slow_generated_programs_of_seed_28: "Generated" from 28,
    slow_generated_programs_of_seed_29: "Generated" from 29,
    slow_generated_programs_of_seed_30: "Generated" from 30,
    slow_generated_programs_of_seed_31: "Generated" from 31,
    slow_generated_programs_of_seed_32: "Generated" from 32,
    slow_generated_programs_of_seed_33: "Generated" from 33,
}
