//! Resource names.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;

/// The name of a kind of resource: `cpus`, `mem`, `disk`, `gpus`, `ports` or a custom one.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct ResourceName(Cow<'static, str>);

impl ResourceName {
    /// Cores.
    pub const CPUS: Self = Self(Cow::Borrowed("cpus"));
    /// MiB of memory.
    pub const MEM: Self = Self(Cow::Borrowed("mem"));
    /// MiB of disk.
    pub const DISK: Self = Self(Cow::Borrowed("disk"));
    /// GPUs. A task has whole ones or a fraction of one; see [`crate::gpus`].
    pub const GPUS: Self = Self(Cow::Borrowed("gpus"));
    /// Host ports.
    pub const PORTS: Self = Self(Cow::Borrowed("ports"));

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The unit to print after a quantity, with a leading space. Empty for custom names.
    pub fn unit(&self) -> &'static str {
        match self.as_str() {
            "mem" | "disk" => " MiB",
            _ => "",
        }
    }
}

impl Ord for ResourceName {
    /// Alphabetical. Every sum of bundles compares names, so the common cases avoid `memcmp`.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let (left, right) = (self.0.as_bytes(), other.0.as_bytes());
        if std::ptr::eq(left, right) {
            return Ordering::Equal;
        }
        let by_initial = left.first().cmp(&right.first());
        by_initial.then_with(|| left.cmp(right))
    }
}

impl PartialOrd for ResourceName {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl From<&str> for ResourceName {
    fn from(name: &str) -> Self {
        match name {
            "cpus" => Self::CPUS,
            "mem" => Self::MEM,
            "disk" => Self::DISK,
            "gpus" => Self::GPUS,
            "ports" => Self::PORTS,
            other => Self(Cow::Owned(other.to_owned())),
        }
    }
}

impl fmt::Display for ResourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ResourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_compare_as_their_texts_do() {
        let texts = ["", "c", "cpu", "cpus", "cpus2", "disk", "mem", "é"];
        for (left, right) in texts
            .iter()
            .flat_map(|left| texts.map(|right| (*left, right)))
        {
            let order = ResourceName::from(left).cmp(&right.into());
            assert_eq!(order, left.cmp(right), "{left:?} and {right:?}");
        }
    }
}
