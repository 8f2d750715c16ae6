//! The tree of commands and flags, and the one `match` that dispatches to each command.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use futures_util::FutureExt as _;

use crate::components::shipped;
use crate::context::{self, COMMON, Connection, Context};
use crate::{
    access, app, completions, components, condor, demo, doctor, events, framework, function, help,
    image, job, kubernetes, local, manual, map, network, node, output, pool, role, run, serve,
    setup, sim, stack, store, task, top, usage, volume, why,
};

/// The release, the commit if it is known, and the build profile.
pub(crate) const VERSION: &str = env!("ALLOT_VERSION");

/// A cluster manager in the two-level style of Apache Mesos.
#[derive(Debug, Parser)]
#[command(name = "allot", version = VERSION)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) connection: Connection,

    /// Print tables in full, even if they are wider than the terminal
    #[arg(long, global = true, help_heading = COMMON)]
    wide: bool,

    /// Set the log level on stderr: error, warn, info, debug, trace, or a filter list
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
    /// Run a master, or manage the cluster's masters
    ///
    /// Example: `allot master --bootstrap --data /var/lib/allot/master`
    Master(Box<components::master::Args>),
    /// Run an agent, which executes tasks in containers
    ///
    /// Example: `allot agent --master http://master1:5050 --resources 'cpus:4;mem:16g'`
    Agent(Box<components::agent::Args>),
    #[command(flatten)]
    Shipped(shipped::Invocation),
    /// Run a complete local cluster in one process
    ///
    /// Example: `allot local --agents 3`
    Local(local::Args),
    /// Run a demonstration on a local cluster
    ///
    /// Example: `allot demo --exit`
    Demo(demo::Args),
    /// Run one task, stream its output and exit with its code
    Run(run::Args),
    /// Deploy and manage long-running apps
    App(app::Args),
    /// Submit and manage batch jobs
    Job(job::Args),
    /// Deploy and call functions (AWS Lambda handlers)
    Function(function::Args),
    /// Run a command or function over many inputs, and print the results in order
    ///
    /// Example: `allot map --input 'parts/*.txt' -- ./count {}`
    Map(Box<map::Args>),
    /// Run Kubernetes workloads with kubectl and helm
    Kubernetes(Box<kubernetes::Args>),
    /// Deploy a whole site from a TOSCA or CloudFormation template
    Stack(Box<stack::Args>),
    /// List, drain and manage nodes (agents)
    Node(node::Args),
    /// Manage pools of agents that grow with demand (autoscaling)
    Pool(pool::Args),
    /// Show subnets, service names, virtual IPs, published ports and network problems
    ///
    /// Example: `allot network --output json`
    Network(network::Args),
    /// Manage the container images cached on nodes
    Image(image::Args),
    /// List, back up, move and delete volumes
    Volume(volume::Args),
    /// List and remove frameworks
    Framework(framework::Args),
    /// List, read and delete the records that frameworks keep in the masters' store
    Store(store::Args),
    /// Inspect, attach to and kill the tasks of any framework
    Task(task::Args),
    /// Manage components, weights, quotas and preemption
    Role(role::Args),
    /// Open an interactive view of the cluster, with task logs and shells
    Top,
    /// Show allocated and used core, memory and GPU hours by role, user and framework
    Usage(usage::Args),
    /// Show cluster events
    ///
    /// Example: `allot events --follow`
    Events(events::Args),
    /// Set up this machine to join a secured cluster, or to start a new one
    ///
    /// Example: `allot setup --join token.txt --name node1.example --roles agent`
    Setup(setup::Args),
    /// Log in to a secured cluster
    Login(access::Login),
    /// Show your identity and permissions
    Whoami,
    /// Manage users and their permissions (access control)
    User(access::User),
    /// Create teams and manage their members
    Team(access::team::Args),
    /// Store passwords and keys for apps
    Secret(access::secret::Args),
    /// Manage access keys for boto3 and the aws CLI
    AccessKey(access::key::Args),
    /// Show who changed what, and which requests were denied
    Audit(access::audit::Args),
    /// Manage join tokens for machines, service accounts and users
    Token(access::Token),
    /// Manage and rotate the cluster's certificate authority (CA)
    Ca(access::Authority),
    /// Enable TLS and authentication on a running cluster
    Secure(access::Secure),
    /// Explain why an app, job or task is pending or failing
    ///
    /// Example: `allot why /web`
    Why(why::Args),
    /// Check this host and the cluster, and print a fix for each problem
    #[command(after_help = doctor::HELP)]
    Doctor,
    /// Simulate clusters in virtual time
    Sim(sim::Args),
    /// Install HTCondor-compatible commands, such as `condor_submit`, for the batch queue
    ///
    /// Example: `allot install-condor ~/.local/bin`
    InstallCondor(condor::Install),
    /// Serve the files of a directory over HTTP
    ///
    /// Example: `allot serve --dir public --port 8000`
    Serve(serve::Args),
    /// Print the man page, or write the reference as man pages or Markdown
    ///
    /// Example: `allot manual --all man1`
    Manual(manual::Args),
    /// Print a shell completion script
    ///
    /// Example: `allot completions bash`
    Completions(completions::Args),
}

