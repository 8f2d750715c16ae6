//! Operations on resources for dynamic reservations and persistent volumes, which change lots but
//! not amounts.

use super::{Lot, PersistentVolume, Reservation, ReservationKind, Resources};
use crate::Role;

impl Resources {
    /// The shared volumes. Every user of such a volume holds a copy of it.
    #[must_use]
    pub fn shared(&self) -> Self {
        self.filter(|_, lot| lot.is_shared())
    }

    /// The resources that have only one holder at a time.
    #[must_use]
    pub fn unshared(&self) -> Self {
        self.filter(|_, lot| !lot.is_shared())
    }

    /// The persistent volumes, with the lot of each.
    pub fn volumes(&self) -> impl Iterator<Item = (&Lot, &PersistentVolume)> {
        self.iter()
            .filter_map(|(_, lot, _)| Some((lot, lot.volume()?)))
    }

    /// The same amounts as the agent's configuration declares them, without dynamic reservations
    /// and volumes.
    #[must_use]
    pub fn declared(&self) -> Self {
        self.relotted(Lot::declared)
    }

    /// Applies the dynamic reservations and volumes of `self` to `declared`.
    ///
    /// # Errors
    /// The missing resources, if the configuration now declares too little.
    pub fn reapplied_to(&self, declared: &Self) -> Result<Self, Self> {
        let mut total = declared.clone();
        let mut missing = Self::EMPTY;
        for (name, lot, value) in self.iter() {
            let before = lot.declared();
            if before == *lot {
                continue;
            }
            let source = Self::EMPTY.with(name.clone(), before, value.clone());
            if total.contains(&source) {
                total.subtract(&source);
                total.add(&Self::EMPTY.with(name.clone(), lot.clone(), value.clone()));
            } else {
                missing.add(&source);
            }
        }
        if missing.is_empty() {
            Ok(total)
        } else {
            Err(missing)
        }
    }

    /// Adds a dynamic reservation for `role` by `principal` to each resource, as RESERVE does.
    ///
    /// For resources that are already reserved this is a refinement, and `role` must be a
    /// descendant of their role.
    #[must_use]
    pub fn reserved(&self, role: &Role, principal: Option<&str>) -> Self {
        self.relotted(|lot| {
            lot.with(|info| {
                info.reservations.push(Reservation {
                    kind: ReservationKind::Dynamic,
                    role: role.clone(),
                    principal: principal.map(str::to_owned),
                    labels: Vec::new(),
                });
            })
        })
    }

    /// Converts the resources to a writable, unshared persistent volume at `container_path`, as
    /// CREATE does with reserved disk.
    #[must_use]
    pub fn as_volume(&self, id: &str, container_path: &str, principal: Option<&str>) -> Self {
        self.relotted(|lot| {
            lot.with(|info| {
                info.disk.get_or_insert_default().volume = Some(PersistentVolume {
                    id: id.to_owned(),
                    principal: principal.map(str::to_owned),
                    container_path: container_path.to_owned(),
                    read_only: false,
                });
            })
        })
    }

    /// Maps each lot through `lot_of`, keeping the amounts.
    #[must_use]
    pub fn relotted(&self, lot_of: impl Fn(&Lot) -> Lot) -> Self {
        let mut sum = Self::EMPTY;
        for (name, lot, value) in self.iter() {
            sum.add(&Self::EMPTY.with(name.clone(), lot_of(lot), value.clone()));
        }
        sum
    }

    /// Replaces the lot of each volume with the lot that the same volume has in the given
    /// resources.
    ///
    /// A user may mount a volume at a path of their own, and it remains the same volume (Mesos
    /// compares volumes without `DiskInfo.volume`).
    #[must_use]
    pub fn naming_volumes_of(&self, reference: &Self) -> Self {
        if self.volumes().next().is_none() {
            return self.clone();
        }
        self.relotted(|lot| {
            let reference_lot = reference.volumes().map(|(reference_lot, _)| reference_lot);
            let same = reference_lot
                .into_iter()
                .find(|reference_lot| is_same_volume(lot, reference_lot));
            same.unwrap_or(lot).clone()
        })
    }
}

fn is_same_volume(one: &Lot, other: &Lot) -> bool {
    let (Some(first), Some(second)) = (one.volume(), other.volume()) else {
        return false;
    };
    first.id == second.id
        && one.reservations() == other.reservations()
        && one.is_shared() == other.is_shared()
        && one.disk().map(|d| &d.source) == other.disk().map(|d| &d.source)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Fixed, ResourceName};

    fn volume(path: &str) -> Resources {
        Resources::EMPTY
            .with_scalar(ResourceName::DISK, Fixed::units(64))
            .reserved(&Role::parse("web").unwrap(), None)
            .as_volume("data", path, None)
    }

    #[test]
    fn reservations_and_volumes_are_reapplied_to_declared_resources() {
        let kept = volume("data").plus(&"cpus:2; disk:36; mem(web):5".parse().unwrap());
        assert_eq!(
            kept.declared(),
            "cpus:2; disk:100; mem(web):5".parse().unwrap()
        );
        let grown = "cpus:4; disk:200".parse().unwrap();
        let again = kept.reapplied_to(&grown).unwrap();
        assert_eq!(
            again,
            volume("data").plus(&"cpus:4; disk:136".parse().unwrap())
        );
        let shrunk = "cpus:4; disk:10".parse().unwrap();
        assert_eq!(kept.reapplied_to(&shrunk), Err("disk:64".parse().unwrap()));
    }

    #[test]
    fn a_volume_under_another_path_is_the_same_volume() {
        let there = volume("data");
        let asked = volume("elsewhere");
        assert!(!there.contains(&asked));
        assert!(there.contains(&asked.naming_volumes_of(&there)));
    }
}
