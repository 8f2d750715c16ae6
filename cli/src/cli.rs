//! The tree of commands and flags, and the one `match` that dispatches to each command.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Args as _, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use futures_util::FutureExt as _;

use crate::components::shipped;
use crate::context::{self, COMMON_HEADING, CliContext, ConnectionArgs};
use crate::parts::command::{PartInvocation, suggest_feature};
use crate::{
    access, aliases, app, backup, completions, components, conventions, demo, doctor, events,
    framework, help, image, ingress, job, local, manual, network, node, output, ps, replica, role,
    run, serve, setup, status, store, task, top, usage, volume, why,
};

/// The release, the commit if it is known, and the build profile.
pub(crate) const VERSION: &str = env!("ALLOT_VERSION");

/// A cluster manager in the two-level style of Apache Mesos.
#[derive(Debug, Parser)]
#[command(name = "allot", version = VERSION)]
pub(crate) struct CliWith<C: Subcommand> {
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,

    /// Print tables in full, even if they are wider than the terminal
    #[arg(long, global = true, help_heading = COMMON_HEADING)]
    wide: bool,

    /// Set the log level on stderr: error, warn, info, debug, trace, or a filter list
    #[arg(
        long,
        global = true,
        help_heading = COMMON_HEADING,
        env = "ALLOT_LOG",
        default_value = "warn",
        value_name = "LEVEL"
    )]
    pub(crate) log_level: String,

    #[command(subcommand)]
    command: C,
}

/// The whole command line.
pub(crate) type AllotCli = CliWith<AllotCommand>;

#[derive(Debug, Subcommand)]
enum NoCommand {}

#[derive(Debug, Subcommand)]
pub(crate) enum AllotCommand {
    /// Run a master, or manage the cluster's masters
    ///
    /// Example: `allot master --bootstrap --data /var/lib/allot/master`
    Master(Box<components::master::MasterComponentArgs>),
    /// Run an agent, which executes tasks in containers
    ///
    /// Example: `allot agent --master http://master1:5050 --resources 'cpus:4;mem:16g'`
    Agent(Box<components::agent::AgentArgs>),
    #[command(flatten)]
    Shipped(shipped::FrameworkInvocation),
    /// Run a complete local cluster in one process
    ///
    /// Example: `allot local --agents 3`
    Local(local::LocalArgs),
    /// Run a demonstration on a local cluster
    ///
    /// Example: `allot demo --exit`
    Demo(demo::DemoArgs),
    /// Run one task, stream its output and exit with its code
    Run(run::RunArgs),
    /// Deploy and manage long-running apps
    App(app::AppArgs),
    /// Submit and manage batch jobs
    Job(job::JobArgs),
    #[command(flatten)]
    Part(PartInvocation),
    /// List your apps, jobs, functions and other work in all frameworks
    ///
    /// Example: `allot ps --watch`
    Ps(ps::PsArgs),
    /// Print the output of an app, job, function or any other work
    ///
    /// Example: `allot logs /web --follow`
    Logs(ps::LogsArgs),
    /// List, drain and manage nodes (agents)
    Node(node::NodeArgs),
    /// Show subnets, service names, virtual IPs, published ports, routes and network problems
    ///
    /// Example: `allot network --output json`
    Network(network::NetworkArgs),
    /// Show and manage the ingress, which routes requests by host name and serves TLS
    ///
    /// Example: `allot ingress enable --node edge1`
    Ingress(ingress::IngressArgs),
    /// Inspect the directories that are sent with commands, and their snapshots
    Project(crate::project::ProjectArgs),
    /// Manage the container images cached on nodes
    Image(image::ImageArgs),
    /// List, back up, move and delete volumes
    Volume(volume::VolumeArgs),
    /// List and remove frameworks
    Framework(framework::FrameworkArgs),
    /// List, read and delete the records that frameworks keep in the masters' store
    Store(store::StoreArgs),
    /// Inspect, attach to and kill the tasks of any framework
    Task(task::TaskArgs),
    /// Manage roles, weights, quotas and preemption
    Role(role::RoleArgs),
    /// Open an interactive view of the cluster, with task logs and shells
    Top,
    /// Show allocated and used core, memory and GPU hours by role, user and framework
    Usage(usage::UsageArgs),
    /// Show cluster events
    ///
    /// Example: `allot events --follow`
    Events(events::EventsArgs),
    /// Set up this machine to join a secured cluster, or to start a new one
    ///
    /// Example: `allot setup --join token.txt --name node1.example --roles agent`
    Setup(setup::SetupArgs),
    /// Show each component's leader, replicas and version, and how many machines may fail
    #[command(after_help = status::HELP)]
    Status,
    /// List and manage the replicas of batch, functions and pools
    Replica(replica::ReplicaArgs),
    /// Back up the whole cluster to one file, or verify a backup
    ///
    /// Example: `allot backup /mnt/backups --every 1h --keep 24`
    Backup(backup::BackupArgs),
    /// Log in to a secured cluster
    Login(access::LoginArgs),
    /// Show your identity and permissions
    Whoami,
    /// Manage users and their permissions (access control)
    User(access::UserArgs),
    /// Create teams and manage their members
    Team(access::team::TeamArgs),
    /// Store passwords and keys for apps
    Secret(access::secret::SecretArgs),
    /// Manage access keys for boto3 and the aws CLI
    AccessKey(access::key::AccessKeyArgs),
    /// Show who changed what, and which requests were denied
    Audit(access::audit::AuditArgs),
    /// Manage join tokens for machines, service accounts and users
    Token(access::TokenArgs),
    /// Manage and rotate the cluster's certificate authority (CA)
    Ca(access::CaArgs),
    /// Enable TLS and authentication on a running cluster
    Secure(access::SecureArgs),
    /// Explain why an app, job or task is pending or failing
    ///
    /// Example: `allot why /web`
    Why(why::WhyArgs),
    /// Check this host and the cluster, and print a fix for each problem
    #[command(after_help = doctor::HELP)]
    Doctor(doctor::DoctorArgs),
    /// Install HTCondor-compatible commands, such as `condor_submit`, for the batch queue
    ///
    /// Example: `allot install-condor ~/.local/bin`
    InstallCondor(aliases::InstallArgs),
    /// Serve the files of a directory over HTTP
    ///
    /// Example: `allot serve --dir public --port 8000`
    Serve(serve::ServeArgs),
    /// Print the man page, or write the reference as man pages or Markdown
    ///
    /// Example: `allot manual --all man1`
    Manual(manual::ManualArgs),
    /// Print a shell completion script
    ///
    /// Example: `allot completions bash`
    Completions(completions::CompletionsArgs),
}

