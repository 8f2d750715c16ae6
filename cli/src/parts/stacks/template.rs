//! A template with its inputs, and `allot stack add --dry-run`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use allotment_security::Caller;
use allotment_stacks::StackName;
use allotment_stacks::edge::identity::StackCallerIdentity;
use allotment_stacks::edge::session::StackSession;
use allotment_stacks::edge::{TemplateFiles, secrets};
use allotment_stacks::engine::{
    self, LiveResources, StackApplyOptions, StackGoal, StackGoalSource, StackPlan, StackState,
};
use allotment_stacks::placeholder::PlaceholderValues;
use allotment_stacks::template::{
    self, S3, Severity, TEXT_LEN_MAX, TemplateFinding, TemplateInputs, TemplateSettings, code,
};

use super::{reporter, view};
use crate::context::CliContext;
use crate::exit::CliError;

#[derive(Debug, clap::Args)]
pub(super) struct StackTemplateArgs {
    /// Template: TOSCA, CloudFormation, SAM or Heat, in YAML or JSON
    file: PathBuf,
    /// Name the stack, as NAME or TEAM/NAME; a member of one team gets that team [default: the
    /// file's name, or its directory's for a file named template]
    #[arg(long, short)]
    name: Option<StackName>,
    /// Set an input or parameter (repeatable) [default: the template's defaults]
    #[arg(long, short, value_name = "NAME=VALUE")]
    input: Vec<String>,
    /// Read inputs from this YAML or JSON file, which keeps secrets off the command line
    #[arg(long, value_name = "FILE")]
    inputs: Option<PathBuf>,
    /// Read this environment file of Heat; later ones override earlier ones (repeatable)
    #[arg(long, short, value_name = "FILE")]
    environment: Vec<PathBuf>,
    /// Take over resources that already exist and are not this stack's
    #[arg(long)]
    adopt: bool,
    /// Destroy the persistent volumes of the apps that are deleted or replaced
    #[arg(long)]
    delete_volumes: bool,
    /// Start the workers of INDIGO's Mesos clusters with this provider of pools
    #[arg(long, value_name = "NAME", default_value = "local")]
    pool_provider: String,
    /// Set an option of that provider (repeatable) [default: none]
    #[arg(long, value_name = "KEY=VALUE")]
    pool_option: Vec<String>,
    /// Create buckets on this S3 server, with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, which
    /// the stack's functions also get [default: none]
    #[arg(long, value_name = "URL")]
    s3: Option<String>,
}

/// A template that was read for a stack.
pub(super) struct LoadedTemplate {
    pub(super) goal: StackGoal,
    pub(super) values: PlaceholderValues,
    pub(super) report: TemplateFindings,
    pub(super) files: TemplateFiles,
}

/// The findings from reading a template.
#[derive(Default)]
pub(super) struct TemplateFindings {
    pub(super) findings: Vec<TemplateFinding>,
    lines: BTreeMap<String, usize>,
}

impl TemplateFindings {
    /// Adds the plan's blockers, at the lines of their resources.
    pub(super) fn add(&mut self, plan: &StackPlan) {
        self.findings
            .extend(plan.blockers.iter().map(|(id, reason)| TemplateFinding {
                line: self.lines.get(id).copied().unwrap_or(0),
                subject: id.clone(),
                severity: Severity::Blocked,
                text: reason.clone(),
            }));
        self.findings.sort();
    }

    /// Fails with all findings that are at least this severe.
    pub(super) fn check(&self, severity: Severity, heading: &str) -> Result<(), CliError> {
        let found: Vec<_> = self
            .findings
            .iter()
            .filter(|it| it.severity <= severity)
            .collect();
        if found.is_empty() {
            Ok(())
        } else {
            Err(listed(heading, found))
        }
    }
}

fn listed<'a>(heading: &str, findings: impl IntoIterator<Item = &'a TemplateFinding>) -> CliError {
    let lines: String = findings
        .into_iter()
        .map(|it| format!("\n  {}", crate::output::sanitize(&it.to_string())))
        .collect();
    CliError::Usage(format!("{heading}:{lines}"))
}

/// Splits `NAME=VALUE`. The value may be a secret, so the error omits it.
fn pair<'a>(flag: &str, text: &'a str) -> Result<(&'a str, &'a str), CliError> {
    let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
    pair.ok_or_else(|| {
        CliError::Usage(format!(
            "a value of {flag} lacks its name; write {flag} NAME=VALUE"
        ))
    })
}

impl StackTemplateArgs {
    pub(super) fn text(&self) -> Result<String, CliError> {
        code::read_text(&self.file, TEXT_LEN_MAX)
            .map_err(|error| CliError::Usage(error.to_string()))
    }

    fn directory(&self) -> PathBuf {
        let file = std::path::absolute(&self.file).unwrap_or_else(|_| self.file.clone());
        file.parent().map(Path::to_owned).unwrap_or_default()
    }

    pub(super) fn name(&self) -> StackName {
        self.name.clone().unwrap_or_else(|| {
            let directory = self.directory().canonicalize().unwrap_or_default();
            let stem = self.file.file_stem().filter(|stem| *stem != "template");
            StackName::resembling(
                &stem
                    .or_else(|| directory.file_name())
                    .unwrap_or_default()
                    .to_string_lossy(),
            )
        })
    }

