//! The return values of `Ref` and `Fn::GetAtt`, also for the resources that SAM implies.

use allotment_functions::internal::definition::{ACCOUNT, REGION, arn};

use super::function::name_in;
use super::{CloudFormationClass, CloudFormationReader, NO_IAM, api, class};
use crate::StackResourceKind;
use crate::template::context::unknown;
use crate::template::native;
use crate::template::tree::TemplateNode;

impl CloudFormationReader<'_> {
    /// Lists the resources that SAM adds, and that templates refer to.
    pub(super) fn imply(&mut self) {
        for (id, node) in self.resources.entries() {
            let properties = node.get("Properties").cloned().unwrap_or_default();
            let mut add = |name: String, class, origin: &str| {
                self.implied.insert(name, (class, origin.to_owned()))
            };
            let stage = properties.get_str("StageName").unwrap_or_default();
            match node.get_str("Type").unwrap_or_default() {
                "AWS::Serverless::Api" | "AWS::Serverless::HttpApi" => {
                    add(
                        format!("{id}{stage}Stage"),
                        CloudFormationClass::ApiStage,
                        id,
                    );
                    add(
                        format!("{id}ApiGatewayDefaultStage"),
                        CloudFormationClass::ApiStage,
                        id,
                    );
                }
                "AWS::Serverless::Function" => {
                    add(format!("{id}Role"), CloudFormationClass::Inert(NO_IAM), id);
                    let globals = self.globals.get("Function");
                    let has_property =
                        |key| properties.get(key).or_else(|| globals?.get(key)).is_some();
                    if has_property("FunctionUrlConfig") {
                        add(format!("{id}Url"), CloudFormationClass::Url, id);
                    }
                    if has_property("DeploymentPreference") {
                        for name in [
                            "ServerlessDeploymentApplication",
                            "CodeDeployServiceRole",
                            &format!("{id}DeploymentGroup"),
                        ] {
                            add(name.to_owned(), CloudFormationClass::Inert(NO_IAM), id);
                        }
                    }
                    let global = globals.and_then(|it| it.get_str("AutoPublishAlias"));
                    if let Some(alias) = properties.get_str("AutoPublishAlias").or(global) {
                        add(format!("{id}Alias{alias}"), CloudFormationClass::Alias, id);
                    }
                    for (name, event) in properties
                        .get("Events")
                        .into_iter()
                        .flat_map(TemplateNode::entries)
                    {
                        for suffix in ["", "Permission", "PermissionProd", "Role"] {
                            add(
                                format!("{id}{name}{suffix}"),
                                CloudFormationClass::Inert(NO_IAM),
                                id,
                            );
                        }
                        let has_own = |key| {
                            event
                                .get("Properties")
                                .is_some_and(|it| it.get(key).is_some())
                        };
                        let (api, stage) = match event.get_str("Type") {
                            Some("Api") if !has_own("RestApiId") => {
                                (api::IMPLIED[0].0, "ProdStage")
                            }
                            Some("HttpApi") if !has_own("ApiId") => {
                                (api::IMPLIED[1].0, "ApiGatewayDefaultStage")
                            }
                            _ => continue,
                        };
                        add(api.to_owned(), CloudFormationClass::Api, api);
                        add(format!("{api}{stage}"), CloudFormationClass::ApiStage, api);
                    }
                }
                _ => {}
            }
        }
    }

    pub(super) fn depend_on(&self, id: &str, line: usize) {
        if self.resources.get(id).is_none() && !self.implied.contains_key(id) {
            self.cx.refuse(
                line,
                format!("DependsOn names the unknown resource \"{id:.100}\"; check its spelling"),
            );
        } else if self.references_order.get() {
            self.cx.depend_on(id);
        }
    }

    /// `NAME` or `NAME.ATTRIBUTE`.
    pub(super) fn reference(&self, name: &str, line: usize) -> TemplateNode {
        let stack = self.cx.settings.stack.flat();
        let text = match name {
            "AWS::NoValue" => return TemplateNode::default(),
            "AWS::NotificationARNs" => return TemplateNode::list(line, []),
            "AWS::Region" => REGION.to_owned(),
            "AWS::AccountId" => ACCOUNT.to_owned(),
            "AWS::Partition" => "aws".to_owned(),
            "AWS::URLSuffix" => "amazonaws.com".to_owned(),
            "AWS::StackName" => stack,
            "AWS::StackId" => {
                // Templates cut unique names out of the UUID.
                let uuid = crate::name::uuid(&stack);
                format!("arn:aws:cloudformation:{REGION}:{ACCOUNT}:stack/{stack}/{uuid}")
            }
            _ => {
                return match (self.parameters.get(name), name.split_once('.')) {
                    (Some(value), _) => value.clone(),
                    (None, Some((id, attribute))) => self.attribute(id, Some(attribute), line),
                    (None, None) => self.attribute(name, None, line),
                };
            }
        };
        TemplateNode::text(line, text)
    }

    /// One evaluated property of another resource.
    fn property(&self, id: &str, key: &str) -> Option<TemplateNode> {
        let node = self.resources.get(id)?.get("Properties")?.get(key)?;
        // The other resource has these dependencies, and reports these findings.
        let (orders, subject) = (self.references_order.replace(false), self.cx.subject());
        self.cx.enter(id);
        let value = self
            .cx
            .guarded(format!("{id}.{key}"), node.line, || self.evaluate(node));
        self.cx.enter(&subject);
        self.references_order.set(orders);
        Some(value)
    }

    pub(super) fn api_name(&self, id: &str) -> String {
        self.cx.settings.stack.derive(id, 64)
    }

    /// The value of `Ref`, or of an attribute.
    pub(super) fn attribute(&self, id: &str, attribute: Option<&str>, line: usize) -> TemplateNode {
        let cx = self.cx;
        let (class, origin) = match (self.resources.get(id), self.implied.get(id)) {
            (Some(node), _) if !self.is_enabled(node) => {
                if cx.has_missing_inputs.get() {
                    return unknown(line);
                }
                return cx.invalid(line, format!("{id} does not exist, because its condition is false; refer to it inside Fn::If"));
            }
            (Some(node), _) => {
                self.depend_on(id, line);
                (class(node.get_str("Type").unwrap_or_default()), id)
            }
            (None, Some((class, origin))) => (*class, origin.as_str()),
            (None, None) => {
                return cx.invalid(
                    line,
                    format!(
                        "unknown reference \"{id:.100}\"; no parameter or resource has this name"
                    ),
                );
            }
        };
        let named = |kind, key| native::name(cx, kind, origin, self.property(origin, key).as_ref());
        let text_of = |key| Some(self.property(origin, key)?.as_str()?.to_owned());
        let target = |key| match id == origin {
            true => name_in(&text_of(key).unwrap_or_default()).to_owned(),
            false => named(StackResourceKind::Function, "FunctionName"),
        };
        let stage = || {
            let default = if origin == api::IMPLIED[0].0 {
                "Prod"
            } else {
                "$default"
            };
            text_of("StageName").unwrap_or_else(|| default.to_owned())
        };
        let value = match (class, attribute) {
            (CloudFormationClass::Unsupported(_), _) => return unknown(line),
            (CloudFormationClass::Native(kind), _) => native::attribute(
                cx,
                kind,
                &named(kind, native::name_key(kind)),
                attribute.unwrap_or("name"),
            ),
            (CloudFormationClass::SamFunction | CloudFormationClass::Function, None) => {
                Some(named(StackResourceKind::Function, "FunctionName"))
            }
            (
                CloudFormationClass::SamFunction | CloudFormationClass::Function,
                Some("Arn" | "Alias" | "Version"),
            ) => Some(arn(&named(StackResourceKind::Function, "FunctionName"))),
            (CloudFormationClass::Alias, Some("Version"))
            | (CloudFormationClass::SamFunction, Some("Version.Version")) => {
                Some("$LATEST".to_owned())
            }
            (CloudFormationClass::Alias, _) => Some(arn(&target("FunctionName"))),
            (CloudFormationClass::Url, Some("FunctionUrl")) => {
                Some(native::function_url(cx, &target("TargetFunctionArn")))
            }
            (CloudFormationClass::Url, _) => Some(arn(&target("TargetFunctionArn"))),
            (CloudFormationClass::Bucket, Some("DomainName" | "RegionalDomainName")) => {
                let server = cx
                    .settings
                    .s3
                    .as_ref()
                    .map_or("s3", |s3| s3.url.rsplit("://").next().unwrap_or_default());
                Some(format!(
                    "{server}/{}",
                    named(StackResourceKind::Bucket, "BucketName")
                ))
            }
            (CloudFormationClass::Bucket, _) => native::attribute(
                cx,
                StackResourceKind::Bucket,
                &named(StackResourceKind::Bucket, "BucketName"),
                attribute.unwrap_or("name"),
            ),
            (
                CloudFormationClass::Api,
                None | Some("ApiId" | "RestApiId" | "RootResourceId" | "Deployment"),
            ) => Some(self.api_name(id)),
            (CloudFormationClass::Api, Some("ApiEndpoint")) => {
                Some(native::url(&self.api_name(id)))
            }
            (CloudFormationClass::Api, Some("Stage")) | (CloudFormationClass::ApiStage, _) => {
                Some(stage())
            }
            (
                CloudFormationClass::SamFunction
                | CloudFormationClass::Function
                | CloudFormationClass::Api,
                _,
            ) => None,
            // Other resources of the template look these up again.
            (
                CloudFormationClass::Layer
                | CloudFormationClass::ApiPath
                | CloudFormationClass::ApiIntegration,
                _,
            ) => Some(id.to_owned()),
            (_, Some("Arn")) => Some(format!(
                "arn:aws:allot:{REGION}:{ACCOUNT}:{}",
                self.api_name(id)
            )),
            _ => Some(self.api_name(id)),
        };
        let missing = || {
            cx.invalid(
                line,
                format!(
                    "{id} has no attribute {:.100} here",
                    attribute.unwrap_or_default()
                ),
            )
        };
        value.map_or_else(missing, |text| TemplateNode::text(line, text))
    }
}
