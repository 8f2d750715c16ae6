//! `allot setup`: makes a machine with the installed program a member of a secured cluster.
//!
//! It asks three questions, each of which has a flag: the cluster, the machine's name and the
//! components to run. The first machine then creates a CA, every component gets a certificate, and
//! systemd starts the units. The results can be read and edited: `/etc/allot/env` and the units
//! themselves. A repeated setup only adds to them.

mod certificates;
mod environment;
mod restore;
mod units;

use std::fmt;
use std::io::{BufRead as _, ErrorKind, IsTerminal as _, Write as _};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::LazyLock;
use std::time::Duration;

use allotment_client::enroll::{EnrollmentRequest, enroll_as};
use allotment_files::internal::{Draft, FileMode, keep_earlier};
use allotment_operator::failure::left_out;
use allotment_operator::host::hostname;
use allotment_proto::allot::access_client::AccessClient;
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{ChangeAccessRequest, MakeToken};
use allotment_security::{Credentials, Invitation, PrincipalKind};
use anyhow::Context as _;

use self::environment::EnvironmentFile;
use crate::components::shipped::SHIPPED;
use crate::context::base_url;
use crate::credentials::ADMIN_CREDENTIALS;
use crate::exit::CliError;
use crate::{clock, credentials, output, rpc};

/// The environment file that the units read.
const ENVIRONMENT_FILE: &str = "/etc/allot/env";
/// The shared secret with which masters authenticate to each other.
const SECRET_FILE: &str = "/etc/allot/secret";
/// The certificates of components that have no private directory of their own.
const KEYS_DIR: &str = "/etc/allot/keys";
/// The user of all components except agents.
const USER: &str = "allot";
/// The user of tasks that specify none.
const TASK_USER: &str = "allot-task";
/// How long the first master may take to create its CA.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The answer that selects the components by the kind of the token.
const BY_TOKEN: &str = "all that the token admits";

/// Arguments of `allot setup`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetupArgs {
    /// Join a cluster with this token, or a file that contains it. A token from `allot token add
    /// master` admits all components of this machine; one from `allot token add agent` admits an
    /// agent [default: prompt; an empty answer starts a new cluster]
    #[arg(long, value_name = "TOKEN|FILE", value_parser = credentials::token, conflicts_with = "restore")]
    join: Option<Invitation>,
    /// Set the name or address at which other machines reach this one [default: prompt]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Run these components [default: prompt; all of them on a master's machine, and only an agent
    /// with an agent's token]
    #[arg(long, value_name = "ROLE,...", value_delimiter = ',')]
    roles: Vec<SetupUnit>,
    #[command(flatten)]
    restore: restore::SetupRestoreFlags,
}

/// A component that has a systemd unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SetupUnit {
    Master,
    Agent,
    /// By its index in [`SHIPPED`].
    Framework(usize),
}

static UNITS: LazyLock<Vec<SetupUnit>> = LazyLock::new(|| {
    let frameworks = (0..SHIPPED.len()).map(SetupUnit::Framework);
    [SetupUnit::Master, SetupUnit::Agent]
        .into_iter()
        .chain(frameworks)
        .collect()
});

impl clap::ValueEnum for SetupUnit {
    fn value_variants<'a>() -> &'a [Self] {
        &UNITS
    }

    fn to_possible_value(&self) -> Option<clap::builder::PossibleValue> {
        Some(self.name().into())
    }
}

impl SetupUnit {
    fn name(self) -> &'static str {
        match self {
            Self::Master => "master",
            Self::Agent => "agent",
            Self::Framework(at) => SHIPPED[at].descriptor.name,
        }
    }

    const fn kind(self) -> PrincipalKind {
        match self {
            Self::Master => PrincipalKind::Master,
            Self::Agent => PrincipalKind::Agent,
            Self::Framework(_) => PrincipalKind::Program,
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::Master => include_str!("../../packaging/systemd/allot-master.service"),
            Self::Agent => include_str!("../../packaging/systemd/allot-agent.service"),
            Self::Framework(at) => SHIPPED[at].descriptor.unit,
        }
    }

    /// The path of its credentials file, and the file's owner.
    fn credentials_file(self) -> (String, &'static str) {
        match self {
            Self::Agent => ("/var/lib/allot/agent/credentials.pem".to_owned(), "root"),
            other => (format!("{KEYS_DIR}/{}.pem", other.name()), USER),
        }
    }
}

