//! A cluster that cannot see the user's files. The tests are in `cli/tests/projects`.

use crate::functions::python_in;
use crate::mesos::passes;

fn run_class(name: &str, seed: Option<&str>) {
    let mut python = python_in("python", &format!("test_projects.{name}"));
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/projects");
    passes((python.env("PYTHONPATH", path)).envs(seed.map(|it| ("SEED", it))));
}

macro_rules! classes {
    ($($test:ident: $class:literal,)*) => {$(
        #[test]
        #[ignore = "needs root and the tools of .ci/install.sh"]
        fn $test() {
            run_class($class, None);
        }
    )*};
}

classes! {
    commands_keep_their_path_and_their_files: "Commands",
    a_full_disk_loses_no_result: "SmallDisk",
    calls_see_what_a_local_process_would: "Executor",
}

/// Each name ends with its seed. A test has only one, so that a slow machine finishes it before it
/// counts as hung.
macro_rules! seeds {
    ($($test:ident)*) => {$(
        #[test]
        #[ignore = "needs root and the tools of .ci/install.sh"]
        fn $test() {
            run_class("Generated", stringify!($test).rsplit('_').next());
        }
    )*};
}

seeds! {
    generated_seed_1 generated_seed_2 generated_seed_3
    slow_seed_4 slow_seed_5 slow_seed_6 slow_seed_7 slow_seed_8 slow_seed_9
    slow_seed_10 slow_seed_11 slow_seed_12 slow_seed_13 slow_seed_14 slow_seed_15
    slow_seed_16 slow_seed_17 slow_seed_18 slow_seed_19 slow_seed_20 slow_seed_21
    slow_seed_22 slow_seed_23 slow_seed_24 slow_seed_25 slow_seed_26 slow_seed_27
    slow_seed_28 slow_seed_29 slow_seed_30 slow_seed_31 slow_seed_32 slow_seed_33
}