impl AllotCli {
    /// Whether the command is a server.
    pub(crate) fn is_server(&self) -> bool {
        self.command.is_server()
    }
}

impl AllotCommand {
    /// Whether the command contacts a cluster with the user's credentials.
    fn uses_user_credentials(&self) -> bool {
        let needs_none = matches!(
            self,
            Self::Login(_)
                | Self::Setup(_)
                | Self::InstallCondor(_)
                | Self::Manual(_)
                | Self::Completions(_)
        ) || matches!(self, Self::Part(part) if !part.0.uses_user_credentials());
        !needs_none && !self.is_server()
    }

    /// What the command prints instead of a result that `--output` could format.
    fn raw_output(&self) -> Option<&'static str> {
        match self {
            _ if self.is_server() => Some("progress"),
            Self::Run(_) => Some("the output of your command"),
            Self::Task(args) if args.is_session() => Some("the output of your command"),
            Self::Completions(_) => Some("a script"),
            Self::Manual(_) => Some("a manual"),
            _ => None,
        }
    }

    fn is_server(&self) -> bool {
        if let Self::Master(args) = self {
            return args.serves();
        }
        if let Self::Part(part) = self {
            return part.0.is_server();
        }
        if let Self::Shipped(args) = self {
            return args.is_server();
        }
        matches!(
            self,
            AllotCommand::Agent(_)
                | AllotCommand::Local(_)
                | AllotCommand::Demo(_)
                | AllotCommand::Serve(_)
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
    let is_match = args.next()? == "launcher" && args.next()? == "--unpack";
    is_match.then(|| args.collect())
}

/// The directory of `allot launcher --standby-dns DIRECTORY`, an internal command that agents start.
pub(crate) fn standby_dns_directory(args: impl Iterator<Item = OsString>) -> Option<OsString> {
    let mut args = args.skip(1);
    (args.next()? == "launcher" && args.next()? == "--standby-dns").then(|| args.next())?
}

/// The directory of `allot launcher --ingress attached|detached DIRECTORY`, an internal command that
/// agents start, and whether the proxy ends with its agent.
pub(crate) fn ingress_directory(args: impl Iterator<Item = OsString>) -> Option<(OsString, bool)> {
    let mut args = args.skip(1);
    (args.next()? == "launcher" && args.next()? == "--ingress").then_some(())?;
    let is_attached = args.next()? == "attached";
    Some((args.next()?, is_attached))
}

/// Parses the command line. On a usage error, prints it and exits with 2.
pub(crate) fn parse() -> AllotCli {
    let words: Vec<OsString> = std::env::args_os().collect();
    match parse_named(&words) {
        Ok(cli) => return cli,
        Err(version) if version.kind() == clap::error::ErrorKind::DisplayVersion => version.exit(),
        Err(_needs_all_commands) => {}
    }
    let mut command = help::grouped(command());
    let mut matches = command
        .try_get_matches_from_mut(&words)
        .unwrap_or_else(|mut error| {
            let words =
                Vec::from_iter(words.iter().map(|word| word.to_string_lossy().into_owned()));
            conventions::suggest_client(&command, &words, &mut error);
            suggest_feature(&mut error);
            error.exit()
        });
    context::keep_to_one_cluster(&mut matches);
    let parsed = AllotCli::from_arg_matches_mut(&mut matches);
    parsed.unwrap_or_else(|error| error.format(&mut command).exit())
}

/// Parses with only the first command that the words name. Building the flags of all others would
/// take most of a short command's time. Help and errors need them, so those here are incomplete.
fn parse_named(words: &[OsString]) -> Result<AllotCli, clap::Error> {
    let named = (words.iter().skip(1)).find_map(|word| command_alone(word.to_str()?));
    let command = apply_common_settings(CliWith::<NoCommand>::command().subcommands(named));
    let mut matches = command.try_get_matches_from(words)?;
    context::keep_to_one_cluster(&mut matches);
    AllotCli::from_arg_matches_mut(&mut matches)
}

/// One command of [`AllotCommand`], without its help.
fn command_alone(name: &str) -> Option<clap::Command> {
    type AddArguments = fn(clap::Command) -> clap::Command;
    let commands: &[(&str, AddArguments)] = &[
        (
            "master",
            components::master::MasterComponentArgs::augment_args,
        ),
        ("agent", components::agent::AgentArgs::augment_args),
        ("local", local::LocalArgs::augment_args),
        ("demo", demo::DemoArgs::augment_args),
        ("run", run::RunArgs::augment_args),
        ("app", app::AppArgs::augment_args),
        ("job", job::JobArgs::augment_args),
        ("ps", ps::PsArgs::augment_args),
        ("logs", ps::LogsArgs::augment_args),
        ("node", node::NodeArgs::augment_args),
        ("network", network::NetworkArgs::augment_args),
        ("ingress", ingress::IngressArgs::augment_args),
        ("project", crate::project::ProjectArgs::augment_args),
        ("image", image::ImageArgs::augment_args),
        ("volume", volume::VolumeArgs::augment_args),
        ("framework", framework::FrameworkArgs::augment_args),
        ("store", store::StoreArgs::augment_args),
        ("task", task::TaskArgs::augment_args),
        ("role", role::RoleArgs::augment_args),
        ("usage", usage::UsageArgs::augment_args),
        ("events", events::EventsArgs::augment_args),
        ("setup", setup::SetupArgs::augment_args),
        ("replica", replica::ReplicaArgs::augment_args),
        ("backup", backup::BackupArgs::augment_args),
        ("login", access::LoginArgs::augment_args),
        ("user", access::UserArgs::augment_args),
        ("team", access::team::TeamArgs::augment_args),
        ("secret", access::secret::SecretArgs::augment_args),
        ("access-key", access::key::AccessKeyArgs::augment_args),
        ("audit", access::audit::AuditArgs::augment_args),
        ("token", access::TokenArgs::augment_args),
        ("ca", access::CaArgs::augment_args),
        ("secure", access::SecureArgs::augment_args),
        ("why", why::WhyArgs::augment_args),
        ("doctor", doctor::DoctorArgs::augment_args),
        ("install-condor", aliases::InstallArgs::augment_args),
        ("serve", serve::ServeArgs::augment_args),
        ("manual", manual::ManualArgs::augment_args),
        ("completions", completions::CompletionsArgs::augment_args),
        ("top", std::convert::identity),
        ("status", std::convert::identity),
        ("whoami", std::convert::identity),
    ];
    match commands.iter().find(|(known, _)| *known == name) {
        Some((name, add_arguments)) => Some(add_arguments(clap::Command::new(name))),
        None => PartInvocation::command_alone(name),
    }
}

/// The tree of commands, with the settings that apply to the arguments of all of them.
pub(crate) fn command() -> clap::Command {
    apply_common_settings(AllotCli::command())
}

fn apply_common_settings(command: clap::Command) -> clap::Command {
    // `--watch 5` means five seconds, except in commands with positional arguments, where 5 could
    // be a job.
    let has_positionals = command.get_positionals().next().is_some();
    conventions::with_verb_aliases(command)
        .mut_args(|arg| {
            let arg = conventions::with_flag_aliases(completions::with_completer(arg));
            match arg.get_id().as_str() {
                "watch" => arg.require_equals(has_positionals),
                _ => arg,
            }
        })
        .mut_subcommands(apply_common_settings)
}

/// Runs the command.
pub(crate) async fn run(cli: AllotCli) -> anyhow::Result<ExitCode> {
    if cli.wide {
        output::disable_truncation();
    }
    if cli.connection.output != output::OutputFormat::Table {
        match cli.command.raw_output() {
            Some(what) => output::note(&format!(
                "--output has no effect, because this command prints {what}"
            )),
            None => output::reserve_stdout(),
        }
    }
    let ctx = if cli.command.uses_user_credentials() {
        CliContext::for_user(cli.connection)?
    } else {
        CliContext::new(cli.connection)
    };
    // The futures are boxed, because otherwise all commands become one function that is slow to
    // optimise.
    let command = match cli.command {
        AllotCommand::Master(args) => components::master::run(&ctx, *args).boxed_local(),
        AllotCommand::Agent(args) => components::agent::run(&ctx, *args).boxed_local(),
        AllotCommand::Local(args) => local::run(args).boxed_local(),
        AllotCommand::Demo(args) => demo::run(args).boxed_local(),
        AllotCommand::Shipped(invocation) => invocation.run(&ctx).boxed_local(),
        AllotCommand::Run(args) => run::run(&ctx, args).boxed_local(),
        AllotCommand::App(args) => app::run(&ctx, args).boxed_local(),
        AllotCommand::Job(args) => job::run(&ctx, args).boxed_local(),
        AllotCommand::Part(part) => part.0.run(&ctx),
        AllotCommand::Ps(args) => ps::list(&ctx, args).boxed_local(),
        AllotCommand::Logs(args) => ps::logs(&ctx, args).boxed_local(),
        AllotCommand::Node(args) => node::run(&ctx, args).boxed_local(),
        AllotCommand::Network(args) => network::run(&ctx, args).boxed_local(),
        AllotCommand::Ingress(args) => ingress::run(&ctx, args).boxed_local(),
        AllotCommand::Project(args) => crate::project::run(&ctx, args).boxed_local(),
        AllotCommand::Image(args) => image::run(&ctx, args).boxed_local(),
        AllotCommand::Volume(args) => volume::run(&ctx, args).boxed_local(),
        AllotCommand::Framework(args) => framework::run(&ctx, args).boxed_local(),
        AllotCommand::Task(args) => task::run(&ctx, args).boxed_local(),
        AllotCommand::Store(args) => store::run(&ctx, args).boxed_local(),
        AllotCommand::Role(args) => role::run(&ctx, args).boxed_local(),
        AllotCommand::Top => top::run(&ctx).boxed_local(),
        AllotCommand::Usage(args) => usage::run(&ctx, args).boxed_local(),
        AllotCommand::Events(ref args) => events::run(&ctx, args).boxed_local(),
        AllotCommand::Setup(args) => setup::run(&ctx, args).boxed_local(),
        AllotCommand::Status => status::run(&ctx).boxed_local(),
        AllotCommand::Replica(args) => replica::run(&ctx, args).boxed_local(),
        AllotCommand::Backup(args) => backup::run(&ctx, args).boxed_local(),
        AllotCommand::Login(args) => access::login(&ctx, args).boxed_local(),
        AllotCommand::Whoami => access::whoami(&ctx).boxed_local(),
        AllotCommand::User(args) => access::user::run(&ctx, args).boxed_local(),
        AllotCommand::Team(args) => access::team::run(&ctx, args).boxed_local(),
        AllotCommand::Secret(args) => access::secret::run(&ctx, args).boxed_local(),
        AllotCommand::AccessKey(args) => access::key::run(&ctx, args).boxed_local(),
        AllotCommand::Audit(args) => access::audit::run(&ctx, args).boxed_local(),
        AllotCommand::Token(args) => access::token::run(&ctx, args).boxed_local(),
        AllotCommand::Ca(args) => access::authority::run(&ctx, args).boxed_local(),
        AllotCommand::Secure(args) => access::secure::run(&ctx, args).boxed_local(),
        AllotCommand::Why(ref args) => why::run(&ctx, args).boxed_local(),
        AllotCommand::Doctor(args) => doctor::run(&ctx, args).boxed_local(),
        AllotCommand::InstallCondor(args) => return aliases::install_condor(&ctx, &args),
        AllotCommand::Serve(ref args) => serve::run(args).boxed_local(),
        AllotCommand::Manual(args) => return manual::run(&args),
        AllotCommand::Completions(args) => return completions::run(&args),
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
    fn parse_line(line: &str) -> Result<String, String> {
        let words = std::iter::once("allot").chain(line.split(' '));
        let matches = command().try_get_matches_from(words);
        let cli = matches.and_then(|matches| AllotCli::from_arg_matches(&matches));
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
    fn every_client_command_has_the_same_arguments_alone() {
        let describe = |it: &clap::Command| {
            let arguments = Vec::from_iter(it.get_arguments());
            format!("{arguments:?} {:?}", Vec::from_iter(it.get_subcommands()))
        };
        for whole in AllotCli::command().get_subcommands() {
            let name = whole.get_name();
            match command_alone(name) {
                Some(alone) => assert!(describe(&alone) == describe(whole), "{name} differs"),
                None => assert!(
                    shipped::all_names().any(|it| it == name),
                    "{name} is missing"
                ),
            }
        }
    }

    #[test]
    fn a_named_command_parses_alone_as_in_the_whole_tree() {
        let alone = |line: &str| {
            let words: Vec<_> = line.split(' ').map(Into::into).collect();
            parse_named(&words).ok().map(|cli| format!("{cli:?}"))
        };
        for line in [
            "allot node ls --watch 3 --wide",
            "allot -o json --master http://127.0.0.1:1 app delete node",
            "allot --log-level debug run --cpu 2 -- app --help",
            "allot run --cpus 2 --wide -e A=b --master http://127.0.0.1:1 -- echo --help",
            "allot job list 12 -w 13 -o json --log-level debug",
            "allot agent --port 1",
            "allot status",
        ] {
            let whole = AllotCli::from_arg_matches(&command().get_matches_from(line.split(' ')));
            assert_eq!(alone(line), Some(format!("{:?}", whole.unwrap())));
        }
        for line in [
            "allot",
            "allot --master node app list",
            "allot --master status",
            "allot help node",
            "allot node --help",
            "allot nod status",
            "allot run --cpus",
            "allot job",
        ] {
            assert_eq!(alone(line), None, "{line}");
        }
    }

    #[test]
    fn watch_takes_a_separate_value_unless_it_could_be_a_job() {
        for listing in ["node", "framework", "task", "role", "app", "master"] {
            for flag in ["--watch 1", "--watch=1", "-w 1", "-w1", "-w=1"] {
                let understood = parse_line(&format!("{listing} list {flag}")).unwrap();
                assert!(understood.contains("watch: Some(1)"), "{listing} {flag}");
            }
            let understood = parse_line(&format!("{listing} list --watch -o json")).unwrap();
            assert!(understood.contains("watch: Some(2)"), "{understood}");
            assert!(super::tests::parse_line(&format!("{listing} list --watch soon")).is_err());
        }
        for listing in ["job list", "job history"] {
            let understood = parse_line(&format!("{listing} 12 -w 13")).unwrap();
            assert!(understood.contains(r#"jobs: ["12", "13"]"#), "{understood}");
            assert!(understood.contains("watch: Some(2)"), "{understood}");
        }
    }

    #[test]
    fn no_command_mistakes_an_unknown_flag_for_a_program() {
        let mut commands = vec![super::command()];
        while let Some(command) = commands.pop() {
            let mut positionals = command.get_positionals();
            assert!(
                !positionals.any(clap::Arg::is_allow_hyphen_values_set),
                "{command}"
            );
            commands.extend(command.get_subcommands().cloned());
        }
        assert!(parse_line("job run --disk 1 -- prog").is_err());
        assert!(parse_line("job run prog --disk 1").is_ok());
    }

    #[test]
    fn no_argument_shadows_a_global_flag() {
        fn walk(command: &clap::Command, globals: &[clap::Id]) {
            for below in command.get_subcommands() {
                for argument in below.get_arguments() {
                    let id = argument.get_id();
                    assert!(!globals.contains(id), "{id} of `{}`", below.get_name());
                }
                walk(below, globals);
            }
        }
        let command = super::AllotCli::command();
        let globals = command.get_arguments().filter(|a| a.is_global_set());
        let globals: Vec<_> = globals.map(|a| a.get_id().clone()).collect();
        assert!(globals.len() > 3);
        walk(&command, &globals);
    }
}
