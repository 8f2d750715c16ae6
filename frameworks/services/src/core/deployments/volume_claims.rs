//! The persistent volumes of all instances, for `allot volume`.

use allotment_framework_sdk::runtime::volumes::{
    VolumeClaim, VolumeClaims, VolumeError, VolumeRequest,
};
use allotment_types::{AgentId, Fixed};

use crate::core::app::App;
use crate::core::constraint::{Peers, Place};
use crate::core::id::{AppId, InstanceId};
use crate::core::resident::{Home, volume_id};
use crate::core::{Core, place};

impl Core {
    /// Running, waiting and parked instances that have volumes.
    fn homes(&self) -> impl Iterator<Item = (&App, &InstanceId, &Home)> {
        let instances = self.fleets.values().flat_map(|fleet| fleet.values());
        let wanted = instances.filter_map(|it| {
            let app = self
                .apps
                .get(&it.app.id)
                .map_or(&it.app, |state| &state.spec);
            Some((&**app, &it.id, it.home.as_ref()?))
        });
        let parked = self.apps.iter().flat_map(|(id, state)| {
            let parked = self.parked.get(id).into_iter().flatten();
            parked.map(|(id, it)| (&*state.spec, id, &it.home))
        });
        wanted.chain(parked)
    }

    /// The volumes that instances need.
    pub fn volume_claims(&self) -> VolumeClaims {
        let mut claims = Vec::new();
        for (app, instance, home) in self.homes() {
            for (path, volume) in app.kept_volumes() {
                let mut claim = VolumeClaim::default();
                claim.id = volume_id(&self.settings.name, instance, path);
                claim.agent = home.agent.to_string();
                claim.role = home
                    .role
                    .as_ref()
                    .unwrap_or(&self.settings.role)
                    .to_string();
                claim.owner = app.id.to_string();
                claim.instance = instance.to_string();
                claim.container_path = path.to_owned();
                claim.size_mib = Fixed::units(volume.size).as_f64();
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
        let found = self
            .homes()
            .find(|(_, id, _)| id.as_str() == request.instance);
        let (spec, id, _) = found.ok_or_else(|| VolumeError::NotFound(request.instance.clone()))?;
        let instance = self.fleet(&spec.id).find(|it| it.id == *id);
        if let Some(task) = instance.and_then(|it| it.task.as_ref()) {
            return Err(VolumeError::InUse(format!("task {}", task.id)));
        }
        let unsuitable = || VolumeError::Unsuitable(spec.id.to_string());
        let agent = request.agent.as_ref();
        let agent = agent.map(|it| self.suitable_agent(spec, id, it).ok_or_else(unsuitable));
        let (agent, app, id) = (agent.transpose()?, spec.id.clone(), id.clone());
        match agent {
            _ if request.dry_run => {}
            Some(agent) => self.move_home(&app, &id, agent),
            None => self.abandon_home(&app, &id),
        }
        Ok(())
    }

    /// Checks the constraints against the agents of the other instances' volumes.
    fn suitable_agent(&self, app: &App, moved: &InstanceId, agent: &str) -> Option<AgentId> {
        let agent = AgentId::parse(agent).ok()?;
        let place_of = |agent| {
            self.scheduler
                .plan()
                .agents
                .get(agent)
                .map(|it| Place::of(it))
        };
        let others = self
            .homes()
            .filter(|(of, id, _)| of.id == app.id && *id != moved);
        let places: Vec<Place> = others.filter_map(|(.., it)| place_of(&it.agent)).collect();
        let peers = Peers {
            places: places.iter().collect(),
            ..Peers::default()
        };
        place::suits(app, &place_of(&agent)?, &peers).then_some(agent)
    }

    fn move_home(&mut self, app: &AppId, id: &InstanceId, agent: AgentId) {
        // Cancel the cleanup of an earlier attempt to create the volumes on that agent.
        if self.left.get(id).is_some_and(|(there, _)| *there == agent) {
            self.left.remove(id);
            self.save_left(id);
        }
        if let Some(parked) = self.parked.get_mut(app).and_then(|all| all.get_mut(id)) {
            (parked.home.agent, parked.home.exists) = (agent, true);
            self.save_parked(app, id);
        } else if let Some(home) = self.instance_mut(app, id).and_then(|it| it.home.as_mut()) {
            (home.agent, home.exists) = (agent, true);
            self.save_instance(app, id);
            self.app_demands.remove(app);
            self.dirty.insert(app.clone());
            self.scheduler.wake();
        }
    }

    /// The replacement is a new instance, so its volumes have new ids.
    fn abandon_home(&mut self, app: &AppId, id: &InstanceId) {
        if let Some(parked) = self.parked.get_mut(app).and_then(|all| all.remove(id)) {
            self.save_parked(app, id);
            self.leave(id, parked.home);
        } else {
            self.leave_home(app, id);
            self.remove_instance(app, id);
        }
    }
}
