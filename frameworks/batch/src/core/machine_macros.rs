//! Expands `$$(Name)` in a job's strings with attributes of the matched machine.

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};
use allotment_proto::internal::allot::JobSpec;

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
pub(super) fn expand_in_spec(
    spec: &mut JobSpec,
    machine: &ClassAd,
    job: &ClassAd,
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
            *text = expand_in_text(text, machine, job)?;
        }
    }
    Ok(())
}

fn expand_in_text(
    text: &str,
    machine: &ClassAd,
    job: &ClassAd,
) -> Result<String, UndefinedMachineMacro> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("$$(") {
        out.push_str(before);
        let (inside, remainder) = after.split_once(')').unwrap_or((after, ""));
        let (inside, remainder) = match after.strip_prefix('[').and_then(|a| a.split_once("])")) {
            Some(parts) => parts,
            None => (inside, remainder),
        };
        let (source_text, default) = match inside.split_once(':') {
            Some((source_text, default)) if !after.starts_with('[') => (source_text, Some(default)),
            _ => (inside, None),
        };
        let expression = source_text.trim().parse::<AdExpression>();
        // A plain name is looked up in the machine ad first. A bracketed expression is evaluated in
        // the job ad.
        let (my, target) = if after.starts_with('[') {
            (job, machine)
        } else {
            (machine, job)
        };
        let value = expression.map(|e| e.evaluate(my, Some(target), &AdEnvironment::default()));
        match (value.unwrap_or(AdValue::Error), default) {
            (AdValue::Undefined | AdValue::Error, Some(default)) => out.push_str(default),
            (AdValue::Undefined | AdValue::Error, None) => {
                return Err(UndefinedMachineMacro {
                    name: inside.to_owned(),
                });
            }
            (AdValue::Text(text), _) => out.push_str(&text),
            (value, _) => out.push_str(&value.to_string()),
        }
        rest = remainder;
    }
    out.push_str(rest);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_filled_from_the_machine() {
        let machine = ClassAd::from_lines("Memory = 4096\nArch = \"X86_64\"\nCpus = 4").unwrap();
        let job = ClassAd::from_lines("ProcId = 2").unwrap();
        let text = "a$$(Arch) $$(memory)MB $$(Site:none) $$([TARGET.Cpus * ProcId]) $(x)";
        let text = expand_in_text(text, &machine, &job).unwrap();
        assert_eq!(text, "aX86_64 4096MB none 8 $(x)");
        assert!(
            expand_in_text("$$(Site)", &machine, &job)
                .unwrap_err()
                .to_string()
                .contains("default")
        );
    }
}
