//! A standalone launcher for this crate's tests and benchmarks, equivalent to `allot launcher`. It
//! can also run an agent in its own process, for tests that kill the agent:
//!
//! ```text
//! allotment-launcher agent MASTER WORK_DIR ISOLATION
//! allotment-launcher run PROGRAM [ARGUMENT...]
//! ```
//!
//! `run` is the simplest possible task wrapper.

use std::ffi::OsString;
use std::process::{Command, ExitCode};

use allotment_agent::{AgentConfig, LauncherCommand};
use tokio::signal::unix::{SignalKind, signal};

/// The same allocator as in `allot`, so that benchmarks measure the shipped configuration.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    allotment_agent::restore_wrapped_task();
    let raw_arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    if let [command, flag, words @ ..] = &raw_arguments[..]
        && command == "launcher"
        && flag == "--unpack"
    {
        return status(allotment_agent::unpack_main(words));
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args[..] {
        ["launcher", "--socket-fd", fd] => fd.parse().map_or_else(|_| ExitCode::from(2), launcher),
        ["launcher", "--standby-dns", directory] => {
            report_result(allotment_agent::standby_main(directory.as_ref()).map_err(Into::into))
        }
        ["launcher", "--ingress", lifetime, directory] => {
            let done = allotment_agent::ingress_main(directory.as_ref(), lifetime == "attached");
            report_result(done.map_err(Into::into))
        }
        ["agent", master, work_dir, isolation] => agent(master, work_dir, isolation),
        ["run", program, ref arguments @ ..] => {
            match Command::new(program).args(arguments).status() {
                Ok(exit) => status(exit.code().unwrap_or(1)),
                Err(error) => report_result(Err(error.into())),
            }
        }
        _ => ExitCode::from(2),
    }
}

fn launcher(fd: i32) -> ExitCode {
    status(allotment_agent::launcher_main(fd))
}

fn status(status: i32) -> ExitCode {
    u8::try_from(status).map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Runs an agent until SIGTERM, which leaves its tasks running, or SIGUSR1, which kills them.
fn agent(master: &str, work_dir: &str, isolation: &str) -> ExitCode {
    let done = (|| -> Result<(), Box<dyn std::error::Error>> {
        let config = AgentConfig {
            // A fixed address lets a test's executors find the agent after a restart.
            listen: match std::env::var("ALLOT_TEST_LISTEN") {
                Ok(address) => address.parse()?,
                Err(_) => "127.0.0.1:0".parse()?,
            },
            // Long enough for a heavily loaded test machine.
            executor_reregistration_timeout: std::time::Duration::from_secs(30),
            masters: vec![master.to_owned()],
            work_dir: work_dir.into(),
            resources: allotment_agent::DeclaredResources::exactly(
                "cpus:1000; mem:200000; disk:1024; ports:[31000-31999]".parse()?,
            ),
            isolation: isolation.parse()?,
            launcher: LauncherCommand {
                // A test that deletes the launcher binary passes a copy.
                program: std::env::var_os("ALLOT_TEST_LAUNCHER")
                    .map_or_else(|| "/proc/self/exe".into(), Into::into),
                ..LauncherCommand::default()
            },
            ..AgentConfig::default()
        };
        let runtime = tokio::runtime::Runtime::new()?;
        runtime.block_on(async {
            let mut terminate = signal(SignalKind::terminate())?;
            let mut remove = signal(SignalKind::user_defined1())?;
            let mut agent = allotment_agent::start(config).await?;
            tokio::select! {
                error = agent.wait() => return Err(error.into()),
                _ = terminate.recv() => agent.leave().await,
                _ = remove.recv() => agent.stop().await,
            }
            Ok(())
        })
    })();
    report_result(done)
}

fn report_result(done: Result<(), Box<dyn std::error::Error>>) -> ExitCode {
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            use std::io::Write;
            let _ = writeln!(std::io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}
