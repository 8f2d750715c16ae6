//! The stage and the CORS settings of an API, which each of its routes gets.

use std::collections::{BTreeMap, BTreeSet};

use allotment_functions::trigger::{ApiStage, Cors, GatewayPayloadFormat, Trigger};

use super::CloudFormationReader;
use super::api::IMPLIED;
use crate::template::fields::TemplateFields;

const ALL_METHODS: [&str; 7] = ["DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT"];

#[derive(Default)]
pub(super) struct ApiSettings {
    stage: ApiStage,
    /// A resource of the type `Stage` has named the stage.
    has_stage_resource: bool,
    cors: Option<Box<Cors>>,
    /// The mock responses to `OPTIONS`, by path.
    preflights: BTreeMap<String, Box<Cors>>,
}

/// The items of a REST API's header value, which is written as `'a, b'`.
fn quoted_list(text: Option<String>) -> Vec<String> {
    let text = text.unwrap_or_default();
    let items = text.trim_matches(['\'', '"']).split(',').map(str::trim);
    items
        .filter(|it| !it.is_empty())
        .map(str::to_owned)
        .collect()
}

/// A REST API's settings. `value` returns one by the end of its header's name.
fn rest_cors(mut value: impl FnMut(&str) -> Option<String>) -> Box<Cors> {
    let mut cors = Box::<Cors>::default();
    cors.origins = quoted_list(value("Allow-Origin"));
    cors.methods = quoted_list(value("Allow-Methods"));
    cors.headers = quoted_list(value("Allow-Headers"));
    cors.expose_headers = quoted_list(value("Expose-Headers"));
    cors.max_age_secs = quoted_list(value("Max-Age"))
        .first()
        .and_then(|it| it.parse().ok());
    cors.credentials = quoted_list(value("Allow-Credentials"))
        .concat()
        .eq_ignore_ascii_case("true");
    cors
}

