//! Agents on EC2 instances, through the `aws` client.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::contract::{ListedMachine, ProviderMachine, ProviderRequest};
use crate::options::ProviderOptions;
use crate::records::ProviderRecord;
use crate::site::{ProviderSite, SiteJob, SiteJobPhase};
use crate::{client, script};

const OPTIONS: [&str; 18] = [
    "image",
    "instance-type",
    "launch-template",
    "subnet",
    "security-groups",
    "key-name",
    "instance-profile",
    "spot",
    "spot-max-price",
    "tag.KEY",
    "region",
    "profile",
    "endpoint-url",
    "allot",
    "allot-url",
    "allot-sha256",
    "work-dir",
    "setup",
];
const OWNER_TAG: &str = "allot-owner";
const MACHINE_TAG: &str = "allot-machine";
/// EC2's limit.
const USER_DATA_MAX: usize = 16 * 1024;

#[derive(Debug)]
pub(crate) struct Ec2<'a> {
    owner: &'a str,
    options: ProviderOptions<'a>,
}

#[derive(Debug, Deserialize)]
struct Ec2Instance {
    id: String,
    name: Option<String>,
    state: String,
    reason: Option<String>,
}

impl<'a> Ec2<'a> {
    pub(crate) fn new(request: &'a ProviderRequest) -> anyhow::Result<Self> {
        Ok(Self {
            owner: &request.owner,
            options: ProviderOptions::new(request, &OPTIONS)?,
        })
    }

    fn command(&self, operation: &str, flag: &str) -> Command {
        let mut command = Command::new("aws");
        command.env("AWS_PAGER", "");
        command.env("AWS_CLI_AUTO_PROMPT", "off");
        command.args(
            self.options
                .as_flags(&["region", "profile", "endpoint-url"]),
        );
        command.args(["--output=json", "ec2", operation, flag]);
        command
    }

    fn run_instances(&self, machine: &ProviderMachine, flag: &str) -> anyhow::Result<String> {
        let user_data = script::user_data(self.options, machine)?;
        ensure!(
            user_data.len() <= USER_DATA_MAX,
            "the user data has {} bytes, but EC2 allows {USER_DATA_MAX}; shorten the setup script",
            user_data.len()
        );
        // As JSON, because the client reads a flag's value from a file if it looks like a URL.
        let parameters = format!("--cli-input-json={}", self.parameters(machine)?);
        let mut command = self.command("run-instances", &parameters);
        command.args(["--user-data=file:///dev/stdin", flag]);
        client::run(&mut command, &user_data)
    }

    fn parameters(&self, machine: &ProviderMachine) -> anyhow::Result<Value> {
        let options = self.options;
        let mut parameters = json!({
            "MinCount": 1,
            "MaxCount": 1,
            "ClientToken": machine.name,
            "InstanceInitiatedShutdownBehavior": "terminate",
            "TagSpecifications": [{"ResourceType": "instance", "Tags": self.tags(machine)?}],
        });
        match options.get("launch-template") {
            Some(id) if id.starts_with("lt-") => {
                parameters["LaunchTemplate"] = json!({"LaunchTemplateId": id});
            }
            Some(name) => parameters["LaunchTemplate"] = json!({"LaunchTemplateName": name}),
            None => {
                options.required("image")?;
                options.required("instance-type")?;
            }
        }
        let texts = [
            ("image", "ImageId"),
            ("instance-type", "InstanceType"),
            ("subnet", "SubnetId"),
            ("key-name", "KeyName"),
        ];
        for (option, parameter) in texts {
            if let Some(value) = options.get(option) {
                parameters[parameter] = json!(value);
            }
        }
        if options.get("security-groups").is_some() {
            parameters["SecurityGroupIds"] = json!(options.list("security-groups"));
        }
        if let Some(name) = options.get("instance-profile") {
            parameters["IamInstanceProfile"] = json!({"Name": name});
        }
        match (options.switch("spot")?, options.get("spot-max-price")) {
            (false, None) => {}
            (false, Some(_)) => bail!("option spot-max-price needs --option spot=true"),
            (true, price) => {
                // A persistent request would start another instance, with a used token.
                let mut spot = json!({
                    "SpotInstanceType": "one-time",
                    "InstanceInterruptionBehavior": "terminate",
                });
                if let Some(price) = price {
                    spot["MaxPrice"] = json!(price);
                }
                parameters["InstanceMarketOptions"] =
                    json!({"MarketType": "spot", "SpotOptions": spot});
            }
        }
        Ok(parameters)
    }

