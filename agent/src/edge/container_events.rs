//! Turns the containerizer's events into inputs for the core.

use allotment_containerizer::spec::ContainerEvent;
use allotment_containerizer::supervisor::ContainerEventSender;
use tokio::sync::mpsc;

use crate::internal::core::AgentInput;

/// A sender through which the containerizer reports to `inputs`.
pub(super) fn sender(inputs: mpsc::Sender<AgentInput>) -> ContainerEventSender {
    ContainerEventSender::new(inputs, to_input)
}

fn to_input(event: ContainerEvent) -> AgentInput {
    match event {
        ContainerEvent::Started {
            container,
            pid,
            address,
        } => AgentInput::Started {
            container,
            pid,
            address,
        },
        ContainerEvent::Preparing { container, message } => {
            AgentInput::Preparing { container, message }
        }
        ContainerEvent::ImageResolved {
            container,
            image_id,
        } => AgentInput::ImageResolved {
            container,
            image_id,
        },
        ContainerEvent::ExitMessage { container, message } => {
            AgentInput::ExitMessage { container, message }
        }
        ContainerEvent::Ended {
            container,
            outcome,
            sandbox,
        } => AgentInput::Ended {
            container,
            outcome,
            sandbox,
        },
        ContainerEvent::FilesReplaced { run, answer } => AgentInput::FilesReplaced { run, answer },
    }
}
