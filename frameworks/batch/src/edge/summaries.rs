//! Serves [summaries](crate::summary) of the queue, the history and the agents.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_framework_sdk::Offer;
use allotment_framework_sdk::runtime::Leader;
use allotment_framework_sdk::security::Right;
use allotment_proto::{convert, pools};
use allotment_types::{AgentId, AttributeValue, ResourceName};
use axum::response::IntoResponse as _;
use futures_util::future::BoxFuture;
use tonic::server::{Grpc, ServerStreamingService};
use tonic::{Request, Response, Status};

use super::http::{Streamed, async_stream};
use super::permissions::{self, QueueCaller};
use super::serve::QueueServer;
use super::service::BatchQueueService;
use crate::internal::core::summary::SummaryFilter;
use crate::internal::protocol::COMPLETING_HEADER;
use crate::summary::{ClusterSummary, NodeClass, SiteSummary, SummaryPage, SummaryRequest};

/// The most rows in one message.
const PAGE_ROWS_MAX: usize = 10_000;

struct SummaryService(Arc<QueueServer>);

impl ServerStreamingService<SummaryRequest> for SummaryService {
    type Response = SummaryPage;
    type ResponseStream = Streamed<SummaryPage>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<SummaryRequest>) -> Self::Future {
        let server = Arc::clone(&self.0);
        Box::pin(async move {
            let caller = permissions::authenticate(&request, &server.rules).await?;
            caller.check_permission(Right::View)?;
            let mut response = Response::new(async_stream(move |out| async move {
                if let Err(status) = server.send_summaries(&caller, request, &out).await {
                    let _gone = out.send(Err(status)).await;
                }
            }));
            let supported = tonic::metadata::MetadataValue::from_static("1");
            (response.metadata_mut()).insert(crate::summary::USER_LIMITS_HEADER, supported);
            Ok(response)
        })
    }
}

pub(super) async fn grpc(
    leader: Leader<BatchQueueService>,
    request: axum::extract::Request,
) -> axum::response::Response {
    let service = SummaryService(Arc::clone(&leader.state));
    let mut grpc = Grpc::new(tonic_prost::ProstCodec::default());
    grpc.server_streaming(service, request)
        .await
        .into_response()
}

type PageSender = tokio::sync::mpsc::Sender<Result<SummaryPage, Status>>;

async fn send(out: &PageSender, page: SummaryPage) -> Result<(), Status> {
    let sent = out.send(Ok(page)).await;
    sent.map_err(|_| Status::cancelled("the caller has disconnected"))
}

async fn send_clusters(out: &PageSender, clusters: Vec<ClusterSummary>) -> Result<(), Status> {
    let (mut page, mut n_rows) = (SummaryPage::default(), 0);
    for mut cluster in clusters {
        while cluster.rows.len() > PAGE_ROWS_MAX {
            let rows = cluster.rows.split_off(cluster.rows.len() - PAGE_ROWS_MAX);
            let others = std::mem::replace(&mut cluster.rows, rows);
            page.clusters.push(cluster.clone());
            send(out, std::mem::take(&mut page)).await?;
            cluster.rows = others;
        }
        n_rows += cluster.rows.len() + 1;
        page.clusters.push(cluster);
        if n_rows >= PAGE_ROWS_MAX {
            n_rows = 0;
            send(out, std::mem::take(&mut page)).await?;
        }
    }
    send(out, page).await
}

impl QueueServer {
    async fn send_summaries(
        &self,
        caller: &QueueCaller,
        request: Request<SummaryRequest>,
        out: &PageSender,
    ) -> Result<(), Status> {
        let lists_completing = request.metadata().contains_key(COMPLETING_HEADER);
        let request = request.into_inner();
        if request.site {
            let (site, clusters) = (Some(self.site(caller).await?), Vec::new());
            send(out, SummaryPage { clusters, site }).await?;
        }
        let mut filter = SummaryFilter {
            jobs: None,
            owners: request.owners.into_iter().collect(),
            names: request.names.into_iter().collect(),
            details: request.details,
        };
        if !request.jobs.is_empty() {
            let jobs = self.read_history(move |reader| reader.resolve_all(&request.jobs));
            filter.jobs = Some(jobs.await?);
        }
        let filter = Arc::new(filter);
        let mut next = request.unfinished.then_some(0);
        while let Some(first) = next {
            let filter = Arc::clone(&filter);
            let page = self.inspect(move |core| core.summarize(&filter, first));
            let clusters;
            (clusters, next) = page.await?;
            send_clusters(out, clusters).await?;
        }
        if lists_completing {
            let filter = Arc::clone(&filter);
            let completing = self.inspect(move |core| core.summarize_completing(&filter));
            send_clusters(out, completing.await?).await?;
        }
        if let Some(since) = request.ended_since {
            let default_mib = self.default_memory_mib;
            let ended = self.read_history(move |it| it.summarize(&filter, since, default_mib));
            send_clusters(out, ended.await?).await?;
        }
        Ok(())
    }

    async fn site(&self, caller: &QueueCaller) -> Result<SiteSummary, Status> {
        let known = self.inspect(|core| (core.known_agents(), core.roles_and_limits()));
        let (agents, (roles, limits)) = known.await?;
        let mut own_roles = caller.confined_to();
        own_roles.retain(|role| roles.contains(role));
        Ok(SiteSummary {
            node_classes: node_classes(&agents),
            roles,
            own_roles,
            limits,
        })
    }
}

fn node_classes(agents: &BTreeMap<AgentId, Arc<Offer>>) -> Vec<NodeClass> {
    let mut classes: BTreeMap<(String, Vec<String>, bool), NodeClass> = BTreeMap::new();
    for (id, agent) in agents {
        let resources = agent.resources.flattened();
        let resources = resources.filter(|name, _| *name != ResourceName::PORTS);
        let attributes = agent.attributes.iter().filter_map(|attribute| {
            let value = match &attribute.value {
                AttributeValue::Text(text) => text.clone(),
                AttributeValue::Scalar(number) => number.to_string(),
                AttributeValue::Ranges(_) | AttributeValue::Set(_) => return None,
            };
            Some(format!("{}:{value}", attribute.name))
        });
        let is_pool = pools::is_model(id.as_str());
        let key = (resources.to_string(), attributes.collect(), is_pool);
        let class = classes.entry(key).or_insert_with_key(|key| NodeClass {
            hosts: Vec::new(),
            resources: convert::resources_to_wire(&resources, None),
            attributes: key.1.clone(),
        });
        class
            .hosts
            .extend((!is_pool).then(|| agent.hostname.clone()));
    }
    classes.into_values().collect()
}
