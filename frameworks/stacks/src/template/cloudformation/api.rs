//! API Gateway's resources, which become the HTTP triggers of functions.

use allotment_functions::internal::definition::REGION;
use allotment_functions::trigger::{GatewayPayloadFormat, Http, Trigger};

use super::{CloudFormationClass, CloudFormationReader, NO_AUTHORIZERS, NO_IAM};
use crate::placeholder;
use crate::template::fields::TemplateFields;
use crate::template::native;
use crate::template::tree::{TemplateMap, TemplateNode};

/// The APIs of events that name none, and their sections of `Globals`.
pub(super) const IMPLIED: [(&str, &str); 2] = [
    ("ServerlessRestApi", "Api"),
    ("ServerlessHttpApi", "HttpApi"),
];
const NO_GATEWAY: &str = "requests reach the function unchecked and unchanged";
const SEGMENTS_MAX: usize = 64;

fn method(text: &str) -> Option<String> {
    let text = text.to_ascii_uppercase();
    (!matches!(text.as_str(), "ANY" | "X-AMAZON-APIGATEWAY-ANY-METHOD")).then_some(text)
}

/// The method and the path in `GET /items`; neither for `$default`.
fn route_key(key: Option<&str>) -> (Option<String>, Option<String>) {
    match key
        .filter(|key| *key != "$default")
        .map(|key| key.split_once(' ').unwrap_or(("ANY", key)))
    {
        Some((verb, path)) => (method(verb), Some(path.trim().to_owned())),
        None => (None, None),
    }
}

fn format(f: &mut TemplateFields<'_>) -> GatewayPayloadFormat {
    match f.one_of("PayloadFormatVersion", &["1.0", "2.0"]) {
        Some("1.0") => GatewayPayloadFormat::V1Http,
        _ => GatewayPayloadFormat::V2,
    }
}

