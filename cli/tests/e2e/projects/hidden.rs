//! A cluster that cannot see the user's files. The tests are in `cli/tests/projects`.

use crate::functions::python_in;
use crate::mesos::passes;

fn run_class(name: &str) {
    let mut python = python_in("python", &format!("test_projects.{name}"));
    passes(python.env(
        "PYTHONPATH",
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/projects"),
    ));
}

macro_rules! classes {
    ($($test:ident: $class:literal,)*) => {$(
        #[test]
        #[ignore = "needs root and the tools of .ci/install.sh"]
        fn $test() {
            run_class($class);
        }
    )*};
}

classes! {
    commands_keep_their_path_and_their_files: "Commands",
    a_full_disk_loses_no_result: "SmallDisk",
    calls_see_what_a_local_process_would: "Executor",
    generated_programs_end_as_they_do_locally: "Generated",
    slow_many_generated_programs: "ManyGenerated",
    slow_more_generated_programs: "MoreGenerated",
}
