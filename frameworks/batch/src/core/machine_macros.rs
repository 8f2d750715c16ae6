//! Expands `$$(Name)` in a job's strings with attributes of the matched machine.

use allotment_classads::{Ad, Expression, Surroundings, Value};
use allotment_proto::allot::JobSpec;

/// A `$$(name)` that has neither a value nor a default.
#[derive(Debug, thiserror::Error)]
#[error(
    "`$$({name})` is undefined on the matched machine; give a default, as in \
     `$$({name}:none)`, or select machines that define it with `requirements`"
)]
pub(super) struct UndefinedMachineMacro {
    name: String,
}

/// Expands all machine macros in a job.
///
/// # Errors
/// The machine does not define a referenced name, and no default was given.
pub(super) fn fill(
    spec: &mut JobSpec,
    machine: &Ad,
    job: &Ad,
) -> Result<(), UndefinedMachineMacro> {
    let lists = [&mut spec.arguments, &mut spec.transfer_input];
    let listed = lists.into_iter().flatten().flat_map(|list| &mut list.items);
    let variables = spec
        .environment
        .iter_mut()
        .chain(&mut spec.plugins)
        .flat_map(|list| &mut list.items);
    let variables = variables.map(|variable| &mut variable.value);
    let single = [
        &mut spec.executable,
        &mut spec.input,
        &mut spec.output,
        &mut spec.error,
    ];
    for text in listed.chain(variables).chain(single.into_iter().flatten()) {
        if text.contains("$$(") {
            *text = filled(text, machine, job)?;
        }
    }
    Ok(())
}

fn filled(text: &str, machine: &Ad, job: &Ad) -> Result<String, UndefinedMachineMacro> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("$$(") {
        out.push_str(before);
        let (inside, behind) = after.split_once(')').unwrap_or((after, ""));
        let (inside, behind) = match after.strip_prefix('[').and_then(|a| a.split_once("])")) {
            Some(whole) => whole,
            None => (inside, behind),
        };
        let (said, default) = match inside.split_once(':') {
            Some((said, default)) if !after.starts_with('[') => (said, Some(default)),
            _ => (inside, None),
        };
        let expression = said.trim().parse::<Expression>();
        // A plain name is looked up in the machine ad first. A bracketed expression is evaluated in
        // the job ad.
        let (my, target) = if after.starts_with('[') {
            (job, machine)
        } else {
            (machine, job)
        };
        let value = expression.map(|e| e.evaluate(my, Some(target), &Surroundings::default()));
        match (value.unwrap_or(Value::Error), default) {
            (Value::Undefined | Value::Error, Some(default)) => out.push_str(default),
            (Value::Undefined | Value::Error, None) => {
                return Err(UndefinedMachineMacro {
                    name: inside.to_owned(),
                });
            }
            (Value::Text(text), _) => out.push_str(&text),
            (value, _) => out.push_str(&value.to_string()),
        }
        rest = behind;
    }
    out.push_str(rest);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_filled_from_the_machine() {
        let machine = Ad::from_lines("Memory = 4096\nArch = \"X86_64\"\nCpus = 4").unwrap();
        let job = Ad::from_lines("ProcId = 2").unwrap();
        let text = "a$$(Arch) $$(memory)MB $$(Site:none) $$([TARGET.Cpus * ProcId]) $(x)";
        let text = filled(text, &machine, &job).unwrap();
        assert_eq!(text, "aX86_64 4096MB none 8 $(x)");
        assert!(
            filled("$$(Site)", &machine, &job)
                .unwrap_err()
                .to_string()
                .contains("default")
        );
    }
}
