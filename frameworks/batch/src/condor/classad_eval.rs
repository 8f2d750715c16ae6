//! `classad_eval`: evaluates ClassAd expressions against an ad that the arguments build up.

use std::path::Path;
use std::process::ExitCode;

use allotment_classads::{AdEnvironment, AdExpression, ClassAd};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::internal::client::{BatchClientError, CommandOutput};

const USAGE: &str = "usage: classad_eval [-file FILE] [-target-file FILE] [-quiet] \
                     EXPRESSION|ASSIGNMENTS...";

/// The state that one argument leaves for the next.
#[derive(Debug, Default)]
struct Evaluator {
    my: ClassAd,
    target: Option<ClassAd>,
    is_quiet: bool,
    /// Whether `my` has been printed since it last changed.
    is_printed: bool,
    environment: AdEnvironment,
}

impl Evaluator {
    /// Applies assignments or evaluates an expression, and returns the text to print.
    fn step(&mut self, argument: &str) -> Result<String, BatchClientError> {
        match parse(argument) {
            Some(AdExpression::Ad(assignments)) => {
                for (name, expression) in assignments.iter() {
                    self.my.insert(name, expression.clone());
                }
                self.is_printed = false;
                Ok(String::new())
            }
            Some(expression) => {
                let value = expression.evaluate(&self.my, self.target.as_ref(), &self.environment);
                self.environment.random_seed = self.environment.random_seed.wrapping_add(1);
                if self.is_quiet || std::mem::replace(&mut self.is_printed, true) {
                    Ok(format!("{value}\n"))
                } else {
                    Ok(format!("{}\n{value}\n", self.my))
                }
            }
            None => Err(BatchClientError::Usage(format!(
                "Unable to turn '{argument}' into a ClassAd or an expression."
            ))),
        }
    }
}

/// An expression, or an ad whose brackets may be missing.
fn parse(text: &str) -> Option<AdExpression> {
    text.parse().or_else(|_| format!("[{text}]").parse()).ok()
}

/// Reads an ad in bracket syntax or as `condor_q -long` prints it.
fn read_ad(option: &str, file: Option<String>) -> anyhow::Result<ClassAd> {
    let file =
        file.ok_or_else(|| BatchClientError::Usage(format!("{option} needs a file name")))?;
    let text = crate::internal::client::files::read_text("the ClassAd file", Path::new(&file))?;
    if let Some(AdExpression::Ad(ad)) = parse(&text) {
        return Ok(ad);
    }
    ClassAd::from_lines(&text).map_err(|error| {
        BatchClientError::Usage(format!(
            "Unable to turn file '{file}' into a ClassAd: {error}"
        ))
        .into()
    })
}

/// Runs the command. Options apply in order and are not abbreviated, because `-a` is also an
/// expression.
pub(super) fn run(output: &dyn CommandOutput, arguments: Vec<String>) -> anyhow::Result<ExitCode> {
    let now = Timestamp::now();
    let mut evaluator = Evaluator {
        environment: AdEnvironment {
            now: now.as_second(),
            zone: TimeZone::system(),
            random_seed: u64::try_from(now.as_nanosecond()).unwrap_or_default(),
            ..AdEnvironment::default()
        },
        ..Evaluator::default()
    };
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "-help" | "--help" => {
                output.line(USAGE)?;
                break;
            }
            "-quiet" => evaluator.is_quiet = true,
            "-debug" => {}
            "-file" | "-my-file" => evaluator.my = read_ad(&argument, arguments.next())?,
            "-target-file" => evaluator.target = Some(read_ad(&argument, arguments.next())?),
            _ => output.text(&evaluator.step(&argument)?)?,
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ad_is_printed_once_after_each_change() {
        let mut evaluator = Evaluator::default();
        let printed = ["", "[a=1]", "a==1", "-a", "b=a+1;c=3", "b"]
            .map(|argument| evaluator.step(argument).unwrap())
            .concat();
        assert_eq!(
            printed,
            "[ a = 1 ]\ntrue\n-1\n[ a = 1; b = a + 1; c = 3 ]\n2\n"
        );
        assert!(evaluator.step("1+").is_err());
    }
}
