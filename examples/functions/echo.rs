//! Maps the numbers below COUNT to themselves, checks their order, and reports failed inputs.
//!
//! Usage: `echo COUNT [FLAG OF allot map]...`. With `--env=PANIC_AT=N`, that input fails.

use std::io::{Write as _, stdout};

use allotment_map::{Error, Function};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let unlucky = std::env::var("PANIC_AT").ok().and_then(|n| n.parse().ok());
    let echo = Function::new("echo", |n: u64| {
        assert!(Some(n) != unlucky, "{n} is unlucky");
        n
    });
    let mut arguments = std::env::args().skip(1);
    let count: u64 = arguments.next().ok_or("usage: echo COUNT")?.parse()?;
    let mut n_correct = 0;
    for (input, result) in (0..).zip(echo.flags(arguments).map(0..count)?) {
        match result {
            Err(Error::Input(why)) => writeln!(stdout(), "{input} failed: {why}")?,
            result => n_correct += u64::from(result? == input),
        }
    }
    Ok(writeln!(stdout(), "{n_correct} correct")?)
}
