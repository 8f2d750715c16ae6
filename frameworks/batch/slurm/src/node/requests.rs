//! Serves one connection to a supervisor.

use std::rc::Rc;

use nix::sys::signal::Signal;

use super::ledger::StepRequest;
use super::link::Link;
use super::protocol::{Exit, NodeMessage};
use super::supervisor::Node;
use super::tasks;

pub(super) async fn serve(node: Rc<Node>, mut link: Link) {
    let Some(request) = link.receive().await else {
        return;
    };
    match request.message {
        NodeMessage::Describe => {
            let (launch, key) = (Box::new(node.launch.clone()), node.key.clone());
            link.send(NodeMessage::Job { launch, key }).await;
        }
        NodeMessage::CreateStep(request) => hold_step(&node, &request, &mut link).await,
        NodeMessage::Launch(launch) => tasks::run(&node, &launch, &request.data, &mut link).await,
        NodeMessage::Signal(signal, target) => {
            if !node.signal(signal, target) {
                link.send(NodeMessage::Refused("the step is not running".to_owned()))
                    .await;
            }
        }
        NodeMessage::TimeLimit(seconds) => {
            node.time_limit.set(seconds);
            node.changed.notify_waiters();
        }
        NodeMessage::StartContainer(spec) => {
            let answer = match node.containers.start(&spec).await {
                Ok((name, is_renewed)) => NodeMessage::ContainerRuns { name, is_renewed },
                Err(reason) => NodeMessage::Refused(reason),
            };
            link.send(answer).await;
        }
        NodeMessage::Hold => hold(&node, &mut link).await,
        NodeMessage::Release(exit) => {
            node.released.set(Some(exit));
            node.changed.notify_waiters();
            // The job must outlive the session that this came through.
            node.n_holders.set(node.n_holders.get() + 1);
            link.send(NodeMessage::Waiting).await;
            link.closed().await;
            tokio::time::sleep(SESSION_END).await;
            node.n_holders.set(node.n_holders.get() - 1);
        }
        _ => {
            link.send(NodeMessage::Refused("the request is unknown".to_owned()))
                .await
        }
    }
    link.close().await;
}

/// How long the agent may need to report the exit of a command that has closed its connection.
const SESSION_END: std::time::Duration = std::time::Duration::from_millis(100);

/// Counts the client as present until it leaves or the allocation is released.
async fn hold(node: &Node, link: &mut Link) {
    node.n_holders.set(node.n_holders.get() + 1);
    node.changed.notify_waiters();
    tokio::select! {
        () = link.closed() => {}
        () = node.until(|node| node.released.get().is_some()) => {}
    }
    node.n_holders.set(node.n_holders.get() - 1);
    node.changed.notify_waiters();
}

/// Finds room for a step, and keeps it until its `srun` disconnects.
async fn hold_step(node: &Node, request: &StepRequest, link: &mut Link) {
    node.until(|node| node.is_ready.get()).await;
    let mut has_waited = false;
    let plan = loop {
        let changed = node.changed.notified();
        let started = node.ledger.borrow_mut().start(request);
        match started {
            Ok(Some(plan)) => break plan,
            Err(refusal) => return link.send(NodeMessage::Refused(refusal.to_string())).await,
            Ok(None) if std::mem::replace(&mut has_waited, true) => {}
            Ok(None) => link.send(NodeMessage::Waiting).await,
        }
        tokio::select! {
            () = changed => {}
            () = link.closed() => return,
        }
    };
    let id = plan.id;
    node.reports.start(&request.name, &plan);
    node.steps.borrow_mut().insert(id, link.sender.clone());
    node.changed.notify_waiters();
    link.send(NodeMessage::Step(plan)).await;
    let mut has_finished = false;
    while let Some(frame) = link.receive().await {
        if let NodeMessage::Exited(_, exit) = frame.message {
            let outcome = serde_json::from_slice(&frame.data);
            node.reports
                .end(id, outcome.unwrap_or_else(|_| exit.into()));
            has_finished = true;
        }
    }
    (node.reports).end(id, Exit::Signal(Signal::SIGKILL as i32).into());
    node.steps.borrow_mut().remove(&id);
    node.ledger.borrow_mut().end(id);
    // Otherwise its client releases the job, once it has all output.
    if request.owns_job && !has_finished {
        node.released.set(Some(Exit::Signal(Signal::SIGHUP as i32)));
    }
    node.changed.notify_waiters();
}