    fn tags(&self, machine: &ProviderMachine) -> anyhow::Result<Vec<Value>> {
        let builtin_tags = [
            ("Name", machine.name.as_str()),
            (OWNER_TAG, self.owner),
            (MACHINE_TAG, &machine.name),
        ];
        let user_tags = self.options.with_prefix("tag.");
        for (key, _) in &user_tags {
            ensure!(
                builtin_tags
                    .iter()
                    .all(|(builtin_tags, _)| builtin_tags != key),
                "option tag.{key} conflicts with the provider's own tags; remove it"
            );
        }
        let tag = |(key, value)| json!({"Key": key, "Value": value});
        Ok(builtin_tags.into_iter().chain(user_tags).map(tag).collect())
    }
}

/// EC2's error code, which the `aws` client prints only as part of its message.
#[derive(PartialEq)]
enum Ec2ErrorCode {
    DryRunOperation,
    Other,
}

impl Ec2ErrorCode {
    fn of(error: &anyhow::Error) -> Self {
        if error.to_string().contains("(DryRunOperation)") {
            Self::DryRunOperation
        } else {
            Self::Other
        }
    }
}

impl ProviderSite for Ec2<'_> {
    /// EC2's API is eventually consistent.
    const LISTING_DELAY: Duration = Duration::from_secs(300);
    const LOGS_MAX: usize = 3;

    fn check(&self, machine: &ProviderMachine) -> anyhow::Result<()> {
        match self.run_instances(machine, "--dry-run") {
            // This error is how EC2 reports that the request would have succeeded.
            Err(error) if Ec2ErrorCode::of(&error) != Ec2ErrorCode::DryRunOperation => Err(error),
            _ => Ok(()),
        }
    }

    fn submit(
        &self,
        machine: &ProviderMachine,
        _record: &ProviderRecord,
    ) -> anyhow::Result<String> {
        let printed = self.run_instances(machine, "--query=Instances[0].InstanceId")?;
        client::json("aws", &printed)
    }

    fn jobs(&self) -> anyhow::Result<Vec<SiteJob>> {
        let filter = format!("--filters=Name=tag:{OWNER_TAG},Values={}", self.owner);
        let mut command = self.command("describe-instances", &filter);
        command.arg(format!(
            "--query=Reservations[].Instances[].{{id: InstanceId, state: State.Name, \
             reason: StateReason.Message, name: Tags[?Key=='{MACHINE_TAG}'] | [0].Value}}"
        ));
        let instances: Vec<Ec2Instance> = client::json("aws", &client::run(&mut command, "")?)?;
        Ok(instances.into_iter().filter_map(job).collect())
    }

    fn cancel(&self, id: &str) -> anyhow::Result<()> {
        let mut command = self.command("terminate-instances", &format!("--instance-ids={id}"));
        client::run(&mut command, "")
            .map(drop)
            .with_context(|| format!("cannot terminate {id}"))
    }

    fn log(&self, machine: &ListedMachine, _record: Option<&ProviderRecord>) -> Option<String> {
        let mut command = self.command(
            "get-console-output",
            &format!("--instance-id={}", machine.id),
        );
        let printed = client::run(command.arg("--query=Output"), "").ok()?;
        script::console_log(&client::json::<String>("aws", &printed).ok()?)
    }
}

fn job(instance: Ec2Instance) -> Option<SiteJob> {
    let Ec2Instance { id, state, .. } = instance;
    let phase = match state.as_str() {
        "shutting-down" | "terminated" => SiteJobPhase::Ended,
        "stopping" | "stopped" => SiteJobPhase::Stuck,
        _ => SiteJobPhase::Running,
    };
    let cause = instance.reason.filter(|cause| !cause.is_empty());
    let cause = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
    Some(SiteJob {
        reason: (phase != SiteJobPhase::Running)
            .then(|| format!("instance {id} is {state}{cause}")),
        id,
        name: instance.name?,
        phase,
    })
}
