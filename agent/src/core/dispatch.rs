//! Routes each input, with one `match` for each source: the edge, the master, executor calls, and
//! commands for nested containers.

use allotment_proto::executor::{self, call};
use allotment_proto::internal::allot;
use allotment_types::Timestamp;

use super::register::on_ping;
use super::standalone::names_standalone;
use super::{
    AgentCore, AgentEffect, AgentInput, AgentStep, ContainerId, ExecutorCallError, NestedCommand,
    NestedId,
};

impl AgentCore {
    /// Handles one input.
    pub fn step(&mut self, now: Timestamp, input: AgentInput) -> AgentStep {
        let mut step = AgentStep::none();
        match input {
            AgentInput::Tick => {}
            AgentInput::Connected { session } => self.on_connected(now, session, &mut step),
            AgentInput::Disconnected { session } => self.on_disconnected(now, session),
            AgentInput::Master { session, message } => {
                self.on_master(now, session, message, &mut step);
            }
            AgentInput::Started {
                container,
                pid,
                address,
            } => self.on_started(now, &container, (pid, address), &mut step),
            AgentInput::Preparing { container, message } => {
                self.on_preparing(now, &container, message, &mut step);
            }
            AgentInput::ImageResolved {
                container,
                image_id,
            } => self.on_image_resolved(&container, image_id),
            AgentInput::ExitMessage { container, message } => {
                self.on_exit_message(&container, message)
            }
            AgentInput::Ended {
                container,
                outcome,
                sandbox,
            } => self.on_ended(now, container, (outcome, sandbox), &mut step),
            AgentInput::ExecutorCall {
                number,
                token,
                caller_container,
                call,
            } => self.on_executor_call(now, (number, token, caller_container), *call, &mut step),
            AgentInput::ExecutorClosed { number } => {
                self.on_executor_closed(now, number, &mut step)
            }
            AgentInput::Nested {
                number,
                id,
                command,
            } => {
                self.on_nested_command(now, (number, &id), command, &mut step);
            }
            AgentInput::Probed {
                container,
                kind,
                probed,
            } => self.on_probed(now, &container, kind, &probed, &mut step),
            AgentInput::FilesReplaced { run, answer } => {
                self.on_files_replaced(&run, &answer, &mut step)
            }
            AgentInput::UsageSampled { readings } => {
                self.on_usage_sampled(now, readings, &mut step)
            }
            AgentInput::CpuSampled { at, samples } => {
                self.on_cpu_sampled(now, at, samples, &mut step)
            }
            AgentInput::SandboxFound {
                sandbox,
                agent,
                modified,
            } => self.on_sandbox_found(sandbox, agent, modified),
            AgentInput::DiskUsage { used_permille } => self.on_disk_usage(used_permille),
            AgentInput::Streams { n_open } => self.on_streams(n_open),
            AgentInput::Unauthenticated { message } => {
                self.on_unauthenticated(now, message, &mut step)
            }
            AgentInput::Stop => self.on_stop(now, &mut step),
            AgentInput::Leave => self.on_leave(now, &mut step),
        }
        self.run_due_work(now, &mut step);
        step
    }

