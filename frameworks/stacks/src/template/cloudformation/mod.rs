//! CloudFormation and SAM: the sections of a template, and what each resource type becomes.
//!
//! - `intrinsics`: `Fn::Sub` and the other functions. `references`: `Ref` and `Fn::GetAtt`.
//! - `function`: both function types, and layers. `events`: schedules and buckets. `api`: routes.
//! - `api_settings`: their stages and CORS.

mod api;
mod api_settings;
mod events;
mod function;
mod intrinsics;
mod references;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use self::api_settings::ApiSettings;
use self::function::Draft;
use super::context::TemplateContext;
use super::fields::TemplateFields;
use super::inputs::{TemplateInput, TemplateInputType};
use super::tree::{Content, TemplateNode};
use super::{Front, native, yaml_1_1};
use crate::StackResourceKind;

const TRANSFORMS: [&str; 2] = ["AWS::Serverless-2016-10-31", "AWS::LanguageExtensions"];

/// The resource types that are treated alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CloudFormationClass {
    Native(StackResourceKind),
    SamFunction,
    Function,
    /// A version or an alias.
    Alias,
    Layer,
    Url,
    InvokeConfig,
    Bucket,
    Rule,
    Schedule,
    Api,
    ApiPath,
    ApiMethod,
    ApiIntegration,
    ApiRoute,
    ApiStage,
    /// Without effect, and why.
    Inert(&'static str),
    /// Refused, and why.
    Unsupported(&'static str),
}

const NO_IAM: &str = "there is no IAM; the cluster's own permissions apply";
const NO_AUTHORIZERS: &str = "without its authorization the API would be public; remove it, or use AuthorizationType AWS_IAM for the cluster's own authentication";

fn class(name: &str) -> CloudFormationClass {
    if let Some(kind) = name.strip_prefix("Allot::") {
        let known = "Allotment's types are App, Job, Function, Pool, Team, Quota and Bucket";
        return native::kind(kind).map_or(
            CloudFormationClass::Unsupported(known),
            CloudFormationClass::Native,
        );
    }
    let (service, kind) = name
        .strip_prefix("AWS::")
        .and_then(|rest| rest.split_once("::"))
        .unwrap_or_default();
    match (service, kind) {
        ("Serverless", "Function") => CloudFormationClass::SamFunction,
        ("Lambda", "Function") => CloudFormationClass::Function,
        ("Lambda", "Version" | "Alias") => CloudFormationClass::Alias,
        ("Serverless" | "Lambda", "LayerVersion") => CloudFormationClass::Layer,
        ("Lambda", "Url") => CloudFormationClass::Url,
        ("Lambda", "EventInvokeConfig") => CloudFormationClass::InvokeConfig,
        ("S3", "Bucket") => CloudFormationClass::Bucket,
        ("Events", "Rule") => CloudFormationClass::Rule,
        ("Scheduler", "Schedule") => CloudFormationClass::Schedule,
        ("Serverless", "Api" | "HttpApi") | ("ApiGateway", "RestApi") | ("ApiGatewayV2", "Api") => {
            CloudFormationClass::Api
        }
        ("ApiGateway", "Resource") => CloudFormationClass::ApiPath,
        ("ApiGateway", "Method") => CloudFormationClass::ApiMethod,
        ("ApiGatewayV2", "Integration") => CloudFormationClass::ApiIntegration,
        ("ApiGatewayV2", "Route") => CloudFormationClass::ApiRoute,
        ("ApiGateway" | "ApiGatewayV2", "Stage" | "Deployment") => CloudFormationClass::ApiStage,
        ("ApiGateway", "Model" | "RequestValidator") => {
            CloudFormationClass::Inert("requests are not validated")
        }
        ("IAM", _)
        | ("Lambda", "Permission" | "LayerVersionPermission")
        | ("S3", "BucketPolicy")
        | ("Serverless", "Connector") => CloudFormationClass::Inert(NO_IAM),
        ("Logs", "LogGroup" | "LogStream" | "MetricFilter" | "ResourcePolicy")
        | ("ApiGateway", "Account")
        | ("CloudWatch", "Alarm" | "Dashboard")
        | ("ApplicationInsights", "Application") => {
            CloudFormationClass::Inert("there is no CloudWatch; logs and metrics are the cluster's")
        }
        ("ResourceGroups", "Group") | ("CDK", "Metadata") | ("Scheduler", "ScheduleGroup") => {
            CloudFormationClass::Inert("it only groups or describes resources")
        }
        ("ApiGateway" | "ApiGatewayV2", "Authorizer" | "ApiKey" | "UsagePlan" | "UsagePlanKey") => {
            CloudFormationClass::Unsupported(NO_AUTHORIZERS)
        }
        ("EC2" | "AutoScaling", _) => CloudFormationClass::Unsupported(
            "Allotment provisions no virtual machines or networks; get machines from an Allot::Pool",
        ),
        ("ECS" | "Batch", _) => {
            CloudFormationClass::Unsupported("run containers as Allot::App or Allot::Job")
        }
        ("CloudFormation", _) | ("Serverless", "Application") | ("", _) => {
            CloudFormationClass::Unsupported(
                "there are no nested stacks, macros or custom resources",
            )
        }
        _ => CloudFormationClass::Unsupported(
            "Allotment does not have this AWS service; run an equivalent as an Allot::App",
        ),
    }
}

/// Whether an API's type is that of a REST API.
fn is_rest(name: &str) -> bool {
    matches!(name, "AWS::Serverless::Api" | "AWS::ApiGateway::RestApi")
}

struct CloudFormationReader<'a> {
    cx: &'a TemplateContext,
    parameters: BTreeMap<String, TemplateNode>,
    mappings: TemplateNode,
    conditions: TemplateNode,
    decided: RefCell<BTreeMap<String, bool>>,
    resources: TemplateNode,
    globals: TemplateNode,
    /// The resources that SAM implies, each with its class and the resource that implies it.
    implied: BTreeMap<String, (CloudFormationClass, String)>,
    /// Whether a reference makes the current resource wait for its target.
    references_order: Cell<bool>,
    /// The class and the evaluated properties of each resource whose condition holds.
    evaluated: BTreeMap<String, (CloudFormationClass, TemplateNode)>,
    /// By name in the cluster. Other resources add their triggers.
    functions: RefCell<BTreeMap<String, Draft>>,
    /// The names of the APIs, and of their stages.
    apis: BTreeSet<String>,
    stages: BTreeSet<String>,
    /// By API. They are added to its routes at the end.
    api_settings: RefCell<BTreeMap<String, ApiSettings>>,
}

