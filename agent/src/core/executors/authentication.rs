//! Decides which custom executor a call comes from: by its token, or by the container that owns
//! its connection.

use std::net::IpAddr;

use allotment_proto::executor::{self, call};
use allotment_types::{ExecutorId, FrameworkId};

use super::super::executor::{
    AgentExecutor, AgentExecutorKey, AgentExecutorKind, CustomExecutorState,
};
use super::super::{AgentCore, ContainerId};
use super::ExecutorCallError;

/// A custom executor that may call without its token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenlessExecutor {
    /// Its container.
    pub container: ContainerId,
    /// The PID of the container's init; `None` until the launcher has reported it.
    pub init: Option<i32>,
    /// The container's own address; `None` on the host's network.
    pub address: Option<IpAddr>,
}

impl AgentCore {
    /// The custom executors that have not subscribed with their token.
    pub fn tokenless_executors(&self) -> Vec<TokenlessExecutor> {
        let tokenless = self.custom_executors().filter(|(_, c)| !c.sends_token);
        let describe =
            |(executor, custom): (&AgentExecutor, &CustomExecutorState)| TokenlessExecutor {
                container: executor.container.clone(),
                init: custom.init,
                address: custom.address,
            };
        tokenless.map(describe).collect()
    }

    pub(in super::super) fn custom_executors(
        &self,
    ) -> impl Iterator<Item = (&AgentExecutor, &CustomExecutorState)> {
        self.executors.values().filter_map(|e| match &e.kind {
            AgentExecutorKind::Custom(custom) => Some((e, &**custom)),
            AgentExecutorKind::Default => None,
        })
    }

    /// The executor that made a call. `caller_container` is the container that owns the caller's
    /// socket.
    pub(in super::super) fn authenticate(
        &mut self,
        call: &executor::Call,
        token: Option<&str>,
        caller_container: Option<&ContainerId>,
    ) -> Result<AgentExecutorKey, ExecutorCallError> {
        let invalid =
            |error: allotment_types::IdError| ExecutorCallError::Invalid(error.to_string());
        let framework = FrameworkId::try_from(&call.framework_id).map_err(invalid)?;
        let id = ExecutorId::try_from(&call.executor_id).map_err(invalid)?;
        let key = (framework, id);
        let Some(AgentExecutor {
            kind: AgentExecutorKind::Custom(custom),
            container,
            ..
        }) = self.executors.get(&key)
        else {
            return Err(ExecutorCallError::Invalid(format!(
                "executor {} of framework {} is not on this agent; it may have been shut down",
                key.1, key.0
            )));
        };
        match (token, caller_container) {
            (Some(token), _) if constant_time_eq(token, &custom.token) => {}
            (Some(token), _) => return Err(self.wrong_token(&key.1, token)),
            (None, _) if !self.settings.executors.authenticate => {}
            (None, Some(caller_container)) if caller_container != container => {
                return Err(ExecutorCallError::Forbidden(format!(
                    "the call comes from the container of another executor than {}; send \
                     MESOS_EXECUTOR_ID from your own environment",
                    key.1
                )));
            }
            (None, Some(_)) if !custom.sends_token => {}
            (None, _) => return Err(ExecutorCallError::unauthenticated()),
        }
        match call.r#type() {
            call::Type::Subscribe => {
                if let Some(custom) = self
                    .executors
                    .get_mut(&key)
                    .and_then(AgentExecutor::custom_state_mut)
                {
                    custom.sends_token |= token.is_some();
                }
            }
            call::Type::Heartbeat => {}
            _ if custom.subscribed => {}
            _ => {
                return Err(ExecutorCallError::Forbidden(format!(
                    "executor {} is not subscribed; SUBSCRIBE first",
                    key.1
                )));
            }
        }
        Ok(key)
    }

    /// As in Mesos, another executor's token is forbidden, and any other is unauthenticated.
    fn wrong_token(&self, executor: &ExecutorId, token: &str) -> ExecutorCallError {
        let message = format!(
            "the token does not belong to executor {executor}; send \
             MESOS_EXECUTOR_AUTHENTICATION_TOKEN from its own environment"
        );
        if self
            .custom_executors()
            .any(|(_, c)| constant_time_eq(token, &c.token))
        {
            ExecutorCallError::Forbidden(message)
        } else {
            ExecutorCallError::Unauthorized(message)
        }
    }
}

impl ExecutorCallError {
    /// For a call that has no token and is not known to come from a tokenless executor.
    pub(crate) fn unauthenticated() -> Self {
        Self::Unauthorized(
            "send `Authorization: Bearer TOKEN` with MESOS_EXECUTOR_AUTHENTICATION_TOKEN from the \
             environment. An executor that never sends it must connect directly from its own \
             container, or needs an agent with --authenticate-http-executors=false"
                .to_owned(),
        )
    }
}

/// Compares in constant time.
pub(in super::super) fn constant_time_eq(presented: &str, token: &str) -> bool {
    let differences = presented.bytes().zip(token.bytes()).map(|(a, b)| a ^ b);
    presented.len() == token.len()
        && differences.fold(0, |accumulated, difference| accumulated | difference) == 0
}
