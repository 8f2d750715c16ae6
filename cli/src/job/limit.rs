//! `allot job limit`: the limits on each user's cores and GPUs, which the masters store.

use allotment_proto::allot::limits_client::LimitsClient;
use allotment_proto::allot::{GetLimitsRequest, SetUserLimitRequest};
use allotment_proto::limits::{DEFAULT_USER, UsageLimits};
use allotment_types::Fixed;

use crate::context::{CliContext, limits_answer};
use crate::exit::CliError;
use crate::output::{self, TableCell, TableRow};

#[derive(Debug, clap::Subcommand)]
pub(super) enum UserLimitCommand {
    /// Show the limit that applies to a user, or all limits
    ///
    /// Example: `allot job limit show alice`
    Show {
        /// Owner of jobs [default: all users with a limit]
        user: Option<String>,
    },
    /// Limit the cores and GPUs that a user's jobs use at once; running jobs continue
    ///
    /// Example: `allot job limit set alice --cpus 64 --gpus 2`
    Set {
        /// Owner of jobs, or `'*'` for the default of every user
        user: String,
        /// Allow this many cores [default: unchanged]
        #[arg(long, value_name = "N", value_parser = amount, allow_negative_numbers = true, required_unless_present = "gpus")]
        cpus: Option<Fixed>,
        /// Allow this many GPUs [default: unchanged]
        #[arg(long, value_name = "N", value_parser = amount, allow_negative_numbers = true)]
        gpus: Option<Fixed>,
    },
    /// Remove a user's limit, so that the default applies
    ///
    /// Example: `allot job limit rm alice`
    Rm {
        /// Owner of jobs, or `'*'` for the default of every user
        user: String,
    },
}

fn amount(text: &str) -> Result<Fixed, &'static str> {
    let amount = text.parse().ok().and_then(|n| Fixed::from_f64(n).ok());
    amount.ok_or("use a number of 0 or more; `allot job limit rm` removes a limit")
}

/// Runs `allot job limit`.
pub(super) async fn run(ctx: &CliContext, command: UserLimitCommand) -> anyhow::Result<()> {
    let mut client = LimitsClient::new(ctx.leader().await?);
    let limits = limits_answer(ctx, client.get_limits(GetLimitsRequest::default()).await)?;
    let mut request = SetUserLimitRequest::default();
    let user = match command {
        UserLimitCommand::Show { user } => return show_users(ctx, &limits, user),
        UserLimitCommand::Set { user, cpus, gpus } => {
            let queue = crate::queue::connect(ctx).await?;
            anyhow::ensure!(
                queue.enforces_user_limits().await?,
                "the queue is too old for user limits; upgrade it"
            );
            let limit = request.limit.get_or_insert_default();
            limit.cpus_milli = cpus.map(Fixed::thousandths);
            limit.gpus_milli = gpus.map(Fixed::thousandths);
            user
        }
        UserLimitCommand::Rm { user } if limits.users.contains_key(&user) => user,
        UserLimitCommand::Rm { user } => {
            let message = format!("no limit is set for user {user:?}; see `allot job limit show`");
            return Err(CliError::NotFound(message).into());
        }
    };
    request.user.clone_from(&user);
    let limits = limits_answer(ctx, client.set_user_limit(request).await)?;
    show_users(ctx, &limits, Some(user))
}

fn show_users(ctx: &CliContext, limits: &UsageLimits, only: Option<String>) -> anyhow::Result<()> {
    let users = only.map_or_else(|| limits.users.keys().cloned().collect(), |user| vec![user]);
    let rows = users.into_iter().map(|user| {
        let limit = limits.of_user(&user);
        let [cpus, gpus] = [limit.cpus_milli, limit.gpus_milli]
            .map(|milli| Some(Fixed::from_thousandths(milli?).as_f64()));
        UserLimitRow { user, cpus, gpus }
    });
    output::rows(ctx.output, &Vec::from_iter(rows))
}

#[derive(Debug, serde::Serialize)]
struct UserLimitRow {
    user: String,
    cpus: Option<f64>,
    gpus: Option<f64>,
}

impl TableRow for UserLimitRow {
    const COLUMNS: &'static [&'static str] = &["USER", ">CPUS", ">GPUS"];

    fn cells(&self) -> Vec<TableCell> {
        let user = match self.user.as_str() {
            DEFAULT_USER => "* (default)",
            user => user,
        };
        let [cpus, gpus] = [self.cpus, self.gpus].map(|it| {
            it.map_or_else(|| "-".to_owned(), output::format_decimal)
                .into()
        });
        vec![user.into(), cpus, gpus]
    }
}