pub(super) fn read(cx: &TemplateContext, root: &TemplateNode) -> Front {
    // AWS never reads Allotment's own types.
    let is_own = |node: &TemplateNode| {
        node.get_str("Type")
            .is_some_and(|it| it.starts_with("Allot::"))
    };
    let mut f = TemplateFields::of(cx, "", &yaml_1_1::resolved(cx, root, &is_own));
    f.one_of("AWSTemplateFormatVersion", &["2010-09-09"]);
    let description = f.text("Description");
    for transform in f.node("Transform").items() {
        if !transform
            .as_str()
            .is_some_and(|name| TRANSFORMS.contains(&name))
        {
            cx.refuse(
                transform.line,
                format!(
                    "the macro {} is not supported; only {} are",
                    transform.json(),
                    TRANSFORMS.join(" and ")
                ),
            );
        }
    }
    f.ignore(&["Metadata"], "it is for other tools");
    f.ignore(&["Rules"], "they are not checked");
    f.require("Resources");
    let mut section = |name: &str| TemplateNode::map(f.line_of(name), f.nested(name).rest());
    let (parameters, outputs) = (section("Parameters"), section("Outputs"));
    let mut reader = CloudFormationReader {
        cx,
        mappings: section("Mappings"),
        conditions: section("Conditions"),
        resources: section("Resources"),
        globals: section("Globals"),
        parameters: parameters
            .entries()
            .map(|(name, node)| (name.to_owned(), parameter(cx, name, node)))
            .collect(),
        decided: RefCell::default(),
        implied: BTreeMap::new(),
        references_order: false.into(),
        api_settings: RefCell::default(),
        evaluated: BTreeMap::new(),
        functions: RefCell::default(),
        apis: BTreeSet::new(),
        stages: BTreeSet::new(),
    };
    reader.imply();
    for (name, node) in reader.conditions.entries() {
        cx.enter(name);
        reader.condition(name, node.line);
    }
    let declared = reader
        .resources
        .entries()
        .filter_map(|(id, node)| Some((id.to_owned(), reader.declare(id, node)?)));
    reader.evaluated = declared.collect();
    reader.find_apis();
    reader.create();
    (
        description,
        outputs
            .entries()
            .filter_map(|(name, node)| reader.output(name, node))
            .collect(),
    )
}

