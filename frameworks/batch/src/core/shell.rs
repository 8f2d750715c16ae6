//! The wrapper script for a job without an image: it writes the ads, changes directory and
//! redirects streams.
//!
//! It is the fallback for runs that cannot use [`super::startup`], and both must behave
//! alike. If it cannot start the job, it leaves a file in the sandbox whose name gives the cause.
//! The agent lists the sandbox in its last update, so the queue learns the cause without another
//! request.

use std::collections::BTreeMap;

use allotment_framework_sdk::Command;
use allotment_proto::internal::allot::{JobSpec, SandboxSummary};

use super::launch::{ARCHIVE_PREFIX, JOB_AD, JobProgram, MACHINE_AD};

/// The name prefix of the failure marker file, followed by the step that failed and an errno.
pub(crate) const FAILURE_PREFIX: &str = "_condor_failed_";

/// Makes `TMPDIR` a short symlink to the sandbox.
///
/// The sandbox's own path exceeds the 107-byte limit of Unix socket names, which breaks Python's
/// `multiprocessing`. If the link cannot be created safely, `TMPDIR` is unchanged. One run in 256
/// removes the links of deleted sandboxes. It examines at most 512, because that uses its memory.
const SHORTEN_TMPDIR: &str = "{ _condor_links=${_CONDOR_LINK%/*}; \
    [ -d $_condor_links ] || /bin/mkdir -m 700 $_condor_links; \
    if [ -O $_condor_links ] && [ ! -L $_condor_links ]; then \
    /bin/ln -sn \"$TMPDIR\" $_CONDOR_LINK && TMPDIR=$_CONDOR_LINK; \
    case $_CONDOR_LINK in *00) /usr/bin/find $_condor_links -maxdepth 1 -type l -print0 | \
    /usr/bin/shuf -zn 512 | \
    /usr/bin/xargs -0r /bin/sh -c '/usr/bin/find \"$@\" -maxdepth 0 -xtype l -delete' sh;; esac; \
    fi; } 2> /dev/null; unset _CONDOR_LINK; ";

/// A missing interpreter would otherwise look like the job's own exit code 127.
const CHECK_INTERPRETER: &str = "{ read -r _condor_a _condor_b _condor_c < \"$0\"; } 2> /dev/null; \
    case $_condor_a in '#!'*) _condor_a=${_condor_a#??}; \
    [ -x \"${_condor_a:=$_condor_b}\" ] || fail interpreter \"$_condor_a\";; esac; ";

const CHECK_EXECUTABLE: &str = "[ -x \"$0\" ] || fail program \"$0\"; ";

const ENTER_DIRECTORY: &str = "cd -- \"$_CONDOR_JOB_IWD\" || fail directory \"$_CONDOR_JOB_IWD\"; \
    _condor_dir=$OLDPWD; unset OLDPWD; ";

/// A program in the working directory is started by its absolute path, as under HTCondor.
const LOCAL_FIRST: &str = "_condor_a=$PWD/${0#./}; \
    [ -f \"$_condor_a\" ] && [ -x \"$_condor_a\" ] && exec \"$_condor_a\" \"$@\"; ";

fn is_system_tool(path: &str) -> bool {
    path.starts_with("/bin/") || path.starts_with("/usr/bin/")
}

/// Whether the job gets a short link as its `TMPDIR`.
pub(super) fn shortens_tmpdir(program: &JobProgram, env: &BTreeMap<String, String>) -> bool {
    // Skipped for a system tool without arguments or input.
    let is_bare =
        program.arguments.is_empty() && program.stdin.is_none() && is_system_tool(&program.path);
    program.ads.is_some() && !is_bare && env.get("TMPDIR") == env.get("_CONDOR_SCRATCH_DIR")
}

/// The wrapper script's settings in addition to the [`JobProgram`].
pub(super) struct ShellSetup<'a> {
    pub(super) has_inputs: bool,
    /// The short link for `TMPDIR`.
    pub(super) link: &'a str,
    /// The files that the job writes itself, for standard output and error.
    pub(super) outputs: [Option<&'a str>; 2],
    /// The job continues from a checkpoint, so its output is kept.
    pub(super) appends: bool,
}

