//! Compares a stack with the cluster, and changes the cluster. It has no clock and no sockets.
//!
//! - `state`: what is stored. `live`: what the cluster has. `diff`: where they differ.
//! - `plan`: the steps. `guard`: what stops an apply before it begins.
//! - `run`: performs the steps through the trait [`StackCluster`], and rolls back.

mod diff;
mod guard;
mod live;
mod plan;
mod run;
mod state;

pub use diff::StackValueChange;
pub use live::{LiveResources, Observed, StackResourceHealth};
pub use plan::{
    StackApplyOptions, StackGoal, StackGoalSource, StackPlan, StackPlanAction, StackPlanStep, plan,
};
pub use run::{ResourceWriteMode, StackCluster, StackFault, StackOutcome, StackRun};
pub use state::{
    HEADS, NAMESPACE, Op, Revision, StackHead, StackRecord, StackResourcePhase, StackState,
    StackStatus, lease_key,
};

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    LiveResources as Live, ResourceWriteMode as Write, StackApplyOptions as Options,
    StackCluster as Cluster, StackFault as Fault, StackGoal as Goal, StackGoalSource as Source,
    StackHead as Head, StackOutcome as Outcome, StackPlan as Plan, StackPlanAction as Action,
    StackPlanStep as Step, StackRecord as Record, StackResourceHealth as Health,
    StackResourcePhase as Phase, StackRun as Run, StackState as State, StackStatus as Status,
    StackValueChange as Change,
};