    pub(super) fn options(&self, caller: Caller) -> StackApplyOptions {
        StackApplyOptions {
            caller,
            adopt: self.adopt,
            delete_volumes: self.delete_volumes,
        }
    }

    fn settings(&self, stack: StackName, is_secured: bool) -> Result<TemplateSettings, CliError> {
        let mut inputs = TemplateInputs::default();
        if let Some(file) = &self.inputs {
            let text = code::read_text(file, TEXT_LEN_MAX)
                .map_err(|error| CliError::Usage(error.to_string()))?;
            inputs
                .read(&text)
                .map_err(|reason| CliError::Usage(format!("{}, {reason}", file.display())))?;
        }
        for file in &self.environment {
            let text = code::read_text(file, TEXT_LEN_MAX)
                .map_err(|error| CliError::Usage(error.to_string()))?;
            let path = std::path::absolute(file).unwrap_or_else(|_| file.clone());
            inputs
                .add_environment(path, &text)
                .map_err(|reason| CliError::Usage(format!("{}, {reason}", file.display())))?;
        }
        for text in &self.input {
            let (name, value) = pair("--input", text)?;
            inputs.set(name, value);
        }
        let options = self.pool_option.iter().map(|text| {
            pair("--pool-option", text).map(|(key, value)| (key.to_owned(), value.to_owned()))
        });
        let variable = |name: &str| {
            std::env::var(name).map_err(|_| {
                CliError::Usage(format!(
                    "--s3 needs an access key; set {name} in the environment"
                ))
            })
        };
        let s3 = self.s3.as_ref().map(|url| {
            let url = url.trim_end_matches('/').to_owned();
            Ok::<_, CliError>(S3 {
                url,
                key_id: variable("AWS_ACCESS_KEY_ID")?,
                secret: variable("AWS_SECRET_ACCESS_KEY")?,
            })
        });
        Ok(TemplateSettings {
            stack,
            directory: self.directory(),
            inputs,
            is_secured,
            pool_provider: self.pool_provider.clone(),
            pool_options: options.collect::<Result<_, _>>()?,
            s3: s3.transpose()?,
        })
    }

    pub(super) fn load(
        &self,
        text: &str,
        stack: &StackName,
        is_secured: bool,
        secrets: BTreeMap<String, String>,
    ) -> Result<LoadedTemplate, CliError> {
        let settings = self.settings(stack.clone(), is_secured)?;
        let (directory, s3) = (settings.directory.clone(), settings.s3.clone());
        let read = template::read(text, settings, PlaceholderValues::new(secrets));
        let template = read.map_err(|findings| {
            listed(
                &format!("{} cannot be planned", self.file.display()),
                &findings,
            )
        })?;
        Ok(LoadedTemplate {
            goal: StackGoal {
                stack: template.stack,
                source: StackGoalSource::Template,
            },
            values: template.values,
            report: TemplateFindings {
                findings: template.findings,
                lines: template.lines,
            },
            files: TemplateFiles {
                directory,
                code: template.code,
                s3,
            },
        })
    }

    /// Finds the caller. If that fails, errors in the template are reported first, because they are
    /// more useful.
    pub(super) async fn identity(
        &self,
        ctx: &CliContext,
        text: &str,
    ) -> anyhow::Result<StackCallerIdentity> {
        StackCallerIdentity::find(ctx).await.or_else(|error| {
            self.load(text, &self.name(), true, BTreeMap::new())?;
            Err(match error.downcast() {
                Ok(CliError::Unreachable(reason)) => CliError::Unreachable(format!(
                    "{reason}\n`allot stack add --dry-run --offline` needs no cluster"
                ))
                .into(),
                Ok(other) => other.into(),
                Err(error) => error,
            })
        })
    }
}

pub(super) async fn plan(
    ctx: &CliContext,
    args: &StackTemplateArgs,
    is_offline: bool,
) -> anyhow::Result<()> {
    let text = args.text()?;
    if is_offline {
        let name = args.name();
        let LoadedTemplate {
            goal,
            values,
            mut report,
            ..
        } = args.load(&text, &name, true, BTreeMap::new())?;
        let (state, options) = (StackState::new(name), args.options(Caller::anybody()));
        let plan = engine::plan(&goal, &state, &LiveResources::default(), &values, &options);
        report.add(&plan);
        return view::plan(
            ctx.output,
            &state.name,
            &goal,
            &plan,
            &report.findings,
            &values,
        );
    }
    let identity = args.identity(ctx, &text).await?;
    let name = identity.qualify(&args.name())?;
    let secrets = secrets::load(ctx, &name).await?;
    let LoadedTemplate {
        goal,
        values,
        mut report,
        files,
    } = args.load(&text, &name, identity.is_secured, secrets)?;
    let mut session = StackSession::new(ctx, &name, files, None, reporter::terminal(ctx))?;
    let mut run = session.run(values, args.options(identity.caller)).await?;
    let plan = run.plan(&goal).await;
    report.add(&plan);
    view::plan(
        ctx.output,
        &name,
        &goal,
        &plan,
        &report.findings,
        &run.values,
    )?;
    Ok(report.check(Severity::Missing, "inputs are missing")?)
}
