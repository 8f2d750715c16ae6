//! The task that the command line describes.

use allotment_framework_sdk::{Task, TerminalSize};
use allotment_run::ports::PublishedRunPort;
use allotment_types::{ResourceName, Resources, TaskId};

use super::RunArgs;
use crate::exit::CliError;

/// Builds the task and its published ports from the arguments.
///
/// # Errors
/// Fails on invalid arguments, with a suggested fix.
pub(super) fn read(args: RunArgs) -> Result<(Task, Vec<PublishedRunPort>), CliError> {
    let name = match args.name {
        Some(name) => name,
        None => short_name(args.command.first(), args.container.image.as_deref()),
    };
    if name.is_empty() || name.chars().any(char::is_control) {
        return Err(CliError::Usage(format!(
            "{name:?} is not a valid task name; set one without control characters with --name"
        )));
    }
    let readable = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
    let stem: String = name.chars().filter(|c| readable(*c)).take(32).collect();
    let id = TaskId::parse(&format!("run-{stem}.{}", std::process::id()))
        .map_err(|error| CliError::Usage(error.to_string()))?;
    let mut env = args.workload.variables()?;
    let terminal = args.tty.then(|| {
        let size = crate::task_io::window();
        let side = |n: u32| u16::try_from(n).unwrap_or(0);
        TerminalSize {
            rows: side(size.rows),
            columns: side(size.columns),
        }
    });
    if args.interactive
        && let Ok(kind) = std::env::var("TERM")
    {
        // As with `allot task exec`, the command uses the local terminal.
        env.entry("TERM".to_owned()).or_insert(kind);
    }
    let gpus = args.workload.gpus.unwrap_or_default();
    let resources = Resources::cpus_mem(args.cpus, args.mem).with_scalar(ResourceName::GPUS, gpus);
    let (command, ports) = args.container.command(args.command)?;
    let task = Task {
        name,
        env,
        terminal,
        user: args.user,
        ..Task::new(id, resources, command)
    };
    Ok((task, ports))
}

/// The default task name: the name of the program, or else of the image.
fn short_name(program: Option<&String>, image: Option<&str>) -> String {
    let last = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    match (program, image) {
        (Some(program), _) => last(program),
        (None, Some(image)) => {
            let name = last(image);
            name.split([':', '@']).next().unwrap_or_default().to_owned()
        }
        (None, None) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_framework_sdk::Command;
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct RunArgsCli {
        #[command(flatten)]
        args: RunArgs,
    }

    fn parsed(words: &[&str]) -> Result<(Task, Vec<PublishedRunPort>), String> {
        let words = std::iter::once("run").chain(words.iter().copied());
        let cli = RunArgsCli::try_parse_from(words).map_err(|error| error.to_string())?;
        read(cli.args).map_err(|error| error.to_string())
    }

    #[test]
    fn everything_after_the_dashes_is_the_command() {
        let (task, _) = parsed(&[
            "--cpus",
            "0.5",
            "--mem=64",
            "--",
            "/bin/echo",
            "--cpus",
            "9",
        ])
        .unwrap();
        assert_eq!(task.resources, "cpus:0.5; mem:64".parse().unwrap());
        assert_eq!(task.name, "echo");
        assert_eq!(
            task.command,
            Command::Exec {
                program: "/bin/echo".to_owned(),
                arguments: vec!["--cpus".to_owned(), "9".to_owned()],
            }
        );
    }

    #[test]
    fn absurd_amounts_are_refused_before_anything_starts() {
        for cpus in ["-1", "nan", "inf", "0", "1e300", "many"] {
            assert!(parsed(&["--cpus", cpus, "--", "true"]).is_err(), "{cpus}");
        }
        assert!(parsed(&["--cpus", "1"]).is_err());
        assert!(parsed(&["--", "bin/"]).unwrap_err().contains("--name"));
    }

    #[test]
    fn a_variable_may_hold_equal_signs_and_must_have_a_name() {
        let (task, _) = parsed(&["-e", "A=b=c", "--", "true"]).unwrap();
        assert_eq!(task.env["A"], "b=c");
        assert!(parsed(&["-e", "=x", "--", "true"]).is_err());
        let missing = parsed(&["-e", "NO_SUCH_VARIABLE", "--", "true"]).unwrap_err();
        assert!(missing.contains("NO_SUCH_VARIABLE=VALUE"), "{missing}");
    }

    #[test]
    fn variables_come_from_files_as_docker_reads_them() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("env");
        std::fs::write(
            &file,
            "# a comment\n\nA=\"1 2\"\n  B=x=y\nNO_SUCH_VARIABLE\n",
        )
        .unwrap();
        let flag = format!("--env-file={}", file.display());
        let (task, _) = parsed(&[&flag, "-e", "B=2", "--", "true"]).unwrap();
        let env: Vec<_> = task.env.into_iter().collect();
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(env, [pair("A", "\"1 2\""), pair("B", "2")]);
        std::fs::write(&file, "A=1\nexport B=2\n").unwrap();
        let error = parsed(&[&flag, "--", "true"]).unwrap_err();
        assert!(error.contains("line 2: \"export B\""), "{error}");
        let error = parsed(&["--env-file=/nowhere", "--", "true"]).unwrap_err();
        assert!(error.contains("cannot read /nowhere"), "{error}");
    }

    #[test]
    fn program_and_task_name_default_to_the_image() {
        let (task, _) = parsed(&["--image", "registry.example:5000/team/nginx:1.27"]).unwrap();
        assert_eq!(task.name, "nginx");
        let Command::InContainer { command, .. } = task.command else {
            panic!("it is in no container");
        };
        assert_eq!(*command, Command::OfImage { arguments: vec![] });
        assert!(parsed(&[]).unwrap_err().contains("CMD"));
        assert!(parsed(&["-i", "--", "true"]).unwrap_err().contains("--tty"));
    }
}