impl CloudFormationReader<'_> {
    /// The settings of an HTTP API or a function URL.
    pub(super) fn cors(&self, f: &mut TemplateFields<'_>, key: &str) -> Option<Box<Cors>> {
        let (node, mut cors) = (f.take(key)?, Box::<Cors>::default());
        if let Some(text) = node.as_str() {
            let origin = node
                .as_flag()
                .map_or(Some(text), |flag| flag.then_some("*"))?;
            cors.origins.push(origin.to_owned());
            return Some(cors);
        }
        let mut f = TemplateFields::of(self.cx, key, &node);
        let mut list = |key| {
            f.texts(key)
                .into_iter()
                .flat_map(|it| quoted_list(Some(it)))
                .collect()
        };
        (cors.origins, cors.methods) = (list("AllowOrigins"), list("AllowMethods"));
        (cors.headers, cors.expose_headers) = (list("AllowHeaders"), list("ExposeHeaders"));
        cors.max_age_secs = f.integer("MaxAge");
        cors.credentials = f.flag("AllowCredentials").unwrap_or(false);
        Some(cors)
    }

    /// SAM's `Cors`.
    fn sam_cors(&self, f: &mut TemplateFields<'_>) -> Option<Box<Cors>> {
        let node = f.take("Cors")?;
        let mut cors = match node.as_str() {
            Some(origin) => rest_cors(|name| (name == "Allow-Origin").then(|| origin.to_owned())),
            None => {
                let mut f = TemplateFields::of(self.cx, "Cors", &node);
                rest_cors(|name| f.text(&name.replace('-', "")))
            }
        };
        cors.origins
            .extend(cors.origins.is_empty().then(|| "*".to_owned()));
        self.cx.note(node.line, "Cors answers OPTIONS; as on AWS, the function must add Access-Control-Allow-Origin to its own responses");
        Some(cors)
    }

    pub(super) fn read_api_settings(&self, id: &str, is_rest: bool, f: &mut TemplateFields<'_>) {
        let cors = if is_rest {
            self.sam_cors(f)
        } else {
            self.cors(f, "CorsConfiguration")
        };
        let mut all = self.api_settings.borrow_mut();
        let settings = all.entry(self.api_name(id)).or_default();
        settings.cors = cors;
        if let Some(name) = f
            .text("StageName")
            .or_else(|| (id == IMPLIED[0].0).then(|| "Prod".to_owned()))
        {
            (settings.stage.name, settings.has_stage_resource) = (name, true);
        }
        settings.stage.variables.extend(f.pairs(if is_rest {
            "Variables"
        } else {
            "StageVariables"
        }));
        settings.stage.binary_media_types = f
            .texts("BinaryMediaTypes")
            .iter()
            .map(|it| it.replace("~1", "/"))
            .collect();
    }

    /// A stage, or a deployment, which may name one.
    pub(super) fn stage(&self, type_name: &str, mut f: TemplateFields<'_>) {
        let is_rest = type_name.starts_with("AWS::ApiGateway::");
        let api = self.api_of(&mut f, if is_rest { "RestApiId" } else { "ApiId" });
        let (name, is_stage) = (f.text("StageName"), type_name.ends_with("Stage"));
        let mut variables = f.pairs(if is_rest {
            "Variables"
        } else {
            "StageVariables"
        });
        let mut description = f.nested("StageDescription");
        variables.extend(description.pairs("Variables"));
        f.node("DeploymentId");
        for mut rest in [description, f] {
            rest.ignore_rest("a stage has only a name and variables, and a change applies at once");
        }
        let Some((api, name)) = api.zip(name) else {
            return;
        };
        let mut all = self.api_settings.borrow_mut();
        let settings = all.entry(api).or_default();
        if !settings.has_stage_resource {
            (settings.stage.name, settings.stage.variables) = (name, variables);
            settings.has_stage_resource = is_stage;
        } else if is_stage && settings.stage.name != name {
            let line = self
                .cx
                .lines
                .borrow()
                .get(&*self.cx.subject())
                .copied()
                .unwrap_or(0);
            self.cx.no_effect(
                line,
                format!(
                    "an API has one stage, and this one has {}",
                    settings.stage.name
                ),
            );
        }
    }

    /// A method `OPTIONS` with a mock integration, at a path of an API.
    pub(super) fn mock_preflight(
        &self,
        place: Option<(String, String)>,
        integration: &mut TemplateFields<'_>,
    ) {
        let responses = integration.node("IntegrationResponses");
        let parameters = responses
            .items()
            .first()
            .and_then(|it| it.get("ResponseParameters"));
        let cors = rest_cors(|name| {
            let key = format!("method.response.header.Access-Control-{name}");
            let (_, value) = parameters?
                .entries()
                .find(|(it, _)| it.eq_ignore_ascii_case(&key))?;
            value.as_str().map(str::to_owned)
        });
        if cors.origins.is_empty() {
            self.cx.no_effect(
                integration.line,
                "the mock response has no Access-Control-Allow-Origin, and is not served",
            );
        } else if let Some((api, path)) = place {
            self.api_settings
                .borrow_mut()
                .entry(api)
                .or_default()
                .preflights
                .insert(path, cors);
        }
    }

    pub(super) fn apply_api_settings<'a>(&self, triggers: impl Iterator<Item = &'a mut Trigger>) {
        let routes = triggers.filter_map(|it| {
            if let Trigger::Http(route) = it {
                Some(route)
            } else {
                None
            }
        });
        let (routes, all) = (Vec::from_iter(routes), self.api_settings.borrow());
        let mut methods = BTreeMap::<_, BTreeSet<String>>::new();
        for route in &routes {
            let named = route
                .method
                .as_deref()
                .map_or_else(|| ALL_METHODS.to_vec(), |it| vec![it, "OPTIONS"]);
            let known = methods
                .entry((route.api.clone(), route.path.clone()))
                .or_default();
            known.extend(named.into_iter().map(str::to_owned));
        }
        for route in routes {
            let Some(settings) = route.api.as_ref().and_then(|api| all.get(api)) else {
                continue;
            };
            let mut stage = settings.stage.clone();
            if stage.name == "$default" {
                stage.name.clear();
            }
            route.stage = (stage != ApiStage::default()).then(|| stage.into());
            let preflight = route
                .path
                .as_ref()
                .and_then(|path| settings.preflights.get(path));
            route.cors = preflight.or(settings.cors.as_ref()).cloned();
            if let Some(cors) = route.cors.as_mut().filter(|it| it.methods.is_empty())
                && route.format == GatewayPayloadFormat::V1
                && preflight.is_none()
            {
                cors.methods.extend(
                    methods
                        .get(&(route.api.clone(), route.path.clone()))
                        .into_iter()
                        .flatten()
                        .cloned(),
                );
            }
        }
    }
}
