//! The tree of commands and flags, and the one `match` that leads to each command.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use futures_util::FutureExt as _;

use crate::context::{self, COMMON, Connection, Context};
use crate::{
    access, app, completions, condor, demo, doctor, events, framework, image, job, local, manual,
    node, output, role, roles, run, serve, setup, sim, task, top, usage, why,
};

/// A cluster manager in the two-level style of Apache Mesos.
#[derive(Debug, Parser)]
#[command(name = "allot", version)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) connection: Connection,

    /// Shorten nothing in tables, also where they are wider than the terminal
    #[arg(long, global = true, help_heading = COMMON)]
    wide: bool,

    /// How much to log on stderr: error, warn, info, debug, trace, or a filter list
    #[arg(
        long,
        global = true,
        help_heading = COMMON,
        env = "ALLOT_LOG",
        default_value = "warn",
        value_name = "LEVEL"
    )]
    pub(crate) log_level: String,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a master: collect resources, offer them; or look after the masters
    Master(roles::master::Args),
    /// Run an agent: run tasks in containers
    Agent(Box<roles::agent::Args>),
    /// Run the services framework: Marathon's API over long-running apps
    Services(roles::services::Args),
    /// Run the batch framework: HTCondor's submit files over a durable queue
    Batch(roles::batch::Args),
    /// Run the Spark framework: Apache Spark's executors as tasks; or look after its applications
    Spark(roles::spark::Args),
    /// Run a whole cluster in this process
    Local(local::Args),
    /// Show the main job on a local cluster
    Demo(demo::Args),
    /// Run one task, stream its output, exit with its code
    Run(run::Args),
    /// Long-running apps
    App(app::Args),
    /// The batch queue
    Job(job::Args),
    /// The agents of the cluster
    Node(node::Args),
    /// The container images of each node
    Image(image::Args),
    /// The frameworks and what they hold
    Framework(framework::Args),
    /// The tasks of all frameworks
    Task(task::Args),
    /// The roles and their shares
    Role(role::Args),
    /// The cluster at a glance, with keys to go into a task, its log and a shell
    Top,
    /// Show allocated and used core, memory and GPU hours by role, user and framework
    Usage(usage::Args),
    /// What happens in the cluster
    Events(events::Args),
    /// Make this machine a part of a secured cluster, or the first one of a new one
    Setup(setup::Args),
    /// Log in to a secured cluster
    Login(access::Login),
    /// Show who you are to the cluster, and what you may do
    Whoami,
    /// Who may do what in a secured cluster
    User(access::User),
    /// Create teams and manage their members
    Team(access::team::Args),
    /// Store passwords and keys for apps
    Secret(access::secret::Args),
    /// Show who changed what, and which requests were denied
    Audit(access::audit::Args),
    /// Tokens with which machines, programs and people join
    Token(access::Token),
    /// The authority that signs the cluster's certificates
    Ca(access::Authority),
    /// Secure a cluster that is in the clear
    Secure(access::Secure),
    /// Why something stands as it does
    Why(why::Args),
    /// Check this host and the cluster, and print a fix for each problem
    #[command(after_help = doctor::HELP)]
    Doctor,
    /// Simulate whole clusters on virtual time
    Sim(sim::Args),
    /// Make the commands that HTCondor has, condor_submit and its kin, for the batch queue
    InstallCondor(condor::Install),
    /// Serve the files of a directory over HTTP
    Serve(serve::Args),
    /// Print the manual page
    Manual(manual::Args),
    /// Print the completion script of a shell
    Completions(completions::Args),
}

impl Cli {
    /// Whether the command is a server.
    pub(crate) const fn serves(&self) -> bool {
        self.command.serves()
    }
}

impl Command {
    /// Whether it asks a cluster, with the credentials of whoever typed it.
    const fn asks(&self) -> bool {
        let needs_none = matches!(
            self,
            Self::Login(_)
                | Self::Setup(_)
                | Self::Sim(_)
                | Self::InstallCondor(_)
                | Self::Manual(_)
                | Self::Completions(_)
        );
        !needs_none && !self.serves()
    }

    const fn serves(&self) -> bool {
        if let Self::Master(args) = self {
            return args.serves();
        }
        if let Self::Spark(args) = self {
            return args.serves();
        }
        matches!(
            self,
            Command::Agent(_)
                | Command::Services(_)
                | Command::Batch(_)
                | Command::Local(_)
                | Command::Demo(_)
                | Command::Serve(_)
        )
    }
}

/// The socket of `allot launcher --socket-fd N`, which agents start and people do not.
pub(crate) fn launcher_socket(mut args: impl Iterator<Item = String>) -> Option<i32> {
    let [command, flag, socket] = [args.nth(1)?, args.next()?, args.next()?];
    (command == "launcher" && flag == "--socket-fd").then(|| socket.parse().ok())?
}

/// The rest of `allot launcher --unpack ...`, which agents start and people do not.
pub(crate) fn layer_to_unpack(args: impl Iterator<Item = OsString>) -> Option<Vec<OsString>> {
    let mut args = args.skip(1);
    let is_it = args.next()? == "launcher" && args.next()? == "--unpack";
    is_it.then(|| args.collect())
}

/// Parses the command line; on wrong usage prints why and exits with 2.
pub(crate) fn parse() -> Cli {
    let mut command = command();
    let mut matches = command.get_matches_mut();
    context::keep_to_one_cluster(&mut matches);
    let parsed = Cli::from_arg_matches_mut(&mut matches);
    parsed.unwrap_or_else(|error| error.format(&mut command).exit())
}

