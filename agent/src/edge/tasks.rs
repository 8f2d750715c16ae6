//! The Tasks service: connections to the ports of tasks, and their current usage.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use allotment_containerizer::{clock, host_usage, process_tree_usage};
use allotment_proto::allot::measurement::Usage;
use allotment_proto::allot::tasks_server::Tasks;
use allotment_proto::allot::{MeasureRequest, Measurement, TaskConnectInput, TaskConnectOutput};
use allotment_security::Right;
use allotment_types::{FrameworkId, TaskId};
use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::exec::ExecService;
use super::files::parse_task_ids;
use super::guard::auth_context;
use super::probe_request::socket_in_namespace_of;
use super::query::AgentQuery;

const CHUNK_LEN: usize = 32 * 1024;
const CHUNK_QUEUE_LEN: usize = 4;
const MEASURED_TASKS_MAX: usize = 10_000;

type OutputSender = mpsc::Sender<Result<TaskConnectOutput, Status>>;

impl ExecService {
    /// The first process of a task's running container.
    async fn init_of(&self, framework: FrameworkId, task: TaskId) -> Option<i32> {
        let (reply, answer) = oneshot::channel();
        let query = AgentQuery::Init {
            framework,
            task,
            reply,
        };
        self.files.queries.send(query).await.ok()?;
        answer.await.ok()?
    }
}

#[tonic::async_trait]
impl Tasks for ExecService {
    type ConnectStream = ReceiverStream<Result<TaskConnectOutput, Status>>;

    async fn connect(
        &self,
        request: Request<Streaming<TaskConnectInput>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let auth = auth_context(&request)?;
        let mut inputs = request.into_inner();
        let first = inputs.message().await?.unwrap_or_default();
        let (framework, task) = parse_task_ids(first.framework_id(), first.task_id())?;
        let permit = auth
            .may(Right::Run, framework.as_str(), task.as_str())
            .await?;
        let port = u16::try_from(first.port()).ok().filter(|port| *port > 0);
        let port = port.ok_or_else(|| {
            Status::invalid_argument(format!("the port is {}; use 1 to 65535", first.port()))
        })?;
        self.check_may_enter(&auth, &framework, &task).await?;
        let init = self.init_of(framework, task.clone()).await;
        let init = init.ok_or_else(|| Status::not_found(format!("task {task} has exited")))?;
        let stream = connect(init, port).await.map_err(|error| {
            Status::aborted(format!(
                "cannot connect to port {port} in task {task}: {error}"
            ))
        })?;
        let (outputs, queued) = mpsc::channel(CHUNK_QUEUE_LEN);
        tokio::spawn(async move {
            let (reader, writer) = stream.into_split();
            let failed =
                |error| Status::aborted(format!("the connection to port {port} failed: {error}"));
            let result = tokio::select! {
                read = copy_output(reader, &outputs) => read.map_err(failed),
                () = copy_input(first, inputs, writer) => Ok(()),
                () = outputs.closed() => Ok(()),
                status = permit.is_over() => Err(status),
            };
            if let Err(status) = result {
                let _ = outputs.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(queued)))
    }

    async fn measure(
        &self,
        request: Request<MeasureRequest>,
    ) -> Result<Response<Measurement>, Status> {
        let request = request.into_inner();
        if request.task_ids.len() > MEASURED_TASKS_MAX {
            return Err(Status::invalid_argument(format!(
                "the request names {} tasks; the limit is {MEASURED_TASKS_MAX}",
                request.task_ids.len()
            )));
        }
        let mut inits = Vec::new();
        for id in &request.task_ids {
            let (framework, task) = parse_task_ids(request.framework_id(), id)?;
            inits.extend(
                self.init_of(framework, task)
                    .await
                    .map(|init| (id.clone(), init)),
            );
        }
        let measure = move || {
            let usage = |measured: allotment_containerizer::ProcessTreeUsage| {
                let mut usage = Usage::default();
                (usage.cpu_seconds, usage.memory_bytes) =
                    (measured.cpu_seconds, measured.memory_kib * 1024);
                usage
            };
            let mut measurement = Measurement::default();
            measurement.time = clock::now().as_secs_f64();
            measurement.host = usage(host_usage());
            measurement.tasks.extend(
                inits
                    .into_iter()
                    .map(|(id, init)| (id, usage(process_tree_usage(init)))),
            );
            measurement
        };
        let measured = tokio::task::spawn_blocking(measure).await;
        measured
            .map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

/// Tries both loopback addresses, because some servers listen only on `::1`.
async fn connect(init: i32, port: u16) -> io::Result<TcpStream> {
    let attempt = async |address: SocketAddr| {
        let socket = socket_in_namespace_of(init, address.ip()).await?;
        let stream = socket.connect(address).await?;
        stream.set_nodelay(true).map(|()| stream)
    };
    match attempt((Ipv4Addr::LOCALHOST, port).into()).await {
        Ok(stream) => Ok(stream),
        Err(error) => attempt((Ipv6Addr::LOCALHOST, port).into())
            .await
            .or(Err(error)),
    }
}

/// Returns only if the caller's stream fails. The task may still respond after the input's end.
async fn copy_input(
    first: TaskConnectInput,
    mut inputs: Streaming<TaskConnectInput>,
    mut writer: OwnedWriteHalf,
) {
    let mut next = Some(first);
    while let Some(input) = next {
        if writer.write_all(input.data()).await.is_err() {
            break;
        }
        match inputs.message().await {
            Ok(message) => next = message,
            Err(_) => return,
        }
    }
    drop(writer);
    std::future::pending().await
}

async fn copy_output(mut reader: OwnedReadHalf, outputs: &OutputSender) -> io::Result<()> {
    loop {
        let mut buffer = BytesMut::with_capacity(CHUNK_LEN);
        if reader.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
        let mut output = TaskConnectOutput::default();
        output.data = buffer.freeze();
        if outputs.send(Ok(output)).await.is_err() {
            return Ok(());
        }
    }
}
