//! The groups in which `allot --help` and the generated reference list the commands.

use std::fmt::Write as _;

use clap::Command;

/// The group of commands that run a server.
pub(crate) const COMPONENTS: &str = "Components";

/// Each heading with its commands. A command that is missing here appears under clap's own
/// heading, `Commands:`, which fails the test `every_command_is_listed_in_one_group`.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Workloads",
        &[
            "run",
            "app",
            "job",
            "project",
            "function",
            "map",
            "kubernetes",
            "stack",
            "ps",
            "logs",
            "why",
            "task",
        ],
    ),
    (
        "Cluster",
        &[
            "setup",
            "backup",
            "status",
            "replica",
            "node",
            "pool",
            "network",
            "ingress",
            "role",
            "framework",
            "store",
            "image",
            "volume",
            "top",
            "events",
            "usage",
            "doctor",
        ],
    ),
    (
        "Security",
        &[
            "login",
            "whoami",
            "user",
            "team",
            "token",
            "access-key",
            "secret",
            "audit",
            "ca",
            "secure",
        ],
    ),
    (COMPONENTS, &["local", "master", "agent"]),
    (
        "Tools",
        &[
            "demo",
            "sim",
            "serve",
            "install-condor",
            "install-slurm",
            "completions",
            "manual",
        ],
    ),
];

/// Each heading with its commands. The shipped frameworks follow the other components.
pub(crate) fn groups() -> [(&'static str, Vec<&'static str>); 5] {
    GROUPS.map(|(heading, names)| {
        let frameworks = crate::components::shipped::all_names().filter(|_| heading == COMPONENTS);
        (heading, names.iter().copied().chain(frameworks).collect())
    })
}

/// Replaces the flat list of commands in the help of `root` with one list per group.
///
/// clap has no headings for subcommands, so the grouped ones are hidden and listed by the template.
/// Use the result only for parsing: completions and man pages omit hidden commands.
pub(crate) fn grouped(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    let groups = groups();
    for (heading, names) in &groups {
        let summaries = names.iter().filter_map(|name| {
            let about = root.find_subcommand(name)?.get_about()?;
            Some(Command::new(name).about(about.clone()))
        });
        let list = Command::new(heading)
            .disable_help_subcommand(true)
            .subcommands(summaries)
            .help_template("{subcommands}")
            .render_help();
        let _infallible = writeln!(template, "{header}{heading}:{header:#}\n{}", list.ansi());
    }
    template.push_str("{all-args}\n\nRun `allot help COMMAND` for a command's flags and examples.");
    root.help_template(template)
        .override_usage("allot [OPTIONS] <COMMAND>")
        .mut_subcommands(|command| {
            let name = command.get_name();
            if groups.iter().any(|(_, names)| names.contains(&name)) {
                command.hide(true)
            } else {
                command
            }
        })
}
