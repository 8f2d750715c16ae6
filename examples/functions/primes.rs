//! Counts the primes below a million on the cluster: `cargo run -p allotment-map --example primes`.

use std::io::{Write as _, stdout};

fn is_prime(n: &u64) -> bool {
    *n > 1 && (2..=n.isqrt()).all(|divisor| !n.is_multiple_of(divisor))
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let count = allotment_map::Function::new("count", |from: u64| {
        (from..from + 10_000).filter(is_prime).count()
    });
    let counts = count.map((0..1_000_000).step_by(10_000))?;
    let total: usize = counts.sum::<Result<_, _>>()?;
    Ok(writeln!(stdout(), "{total} primes")?)
}
