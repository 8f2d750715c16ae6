//! The volumes of all apps, for `allot volume`.

use std::collections::BTreeMap;

use allotment_framework_sdk::runtime::volumes::{
    VolumeClaim, VolumeClaims, VolumeError, VolumeRequest,
};
use allotment_types::{AgentId, Fixed};

use crate::core::app::AppDefinition;
use crate::core::constraint::{ConstraintFields, PeerInstances};
use crate::core::id::{AppId, InstanceId};
use crate::core::locations::NamedVolumeCopy;
use crate::core::resident::{InstanceVolumeLocation, volume_id};
use crate::core::{ServicesCore, place};

impl ServicesCore {
    /// Running, waiting and parked instances that have volumes.
    fn volume_locations(
        &self,
    ) -> impl Iterator<Item = (&AppDefinition, &InstanceId, &InstanceVolumeLocation)> {
        let instances = self.instances.values().flat_map(|fleet| fleet.values());
        let wanted = instances.filter_map(|instance| {
            let app = self
                .apps
                .get(&instance.app.id)
                .map_or(&instance.app, |state| &state.spec);
            Some((&**app, &instance.id, instance.volume_location.as_ref()?))
        });
        let parked = self.apps.iter().flat_map(|(id, state)| {
            let parked = self.parked.get(id).into_iter().flatten();
            parked.map(|(id, instance)| (&*state.spec, id, &instance.volume_location))
        });
        wanted.chain(parked)
    }

    /// The persistent volumes that instances need.
    pub fn volume_claims(&self) -> VolumeClaims {
        let mut claims = Vec::new();
        for (app, instance, location) in self.volume_locations() {
            let held = self
                .holdings
                .get(instance)
                .into_iter()
                .flat_map(|it| &it.volumes);
            let defined = app.persistent_volumes().map(|(path, it)| (path, it.size));
            // An added volume of a parked instance does not exist until that returns.
            let is_new = self
                .holdings
                .get(instance)
                .is_none_or(|it| it.volumes.is_empty() || it.requested_at.is_some());
            let all = defined
                .filter(|_| is_new)
                .chain(held.map(|(path, size)| (path.as_str(), *size)));
            // An adopted volume is only a link to a named one.
            let own = all.filter(|(path, _)| self.adopter_of(instance, path).is_none());
            for (path, size) in BTreeMap::from_iter(own) {
                let mut claim = VolumeClaim::default();
                claim.id = volume_id(&self.settings.name, instance, path);
                claim.agent = location.agent.to_string();
                claim.role = location
                    .role
                    .as_ref()
                    .unwrap_or(&self.settings.role)
                    .to_string();
                claim.owner = app.id.to_string();
                claim.instance = instance.to_string();
                claim.container_path = path.to_owned();
                claim.size_mib = Fixed::units(size).as_f64();
                claims.push(claim);
            }
        }
        VolumeClaims::new(format!("{}#", self.settings.name), claims)
    }

    /// Moves or abandons an instance's volumes. The next step returns the records.
    ///
    /// # Errors
    /// The instance is unknown, has a task, or cannot run on the new agent.
    pub fn change_volumes(&mut self, request: &VolumeRequest) -> Result<(), VolumeError> {
        if let Some(volume) = NamedVolumeCopy::parse(&request.instance) {
            let to = request.agent.as_deref().map(AgentId::parse).transpose();
            if let Some(to) = to.ok().filter(|_| !request.dry_run) {
                self.relocate_named_volume(volume, to.as_ref());
            }
            return Ok(());
        }
        let found = self
            .volume_locations()
            .find(|(_, id, _)| id.as_str() == request.instance);
        let (spec, id, _) = found.ok_or_else(|| VolumeError::NotFound(request.instance.clone()))?;
        let instance = self.instances_of(&spec.id).find(|it| it.id == *id);
        if let Some(task) = instance.and_then(|it| it.task.as_ref()) {
            return Err(VolumeError::InUse(format!("task {}", task.id)));
        }
        let unsuitable = || VolumeError::Unsuitable(spec.id.to_string());
        let agent = request.agent.as_ref();
        let agent = agent.map(|it| self.suitable_agent(spec, id, it).ok_or_else(unsuitable));
        let (agent, app, id) = (agent.transpose()?, spec.id.clone(), id.clone());
        match agent {
            _ if request.dry_run => {}
            Some(agent) => self.move_volumes(&app, &id, agent),
            None => self.abandon_instance_data(&app, &id),
        }
        Ok(())
    }

    /// The id of `agent`, if the app's constraints allow the `moved` instance there, given the
    /// agents of the other instances' volumes.
    fn suitable_agent(
        &self,
        app: &AppDefinition,
        moved: &InstanceId,
        agent: &str,
    ) -> Option<AgentId> {
        let agent = AgentId::parse(agent).ok()?;
        let fields_of_agent = |agent| {
            self.scheduler
                .plan()
                .agents
                .get(agent)
                .map(|it| ConstraintFields::of(it))
        };
        let others = self
            .volume_locations()
            .filter(|(owner, id, _)| owner.id == app.id && *id != moved);
        let peer_fields: Vec<ConstraintFields> = others
            .filter_map(|(.., it)| fields_of_agent(&it.agent))
            .collect();
        let peers = PeerInstances {
            agent_fields: peer_fields.iter().collect(),
            ..PeerInstances::default()
        };
        let (fields, hosts) = (fields_of_agent(&agent)?, self.data_hosts(app));
        let has_local_data =
            hosts.is_empty() || fields.get("hostname").is_some_and(|it| hosts.contains(it));
        (has_local_data && place::satisfies_constraints(app, &fields, &peers)).then_some(agent)
    }

    fn move_volumes(&mut self, app: &AppId, id: &InstanceId, agent: AgentId) {
        let is_new = self.holdings.get(id).is_none_or(|it| it.volumes.is_empty());
        if let Some(spec) = self.current_definition(app).filter(|_| is_new) {
            self.hold_volumes(&spec, id);
        }
        // Cancel the cleanup of an earlier attempt to create the volumes on that agent.
        if self
            .volumes_to_destroy
            .get(id)
            .is_some_and(|(recorded_agent, _)| *recorded_agent == agent)
        {
            self.volumes_to_destroy.remove(id);
            self.save_volume_cleanup(id);
        }
        if let Some(parked) = self.parked.get_mut(app).and_then(|all| all.get_mut(id)) {
            (parked.volume_location.agent, parked.volume_location.exists) = (agent, true);
            self.save_parked(app, id);
        } else if let Some(location) = self
            .instance_mut(app, id)
            .and_then(|instance| instance.volume_location.as_mut())
        {
            (location.agent, location.exists) = (agent, true);
            self.save_instance(app, id);
            self.app_demands.remove(app);
            self.dirty.insert(app.clone());
            self.scheduler.wake();
        }
    }

    /// Removes an instance and marks its volumes for destruction. Its replacement is a new
    /// instance, whose volumes have new ids.
    fn abandon_instance_data(&mut self, app: &AppId, id: &InstanceId) {
        if let Some(parked) = self.parked.get_mut(app).and_then(|all| all.remove(id)) {
            self.save_parked(app, id);
            self.mark_for_destruction(id, parked.volume_location);
        } else {
            self.abandon_volumes(app, id);
            self.remove_instance(app, id);
        }
    }
}