impl Cli {
    /// Whether the command is a server.
    pub(crate) fn serves(&self) -> bool {
        self.command.serves()
    }
}

impl Command {
    /// Whether the command contacts a cluster with the user's credentials.
    fn asks(&self) -> bool {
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

    fn serves(&self) -> bool {
        if let Self::Master(args) = self {
            return args.serves();
        }
        if let Self::Kubernetes(args) = self {
            return args.serves();
        }
        if let Self::Shipped(args) = self {
            return args.serves();
        }
        matches!(
            self,
            Command::Agent(_) | Command::Local(_) | Command::Demo(_) | Command::Serve(_)
        )
    }
}

/// The socket of `allot launcher --socket-fd N`, an internal command that agents start.
pub(crate) fn launcher_socket(mut args: impl Iterator<Item = String>) -> Option<i32> {
    let [command, flag, socket] = [args.nth(1)?, args.next()?, args.next()?];
    (command == "launcher" && flag == "--socket-fd").then(|| socket.parse().ok())?
}

/// The remaining arguments of `allot launcher --unpack ...`, an internal command that agents start.
pub(crate) fn layer_to_unpack(args: impl Iterator<Item = OsString>) -> Option<Vec<OsString>> {
    let mut args = args.skip(1);
    let is_it = args.next()? == "launcher" && args.next()? == "--unpack";
    is_it.then(|| args.collect())
}

/// The directory of `allot launcher --standby-dns FOLDER`, an internal command that agents start.
pub(crate) fn standby_dns_folder(args: impl Iterator<Item = OsString>) -> Option<OsString> {
    let mut args = args.skip(1);
    (args.next()? == "launcher" && args.next()? == "--standby-dns").then(|| args.next())?
}

/// The remaining arguments of `allot function-worker -- ...`, the first process of a function's
/// task.
pub(crate) fn worker_runtime(args: impl Iterator<Item = OsString>) -> Option<Vec<OsString>> {
    let mut args = args.skip(1);
    let is_it = args.next()? == allotment_functions::worker::COMMAND && args.next()? == "--";
    is_it.then(|| args.collect())
}

/// Parses the command line. On a usage error, prints it and exits with 2.
pub(crate) fn parse() -> Cli {
    let mut command = help::grouped(command());
    let mut matches = command.get_matches_mut();
    context::keep_to_one_cluster(&mut matches);
    let parsed = Cli::from_arg_matches_mut(&mut matches);
    parsed.unwrap_or_else(|error| error.format(&mut command).exit())
}

/// The tree of commands, with the settings that apply to the arguments of all of them.
pub(crate) fn command() -> clap::Command {
    adapted(Cli::command())
}

fn adapted(command: clap::Command) -> clap::Command {
    // `--watch 5` means five seconds, except in commands with positional arguments, where 5 could
    // be a job.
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
    // The futures are boxed, because otherwise all commands become one function that is slow to
    // optimise.
    let command = match cli.command {
        Command::Master(args) => components::master::run(&ctx, *args).boxed_local(),
        Command::Agent(args) => components::agent::run(&ctx, *args).boxed_local(),
        Command::Local(args) => local::run(args).boxed_local(),
        Command::Demo(args) => demo::run(args).boxed_local(),
        Command::Shipped(invocation) => invocation.run(&ctx).boxed_local(),
        Command::Run(args) => run::run(&ctx, args).boxed_local(),
        Command::App(args) => app::run(&ctx, args).boxed_local(),
        Command::Job(args) => job::run(&ctx, args).boxed_local(),
        Command::Function(args) => function::run(&ctx, args).boxed_local(),
        Command::Map(args) => map::run(&ctx, *args).boxed_local(),
        Command::Kubernetes(args) => kubernetes::run(&ctx, *args).boxed_local(),
        Command::Stack(args) => stack::run(&ctx, *args).boxed_local(),
        Command::Node(args) => node::run(&ctx, args).boxed_local(),
        Command::Pool(args) => pool::run(&ctx, args).boxed_local(),
        Command::Network(args) => network::run(&ctx, args).boxed_local(),
        Command::Image(args) => image::run(&ctx, args).boxed_local(),
        Command::Volume(args) => volume::run(&ctx, args).boxed_local(),
        Command::Framework(args) => framework::run(&ctx, args).boxed_local(),
        Command::Task(args) => task::run(&ctx, args).boxed_local(),
        Command::Store(args) => store::run(&ctx, args).boxed_local(),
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
        Command::AccessKey(args) => access::key::run(&ctx, args).boxed_local(),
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

    /// The parsed form of `allot LINE`, or the first line of its error.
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
    fn no_command_takes_an_unknown_flag_for_a_program() {
        let mut commands = vec![super::command()];
        while let Some(command) = commands.pop() {
            let mut positionals = command.get_positionals();
            assert!(
                !positionals.any(clap::Arg::is_allow_hyphen_values_set),
                "{command}"
            );
            commands.extend(command.get_subcommands().cloned());
        }
        assert!(understood("job run --disk 1 -- prog").is_err());
        assert!(understood("job run prog --disk 1").is_ok());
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