impl fmt::Display for SetupUnit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The cluster, name and components to set up.
#[derive(Debug)]
struct SetupPlan {
    join: Option<Invitation>,
    name: String,
    /// Empty until the token has shown which components it admits.
    roles: Vec<SetupUnit>,
    /// Whether an earlier setup made this machine a member of the same cluster.
    is_member: bool,
}

/// Asks a question on the terminal. An empty answer selects the default.
fn prompt(question: &str, default: &str) -> anyhow::Result<String> {
    let mut terminal = std::io::stderr();
    write!(terminal, "{question} [{default}]: ")?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    let answer = answer.trim();
    Ok(if answer.is_empty() { default } else { answer }.to_owned())
}

fn plan(args: SetupArgs) -> anyhow::Result<SetupPlan> {
    let is_interactive = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    let restores = args.restore.backup.is_given();
    let is_given = !args.roles.is_empty() || args.name.is_some() || args.join.is_some();
    let join = match args.join {
        None if is_interactive && !is_given && !restores => {
            let answer = prompt(
                "Token of the cluster to join, or leave empty to create a new cluster",
                "new",
            )?;
            let joins = answer != "new";
            joins
                .then(|| answer.parse().map_err(CliError::Usage))
                .transpose()?
        }
        join => join,
    };
    let earlier = EnvironmentFile::read(ENVIRONMENT_FILE)?.hostname();
    let has_joined = UNITS
        .iter()
        .any(|unit| Path::new(&unit.credentials_file().0).exists());
    if join.is_none() && !restores && has_joined && !Path::new(ADMIN_CREDENTIALS).exists() {
        let reason = "this machine already belongs to a cluster; to add components, pass --join with a new token";
        return Err(CliError::Usage(reason.to_owned()).into());
    }
    let default_name = earlier.unwrap_or_else(hostname);
    let name = match args.name {
        Some(name) => name,
        None if is_interactive => prompt(
            "Name or address by which other machines reach this one",
            &default_name,
        )?,
        None => default_name,
    };
    for name in crate::parts::absent_frameworks() {
        output::note(&left_out(&format!("the {name} framework"), name).to_string());
    }
    let names: Vec<&str> = UNITS.iter().map(|unit| unit.name()).collect();
    let (all, choices) = (names.join(","), names.join(", "));
    let all = if join.is_some() { BY_TOKEN } else { &all };
    let roles = match args.roles.as_slice() {
        [] if is_interactive => prompt(
            &format!("Components to run on this machine ({choices})"),
            all,
        )?,
        [] => all.to_owned(),
        roles => roles
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(","),
    };
    let roles = roles.split(',').filter(|role| *role != BY_TOKEN);
    let roles = roles.map(|role| {
        let mut all = UNITS.iter().copied();
        let found = all.find(|unit| unit.name() == role.trim());
        found.ok_or_else(|| {
            CliError::Usage(format!(
                "{role:?} is not a component; choose from {choices}"
            ))
        })
    });
    let mut roles = roles.collect::<Result<Vec<_>, _>>()?;
    roles.sort_unstable();
    roles.dedup();
    let is_member = join.as_ref().map_or_else(
        || Path::new(ADMIN_CREDENTIALS).exists(),
        certificates::is_member,
    );
    if join.is_none() && !is_member && !roles.contains(&SetupUnit::Master) {
        return Err(CliError::Usage(
            "a new cluster needs a master; add it to --roles, or join a cluster with --join"
                .to_owned(),
        )
        .into());
    }
    Ok(SetupPlan {
        join,
        name,
        roles,
        is_member,
    })
}

