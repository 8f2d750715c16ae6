//! Minimizes a failing history.

use super::history::Step;

/// Removes ever smaller runs of steps as long as the failure persists. Returns the remaining steps
/// and the failure.
///
/// `broken` returns the failure of a history, if any. It must return one for `steps`.
pub fn shortest(
    mut steps: Vec<Step>,
    broken: impl Fn(&[Step]) -> Option<String>,
) -> (Vec<Step>, String) {
    let mut fault = broken(&steps).unwrap_or_default();
    let mut run_length = steps.len().div_ceil(2);
    while run_length > 0 {
        let mut at = 0;
        let mut removed_any = false;
        while at < steps.len() {
            let end = (at + run_length).min(steps.len());
            let shorter: Vec<Step> = [&steps[..at], &steps[end..]].concat();
            match broken(&shorter) {
                Some(new_fault) => {
                    steps = shorter;
                    fault = new_fault;
                    removed_any = true;
                }
                None => at = end,
            }
        }
        if run_length == 1 && !removed_any {
            break;
        }
        run_length = if run_length == 1 {
            1
        } else {
            run_length.div_ceil(2)
        };
    }
    (steps, fault)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_keeps_only_the_steps_that_cause_the_failure() {
        let steps = vec![
            Step::RemoveAgent(0),
            Step::Pause,
            Step::RemoveAgent(1),
            Step::Resume,
            Step::RemoveAgent(2),
        ];
        let both = |steps: &[Step]| {
            let has = |wanted: Step| steps.contains(&wanted);
            (has(Step::Pause) && has(Step::RemoveAgent(2))).then(|| "both".to_owned())
        };
        let (left, fault) = shortest(steps, both);
        assert_eq!(left, [Step::Pause, Step::RemoveAgent(2)]);
        assert_eq!(fault, "both");
    }
}
