//! Takes plain amounts from an offer that also contains reserved resources.

use super::{Fixed, Lot, Ranges, ResourceName, ResourceValue, Resources};

/// Takes the requested plain amounts from `pool`, using the most specifically reserved resources
/// first.
///
/// Resources reserved for a role are useless to other roles, so they are used before those that
/// others could use. Volumes, PATH and MOUNT disks, and revocable resources are taken only if
/// `requested` names them.
///
/// Returns `None` and leaves `pool` unchanged if it holds too little.
pub fn carve(pool: &mut Resources, requested: &Resources) -> Option<Resources> {
    let mut rest = pool.clone();
    let mut carved = requested.filter(|_, lot| !lot.is_plain());
    if !rest.contains(&carved) {
        return None;
    }
    rest.subtract(&carved);
    for (name, _, value) in requested.plain().iter() {
        let mut missing = value.clone();
        for lot in substitute_lots(&rest, name) {
            let Some(part) = rest
                .get(name, &lot)
                .and_then(|available| overlap(available, &missing))
            else {
                continue;
            };
            missing = subtract(&missing, &part);
            let part = Resources::EMPTY.with(name.clone(), lot, part);
            rest.subtract(&part);
            carved.add(&part);
        }
        if !Resources::EMPTY
            .with(name.clone(), Lot::PLAIN, missing)
            .is_empty()
        {
            return None;
        }
    }
    *pool = rest;
    Some(carved)
}

/// The lots of `name` that can substitute for plain resources, the most specifically reserved
/// first.
fn substitute_lots(pool: &Resources, name: &ResourceName) -> Vec<Lot> {
    let usable = |lot: &Lot| lot.disk().is_none() && !lot.is_revocable();
    let mut lots: Vec<Lot> = pool
        .iter()
        .filter(|(found, lot, _)| *found == name && usable(lot))
        .map(|(_, lot, _)| lot.clone())
        .collect();
    lots.sort_by_key(|lot| std::cmp::Reverse(lot.reservations().len()));
    lots
}

/// The part of `available` that satisfies `requested`, or `None` if that is empty.
fn overlap(available: &ResourceValue, requested: &ResourceValue) -> Option<ResourceValue> {
    let common = match (available, requested) {
        (ResourceValue::Scalar(available), ResourceValue::Scalar(requested)) => {
            ResourceValue::Scalar(*available.min(requested))
        }
        (ResourceValue::Ranges(available), ResourceValue::Ranges(requested)) => {
            ResourceValue::Ranges(available.difference(&available.difference(requested)))
        }
        (ResourceValue::Set(available), ResourceValue::Set(requested)) => {
            ResourceValue::Set(available.intersection(requested).cloned().collect())
        }
        _ => return None,
    };
    let empty = [
        ResourceValue::Scalar(Fixed::ZERO),
        ResourceValue::Ranges(Ranges::EMPTY),
        ResourceValue::Set(std::collections::BTreeSet::new()),
    ];
    (!empty.contains(&common)).then_some(common)
}

/// `value` minus `amount`. A `amount` of another type is ignored.
fn subtract(value: &ResourceValue, amount: &ResourceValue) -> ResourceValue {
    match (value, amount) {
        (ResourceValue::Scalar(value), ResourceValue::Scalar(amount)) => {
            ResourceValue::Scalar(value.saturating_sub(*amount))
        }
        (ResourceValue::Ranges(value), ResourceValue::Ranges(amount)) => {
            ResourceValue::Ranges(value.difference(amount))
        }
        (ResourceValue::Set(value), ResourceValue::Set(amount)) => {
            ResourceValue::Set(value - amount)
        }
        _ => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resources(text: &str) -> Resources {
        text.parse().unwrap()
    }

    #[test]
    fn reserved_resources_are_used_before_those_that_others_could_use() {
        let mut pool = resources("cpus:4; cpus(eng):1; mem:64; ports:[1-4]; ports(eng):[5-6]");
        let taken = carve(&mut pool, &resources("cpus:2; mem:32; ports:[2-5]")).unwrap();
        assert_eq!(
            taken,
            resources("cpus:1; cpus(eng):1; mem:32; ports:[2-4]; ports(eng):[5]")
        );
        assert_eq!(pool, resources("cpus:3; mem:32; ports:[1]; ports(eng):[6]"));
    }

    #[test]
    fn insufficient_pool_is_left_unchanged() {
        let before = resources("cpus:1; cpus(eng):1; mem:64");
        let mut pool = before.clone();
        assert_eq!(carve(&mut pool, &resources("cpus:2; mem:65")), None);
        assert_eq!(pool, before);
    }

    #[test]
    fn path_disk_does_not_substitute_for_sandbox_disk() {
        let root = "/mnt/a".to_owned();
        let source = Some(super::super::DiskSource::Path { root });
        let path = Lot::PLAIN.with(|info| info.disk.get_or_insert_default().source = source);
        let path = resources("disk:64").relotted(|_| path.clone());
        let mut pool = path.plus(&resources("disk:8"));
        assert_eq!(carve(&mut pool, &resources("disk:9")), None);
        assert_eq!(carve(&mut pool, &path), Some(path.clone()));
    }

    #[test]
    fn volumes_are_only_taken_by_name() {
        let eng = "eng".parse().unwrap();
        let volume = resources("disk:64").reserved(&eng, None);
        let volume = volume.as_volume("data", "data", None);
        let mut pool = volume.plus(&resources("disk:8"));
        assert_eq!(carve(&mut pool, &resources("disk:9")), None);
        assert_eq!(carve(&mut pool, &volume), Some(volume.clone()));
        assert_eq!(pool, resources("disk:8"));
    }
}