/// The tree of commands, with what holds for the arguments of all of them.
pub(crate) fn command() -> clap::Command {
    adapted(Cli::command())
}

fn adapted(command: clap::Command) -> clap::Command {
    // `--watch 5` is five seconds, except where a job could be meant.
    let things_are_named = command.get_positionals().next().is_some();
    command
        .mut_args(|arg| {
            let arg = completions::completed(arg);
            match arg.get_id().as_str() {
                "watch" => arg.require_equals(things_are_named),
                _ => arg,
            }
        })
        .mut_subcommands(adapted)
}

/// Runs the command.
pub(crate) async fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    if cli.wide {
        output::shorten_nothing();
    }
    let ctx = if cli.command.asks() {
        Context::of_person(cli.connection)?
    } else {
        Context::new(cli.connection)
    };
    // In boxes: else all commands become one function, which takes long to optimise.
    let command = match cli.command {
        Command::Master(args) => roles::master::run(&ctx, args).boxed_local(),
        Command::Agent(args) => roles::agent::run(&ctx, *args).boxed_local(),
        Command::Local(args) => local::run(args).boxed_local(),
        Command::Demo(args) => demo::run(args).boxed_local(),
        Command::Services(args) => roles::services::run(&ctx, args).boxed_local(),
        Command::Batch(args) => roles::batch::run(&ctx, args).boxed_local(),
        Command::Spark(args) => roles::spark::run(&ctx, args).boxed_local(),
        Command::Run(args) => run::run(&ctx, args).boxed_local(),
        Command::App(args) => app::run(&ctx, args).boxed_local(),
        Command::Job(args) => job::run(&ctx, args).boxed_local(),
        Command::Node(args) => node::run(&ctx, args).boxed_local(),
        Command::Image(args) => image::run(&ctx, args).boxed_local(),
        Command::Framework(args) => framework::run(&ctx, args).boxed_local(),
        Command::Task(args) => task::run(&ctx, args).boxed_local(),
        Command::Role(args) => role::run(&ctx, args).boxed_local(),
        Command::Top => top::run(&ctx).boxed_local(),
        Command::Usage(args) => usage::run(&ctx, args).boxed_local(),
        Command::Events(ref args) => events::run(&ctx, args).boxed_local(),
        Command::Setup(args) => setup::run(args).boxed_local(),
        Command::Login(args) => access::login(&ctx, args).boxed_local(),
        Command::Whoami => access::whoami(&ctx).boxed_local(),
        Command::User(args) => access::user::run(&ctx, args).boxed_local(),
        Command::Team(args) => access::team::run(&ctx, args).boxed_local(),
        Command::Secret(args) => access::secret::run(&ctx, args).boxed_local(),
        Command::Audit(args) => access::audit::run(&ctx, args).boxed_local(),
        Command::Token(args) => access::token::run(&ctx, args).boxed_local(),
        Command::Ca(args) => access::authority::run(&ctx, args).boxed_local(),
        Command::Secure(args) => access::secure::run(&ctx, args).boxed_local(),
        Command::Why(ref args) => why::run(&ctx, args).boxed_local(),
        Command::Doctor => doctor::run(&ctx).boxed_local(),
        Command::Sim(args) => return sim::run(&ctx, &args),
        Command::InstallCondor(args) => return condor::install(&args),
        Command::Serve(ref args) => serve::run(args).boxed_local(),
        Command::Manual(args) => return manual::run(&args),
        Command::Completions(args) => return completions::run(&args),
    };
    command.await
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn the_command_tree_is_consistent() {
        command().debug_assert();
    }

    /// What `allot LINE` understands, or the first line of the refusal.
    fn understood(line: &str) -> Result<String, String> {
        let words = std::iter::once("allot").chain(line.split(' '));
        let matches = command().try_get_matches_from(words);
        let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
        cli.map(|cli| format!("{:?}", cli.command))
            .map_err(|error| {
                error
                    .to_string()
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .to_owned()
            })
    }

    #[test]
    fn seconds_of_watch_may_stand_apart_and_never_swallow_a_job() {
        for listing in ["node", "framework", "task", "role", "app", "master"] {
            for flag in ["--watch 1", "--watch=1", "-w 1", "-w1", "-w=1"] {
                let understood = understood(&format!("{listing} list {flag}")).unwrap();
                assert!(understood.contains("watch: Some(1)"), "{listing} {flag}");
            }
            let understood = understood(&format!("{listing} list --watch -o json")).unwrap();
            assert!(understood.contains("watch: Some(2)"), "{understood}");
            assert!(super::tests::understood(&format!("{listing} list --watch soon")).is_err());
        }
        for listing in ["job list", "job history"] {
            let understood = understood(&format!("{listing} 12 -w 13")).unwrap();
            assert!(understood.contains(r#"jobs: ["12", "13"]"#), "{understood}");
            assert!(understood.contains("watch: Some(2)"), "{understood}");
        }
    }

    #[test]
    fn no_argument_takes_the_place_of_a_flag_that_all_commands_have() {
        fn walk(command: &clap::Command, globals: &[clap::Id]) {
            for below in command.get_subcommands() {
                for argument in below.get_arguments() {
                    let id = argument.get_id();
                    assert!(!globals.contains(id), "{id} of `{}`", below.get_name());
                }
                walk(below, globals);
            }
        }
        let command = super::Cli::command();
        let globals = command.get_arguments().filter(|a| a.is_global_set());
        let globals: Vec<_> = globals.map(|a| a.get_id().clone()).collect();
        assert!(globals.len() > 3);
        walk(&command, &globals);
    }
}
