//! Agents on OpenStack servers, through the `openstack` client.

use std::process::Command;

use anyhow::ensure;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::contract::{ListedMachine, ProviderMachine, ProviderRequest};
use crate::options::ProviderOptions;
use crate::records::ProviderRecord;
use crate::site::{ProviderSite, SiteJob, SiteJobPhase};
use crate::{client, script};

const OPTIONS: [&str; 13] = [
    "image",
    "flavor",
    "networks",
    "security-groups",
    "key-name",
    "availability-zone",
    "flags",
    "cloud",
    "allot",
    "allot-url",
    "allot-sha256",
    "work-dir",
    "setup",
];
/// Flags of `server create` that the provider sets, or that break its contract.
const RESERVED: [&str; 8] = [
    "user-data",
    "wait",
    "min",
    "max",
    "format",
    "column",
    "image",
    "flavor",
];
/// Nova allows 65,535 bytes of Base64.
const USER_DATA_MAX: usize = 49_149;
/// The reason of a server that Nova could not build.
const FAILED: &str = "ERROR";

#[derive(Debug)]
pub(crate) struct OpenStack<'a> {
    owner: &'a str,
    options: ProviderOptions<'a>,
    image: &'a str,
    flavor: &'a str,
    flags: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct OpenStackServer {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Name")]
    name: String,
    #[serde(rename = "Status")]
    status: String,
}

#[derive(Debug, Deserialize)]
struct Created {
    id: String,
}

#[derive(Debug, Deserialize)]
struct Flavor {
    vcpus: u64,
    ram: u64,
}

impl<'a> OpenStack<'a> {
    pub(crate) fn new(request: &'a ProviderRequest) -> anyhow::Result<Self> {
        let options = ProviderOptions::new(request, &OPTIONS)?;
        Ok(Self {
            owner: &request.owner,
            options,
            image: options.required("image")?,
            flavor: options.required("flavor")?,
            flags: options.flags(&RESERVED)?,
        })
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("openstack");
        let cloud = self.options.get("cloud");
        command.args(cloud.map(|cloud| format!("--os-cloud={cloud}")));
        command.args(arguments);
        command
    }

    fn show<T: DeserializeOwned>(&self, kind: &str, name: &str) -> anyhow::Result<T> {
        let mut command = self.command(&[kind, "show", "--format=json", "--", name]);
        client::json("openstack", &client::run(&mut command, "")?)
    }

    fn user_data(&self, machine: &ProviderMachine) -> anyhow::Result<String> {
        let user_data = script::user_data(self.options, machine)?;
        ensure!(
            user_data.len() <= USER_DATA_MAX,
            "the user data has {} bytes, but Nova allows {USER_DATA_MAX}; shorten the setup script",
            user_data.len()
        );
        Ok(user_data)
    }
}

impl ProviderSite for OpenStack<'_> {
    const LOGS_MAX: usize = 3;

    fn check(&self, machine: &ProviderMachine) -> anyhow::Result<()> {
        self.user_data(machine)?;
        let Flavor { vcpus, ram } = self.show("flavor", self.flavor)?;
        ensure!(
            vcpus >= machine.cpus && ram >= machine.mem_mib,
            "flavor {} has {vcpus} cores and {ram} MiB, but the pool's agents need {} cores and \
             {} MiB; choose a larger flavor, or lower --resources",
            self.flavor,
            machine.cpus,
            machine.mem_mib
        );
        self.show::<Value>("image", self.image).map(drop)
    }

    fn submit(
        &self,
        machine: &ProviderMachine,
        _record: &ProviderRecord,
    ) -> anyhow::Result<String> {
        let mut command = self.command(&["server", "create", "--format=json"]);
        let flags = ["image", "flavor", "key-name", "availability-zone"];
        command.args(self.options.as_flags(&flags));
        for flag in ["network", "security-group"] {
            let values = self.options.list(&format!("{flag}s"));
            command.args(values.iter().map(|value| format!("--{flag}={value}")));
        }
        command.args(&self.flags);
        command.args(["--user-data=/dev/stdin", "--", &machine.name]);
        let printed = client::run(&mut command, &self.user_data(machine)?)?;
        Ok(client::json::<Created>("openstack", &printed)?.id)
    }

    fn jobs(&self) -> anyhow::Result<Vec<SiteJob>> {
        let mut command = self.command(&["server", "list", "--format=json", "--no-name-lookup"]);
        // Without the limit, old clients stop after the first page.
        command.args(["--limit=-1", &format!("--name=^{}-", self.owner)]);
        let servers: Vec<OpenStackServer> =
            client::json("openstack", &client::run(&mut command, "")?)?;
        Ok(servers.into_iter().map(job).collect())
    }

    fn cancel(&self, id: &str) -> anyhow::Result<()> {
        client::run(&mut self.command(&["server", "delete", "--", id]), "").map(drop)
    }

    fn log(&self, machine: &ListedMachine, _record: Option<&ProviderRecord>) -> Option<String> {
        if machine.reason.as_ref()?.ends_with(FAILED) {
            let server: Value = self.show("server", &machine.id).ok()?;
            return client::excerpt(server["fault"]["message"].as_str()?);
        }
        let mut command = self.command(&["console", "log", "show", "--", &machine.id]);
        script::console_log(&client::run(&mut command, "").ok()?)
    }
}

fn job(OpenStackServer { id, name, status }: OpenStackServer) -> SiteJob {
    let phase = match status.as_str() {
        "DELETED" | "SOFT_DELETED" => SiteJobPhase::Ended,
        // A server that has powered off still counts against the quota.
        FAILED | "SHUTOFF" | "SHELVED" | "SHELVED_OFFLOADED" => SiteJobPhase::Stuck,
        _ => SiteJobPhase::Running,
    };
    SiteJob {
        reason: (status != "ACTIVE").then(|| format!("server {id} is {status}")),
        id,
        name,
        phase,
    }
}
