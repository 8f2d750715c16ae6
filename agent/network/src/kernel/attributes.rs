//! The attributes of netfilter's netlink messages: numbered values, some of which are nested
//! attribute lists.

use super::numbers::LIST_ELEM;

/// A list of attributes under construction.
#[derive(Debug, Clone, Default)]
pub(super) struct NetlinkAttributes(Vec<u8>);

impl NetlinkAttributes {
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(super) fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(super) fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(super) fn nest(self, kind: u16, inner: &Self) -> Self {
        self.nested_bytes(kind, &inner.0)
    }

    /// Nests a list that was received from the kernel.
    pub(super) fn nested_bytes(self, kind: u16, inner: &[u8]) -> Self {
        const NESTED: u16 = 0x8000;
        self.bytes(kind | NESTED, inner)
    }

    pub(super) fn list(inner: impl IntoIterator<Item = Self>) -> Self {
        let empty = Self::default();
        inner
            .into_iter()
            .fold(empty, |list, one| list.nest(LIST_ELEM, &one))
    }
}

/// The kind and value of each attribute.
pub(super) fn each(mut attributes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    const NESTED_AND_ORDER: u16 = 0xc000;
    std::iter::from_fn(move || {
        let (header, _) = attributes.split_first_chunk::<4>()?;
        let halves = [[header[0], header[1]], [header[2], header[3]]];
        let [length, kind] = halves.map(u16::from_ne_bytes);
        let length = usize::from(length).max(4);
        let value = attributes.get(4..length)?;
        let rest = attributes.get(length.next_multiple_of(4)..);
        attributes = rest.unwrap_or_default();
        Some((kind & !NESTED_AND_ORDER, value))
    })
}

/// The value of the first attribute of that kind.
pub(super) fn find(attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    each(attributes).find_map(|(kind, value)| (kind == wanted).then_some(value))
}

/// A string without its terminating NUL.
pub(super) fn text(value: &[u8]) -> Option<&str> {
    str::from_utf8(value.strip_suffix(&[0]).unwrap_or(value)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_attributes_are_found_and_truncated_ones_are_not() {
        let inner = NetlinkAttributes::default().number(7, 1);
        let all = NetlinkAttributes::default().text(1, "abc").nest(2, &inner);
        assert_eq!(find(all.as_bytes(), 1).and_then(text), Some("abc"));
        let nested = find(all.as_bytes(), 2).unwrap();
        assert_eq!(find(nested, 7), Some(&[0, 0, 0, 1][..]));
        assert_eq!(find(all.as_bytes(), 3), None);
        let half = &all.as_bytes()[..10];
        assert_eq!(find(half, 2), None);
        assert_eq!(find(&[0; 8], 2), None, "no length at all");
    }
}
