//! Routes each input, with one `match` for each source: the edge, the master, executor calls, and
//! commands for nested containers.

use allotment_proto::allot;
use allotment_proto::executor::{self, call};
use allotment_types::Timestamp;

use super::register::on_ping;
use super::standalone::names_standalone;
use super::{CallRefusal, ContainerId, Core, Effect, Input, NestedId, NestedOrder, Step};

impl Core {
    /// Handles one input.
    pub fn step(&mut self, now: Timestamp, input: Input) -> Step {
        let mut step = Step::none();
        match input {
            Input::Tick => {}
            Input::Connected { session } => self.on_connected(now, session, &mut step),
            Input::Disconnected { session } => self.on_disconnected(now, session),
            Input::Master { session, message } => {
                self.on_master(now, session, message, &mut step);
            }
            Input::Started {
                container,
                pid,
                address,
            } => self.on_started(now, &container, (pid, address), &mut step),
            Input::Preparing { container, message } => {
                self.on_preparing(now, &container, message, &mut step);
            }
            Input::ImageResolved {
                container,
                image_id,
            } => self.on_image_resolved(&container, image_id),
            Input::Ended {
                container,
                outcome,
                sandbox,
            } => self.on_ended(now, container, (outcome, sandbox), &mut step),
            Input::ExecutorCall {
                number,
                token,
                from,
                call,
            } => self.on_executor_call(now, (number, token, from), *call, &mut step),
            Input::ExecutorClosed { number } => self.on_executor_closed(now, number, &mut step),
            Input::Nested { number, id, order } => {
                self.on_nested_order(now, (number, &id), order, &mut step);
            }
            Input::Probed {
                container,
                which,
                probed,
            } => self.on_probed(now, &container, which, &probed, &mut step),
            Input::FilesReplaced { run, answer } => {
                self.on_files_replaced(&run, &answer, &mut step)
            }
            Input::UsageSampled { readings } => self.on_usage_sampled(now, readings, &mut step),
            Input::CpuSampled { at, samples } => self.on_cpu_sampled(now, at, samples, &mut step),
            Input::SandboxFound {
                sandbox,
                agent,
                modified,
            } => self.on_sandbox_found(sandbox, agent, modified),
            Input::DiskUsage { used_permille } => self.on_disk_usage(used_permille),
            Input::Streams { n_open } => self.on_streams(n_open),
            Input::Unauthenticated { message } => self.on_unauthenticated(now, message, &mut step),
            Input::Stop => self.on_stop(now, &mut step),
            Input::Leave => self.on_leave(now, &mut step),
        }
        self.act_on_time(now, &mut step);
        step
    }

    fn on_master(
        &mut self,
        now: Timestamp,
        session: u64,
        message: allot::MasterMessage,
        step: &mut Step,
    ) {
        use allot::master_message::Message;
        if !self.session.on_heard(now, session) {
            return;
        }
        match message.message {
            Some(message) if names_standalone(&message) => step.then.push(Effect::Warn(format!(
                "ignoring a message from the master for the reserved framework id {}",
                super::STANDALONE
            ))),
            Some(Message::Registered(registered)) => {
                self.on_registered(now, session, &registered, step);
            }
            Some(Message::Rejected(rejected)) => self.on_rejected(now, session, &rejected, step),
            Some(Message::Ping(ping)) => on_ping(session, &ping, step),
            Some(Message::Launch(launch)) => self.on_launch(now, launch, step),
            Some(Message::ApplyResources(apply)) => self.on_apply_resources(&apply, step),
            Some(Message::Kill(kill)) => self.on_kill(now, &kill, step),
            Some(Message::Acknowledge(acknowledge)) => self.on_acknowledge(now, &acknowledge, step),
            Some(Message::ShutdownFramework(shutdown)) => {
                self.on_shutdown_framework(now, &shutdown, step);
            }
            Some(Message::ExecutorMessage(message)) => self.on_framework_message(message, step),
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

    fn on_executor_call(
        &mut self,
        now: Timestamp,
        (number, token, from): (u64, Option<String>, Option<ContainerId>),
        call: executor::Call,
        step: &mut Step,
    ) {
        let key = match self.authenticate(&call, token.as_deref(), from.as_ref()) {
            Ok(key) => key,
            Err(refusal) => return answer_executor(number, Err(refusal), step),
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
            call::Type::Update => part(call.update, "the UPDATE has no `update`")
                .and_then(|update| self.on_executor_update(now, &key, update.status, step))
                .inspect_err(|_| self.counts.invalid_updates += 1),
            call::Type::Message => part(call.message, "the MESSAGE has no `message`")
                .and_then(|message| self.on_executor_message(&key, message.data, step)),
            call::Type::Heartbeat => Ok(()),
            call::Type::Unknown => part(
                None,
                "the call's type is unknown; use SUBSCRIBE, UPDATE, MESSAGE or HEARTBEAT",
            ),
        };
        answer_executor(number, answer, step);
    }

    fn on_nested_order(
        &mut self,
        now: Timestamp,
        (number, id): (u64, &NestedId),
        order: NestedOrder,
        step: &mut Step,
    ) {
        let answer = match order {
            NestedOrder::Launch(command) => self.launch_nested(id, *command, step),
            NestedOrder::LaunchStandalone(info) => self.launch_standalone(now, *info, step),
            NestedOrder::End(how) if id.is_standalone() => self.end_standalone(&id.name, how, step),
            NestedOrder::Remove if id.is_standalone() => {
                self.remove_standalone(now, &id.name, step)
            }
            NestedOrder::End(how) => self.end_nested(id, how, step),
            NestedOrder::Remove => self.remove_nested(id, step),
        };
        step.then.push(Effect::AnswerNested { number, answer });
    }
}

/// Unwraps a required field of a call.
fn part<T>(part: Option<T>, otherwise: &str) -> Result<T, CallRefusal> {
    part.ok_or_else(|| CallRefusal::Invalid(otherwise.to_owned()))
}

fn answer_executor(number: u64, answer: Result<(), CallRefusal>, step: &mut Step) {
    step.then.push(Effect::AnswerExecutor { number, answer });
}