fn parameter(cx: &TemplateContext, name: &str, node: &TemplateNode) -> TemplateNode {
    cx.enter(name);
    let mut f = TemplateFields::of(cx, "", node);
    let declared = f.required("Type").unwrap_or_default();
    let kind = match declared.as_str() {
        "Number" => TemplateInputType::Number,
        list if list.contains("List") => TemplateInputType::Commas,
        _ => TemplateInputType::Text,
    };
    let names = [
        ("AllowedValues", "valid_values"),
        ("AllowedPattern", "pattern"),
        ("MinLength", "min_length"),
        ("MaxLength", "max_length"),
        ("MinValue", "greater_or_equal"),
        ("MaxValue", "less_or_equal"),
    ];
    let rules = names
        .iter()
        .filter_map(|(key, rule)| Some(((*rule).to_owned(), f.take(key)?)))
        .collect();
    // These document the template.
    let _ = (f.node("Description"), f.node("ConstraintDescription"));
    if declared.starts_with("AWS::SSM::Parameter::Value") {
        f.ignore(&["Default"], "it names an entry of AWS's parameter store");
    }
    let (default, is_secret) = (f.take("Default"), f.flag("NoEcho").unwrap_or(false));
    TemplateInput {
        name,
        line: node.line,
        kind,
        default,
        is_required: true,
        is_secret,
        rules,
    }
    .value(cx)
}

/// SAM's rule for `Globals`: maps are merged, lists are joined, and other values are replaced.
fn merged(global: &TemplateNode, local: &TemplateNode) -> TemplateNode {
    match (&global.content, &local.content) {
        (Content::Map(a), Content::Map(b)) => {
            let mut map = (**a).clone();
            map.extend(b.iter().map(|(key, value)| {
                (
                    key.clone(),
                    a.get(key)
                        .map_or_else(|| value.clone(), |it| merged(it, value)),
                )
            }));
            TemplateNode::map(local.line, map)
        }
        (Content::List(a), Content::List(b)) => {
            TemplateNode::list(local.line, a.iter().chain(b.iter()).cloned())
        }
        _ => local.clone(),
    }
}

