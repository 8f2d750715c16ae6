//! SAM's events, and the resources that become schedules and bucket triggers.

use allotment_functions::trigger::Trigger;

use super::{CloudFormationReader, NO_IAM};
use crate::StackResourceKind;
use crate::placeholder;
use crate::template::fields::TemplateFields;
use crate::template::native;
use crate::template::tree::TemplateNode;

impl CloudFormationReader<'_> {
    /// The triggers for one entry of a SAM function's `Events`.
    pub(super) fn event(&self, name: &str, node: &TemplateNode) -> Vec<Trigger> {
        let path = format!("Events.{name:.100}");
        let mut event = TemplateFields::of(self.cx, &path, node);
        let kind = event.required("Type");
        let mut f = TemplateFields::of(self.cx, &path, &event.node("Properties"));
        match kind.as_deref() {
            Some("Api") => self.api_event(f, true).into_iter().collect(),
            Some("HttpApi") => self.api_event(f, false).into_iter().collect(),
            Some(kind @ ("Schedule" | "ScheduleV2")) => {
                let key = if kind == "Schedule" {
                    "Schedule"
                } else {
                    "ScheduleExpression"
                };
                let (expression, input) = (self.timing(&mut f, key), self.target(&mut f));
                expression
                    .map(|expression| Trigger::Schedule { expression, input })
                    .into_iter()
                    .collect()
            }
            Some("S3") => {
                let bucket = f.required("Bucket").unwrap_or_default();
                self.notification(&bucket, &mut f, "Events")
            }
            other => {
                if let Some(kind) = other {
                    self.cx.refuse(node.line, format!("{path}: events of type {kind:.100} are not supported; use Api, HttpApi, S3, Schedule or ScheduleV2"));
                }
                f.rest();
                Vec::new()
            }
        }
    }

    /// The expression of a schedule, unless that is disabled.
    fn timing(&self, f: &mut TemplateFields<'_>, key: &str) -> Option<String> {
        let has_pattern = f.contains("EventPattern");
        f.reject(&["EventPattern"], "there is no event bus; use a schedule");
        let expression = if has_pattern {
            f.text(key)
        } else {
            f.required(key)
        };
        let is_disabled = (f.one_of("State", &["ENABLED", "DISABLED"]) == Some("DISABLED"))
            | (f.flag("Enabled") == Some(false));
        if expression
            .as_ref()
            .is_some_and(|it| it.starts_with("rate("))
        {
            f.ignore(
                &["ScheduleExpressionTimezone"],
                "a rate is the same in all time zones",
            );
        }
        f.one_of("ScheduleExpressionTimezone", &["UTC", "Etc/UTC"]);
        f.one_of("EventBusName", &["default"]);
        f.reject(
            &["StartDate", "EndDate"],
            "a schedule runs while its stack exists; remove it",
        );
        f.ignore(
            &[
                "Name",
                "OmitName",
                "Description",
                "GroupName",
                "Tags",
                "FlexibleTimeWindow",
                "KmsKeyArn",
            ],
            "a schedule is only a trigger of its function",
        );
        f.ignore(&["RoleArn", "PermissionsBoundary"], NO_IAM);
        if is_disabled {
            self.cx.no_effect(f.line, "the schedule is disabled");
        }
        expression.filter(|_| !is_disabled)
    }

    /// The input that a schedule's target gets.
    fn target(&self, f: &mut TemplateFields<'_>) -> Option<String> {
        f.ignore(&["RetryPolicy"], "the function's own retries apply");
        f.ignore(&["RoleArn"], NO_IAM);
        f.reject(
            &["DeadLetterConfig"],
            "failed events stay with the function; remove it",
        );
        f.text("Input")
    }

    fn scheduled(&self, expression: Option<&String>, mut target: TemplateFields<'_>) {
        let input = self.target(&mut target);
        let trigger = expression
            .cloned()
            .map(|expression| Trigger::Schedule { expression, input });
        self.attach(target.line, target.required("Arn"), trigger);
    }

    pub(super) fn rule(&self, mut f: TemplateFields<'_>) {
        let expression = self.timing(&mut f, "ScheduleExpression");
        if !f.contains("Targets") {
            self.cx.no_effect(f.line, "the rule has no targets");
        }
        for target in f.node("Targets").items() {
            let mut target = TemplateFields::of(self.cx, "Targets", target);
            // It only tells the targets apart.
            target.node("Id");
            self.scheduled(expression.as_ref(), target);
        }
    }

    pub(super) fn schedule(&self, mut f: TemplateFields<'_>) {
        let expression = self.timing(&mut f, "ScheduleExpression");
        self.scheduled(expression.as_ref(), f.nested("Target"));
    }

    fn notification(&self, bucket: &str, f: &mut TemplateFields<'_>, key: &str) -> Vec<Trigger> {
        let (mut prefix, mut suffix) = (String::new(), String::new());
        for rule in f.nested("Filter").nested("S3Key").node("Rules").items() {
            let mut rule = TemplateFields::of(self.cx, "Filter.S3Key.Rules", rule);
            let value = rule.required("Value").unwrap_or_default();
            rule.require("Name");
            match rule.one_of("Name", &["prefix", "suffix"]) {
                Some("prefix") => prefix = value,
                _ => suffix = value,
            }
        }
        f.require(key);
        let line = f.line_of(key);
        let trigger = |event: &String| {
            let removed = match event.rsplit_once(':') {
                Some(("s3:ObjectCreated", _)) => false,
                Some(("s3:ObjectRemoved", _)) => true,
                _ if placeholder::is_missing(event) => return None,
                _ => {
                    self.cx.refuse(line, format!("the event {event:.100} is not supported; use s3:ObjectCreated:* or s3:ObjectRemoved:*"));
                    return None;
                }
            };
            if !event.ends_with('*') {
                self.cx.note(
                    line,
                    format!("{event} fires however the object was created or removed"),
                );
            }
            Some(Trigger::S3 {
                bucket: bucket.to_owned(),
                prefix: prefix.clone(),
                suffix: suffix.clone(),
                removed,
            })
        };
        f.texts(key).iter().filter_map(trigger).collect()
    }

    pub(super) fn bucket(&self, mut f: TemplateFields<'_>) {
        let cx = self.cx;
        let name = native::name(
            cx,
            StackResourceKind::Bucket,
            &cx.subject(),
            f.take("BucketName").as_ref(),
        );
        let mut notifications = f.nested("NotificationConfiguration");
        for node in notifications.node("LambdaConfigurations").items() {
            let mut one = TemplateFields::of(cx, "LambdaConfigurations", node);
            let triggers = self.notification(&name, &mut one, "Event");
            self.attach(node.line, one.required("Function"), triggers);
        }
        f.ignore_rest("the S3 server's defaults apply");
        native::bucket(cx, f.line, name);
    }
}
