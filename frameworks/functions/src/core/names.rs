//! Finds the function that a name means for a caller, since each role has its own names.

use std::sync::Arc;

use allotment_framework_sdk::TaskId;
use allotment_framework_sdk::runtime::Failure;
use allotment_framework_sdk::security::{Caller, Object, Right};
use http::StatusCode;

use super::function::FunctionState;
use super::{FunctionsCore, StoredFunction, function_of};
use crate::internal::definition::{STACK_TAG, qualified_name, short_name};

impl FunctionsCore {
    /// The functions that `NAME` or `NAME@ROLE` may mean. The first to have had the name is first.
    pub(super) fn named(&self, reference: &str) -> Vec<&FunctionState> {
        let name = short_name(reference);
        let qualified = self.functions.range(format!("{name}@")..format!("{name}A"));
        let all = self
            .functions
            .get(name)
            .into_iter()
            .chain(qualified.map(|(_, it)| it));
        all.filter(|it| name == reference || qualified_name(name, it.stored.role()) == reference)
            .collect()
    }

    pub(crate) fn candidates(&self, reference: &str) -> Vec<Arc<StoredFunction>> {
        let named = self.named(reference).into_iter();
        named.map(|it| Arc::clone(&it.stored)).collect()
    }

    /// The function of this name in the role and stack of a running worker.
    pub(crate) fn sibling(&self, task: &TaskId, name: &str) -> Option<Arc<StoredFunction>> {
        let caller = self.functions.get(function_of(task));
        let caller = &caller.filter(|it| it.workers.contains_key(task))?.stored;
        let stack = caller.definition.tags.get(STACK_TAG)?;
        let found = self.candidates(&qualified_name(name, caller.role())).pop();
        found.filter(|it| it.definition.tags.get(STACK_TAG) == Some(stack))
    }
}

/// The caller's choice among the functions of one name: that of its own team, else one that it may
/// run, else one that it has `right` for.
///
/// # Errors
/// There are several, and none had the name first.
pub(crate) fn choose(
    candidates: &[Arc<StoredFunction>],
    caller: &Caller,
    right: Right,
) -> Result<Option<Arc<StoredFunction>>, Failure> {
    let preference = |function: &StoredFunction| {
        let role = function.role();
        let can = |right| caller.can(right, Object::Role(role));
        can(right).then(|| (caller.roles().any(|it| it == role), can(Right::Run)))
    };
    let best = candidates.iter().filter_map(|it| preference(it)).max();
    let tied = candidates
        .iter()
        .filter(|it| best.is_some() && preference(it) == best);
    match Vec::from_iter(tied)[..] {
        [] => Ok(None),
        [only] => Ok(Some(Arc::clone(only))),
        [first, ..] if short_name(&first.name) == first.name => Ok(Some(Arc::clone(first))),
        ref all => {
            let names = Vec::from_iter(all.iter().map(|it| it.name.as_str())).join(", ");
            let message = format!("several roles have a function of this name; use one of {names}");
            Err(Failure::new(StatusCode::CONFLICT, message))
        }
    }
}
