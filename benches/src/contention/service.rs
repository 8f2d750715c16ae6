//! The CPU-bound TCP service of the oversubscription benchmark, and its load generator. Both run
//! as tasks, through a hidden subcommand.

use std::hint::black_box;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use nix::time::ClockId;
use serde_json::json;

use crate::report::{clock, percentile};

/// The CPU time of one request on an idle machine.
const WORK: Duration = Duration::from_millis(2);
/// The mean time between requests on one connection, for a load of one fifth of a core.
const MEAN_GAP: Duration = WORK.saturating_mul(5);

/// The two programs.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ServiceTaskCommand {
    /// Answer each request after a fixed amount of computation
    Serve { port: u16 },
    /// Send requests, and print latency and CPU use as JSON
    Load {
        port: u16,
        connections: u32,
        seconds: u64,
    },
}

/// Runs the service or the load generator.
pub(crate) fn run(program: &ServiceTaskCommand) -> anyhow::Result<()> {
    match *program {
        ServiceTaskCommand::Serve { port } => serve(port),
        ServiceTaskCommand::Load {
            port,
            connections,
            seconds,
        } => load(port, connections, Duration::from_secs(seconds)),
    }
}

fn serve(port: u16) -> anyhow::Result<()> {
    // The work is fixed in rounds, not in time, so that a busy sibling hyperthread shows.
    const TRIAL_ROUNDS: u64 = 50_000_000;
    let before = cpu_time()?;
    compute(TRIAL_ROUNDS);
    let trial = cpu_time()?.saturating_sub(before).as_nanos().max(1);
    let rounds = u64::try_from(u128::from(TRIAL_ROUNDS) * WORK.as_nanos() / trial)?;
    for stream in TcpListener::bind((Ipv4Addr::LOCALHOST, port))?.incoming() {
        let stream = stream?;
        std::thread::spawn(move || answer(stream, rounds));
    }
    Ok(())
}

/// Answers each byte with the CPU seconds that the service has used.
fn answer(mut stream: TcpStream, rounds: u64) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    while stream.read(&mut [0])? == 1 {
        compute(rounds);
        stream.write_all(&cpu_time()?.as_secs_f64().to_le_bytes())?;
    }
    Ok(())
}

fn compute(rounds: u64) {
    let mix = |state: u64, round: u64| {
        (state ^ round)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(31)
    };
    black_box((0..black_box(rounds)).fold(1, mix));
}

fn cpu_time() -> anyhow::Result<Duration> {
    Ok(ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?.into())
}

/// Opens a connection to the service.
pub(super) fn connect(port: u16) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn request(stream: &mut TcpStream) -> anyhow::Result<f64> {
    let mut reply = [0; 8];
    stream.write_all(&[0])?;
    stream.read_exact(&mut reply)?;
    Ok(f64::from_le_bytes(reply))
}

fn load(port: u16, connections: u32, duration: Duration) -> anyhow::Result<()> {
    let mut control = connect(port)?;
    let service_before = request(&mut control)?;
    let (busy_before, all_before) = machine_ticks()?;
    let clients: Vec<_> = (0..connections)
        .map(|seed| std::thread::spawn(move || client(port, seed.into(), duration)))
        .collect();
    let mut latencies = Vec::new();
    for client in clients {
        latencies.extend(client.join().map_err(|_| anyhow!("a client panicked"))??);
    }
    let (busy, all) = machine_ticks()?;
    let figures = json!({
        "p50_ms": percentile(&mut latencies, 50).as_secs_f64() * 1000.0,
        "p99_ms": percentile(&mut latencies, 99).as_secs_f64() * 1000.0,
        "service_cores": (request(&mut control)? - service_before) / duration.as_secs_f64(),
        "machine_busy": (busy - busy_before) / (all - all_before),
    });
    println!("{figures}");
    Ok(())
}

/// Sends Poisson arrivals. Latency counts from the time a request was due, so a stall also counts
/// against the requests behind it.
fn client(port: u16, seed: u64, duration: Duration) -> anyhow::Result<Vec<Duration>> {
    let mut stream = connect(port)?;
    let mut random = fastrand::Rng::with_seed(seed);
    let mut latencies = Vec::new();
    let (start, mut due) = (clock(), Duration::ZERO);
    while due < duration {
        std::thread::sleep(due.saturating_sub(start.elapsed()));
        request(&mut stream)?;
        latencies.push(start.elapsed().saturating_sub(due));
        due += MEAN_GAP.mul_f64((1.0 - random.f64()).ln().abs());
    }
    Ok(latencies)
}

/// Busy ticks and all ticks of the machine. Time stolen by a hypervisor is in neither.
fn machine_ticks() -> anyhow::Result<(f64, f64)> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let ticks = stat.split_whitespace().skip(1).take(7).map(str::parse);
    let ticks: Vec<f64> = ticks.collect::<Result<_, _>>()?;
    let idle: f64 = ticks
        .get(3..5)
        .context("/proc/stat has no idle time")?
        .iter()
        .sum();
    let all: f64 = ticks.iter().sum();
    Ok((all - idle, all))
}