impl CloudFormationReader<'_> {
    /// Whether a resource or an output exists.
    fn is_enabled(&self, node: &TemplateNode) -> bool {
        let condition = node.get("Condition");
        condition.is_none_or(|name| self.condition(name.as_str().unwrap_or_default(), name.line))
    }

    /// The evaluated `Globals` for a SAM type, with a resource's own properties over them.
    fn with_globals(
        &self,
        section: &str,
        local: &TemplateNode,
        ignored: &[String],
    ) -> TemplateNode {
        match self.globals.get(section) {
            Some(global) => {
                let mut global = TemplateFields::of(self.cx, "Globals", global).rest();
                global.retain(|key, _| !ignored.iter().any(|it| it == "*" || **it == **key));
                merged(
                    &self.evaluate(&TemplateNode::map(local.line, global)),
                    local,
                )
            }
            None => local.clone(),
        }
    }

    /// Reads what all resources have, and evaluates the properties.
    fn declare(
        &self,
        id: &str,
        node: &TemplateNode,
    ) -> Option<(CloudFormationClass, TemplateNode)> {
        let (cx, line) = (self.cx, node.line);
        cx.declare(id, line);
        if id.starts_with("Fn::") {
            cx.refuse(
                line,
                "loops and macros are not supported; write the resources out",
            );
            return None;
        }
        let mut f = TemplateFields::of(cx, "", node);
        let name = f.required("Type");
        let class = class(name.as_deref().unwrap_or_default());
        let is_enabled = self.is_enabled(node);
        match (name.as_deref(), class) {
            (None, _) => {}
            _ if !is_enabled => cx.no_effect(line, "its condition is false"),
            (Some(name), CloudFormationClass::Unsupported(reason)) => {
                cx.refuse(line, format!("{name:.100} is not supported: {reason}"))
            }
            (Some(name), _) => return Some((class, self.properties(name, class, f))),
        }
        f.rest();
        None
    }

    fn properties(
        &self,
        name: &str,
        class: CloudFormationClass,
        mut f: TemplateFields<'_>,
    ) -> TemplateNode {
        let (cx, line) = (self.cx, f.line);
        // A function waits for its bucket, although the bucket's notification refers to it.
        // SAM moves an API's references into its stage, so the API may refer to itself.
        let is_sam_api = class == CloudFormationClass::Api && name.starts_with("AWS::Serverless::");
        self.references_order
            .set(class != CloudFormationClass::Bucket && !is_sam_api);
        for other in f.node("DependsOn").items() {
            self.depend_on(other.as_str().unwrap_or_default(), other.line);
        }
        // These are read where they matter.
        let _ = (f.node("Condition"), f.node("DeletionPolicy"));
        if let Some(method) = f.node("Metadata").get("BuildMethod") {
            cx.note(
                method.line,
                "the code is packed as it is; build it first, as `sam build` does",
            );
        }
        f.ignore(
            &["UpdateReplacePolicy", "UpdatePolicy", "CreationPolicy"],
            "only DeletionPolicy and the health checks decide",
        );
        f.ignore(&["Connectors"], NO_IAM);
        let mut declared = f.nested("Properties");
        // SAM moves these into other resources, so their references cannot form a cycle.
        let orders = self.references_order.replace(false);
        let moved = ["Events", "DeploymentPreference"]
            .map(|key| Some((key.into(), self.evaluate(&declared.take(key)?))));
        self.references_order.set(orders);
        let mut properties = self
            .evaluate(&TemplateNode::map(line, declared.rest()))
            .as_map()
            .cloned()
            .unwrap_or_default();
        properties.extend(moved.into_iter().flatten());
        let section = name.strip_prefix("AWS::Serverless::").unwrap_or_default();
        let properties = self.with_globals(
            section,
            &TemplateNode::map(line, properties),
            &f.texts("IgnoreGlobals"),
        );
        self.references_order.set(false);
        properties
    }

    fn create(&self) {
        let cx = self.cx;
        let is_function = |class: CloudFormationClass| {
            matches!(
                class,
                CloudFormationClass::SamFunction | CloudFormationClass::Function
            )
        };
        let (functions, others): (Vec<_>, Vec<_>) = self
            .evaluated
            .iter()
            .partition(|(_, (class, _))| is_function(*class));
        for (id, (class, properties)) in functions.into_iter().chain(others) {
            cx.enter(id);
            let line = properties.line;
            let name = self
                .resources
                .get(id)
                .and_then(|node| node.get_str("Type"))
                .unwrap_or_default();
            let f = || TemplateFields::of(cx, "", properties);
            match class {
                CloudFormationClass::Native(kind) => native::read(cx, *kind, properties),
                CloudFormationClass::SamFunction | CloudFormationClass::Function => {
                    self.function(*class, f())
                }
                CloudFormationClass::Alias => self.alias(f()),
                CloudFormationClass::Layer => self.layer(f()),
                CloudFormationClass::Url => self.url(f()),
                CloudFormationClass::InvokeConfig => self.invoke_config(f()),
                CloudFormationClass::Bucket => self.bucket(f()),
                CloudFormationClass::Rule => self.rule(f()),
                CloudFormationClass::Schedule => self.schedule(f()),
                CloudFormationClass::Api => self.api(id, is_rest(name), f()),
                CloudFormationClass::ApiPath => self.api_path(f()),
                CloudFormationClass::ApiMethod => self.method(f()),
                CloudFormationClass::ApiIntegration => self.integration(f()),
                CloudFormationClass::ApiRoute => self.route(f()),
                CloudFormationClass::ApiStage => self.stage(name, f()),
                CloudFormationClass::Inert(reason) | CloudFormationClass::Unsupported(reason) => {
                    cx.no_effect(line, format!("{name}: {reason}"))
                }
            }
        }
        self.implied_apis();
        self.finish_functions();
        for resource in cx.resources.borrow_mut().iter_mut() {
            cx.enter(&resource.id);
            let policy = self
                .resources
                .get(&resource.id)
                .and_then(|node| node.get("DeletionPolicy"));
            let Some(policy) = policy.map(|policy| self.evaluate(policy)) else {
                continue;
            };
            match policy.as_str() {
                Some("Retain" | "RetainExceptOnCreate") => resource.retain = true,
                Some("Delete") if resource.kind == StackResourceKind::Bucket => {
                    cx.no_effect(policy.line, "DeletionPolicy: buckets are never deleted")
                }
                Some("Delete") => {}
                _ => cx.refuse(policy.line, "DeletionPolicy must be Delete or Retain"),
            }
        }
        cx.enter("Globals");
        let types: BTreeSet<_> = self
            .resources
            .entries()
            .filter_map(|(_, node)| node.get_str("Type"))
            .collect();
        for (section, node) in self.globals.entries() {
            let is_implied = api::IMPLIED
                .iter()
                .any(|(id, kind)| *kind == section && self.implied.contains_key(*id));
            if !is_implied && !types.contains(&*format!("AWS::Serverless::{section}")) {
                cx.no_effect(
                    node.line,
                    format!("{section:.100}: the template has no resource of this type"),
                );
            }
        }
    }

    fn output(&self, name: &str, node: &TemplateNode) -> Option<(String, TemplateNode)> {
        self.cx.enter(name);
        if !self.is_enabled(node) {
            return None;
        }
        let mut f = TemplateFields::of(self.cx, "", node);
        let _ = (f.node("Condition"), f.node("Description"));
        f.ignore(
            &["Export"],
            "stacks share no values; pass it to another stack with --input",
        );
        f.require("Value");
        let value = self.evaluate(&f.node("Value"));
        let local = value
            .as_str()
            .map(|text| TemplateNode::text(value.line, self.localized(value.line, text)));
        Some((name.to_owned(), local.unwrap_or(value)))
    }
}