    /// Routes a message from the master. Messages on a stale connection are dropped.
    fn on_master(
        &mut self,
        now: Timestamp,
        session: u64,
        message: allot::MasterMessage,
        step: &mut AgentStep,
    ) {
        use allot::master_message::Message;
        if !self.session.on_message(now, session) {
            return;
        }
        let follows_registration = std::mem::take(&mut self.has_just_reregistered);
        match message.message {
            Some(message) if names_standalone(&message) => {
                step.then.push(AgentEffect::Warn(format!(
                    "ignoring a message from the master for the reserved framework id {}",
                    super::STANDALONE
                )))
            }
            Some(Message::Registered(registered)) => {
                self.on_registered(now, session, &registered, step);
            }
            Some(Message::Rejected(rejected)) => self.on_rejected(now, session, &rejected, step),
            Some(Message::Ping(ping)) => on_ping(session, &ping, step),
            Some(Message::Launch(launch)) => self.on_launch(now, launch, step),
            Some(Message::ApplyResources(apply)) => {
                self.on_apply_resources(&apply, follows_registration, step)
            }
            Some(Message::Kill(kill)) => self.on_kill(now, &kill, step),
            Some(Message::Acknowledge(acknowledge)) => self.on_acknowledge(now, &acknowledge, step),
            Some(Message::ShutdownFramework(shutdown)) => {
                self.on_shutdown_framework(now, &shutdown, step);
            }
            Some(Message::ExecutorMessage(message)) => {
                self.on_framework_message(now, message, step)
            }
            Some(Message::ShutdownExecutor(shutdown)) => {
                self.on_shutdown_executor(now, &shutdown, step);
            }
            Some(Message::UsageRecorded(recorded)) => self.metering.on_recorded(recorded),
            // The edge applies the endpoint table.
            Some(Message::Network(_)) => {}
            // A message from a newer master. Features that a master requires are negotiated at
            // registration.
            None => {}
        }
    }

    /// Authenticates a custom executor's call, routes it and responds.
    fn on_executor_call(
        &mut self,
        now: Timestamp,
        (number, token, caller_container): (u64, Option<String>, Option<ContainerId>),
        call: executor::Call,
        step: &mut AgentStep,
    ) {
        let key = match self.authenticate(&call, token.as_deref(), caller_container.as_ref()) {
            Ok(key) => key,
            Err(error) => return answer_executor(number, Err(error), step),
        };
        let answer = match call.r#type() {
            // The event stream starts with the response.
            call::Type::Subscribe => {
                answer_executor(number, Ok(()), step);
                return self.on_subscribe(
                    now,
                    &key,
                    number,
                    call.subscribe.unwrap_or_default(),
                    step,
                );
            }
            call::Type::Update => required(call.update, "the UPDATE has no `update`")
                .and_then(|update| self.on_executor_update(now, &key, update.status, step))
                .inspect_err(|_| self.counts.invalid_updates += 1),
            call::Type::Message => required(call.message, "the MESSAGE has no `message`")
                .and_then(|message| self.on_executor_message(&key, message.data, step)),
            call::Type::Heartbeat => Ok(()),
            call::Type::Unknown => required(
                None,
                "the call's type is unknown; use SUBSCRIBE, UPDATE, MESSAGE or HEARTBEAT",
            ),
        };
        answer_executor(number, answer, step);
    }

    /// Routes a command for a nested or standalone container, and responds.
    fn on_nested_command(
        &mut self,
        now: Timestamp,
        (number, id): (u64, &NestedId),
        nested_command: NestedCommand,
        step: &mut AgentStep,
    ) {
        let answer = match nested_command {
            NestedCommand::Launch(command) => self.launch_nested(id, *command, step),
            NestedCommand::LaunchStandalone(info) => self.launch_standalone(now, *info, step),
            NestedCommand::Kill(kill_mode) if id.is_standalone() => {
                self.kill_standalone(&id.name, kill_mode, step)
            }
            NestedCommand::Remove if id.is_standalone() => {
                self.remove_standalone(now, &id.name, step)
            }
            NestedCommand::Kill(kill_mode) => self.kill_nested(id, kill_mode, step),
            NestedCommand::Remove => self.remove_nested(id, step),
        };
        step.then.push(AgentEffect::AnswerNested { number, answer });
    }
}

/// Unwraps a required field of a call.
fn required<T>(field: Option<T>, error_message: &str) -> Result<T, ExecutorCallError> {
    field.ok_or_else(|| ExecutorCallError::Invalid(error_message.to_owned()))
}

fn answer_executor(number: u64, answer: Result<(), ExecutorCallError>, step: &mut AgentStep) {
    step.then
        .push(AgentEffect::AnswerExecutor { number, answer });
}
