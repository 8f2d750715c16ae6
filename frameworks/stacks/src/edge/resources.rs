//! Lists, writes and deletes each kind of resource through its own API.

use std::collections::{BTreeMap, BTreeSet};

use allotment_functions::s3::Bucket;
use allotment_operator::apps::{self, AppListField, AppsRequest};
use allotment_operator::http::{self, RestResponse};
use allotment_operator::rpc::PeerComponent;
use allotment_operator::{access, discover};
use allotment_pools::core::view::PoolView;
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{
    MakeToken, ScalarView, SetQuotaRequest, SetWeightRequest, TeamMembers,
};
use anyhow::anyhow;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use hyper::Method;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::session::StackSession;
use crate::engine::{Observed, ResourceWriteMode, StackRecord, StackResourceHealth};
use crate::{StackQuota, StackResourceKind, StackTeam, placeholder};

/// Not every S3 server allows listing buckets, so they are probed individually, this many at a
/// time.
const BUCKETS_AT_ONCE: usize = 16;

pub(super) type RecordsByName<'a> = BTreeMap<&'a str, &'a StackRecord>;
pub(super) type ObservedResources = Vec<(String, Observed)>;

fn body(value: &Value) -> Option<Bytes> {
    Some(value.to_string().into())
}

impl StackSession<'_> {
    async fn url(&mut self, kind: StackResourceKind) -> anyhow::Result<String> {
        let url = match (self.urls.get(&kind), kind) {
            (Some(url), _) => return Ok(url.clone()),
            (None, StackResourceKind::App) => self.ctx.services_url().await?,
            (None, StackResourceKind::Schedule) => self.ctx.batch_url().await?,
            (None, StackResourceKind::Function) => {
                discover::framework(
                    self.ctx,
                    PeerComponent::Functions,
                    "functions",
                    allotment_functions::PORT,
                )
                .await?
            }
            (None, _) => {
                discover::framework(
                    self.ctx,
                    PeerComponent::Pools,
                    "pools",
                    allotment_pools::PORT,
                )
                .await?
            }
        };
        self.urls.insert(kind, url.clone());
        Ok(url)
    }

    /// Sends a request to the framework that has resources of this kind.
    pub(super) async fn request(
        &mut self,
        kind: StackResourceKind,
        method: Method,
        target: &str,
        body: Option<Bytes>,
    ) -> anyhow::Result<RestResponse> {
        let peer = match kind {
            StackResourceKind::App => PeerComponent::Services,
            StackResourceKind::Function => PeerComponent::Functions,
            StackResourceKind::Schedule => PeerComponent::Batch,
            _ => PeerComponent::Pools,
        };
        http::request(peer, method, &(self.url(kind).await? + target), body)
            .await?
            .ok()
    }
    async fn send_apps_request(
        &mut self,
        request: &AppsRequest,
        body: Option<&Value>,
    ) -> anyhow::Result<RestResponse> {
        apps::send(&self.url(StackResourceKind::App).await?, request, body).await
    }

    pub(super) async fn get<T: serde::de::DeserializeOwned>(
        &mut self,
        kind: StackResourceKind,
        target: &str,
    ) -> anyhow::Result<T> {
        self.request(kind, Method::GET, target, None).await?.json()
    }

    /// Returns the resources in `wanted` that exist.
    pub(super) async fn find(
        &mut self,
        kind: StackResourceKind,
        wanted: &RecordsByName<'_>,
        runtimes: &mut BTreeSet<String>,
    ) -> anyhow::Result<ObservedResources> {
        let mut found: ObservedResources = match kind {
            StackResourceKind::App => self.apps(wanted).await?,
            StackResourceKind::Job => self.jobs(wanted).await?,
            StackResourceKind::Schedule => self.schedules(wanted).await?,
            StackResourceKind::Function => {
                *runtimes = self.get(kind, "/v1/function-runtimes").await?;
                self.functions(wanted).await?
            }
            StackResourceKind::Pool => {
                let all: Vec<PoolView> = self.get(kind, "/v1/pools").await?;
                all.iter()
                    .map(|it| (it.name.clone(), Observed::pool(it)))
                    .collect()
            }
            StackResourceKind::Team => {
                let teams = access::teams_of(&access::list(self.ctx).await?).into_iter();
                teams
                    .map(|it| {
                        (
                            it.name,
                            Observed::ready(json!(StackTeam {
                                members: Some(it.members.into_iter().collect())
                            })),
                        )
                    })
                    .collect()
            }
            StackResourceKind::Quota => {
                let amounts =
                    |all: Vec<ScalarView>| all.into_iter().map(|it| (it.name, it.value)).collect();
                let roles = allotment_operator::role::roles(self.ctx).await?.into_iter();
                let quotas = roles.map(|it| {
                    (
                        it.name,
                        StackQuota {
                            limit: amounts(it.limits),
                            guarantee: amounts(it.guarantees),
                            weight: it.weight,
                        },
                    )
                });
                quotas
                    .filter(|(_, quota)| *quota != StackQuota::default())
                    .map(|(name, quota)| (name, Observed::ready(json!(quota))))
                    .collect()
            }
            StackResourceKind::Bucket if self.files.s3.is_none() => Vec::new(),
            StackResourceKind::Bucket => {
                let exists = async |(name, record): (&&str, &&StackRecord)| {
                    let exists = self
                        .bucket(name)?
                        .exists()
                        .await
                        .map_err(|error| anyhow!(error))?;
                    anyhow::Ok(exists.then(|| {
                        (
                            (*name).to_owned(),
                            Observed::ready(record.resource.spec.clone()),
                        )
                    }))
                };
                let all = futures_util::stream::iter(wanted)
                    .map(exists)
                    .buffered(BUCKETS_AT_ONCE);
                all.try_collect::<Vec<_>>()
                    .await?
                    .into_iter()
                    .flatten()
                    .collect()
            }
        };
        found.retain(|(name, _)| wanted.contains_key(name.as_str()));
        Ok(found)
    }

    async fn apps(&mut self, wanted: &RecordsByName<'_>) -> anyhow::Result<ObservedResources> {
        let group = format!("/{}/", self.name);
        let filter = if wanted.keys().all(|id| id.starts_with(&group)) {
            &group
        } else {
            "/"
        };
        let request = AppsRequest::list()
            .id_contains(filter)
            .embed(AppListField::Counts)
            .embed(AppListField::Deployments)
            .embed(AppListField::LastTaskFailure);
        let all: Value = self.send_apps_request(&request, None).await?.json()?;
        let is_wanted = |id: &&str| wanted.contains_key(id);
        let apps = all["apps"].as_array().into_iter().flatten();
        let mut found: BTreeMap<_, _> = apps
            .filter_map(|app| {
                Some((
                    app["id"].as_str().filter(is_wanted)?.to_owned(),
                    Observed::app(app),
                ))
            })
            .collect();
        // A deleted app is unlisted at once, while a deployment still stops its tasks.
        if found.len() < wanted.len() {
            let deployments: Vec<Value> =
                self.get(StackResourceKind::App, "/v2/deployments").await?;
            let affected = deployments
                .iter()
                .filter_map(|it| it["affectedApps"].as_array())
                .flatten();
            for id in affected.filter_map(Value::as_str).filter(is_wanted) {
                let health = StackResourceHealth::Waiting("its tasks are stopping".to_owned());
                found.entry(id.to_owned()).or_insert_with(|| Observed {
                    health,
                    is_leaving: true,
                    ..Observed::default()
                });
            }
        }
        Ok(found.into_iter().collect())
    }

    fn bucket(&self, name: &str) -> anyhow::Result<Bucket> {
        let s3 = self
            .files
            .s3
            .as_ref()
            .ok_or_else(|| anyhow!("a bucket needs an S3 server; pass --s3 URL"))?;
        let environment = [
            ("AWS_ENDPOINT_URL_S3", &s3.url),
            ("AWS_ACCESS_KEY_ID", &s3.key_id),
            ("AWS_SECRET_ACCESS_KEY", &s3.secret),
        ];
        Bucket::new(
            name,
            &environment
                .map(|(name, value)| (name.to_owned(), value.clone()))
                .into(),
        )
        .map_err(|error| anyhow!(error))
    }

    pub(super) async fn put(
        &mut self,
        mode: ResourceWriteMode,
        record: &StackRecord,
        spec: &Value,
    ) -> anyhow::Result<()> {
        let (kind, name, is_new) = (
            record.resource.kind,
            &record.resource.name,
            mode == ResourceWriteMode::Create,
        );
        let (method, target, spec) = match kind {
            StackResourceKind::Team => {
                return self.put_team(name, StackTeam::deserialize(spec)?).await;
            }
            StackResourceKind::Quota => {
                return self.put_quota(name, StackQuota::deserialize(spec)?).await;
            }
            StackResourceKind::Job => return self.submit(record, spec).await,
            StackResourceKind::Schedule => return self.put_schedule(name, spec).await,
            StackResourceKind::Bucket => {
                return self
                    .bucket(name)?
                    .create()
                    .await
                    .map_err(|error| anyhow!(error));
            }
            StackResourceKind::Pool => (
                Method::PUT,
                format!("/v1/pools/{name}?replace={}", !is_new),
                spec,
            ),
            StackResourceKind::Function => {
                self.upload(spec).await?;
                (
                    Method::PUT,
                    match is_new {
                        true => format!("/v1/functions/{name}?create=true"),
                        false => self.function_path(name),
                    },
                    spec,
                )
            }
            // Forced, because the deployment being replaced is often stuck.
            StackResourceKind::App => {
                let (request, spec) = match mode {
                    ResourceWriteMode::Create => (AppsRequest::create().force(true), spec),
                    ResourceWriteMode::Update => {
                        (AppsRequest::put(name).force(true).replace(), spec)
                    }
                    ResourceWriteMode::Suspend => (
                        AppsRequest::patch(name).force(true),
                        &json!({"instances": 0}),
                    ),
                };
                return self.send_apps_request(&request, Some(spec)).await.map(drop);
            }
        };
        self.request(kind, method, &target, body(spec))
            .await
            .map(drop)
    }

    async fn put_team(&self, name: &str, wanted: StackTeam) -> anyhow::Result<()> {
        let (ctx, access) = (self.ctx, access::list(self.ctx).await?);
        let of_team = |members: Vec<String>| TeamMembers {
            team: name.to_owned(),
            members,
        };
        access::change(ctx, Change::AddTeam(of_team(Vec::new()))).await?;
        if let Some(members) = wanted.members {
            let known: BTreeSet<&String> = access.principals.iter().map(|it| &it.name).collect();
            for user in members
                .iter()
                .filter(|it| !it.starts_with("group:") && !known.contains(it))
            {
                // The token is not printed, because the output of an apply ends up in logs.
                let make = MakeToken {
                    kind: "user".to_owned(),
                    name: Some(user.clone()),
                    seconds: Some(1),
                    ..MakeToken::default()
                };
                access::change(ctx, Change::MakeToken(make)).await?;
                self.ctx.note(&format!(
                    "user {user} is new; `allot token add user {user}` prints a login token"
                ));
            }
            let present = access::teams_of(&access)
                .into_iter()
                .filter(|it| it.name == name)
                .flat_map(|it| it.members);
            let surplus: Vec<String> = present.filter(|it| !members.contains(it)).collect();
            access::change(ctx, Change::AddTeam(of_team(members.into_iter().collect()))).await?;
            if !surplus.is_empty() {
                access::change(ctx, Change::RemoveTeam(of_team(surplus))).await?;
            }
        }
        if let Err(error) = access::create_group(ctx, name).await {
            self.ctx.note(&format!(
                "the app group /{name} was not created: {error:#}. Members' apps there still run in the team's role"
            ));
        }
        Ok(())
    }

    async fn put_quota(&self, role: &str, quota: StackQuota) -> anyhow::Result<()> {
        let (mut operator, refused) = (self.ctx.operator().await?, |status| {
            self.ctx.refused(&status)
        });
        let amounts = |all: BTreeMap<String, f64>| {
            all.into_iter()
                .map(|(name, value)| ScalarView {
                    name,
                    value,
                    lot: None,
                })
                .collect()
        };
        // Forced, because a rollback must be able to return to a lower limit.
        let request = SetQuotaRequest {
            role: role.to_owned(),
            limits: amounts(quota.limit),
            guarantees: amounts(quota.guarantee),
            force: Some(true),
        };
        let set = operator
            .set_quota(request)
            .await
            .map_err(refused)?
            .into_inner();
        set.warnings
            .iter()
            .for_each(|warning| self.ctx.note(warning));
        if set.role.weight != quota.weight {
            operator
                .set_weight(SetWeightRequest {
                    role: role.to_owned(),
                    weight: quota.weight,
                })
                .await
                .map_err(refused)?;
        }
        Ok(())
    }

    pub(super) async fn delete(&mut self, record: &StackRecord) -> anyhow::Result<()> {
        let (kind, name) = (record.resource.kind, &record.resource.name);
        let target = match kind {
            StackResourceKind::Team => {
                let team = TeamMembers {
                    team: name.clone(),
                    members: Vec::new(),
                };
                return access::change(self.ctx, Change::RemoveTeam(team))
                    .await
                    .map(drop);
            }
            StackResourceKind::Quota => return self.put_quota(name, StackQuota::default()).await,
            StackResourceKind::Job => return self.remove_jobs(record).await,
            StackResourceKind::Schedule => allotment_batch::schedule_api::target(name)?,
            StackResourceKind::Bucket => return Ok(()),
            StackResourceKind::Pool => format!("/v1/pools/{name}?mode=graceful"),
            StackResourceKind::App => {
                let request = AppsRequest::delete(name).force(true);
                return self.send_apps_request(&request, None).await.map(drop);
            }
            StackResourceKind::Function => self.function_path(name),
        };
        self.request(kind, Method::DELETE, &target, None)
            .await
            .map(drop)
    }

    /// Resolves a cluster fact, such as an address that a placeholder refers to.
    pub(super) async fn look_up(&mut self, key: &str) -> anyhow::Result<Option<String>> {
        Ok(match key {
            placeholder::FUNCTIONS => {
                let is_secured = super::identity::StackCallerIdentity::find(self.ctx)
                    .await?
                    .is_secured;
                let url = self.url(StackResourceKind::Function).await?;
                Some(if is_secured {
                    url.replacen("http:", "https:", 1)
                } else {
                    url
                })
            }
            _ if key.starts_with(placeholder::API) => {
                self.api_url(&key[placeholder::API.len()..]).await?
            }
            placeholder::MASTER => {
                let url = self
                    .ctx
                    .masters
                    .iter()
                    .min()
                    .and_then(|url| url.parse::<hyper::Uri>().ok());
                url.and_then(|url| url.host().map(str::to_owned))
            }
            _ => {
                let pool = key
                    .strip_prefix(placeholder::POOL)
                    .map(|name| format!("allot.pool:{name}"));
                let agents = allotment_operator::node::agents(self.ctx)
                    .await?
                    .into_iter()
                    .filter(|it| it.state == "registered");
                let agents = agents.filter(|it| {
                    pool.as_ref()
                        .is_none_or(|pool| it.attributes.contains(pool))
                });
                // Prefer the address of an agent that no pool will stop.
                let order = |it: allotment_proto::allot::AgentView| {
                    (
                        it.attributes.iter().any(|it| it.starts_with("allot.pool:")),
                        it.hostname,
                    )
                };
                agents.map(order).min().map(|(_, host)| host)
            }
        })
    }
}
