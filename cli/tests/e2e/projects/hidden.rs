//! A cluster that cannot see the user's files. The tests are in `cli/tests/projects`.

use crate::functions::python_in;
use crate::mesos::passes;

fn run_class(name: &str, first_seed: u32) {
    let mut python = python_in("python", &format!("test_projects.{name}"));
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/projects");
    passes((python.env("PYTHONPATH", path)).env("FIRST_SEED", first_seed.to_string()));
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

// A test has only three seeds, so that a slow machine finishes it before it counts as hung.
classes! {
    commands_keep_their_path_and_their_files: "Commands",
    a_full_disk_loses_no_result: "SmallDisk",
    calls_see_what_a_local_process_would: "Executor",
    generated_programs_end_as_they_do_locally: "Generated",
    slow_generated_programs_from_4: "Generated" from 4,
    slow_generated_programs_from_7: "Generated" from 7,
    slow_generated_programs_from_10: "Generated" from 10,
    slow_generated_programs_from_13: "Generated" from 13,
    slow_generated_programs_from_16: "Generated" from 16,
    slow_generated_programs_from_19: "Generated" from 19,
    slow_generated_programs_from_22: "Generated" from 22,
    slow_generated_programs_from_25: "Generated" from 25,
    slow_generated_programs_from_28: "Generated" from 28,
    slow_generated_programs_from_31: "Generated" from 31,
}