impl CloudFormationReader<'_> {
    pub(super) fn find_apis(&mut self) {
        let evaluated = self.evaluated.iter().map(|(id, (class, _))| (id, class));
        let all = evaluated.chain(self.implied.iter().map(|(id, (class, _))| (id, class)));
        self.apis = all
            .filter(|(_, class)| **class == CloudFormationClass::Api)
            .map(|(id, _)| self.api_name(id))
            .collect();
        let stages = self
            .evaluated
            .values()
            .filter_map(|(_, properties)| properties.get_str("StageName"));
        self.stages = stages
            .chain(["Prod", "$default"])
            .map(str::to_owned)
            .collect();
    }

    /// A text with this cluster's URLs in place of those that the APIs would have on AWS.
    pub(super) fn localized(&self, line: usize, text: &str) -> String {
        let host = format!(".execute-api.{REGION}.amazonaws.com");
        let (mut result, mut rest) = (String::new(), text);
        while let Some((before, after)) = rest.split_once(&host) {
            rest = after;
            let Some((start, api)) = before
                .rsplit_once("https://")
                .filter(|(_, api)| self.apis.contains(*api))
            else {
                result.extend([before, &host]);
                continue;
            };
            let segment = after
                .strip_prefix('/')
                .and_then(|path| path.split(['/', '?', ' ', '"', '\'']).next());
            if let Some(stage) =
                segment.filter(|it| self.stages.contains(*it) || placeholder::is_missing(it))
            {
                rest = &after[1 + stage.len()..];
            }
            self.cx.note(
                line,
                format!("https://{api}{host} is replaced by the API's URL here"),
            );
            result.extend([start, &native::url(api)]);
        }
        result + rest
    }

    /// The API that a property names.
    pub(super) fn api_of(&self, f: &mut TemplateFields<'_>, key: &str) -> Option<String> {
        let (line, id) = (f.line_of(key), f.required(key)?);
        // SAM also takes the bare name of a resource.
        let found = [self.api_name(&id), id.clone()]
            .into_iter()
            .find(|name| self.apis.contains(name));
        if found.is_none() && !placeholder::is_missing(&id) {
            self.cx.refuse(
                line,
                format!("{key} is \"{id:.100}\"; refer to an API of this template"),
            );
        }
        found
    }

    pub(super) fn is_public(&self, f: &mut TemplateFields<'_>, key: &str) -> bool {
        let is_private = f.one_of(key, &["NONE", "AWS_IAM"]) == Some("AWS_IAM");
        f.reject(
            &["AuthorizerId", "AuthorizationScopes", "ApiKeyRequired"],
            NO_AUTHORIZERS,
        );
        let audience = if is_private {
            "only the cluster's users with permission for the function"
        } else {
            "anyone who reaches the functions framework, without authentication"
        };
        self.cx
            .note(f.line, format!("it can be called by {audience}"));
        !is_private
    }

    pub(super) fn api(&self, id: &str, is_rest: bool, mut f: TemplateFields<'_>) {
        self.cx.note(f.line, format!("the API {} consists of its functions' routes, which are public unless they require AWS_IAM", self.api_name(id)));
        f.reject(
            &["Auth", "Policy", "DisableExecuteApiEndpoint"],
            NO_AUTHORIZERS,
        );
        f.reject(
            &["DefinitionBody", "DefinitionUri", "Body", "BodyS3Location"],
            "OpenAPI definitions are not read; declare the routes as events of the functions",
        );
        let mut domain = f.nested("Domain");
        domain.reject(&["MutualTlsAuthentication", "Policy"], NO_AUTHORIZERS);
        domain.ignore_rest(
            "for a domain name, put your own proxy in front of the functions framework",
        );
        f.one_of("ProtocolType", &["HTTP"]);
        let (line, endpoint) = (
            f.line_of("EndpointConfiguration"),
            f.node("EndpointConfiguration"),
        );
        if endpoint
            .json()
            .to_string()
            .to_ascii_uppercase()
            .contains("PRIVATE")
        {
            self.cx.refuse(
                line,
                "a private endpoint is not supported, and the API would be public; remove it",
            );
        } else if !endpoint.is_null() {
            self.cx
                .no_effect(line, "EndpointConfiguration: there is one kind of endpoint");
        }
        if let Some(target) = f.text("Target") {
            let (method, path) = route_key(f.text("RouteKey").as_deref());
            let route = Http {
                api: Some(self.api_name(id)),
                method,
                path,
                public: true,
                format: GatewayPayloadFormat::V2,
                ..Http::default()
            };
            self.attach(f.line, Some(target), [Trigger::Http(route)]);
        }
        self.read_api_settings(id, is_rest, &mut f);
        f.ignore(
            &["CanarySetting", "AlwaysDeploy"],
            "a change applies to all calls at once",
        );
        f.ignore(
            &[
                "Name",
                "Description",
                "Version",
                "Tags",
                "PropagateTags",
                "OpenApiVersion",
                "FailOnWarnings",
                "Mode",
                "MergeDefinitions",
                "MinimumCompressionSize",
                "MethodSettings",
                "DefaultRouteSettings",
                "RouteSettings",
                "Models",
                "AccessLogSetting",
                "AccessLogSettings",
                "TracingEnabled",
                "CacheClusterEnabled",
                "CacheClusterSize",
                "GatewayResponses",
                "ApiKeySourceType",
                "CredentialsArn",
                "RouteSelectionExpression",
                "Parameters",
            ],
            "an API has no caching, throttling, validation or logs",
        );
    }

    pub(super) fn implied_apis(&self) {
        for (id, section) in IMPLIED
            .into_iter()
            .filter(|(id, _)| self.implied.contains_key(*id))
        {
            self.cx.enter(id);
            let line = self.globals.get(section).map_or(0, |node| node.line);
            let properties =
                self.with_globals(section, &TemplateNode::map(line, TemplateMap::new()), &[]);
            self.api(
                id,
                section == "Api",
                TemplateFields::of(self.cx, "", &properties),
            );
        }
    }

    pub(super) fn api_event(&self, mut f: TemplateFields<'_>, is_rest: bool) -> Option<Trigger> {
        f.reject(&["Auth"], NO_AUTHORIZERS);
        f.ignore(
            &[
                "RequestModel",
                "RequestParameters",
                "RouteSettings",
                "TimeoutInMillis",
            ],
            NO_GATEWAY,
        );
        if is_rest {
            f.require("Path");
            f.require("Method");
        }
        let (key, (implied, _)) = if is_rest {
            ("RestApiId", IMPLIED[0])
        } else {
            ("ApiId", IMPLIED[1])
        };
        let route = Http {
            method: f.text("Method").as_deref().and_then(method),
            path: f
                .text("Path")
                .filter(|path| path != "$default")
                .map(|path| {
                    // A route matches with and without a slash at the end.
                    format!("/{}", path.trim_matches('/'))
                }),
            format: if is_rest {
                GatewayPayloadFormat::V1
            } else {
                format(&mut f)
            },
            public: true,
            api: Some(if f.contains(key) {
                self.api_of(&mut f, key)?
            } else {
                self.api_name(implied)
            }),
            ..Http::default()
        };
        Some(Trigger::Http(route))
    }

    pub(super) fn api_path(&self, mut f: TemplateFields<'_>) {
        self.api_of(&mut f, "RestApiId");
        let _ = (f.required("ParentId"), f.required("PathPart"));
    }

    /// The path of an `AWS::ApiGateway::Resource`, or of an API's root.
    fn path_of(&self, line: usize, id: &str) -> Option<String> {
        let (mut id, mut segments) = (id, Vec::new());
        while let Some((CloudFormationClass::ApiPath, properties)) = self
            .evaluated
            .get(id)
            .filter(|_| segments.len() < SEGMENTS_MAX)
        {
            segments.insert(0, properties.get_str("PathPart")?);
            id = properties.get_str("ParentId")?;
        }
        if !self.apis.contains(id) && !placeholder::is_missing(id) {
            self.cx.refuse(line, format!("the path of \"{id:.100}\" does not start at the root of an API of this template"));
        }
        Some(format!("/{}", segments.join("/")))
    }

    pub(super) fn method(&self, mut f: TemplateFields<'_>) {
        let (api, line) = (self.api_of(&mut f, "RestApiId"), f.line);
        let path = f
            .required("ResourceId")
            .and_then(|id| self.path_of(line, &id));
        let method = f.required("HttpMethod").as_deref().and_then(method);
        let mut integration = f.nested("Integration");
        integration.require("Type");
        let kind = integration.text("Type");
        if kind.as_deref() != Some("AWS_PROXY") {
            match kind.as_deref() {
                Some("MOCK") if method.as_deref() == Some("OPTIONS") => self.mock_preflight(api.zip(path), &mut integration),
                Some(kind) => self.cx.refuse(integration.line, format!("integrations of type {kind:.100} are not supported; use AWS_PROXY with a function")),
                None => {}
            }
            let _ = (integration.rest(), f.rest());
            return;
        }
        let public = self.is_public(&mut f, "AuthorizationType");
        integration.one_of("IntegrationHttpMethod", &["POST"]);
        integration.one_of("ResponseTransferMode", &["BUFFERED"]);
        integration.ignore(&["Credentials"], NO_IAM);
        let route = Http {
            api,
            method,
            path,
            public,
            format: GatewayPayloadFormat::V1,
            ..Http::default()
        };
        self.attach(line, integration.required("Uri"), [Trigger::Http(route)]);
        integration.ignore_rest(NO_GATEWAY);
        f.ignore(
            &[
                "MethodResponses",
                "OperationName",
                "RequestModels",
                "RequestParameters",
                "RequestValidatorId",
            ],
            NO_GATEWAY,
        );
    }

    pub(super) fn integration(&self, mut f: TemplateFields<'_>) {
        self.api_of(&mut f, "ApiId");
        f.require("IntegrationType");
        f.one_of("IntegrationType", &["AWS_PROXY"]);
        f.one_of("IntegrationMethod", &["POST"]);
        f.one_of("ConnectionType", &["INTERNET"]);
        format(&mut f);
        self.attach(f.line, f.required("IntegrationUri"), []);
        f.ignore(
            &[
                "Description",
                "TimeoutInMillis",
                "CredentialsArn",
                "PassthroughBehavior",
            ],
            NO_GATEWAY,
        );
    }

    pub(super) fn route(&self, mut f: TemplateFields<'_>) {
        let api = self.api_of(&mut f, "ApiId");
        let (method, path) = route_key(f.required("RouteKey").as_deref());
        let public = self.is_public(&mut f, "AuthorizationType");
        f.ignore(&["OperationName"], NO_GATEWAY);
        let Some(target) = f
            .required("Target")
            .filter(|it| !placeholder::is_missing(it))
        else {
            return;
        };
        let found = target
            .rsplit('/')
            .next()
            .and_then(|id| self.evaluated.get(id));
        let Some((CloudFormationClass::ApiIntegration, integration)) = found else {
            return self.cx.refuse(f.line_of("Target"), format!("Target is \"{target:.100}\"; use integrations/ and an integration of this template"));
        };
        let format = if integration.get_str("PayloadFormatVersion") == Some("1.0") {
            GatewayPayloadFormat::V1Http
        } else {
            GatewayPayloadFormat::V2
        };
        let function = integration.get_str("IntegrationUri").map(str::to_owned);
        self.attach(
            f.line,
            function,
            [Trigger::Http(Http {
                api,
                method,
                path,
                public,
                format,
                ..Http::default()
            })],
        );
    }
}