/// Runs the command.
pub(crate) async fn run(
    ctx: &crate::context::CliContext,
    args: SetupArgs,
) -> anyhow::Result<ExitCode> {
    if !nix::unistd::geteuid().is_root() {
        let reason = "setup writes to /etc/allot and starts units; run it as root";
        return Err(CliError::Usage(reason.to_owned()).into());
    }
    let restore = args.restore.clone();
    let mut plan = plan(args)?;
    prepare()?;
    if let Some(invitation) = plan.join.as_ref().filter(|_| plan.roles.is_empty()) {
        plan.roles = certificates::admitted_units(&plan.name, invitation).await?;
    }
    let own_master = EnvironmentFile::read(ENVIRONMENT_FILE)?.master_address(&plan.name);
    let restored = restore.unpack(&own_master)?;
    let mut masters = vec![own_master.clone()];
    match &plan.join {
        None => create_cluster(&plan, &masters).await?,
        Some(invitation) => {
            for unit in &plan.roles {
                masters = join(&plan, *unit, invitation).await?;
            }
            let mut all = masters.clone();
            if plan.roles.contains(&SetupUnit::Master) {
                all.push(own_master.clone());
            }
            write_environment(&plan, &all, &[])?;
            for unit in &plan.roles {
                start(*unit)?;
            }
        }
    }
    // Starting the target's dependencies would also start units that the operator has stopped.
    call("systemctl", &["enable", units::TARGET])?;
    call(
        "systemctl",
        &["start", "--job-mode=ignore-dependencies", units::TARGET],
    )?;
    if let Some(restored) = &restored {
        restore.finish(restored, &own_master).await?;
        output::note(crate::inventory::RESTORED_NOTE);
    }
    let roles: Vec<&str> = plan.roles.iter().map(|unit| unit.name()).collect();
    let message = format!("{} runs {}", plan.name, roles.join(", "));
    output::done(
        ctx.output,
        serde_json::json!({ "name": plan.name, "roles": roles }),
        &message,
    )?;
    if plan.join.is_none() && !plan.is_member {
        output::note(
            "you are the cluster's administrator; to add a machine, create a token with `allot \
             token add master --for 15m` and run `allot setup --join TOKEN` there; to add a user, run \
             `allot user add NAME`",
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates the users, directories and the target, unless a package has installed them.
fn prepare() -> anyhow::Result<()> {
    for user in [USER, TASK_USER] {
        if allotment_security::accounts::by_name(user)?.is_none() {
            call("useradd", &["--system", "--no-create-home", user])?;
        }
    }
    for directory in [KEYS_DIR, "/var/lib/allot/agent"] {
        std::fs::create_dir_all(directory).with_context(|| format!("cannot create {directory}"))?;
    }
    set_owner_and_mode(KEYS_DIR, USER, 0o700)?;
    install_unit(units::TARGET, units::TARGET_TEXT)
}

fn install_unit(name: &str, text: &str) -> anyhow::Result<()> {
    if units::install(name, text)? {
        call("systemctl", &["daemon-reload"])?;
    }
    Ok(())
}

fn write_environment(
    plan: &SetupPlan,
    masters: &[String],
    master_flags: &[&str],
) -> anyhow::Result<()> {
    let mut file = EnvironmentFile::read(ENVIRONMENT_FILE)?;
    if !plan.is_member {
        file.leave_other_cluster(masters);
    }
    file.configure(&plan.name, masters, master_flags);
    file.write(ENVIRONMENT_FILE)
}

/// Sets up the first machine: its master creates the CA, and the other local components enroll with
/// it. On a machine that already has a master, it only adds components.
async fn create_cluster(plan: &SetupPlan, masters: &[String]) -> anyhow::Result<()> {
    if !Path::new(SECRET_FILE).exists() {
        let secret = allotment_security::authority::random_hex(32)?;
        write_secret(&secret)?;
    }
    let master_flags: &[&str] = if plan.is_member { &[] } else { &["--secure"] };
    write_environment(plan, masters, master_flags)?;
    start(SetupUnit::Master)?;
    let started_at = clock::now();
    let admin = loop {
        match Credentials::read(Path::new(ADMIN_CREDENTIALS)) {
            Ok(admin) => break admin,
            Err(error) if started_at.elapsed() > START_TIMEOUT => {
                return Err(anyhow::anyhow!(error).context(
                    "the master has not created its CA yet; see `journalctl --unit allot-master`",
                ));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    };
    let material = admin.material().unwrap_or_default();
    certificates::log_in(&material)?;
    admin.use_for_process();
    // After a reinstallation, the credentials exist before the master serves.
    let urls = Vec::from_iter(masters.iter().map(|master| base_url(master)));
    let has_others = plan.roles.iter().any(|unit| *unit != SetupUnit::Master);
    while has_others && rpc::leader(&urls).await.is_err() && started_at.elapsed() < START_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let cluster = certificates::authorities(&material);
    for unit in plan.roles.iter().filter(|unit| **unit != SetupUnit::Master) {
        if certificates::renew(*unit, &plan.name, &cluster)
            .await
            .is_none()
        {
            let invitation = invite(masters, *unit).await?;
            join(plan, *unit, &invitation).await?;
        }
        start(*unit)?;
    }
    Ok(())
}

/// Creates a join token for a component on this machine.
async fn invite(masters: &[String], unit: SetupUnit) -> anyhow::Result<Invitation> {
    let urls: Vec<String> = masters.iter().map(|master| base_url(master)).collect();
    let mut access = AccessClient::new(rpc::leader(&urls).await?);
    let is_program = unit.kind() == PrincipalKind::Program;
    let make = MakeToken {
        kind: unit.kind().to_string(),
        name: is_program.then(|| unit.to_string()),
        rights: permissions(unit),
        uses: Some(1),
        ..MakeToken::default()
    };
    let change = Some(Change::MakeToken(make));
    let response = access.change(ChangeAccessRequest { change }).await;
    let response = response.map_err(|status| anyhow::anyhow!(status.message().to_owned()))?;
    let token = response.into_inner().token.unwrap_or_default();
    Ok(token.parse().map_err(CliError::Usage)?)
}

/// The permissions of a shipped framework.
fn permissions(unit: SetupUnit) -> Vec<String> {
    if unit.kind() == PrincipalKind::Program {
        vec!["run".to_owned(), "as:*".to_owned()]
    } else {
        Vec::new()
    }
}

/// Obtains a certificate for a component and stores it where its unit expects it. Returns the
/// masters.
async fn join(
    plan: &SetupPlan,
    unit: SetupUnit,
    invitation: &Invitation,
) -> anyhow::Result<Vec<String>> {
    let cluster = std::slice::from_ref(&invitation.fingerprint);
    if let Some(masters) = certificates::renew(unit, &plan.name, cluster).await {
        return Ok(masters);
    }
    let enrollment = EnrollmentRequest {
        name: Some(match unit.kind() {
            PrincipalKind::Program => unit.to_string(),
            _ => plan.name.clone(),
        }),
        hosts: certificates::hosts(&plan.name),
    };
    let enrolled = enroll_as(unit.kind(), invitation, enrollment).await;
    let enrolled = enrolled.map_err(CliError::Usage)?;
    certificates::store(unit, &enrolled)?;
    Ok(enrolled.material.masters)
}

fn write_secret(secret: &str) -> anyhow::Result<()> {
    let write = || {
        match std::fs::read(SECRET_FILE) {
            Ok(old) if old.trim_ascii() == secret.trim().as_bytes() => return Ok(()),
            // It may be the last copy that decrypts another cluster's registry.
            Ok(old) => drop(keep_earlier(SECRET_FILE.as_ref(), &old)?),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }
        let mut draft = Draft::create(SECRET_FILE.as_ref(), FileMode::Private)?;
        writeln!(draft, "{secret}")?;
        set_owner_and_mode(draft.path(), USER, 0o600)?;
        anyhow::Ok(draft.commit().map(drop)?)
    };
    write().with_context(|| format!("cannot write {SECRET_FILE}"))
}

fn set_owner_and_mode(path: impl AsRef<Path>, user: &str, mode: u32) -> anyhow::Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    let path = path.as_ref();
    let known = allotment_security::accounts::by_name(user)?;
    let known = known.with_context(|| format!("user {user} not found"))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    std::os::unix::fs::chown(path, Some(known.uid), Some(known.gid))?;
    Ok(())
}

fn start(unit: SetupUnit) -> anyhow::Result<()> {
    install_unit(&format!("allot-{unit}.service"), unit.text())?;
    call("systemctl", &["enable", "--now", &format!("allot-{unit}")])
}

fn call(program: &str, args: &[&str]) -> anyhow::Result<()> {
    let line = format!("{program} {}", args.join(" "));
    let ended = Command::new(program).args(args).status();
    let ended = ended.with_context(|| {
        format!(
            "cannot run `{line}`; setup needs {program}, and docs/operations.md describes its \
             steps"
        )
    })?;
    anyhow::ensure!(ended.success(), "`{line}` failed");
    Ok(())
}
