//! `AWS::Serverless::Function` and `AWS::Lambda::Function`, with their code, layers and aliases.

use allotment_functions::internal::definition::{Code, Definition};
use allotment_functions::trigger::{Http, Trigger};

use super::{CloudFormationClass, CloudFormationReader, NO_IAM};
use crate::StackResourceKind;
use crate::placeholder;
use crate::template::code::CodePart;
use crate::template::context::is_unknown;
use crate::template::fields::TemplateFields;
use crate::template::native;
use crate::template::tree::TemplateNode;

const NO_VERSIONS: &str = "functions have no versions or aliases, so this is the function itself";

/// A function to which other resources may still add triggers.
pub(super) struct Draft {
    id: String,
    line: usize,
    definition: Definition,
}

/// The function's name in a name, an ARN or an integration URI, without a qualifier.
pub(super) fn name_in(text: &str) -> &str {
    if placeholder::is_missing(text) {
        return text;
    }
    let name = text.split_once(":function:").map_or(text, |(_, name)| name);
    if name.starts_with("arn:") {
        name
    } else {
        name.split([':', '/']).next().unwrap_or(name)
    }
}

impl CloudFormationReader<'_> {
    pub(super) fn function(&self, class: CloudFormationClass, mut f: TemplateFields<'_>) {
        let (cx, line, id) = (self.cx, f.line, self.cx.subject().to_string());
        let name = native::name(
            cx,
            StackResourceKind::Function,
            &id,
            f.take("FunctionName").as_ref(),
        );
        let defaults = Definition::default();
        let mut definition = Definition {
            memory_mib: f.integer("MemorySize").unwrap_or(defaults.memory_mib),
            timeout_secs: f.integer("Timeout").unwrap_or(defaults.timeout_secs),
            workers_max: f.integer("ReservedConcurrentExecutions"),
            description: f.text("Description").unwrap_or_default(),
            environment: f.nested("Environment").pairs("Variables"),
            ..defaults
        };
        let at = f.line_of("Environment");
        for (variable, value) in &mut definition.environment {
            *value = self.localized(at, value);
            if value.contains("{{resolve:") {
                cx.block(
                    at,
                    format!("{variable} is read from an AWS store; use a NoEcho parameter instead"),
                );
            }
        }
        if class == CloudFormationClass::SamFunction {
            definition.tags = f.pairs("Tags");
        }
        for tag in f.node("Tags").items() {
            let mut tag = TemplateFields::of(cx, "Tags", tag);
            definition.tags.extend(
                tag.required("Key")
                    .zip(tag.text("Value").or_else(|| Some(String::new()))),
            );
        }
        self.code(class, &mut f, &mut definition);
        f.ignore(
            &[
                "Role",
                "Policies",
                "PermissionsBoundary",
                "AssumeRolePolicyDocument",
                "RolePath",
            ],
            NO_IAM,
        );
        f.ignore(
            &["Tracing", "TracingConfig", "LoggingConfig"],
            "logs and traces are the cluster's",
        );
        f.ignore(
            &[
                "Architectures",
                "EphemeralStorage",
                "SnapStart",
                "ProvisionedConcurrencyConfig",
                "RuntimeManagementConfig",
                "RecursiveLoop",
                "KmsKeyArn",
                "PropagateTags",
            ],
            "workers run on the agents as they are",
        );
        f.ignore(
            &[
                "DeploymentPreference",
                "VersionDescription",
                "AutoPublishCodeSha256",
                "AutoPublishAliasAllProperties",
                "VersionDeletionPolicy",
            ],
            "a change applies to all calls at once",
        );
        f.reject(
            &["VpcConfig", "FileSystemConfigs"],
            "workers use the agents' network and disks; remove it",
        );
        f.reject(
            &["DeadLetterQueue", "DeadLetterConfig"],
            "failed events stay with the function; remove it",
        );
        if let Some(alias) = f.take("AutoPublishAlias") {
            cx.note(alias.line, format!("AutoPublishAlias: {NO_VERSIONS}"));
        }
        retries(&mut f.nested("EventInvokeConfig"), &mut definition);
        if f.contains("FunctionUrlConfig") {
            definition
                .triggers
                .push(self.url_trigger(&mut f.nested("FunctionUrlConfig")));
        }
        for (event, node) in f.nested("Events").rest() {
            definition.triggers.extend(self.event(&event, &node));
        }
        if let Some(other) = self.functions.borrow_mut().insert(
            name.clone(),
            Draft {
                id,
                line,
                definition,
            },
        ) {
            cx.refuse(
                line,
                format!(
                    "{} is also the function {name}; give one of them another name",
                    other.id
                ),
            );
        }
    }

    fn code(
        &self,
        class: CloudFormationClass,
        f: &mut TemplateFields<'_>,
        definition: &mut Definition,
    ) {
        let cx = self.cx;
        let is_image = f.one_of("PackageType", &["Zip", "Image"]) == Some("Image");
        let (source, inline, image) = match class {
            CloudFormationClass::SamFunction => {
                (f.node("CodeUri"), f.take("InlineCode"), f.take("ImageUri"))
            }
            _ => {
                let code = f.node("Code");
                (
                    code.clone(),
                    code.get("ZipFile").cloned(),
                    code.get("ImageUri").cloned(),
                )
            }
        };
        if is_image || image.is_some() {
            let name = image
                .as_ref()
                .and_then(TemplateNode::as_str)
                .filter(|name| !name.is_empty());
            if name.is_none() {
                cx.block(
                    f.line,
                    "images are not built here; push the image, and set ImageUri",
                );
            }
            if class == CloudFormationClass::SamFunction && !source.is_null() {
                cx.no_effect(source.line, "CodeUri: the image has the code");
            }
            f.ignore(&["Runtime", "Handler", "Layers"], "the image has the code");
            let mut config = f.nested("ImageConfig");
            definition.code = Code::Image {
                name: name.unwrap_or("(unbuilt)").to_owned(),
                entrypoint: config.texts("EntryPoint"),
                command: config.texts("Command"),
                workdir: config.text("WorkingDirectory"),
            };
            return;
        }
        definition.runtime = f.text("Runtime").unwrap_or_default();
        definition.handler = f.text("Handler").unwrap_or_default();
        let mut parts: Vec<_> = f
            .node("Layers")
            .items()
            .iter()
            .map(|layer| self.layer_part(layer))
            .collect();
        parts.push(match &inline {
            Some(text) => self.inline(text, &definition.runtime),
            None if source.is_null() && class == CloudFormationClass::SamFunction => {
                cx.note(
                    f.line,
                    "without CodeUri, the code is the template's whole directory",
                );
                cx.local(f.line, ".").map(CodePart::Path)
            }
            None => self.path(&source).map(CodePart::Path),
        });
        let line = inline.map_or(source.line, |text| text.line);
        definition.code = Code::Zip(cx.hash(line, parts.into_iter().collect()));
    }

    fn inline(&self, node: &TemplateNode, runtime: &str) -> Option<CodePart> {
        let name = if runtime.starts_with("nodejs") {
            "index.js"
        } else {
            "index.py"
        };
        let text = node.as_str().unwrap_or_default();
        if placeholder::is_missing(text) {
            return None;
        }
        if text.is_empty() || placeholder::within(text).next().is_some() {
            self.cx.refuse(node.line, "inline code must be text without secrets or values that are known only after apply; pass those in the environment");
        }
        Some(CodePart::Inline {
            name: name.to_owned(),
            text: text.to_owned(),
        })
    }

    /// The local path in `CodeUri`, `Code`, `ContentUri` or `Content`.
    fn path(&self, source: &TemplateNode) -> Option<std::path::PathBuf> {
        let field = |keys: [&str; 2]| keys.iter().find_map(|key| source.get_str(key));
        let location = match (source.as_str(), field(["Bucket", "S3Bucket"])) {
            (Some(location), _) => location.to_owned(),
            (None, Some(bucket)) => format!(
                "s3://{bucket}/{}",
                field(["Key", "S3Key"]).unwrap_or_default()
            ),
            (None, None) => {
                self.cx.block(
                    source.line,
                    "no code is given; set its path, which is `.` for the template's directory",
                );
                return None;
            }
        };
        self.cx.local(source.line, &location)
    }

    fn layer_part(&self, layer: &TemplateNode) -> Option<CodePart> {
        let id = layer.as_str().unwrap_or_default();
        let Some((CloudFormationClass::Layer, properties)) = self.evaluated.get(id) else {
            if !is_unknown(layer) {
                self.cx.block(layer.line, format!("the layer {id:.200} is on AWS; put its files into the function's code, or into a layer of this template"));
            }
            return None;
        };
        let source = properties
            .get("ContentUri")
            .or_else(|| properties.get("Content"));
        let path = self.path(
            &source
                .cloned()
                .unwrap_or_else(|| TemplateNode::default().at(properties.line)),
        )?;
        // `sam build` moves the modules of such a layer into `python/`.
        let method = self
            .resources
            .get(id)?
            .get("Metadata")
            .and_then(|it| it.get_str("BuildMethod"));
        let is_flat =
            method.is_some_and(|it| it.starts_with("python")) && !CodePart::has_python(&path);
        Some(if is_flat {
            CodePart::Path(path)
        } else {
            CodePart::Layer(path)
        })
    }

    pub(super) fn layer(&self, mut f: TemplateFields<'_>) {
        let _ = (f.node("ContentUri"), f.node("Content"));
        self.cx.note(f.line, "the layer's python/ and nodejs/node_modules/ are merged into the code of its functions; nothing is at /opt");
        f.ignore(
            &[
                "LayerName",
                "Description",
                "CompatibleRuntimes",
                "CompatibleArchitectures",
                "LicenseInfo",
                "RetentionPolicy",
                "PublishLambdaVersion",
            ],
            "a layer does not exist by itself",
        );
    }

    pub(super) fn alias(&self, mut f: TemplateFields<'_>) {
        self.change(f.line, f.required("FunctionName"), |_| {});
        self.cx.note(f.line, NO_VERSIONS);
        f.ignore_rest("there is only the latest version");
    }

    fn url_trigger(&self, f: &mut TemplateFields<'_>) -> Trigger {
        f.require("AuthType");
        let public = self.is_public(f, "AuthType");
        f.one_of("InvokeMode", &["BUFFERED"]);
        Trigger::Http(Http {
            public,
            cors: self.cors(f, "Cors"),
            ..Http::default()
        })
    }

    pub(super) fn url(&self, mut f: TemplateFields<'_>) {
        let trigger = self.url_trigger(&mut f);
        f.ignore(&["Qualifier"], NO_VERSIONS);
        self.attach(f.line, f.required("TargetFunctionArn"), [trigger]);
    }

    pub(super) fn invoke_config(&self, mut f: TemplateFields<'_>) {
        f.ignore(&["Qualifier"], NO_VERSIONS);
        self.change(f.line, f.required("FunctionName"), |definition| {
            retries(&mut f, definition)
        });
    }

    /// Changes the function that a name, an ARN or an integration URI stands for.
    fn change(&self, line: usize, target: Option<String>, change: impl FnOnce(&mut Definition)) {
        let Some(target) = target.filter(|target| !placeholder::is_missing(target)) else {
            return;
        };
        match self.functions.borrow_mut().get_mut(name_in(&target)) {
            Some(draft) => change(&mut draft.definition),
            None => self.cx.refuse(
                line,
                format!(
                    "the target \"{target:.200}\" is not a Lambda or SAM function of this template"
                ),
            ),
        }
    }

    pub(super) fn attach(
        &self,
        line: usize,
        target: Option<String>,
        triggers: impl IntoIterator<Item = Trigger>,
    ) {
        self.change(line, target, |definition| {
            definition.triggers.extend(triggers)
        });
    }

    pub(super) fn finish_functions(&self) {
        let (cx, mut drafts) = (self.cx, self.functions.take());
        let triggers = drafts
            .values_mut()
            .flat_map(|it| &mut it.definition.triggers);
        self.apply_api_settings(triggers);
        for (
            name,
            Draft {
                id,
                line,
                mut definition,
            },
        ) in drafts
        {
            cx.enter(&id);
            definition.triggers.sort();
            definition.triggers.dedup();
            native::function(cx, line, name, definition);
        }
    }
}

fn retries(f: &mut TemplateFields<'_>, definition: &mut Definition) {
    definition.retries = f
        .integer("MaximumRetryAttempts")
        .unwrap_or(definition.retries);
    definition.event_age_max_secs = f
        .integer("MaximumEventAgeInSeconds")
        .unwrap_or(definition.event_age_max_secs);
    f.reject(
        &["DestinationConfig"],
        "results are not forwarded; remove it",
    );
}
