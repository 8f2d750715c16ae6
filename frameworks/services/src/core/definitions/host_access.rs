//! What an app needs of a host, and whether an agent's attribute allows it.

use allotment_images::host_access::{self, HostAccess, HostAccessRefusal};
use allotment_images::internal::{NFS_ATTRIBUTE, NfsVolume};
use allotment_images::run_options::RunOptions;

use crate::core::app::AppDefinition;
use crate::core::constraint::{ConstraintFields, PeerInstances};
use crate::core::container::AppVolume;
use crate::core::{ServicesCore, templates};

const PARAMETERS: [&str; 6] = ["volume", "v", "mount", "device", "pid", "cap-add"];

impl AppDefinition {
    /// Its host paths, and its other options that an agent may refuse. `None` if it has neither. A
    /// path with a template is left to the agent.
    pub(in crate::core) fn host_requests(&self) -> Option<(Vec<&str>, RunOptions)> {
        let of_app = self
            .container
            .iter()
            .flat_map(|it| &it.volumes)
            .filter_map(|it| match it {
                AppVolume::Host { host_path, .. } => Some(host_path.as_str()),
                _ => None,
            });
        let of_pod = self.pod.iter().flat_map(|it| &it.volumes).filter(|volume| {
            let mut mounts = self.containers().iter().flat_map(|it| &it.volume_mounts);
            mounts.any(|it| it.name == volume.name)
        });
        let paths = of_app.chain(of_pod.filter_map(|it| it.host.as_deref()));
        let paths =
            Vec::from_iter(paths.filter(|it| it.starts_with('/') && !templates::is_template(it)));
        let mut options = None;
        for it in self
            .parameters()
            .filter(|it| PARAMETERS.contains(&it.key.as_str()))
        {
            if !templates::is_template(&it.value) {
                // Validation has reported the errors.
                let _ = RunOptions::read(options.get_or_insert_default(), &it.key, &it.value);
            }
        }
        (options.is_some() || !paths.is_empty()).then(|| (paths, options.unwrap_or_default()))
    }

    fn nfs_volumes(&self) -> impl Iterator<Item = NfsVolume> {
        (self.container.iter()).flat_map(|it| it.nfs_volumes().map(|(_, volume)| volume))
    }

    /// Each message follows "allows".
    fn refusals_of(&self, agent: &ConstraintFields) -> Vec<String> {
        let is_refused =
            |it: &NfsVolume| !it.is_allowed_by(agent.get(NFS_ATTRIBUTE).unwrap_or_default());
        let of_nfs = self.nfs_volumes().filter(is_refused).map(|it| it.refusal());
        let of_host = self.access_refusals_of(agent).into_iter();
        of_host.map(|it| it.to_string()).chain(of_nfs).collect()
    }

    fn access_refusals_of(&self, agent: &ConstraintFields) -> Vec<HostAccessRefusal> {
        let access = agent.get(host_access::ATTRIBUTE);
        let Some((access, (paths, options))) =
            access.and_then(|it| Some((it, self.host_requests()?)))
        else {
            return Vec::new();
        };
        let access = HostAccess::parse(access);
        let paths = paths
            .into_iter()
            .filter(|it| !access.allows_path(it.as_ref()));
        (paths.map(|it| HostAccessRefusal::Path(it.to_owned())))
            .chain(access.refusals(&options))
            .collect()
    }

    /// Why this agent is not chosen. A global app must not skip one silently, so its task fails there.
    pub(in crate::core) fn host_refusals(&self, agent: &ConstraintFields) -> Vec<String> {
        let mut refusals = self.refusals_of(agent);
        refusals.retain(|_| !self.is_global());
        refusals
    }

    /// The message for an app that all of these agents refuse, as far as its constraints allow them.
    pub(in crate::core) fn refusal_by_all<'a>(
        &self,
        agents: impl Iterator<Item = &'a ConstraintFields>,
    ) -> Option<String> {
        let no_peers = PeerInstances::default();
        let allowed = agents.filter(|it| {
            self.constraints
                .iter()
                .all(|c| c.evaluate(it, &no_peers).is_ok())
        });
        let fewest = allowed
            .map(|it| self.refusals_of(it))
            .min_by_key(Vec::len)?;
        let agent = if self.constraints.is_empty() {
            "no agent"
        } else {
            "no agent that it may use"
        };
        let each = Vec::from_iter(fewest.iter().map(|it| format!("{agent} allows {it}")));
        (!each.is_empty()).then(|| each.join("; "))
    }
}

impl ServicesCore {
    /// The message for an app that every agent would refuse.
    pub(in crate::core) fn host_refusal(&self, app: &AppDefinition) -> Option<String> {
        if app.instances == 0 || app.host_requests().is_none() && app.nfs_volumes().next().is_none()
        {
            return None;
        }
        let agents = self.scheduler.plan().agents.values();
        app.refusal_by_all(Vec::from_iter(agents.map(|it| ConstraintFields::of(it))).iter())
    }
}