/// The command of a job without an image. Paths are passed in `env`, never in the script.
pub(super) fn command(
    program: JobProgram,
    setup: &ShellSetup<'_>,
    env: &mut BTreeMap<String, String>,
) -> Command {
    let (mut script, is_in_place) = (String::new(), program.working_dir.is_some());
    if setup.has_inputs {
        script += &format!(
            "for _condor_a in {ARCHIVE_PREFIX}*; do [ -f \"$_condor_a\" ] && rm -f \"$_condor_a\"; done; "
        );
    }
    if shortens_tmpdir(&program, env) {
        script.push_str(SHORTEN_TMPDIR);
        env.insert("_CONDOR_LINK".to_owned(), setup.link.to_owned());
    }
    if let Some([job, machine]) = program.ads {
        script += &format!(
            "{{ printf %s \"$_CONDOR_ADS_MACHINE\" > {MACHINE_AD}; \
             printf %s \"$_CONDOR_ADS_JOB\" > {JOB_AD}; }} 2> /dev/null; \
             unset _CONDOR_ADS_MACHINE _CONDOR_ADS_JOB; "
        );
        env.insert("_CONDOR_ADS_JOB".to_owned(), job);
        env.insert("_CONDOR_ADS_MACHINE".to_owned(), machine);
    }
    if let Some(directory) = program.working_dir {
        script += "[ -x \"$_CONDOR_JOB_IWD/.\" ] || fail directory \"$_CONDOR_JOB_IWD\"; ";
        env.insert("_CONDOR_JOB_IWD".to_owned(), directory);
    }
    if let Some(stdin) = program.stdin {
        script += "command exec < \"$_CONDOR_STDIN\" || fail input \"$_CONDOR_STDIN\"; \
                   unset _CONDOR_STDIN; ";
        env.insert("_CONDOR_STDIN".to_owned(), stdin);
    }
    let [output, error] = setup.outputs;
    let error = error.filter(|_| !program.merges_stderr);
    for (step, number, path) in [("output", 1, output), ("error", 2, error)] {
        let Some(path) = path else { continue };
        let name = format!("_CONDOR_FD{number}");
        let truncate = if setup.appends { ">>" } else { ">" };
        // Appending keeps the lines of jobs that share a file.
        script += &format!(
            "true {truncate} \"${name}\" && command exec {number}>> \"${name}\" || \
             fail {step} \"${{{name}%/*}}\"; unset {name}; "
        );
        env.insert(name, path.to_owned());
    }
    if program.merges_stderr {
        script += "exec 2>&1; ";
    }
    if script.is_empty() {
        return Command::Exec {
            program: program.path,
            arguments: program.arguments,
        };
    }
    let path = &program.path;
    let checks = match path.contains('/') {
        true if is_system_tool(path) => CHECK_EXECUTABLE.to_owned(),
        true => format!("{CHECK_EXECUTABLE}{CHECK_INTERPRETER}"),
        false => "command -v \"$0\" > /dev/null || fail program \"$0\"; ".to_owned(),
    };
    let checks = checks.as_str();
    // The job's user may be unable to reach the sandbox by its path, so the script leaves the
    // sandbox last.
    let steps = match (is_in_place, path.starts_with('/'), path.contains('/')) {
        (true, true, _) => [checks, ENTER_DIRECTORY, ""],
        (true, false, true) => [ENTER_DIRECTORY, checks, ""],
        (true, false, false) => [ENTER_DIRECTORY, LOCAL_FIRST, checks],
        (false, ..) if path.starts_with("./") => [checks, LOCAL_FIRST, ""],
        (false, ..) => [checks, "", ""],
    };
    let script = format!(
        "_condor_dir=.; fail() {{ e=2; [ -e \"$2\" ] && e=13; true > \"$_condor_dir/{FAILURE_PREFIX}$1_$e\"; \
         exit 1; }}; {script}{}exec \"$0\" \"$@\"",
        steps.concat()
    );
    let mut line = vec!["-c".to_owned(), script, program.path];
    line.extend(program.arguments);
    Command::Exec {
        program: "/bin/sh".to_owned(),
        arguments: line,
    }
}

/// The step at which the shell failed, and the errno.
pub(super) fn failure(sandbox: &SandboxSummary) -> Option<(&str, u32)> {
    sandbox.files.iter().find_map(|file| {
        let (step, errno) = file.name.strip_prefix(FAILURE_PREFIX)?.split_once('_')?;
        Some((step, errno.parse().ok()?))
    })
}

/// HTCondor's hold code for a [`failure`], and the reason.
pub(super) fn hold_for((step, errno): (&str, u32), spec: &JobSpec, host: &str) -> (u32, String) {
    let (code, action, path) = match step {
        "directory" => (14, "enter the initial directory", spec.initial_dir()),
        "input" => (8, "read the input file", spec.input()),
        "output" => (7, "write the output file", spec.output()),
        "error" => (7, "write the error file", spec.error()),
        "interpreter" => (6, "execute the interpreter (`#!`) of", spec.executable()),
        _ => (6, "execute", spec.executable()),
    };
    let cause = match errno {
        2 => "no such file or directory",
        _ => "permission denied",
    };
    let reason = format!(
        "cannot {action} {path} on {host}: {cause}; fix that and release the job, or submit it with \
         should_transfer_files = YES (or without --workdir) if the agent does not share these files"
    );
    (code, reason)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::SHORTEN_TMPDIR;

    #[test]
    fn the_script_prunes_a_sample_of_the_dangling_links() {
        for (n_links, n_left) in [(10, 0..=0), (1000, 488..=489)] {
            let links = tempfile::tempdir().unwrap();
            for n in 0..n_links {
                symlink("/nowhere", links.path().join(format!("a {n}"))).unwrap();
            }
            let own = links.path().join("task00");
            let mut shell = std::process::Command::new("/bin/sh");
            shell.env("_CONDOR_LINK", &own).env("TMPDIR", "/");
            assert!(
                shell
                    .args(["-c", SHORTEN_TMPDIR])
                    .status()
                    .unwrap()
                    .success()
            );
            assert!(own.exists());
            assert!(n_left.contains(&(links.path().read_dir().unwrap().count() - 1)));
        }
    }
}
