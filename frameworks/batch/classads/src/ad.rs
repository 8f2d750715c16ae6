//! Named expressions.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::expression::{AdExpression, write_name};
use crate::parse::{self, AdParseError};

/// The name of an attribute. Its case is preserved, but ignored in comparisons.
#[derive(Debug, Clone)]
pub struct AdAttributeName(Arc<str>);

impl AdAttributeName {
    /// The name as it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for AdAttributeName {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

impl PartialEq for AdAttributeName {
    fn eq(&self, other: &Self) -> bool {
        self.0.eq_ignore_ascii_case(&other.0)
    }
}

impl Eq for AdAttributeName {}

impl PartialOrd for AdAttributeName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for AdAttributeName {
    fn cmp(&self, other: &Self) -> Ordering {
        let (a, b) = (self.0.bytes(), other.0.bytes());
        a.map(|byte| byte.to_ascii_lowercase())
            .cmp(b.map(|byte| byte.to_ascii_lowercase()))
    }
}

/// An ad. Clones share its contents.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClassAd(Arc<BTreeMap<AdAttributeName, AdExpression>>);

impl ClassAd {
    /// The expression of an attribute.
    pub fn get(&self, name: &str) -> Option<&AdExpression> {
        self.0.get(&AdAttributeName::from(name))
    }

    /// Sets an attribute, replacing any existing one.
    pub fn insert(&mut self, name: &str, expression: AdExpression) {
        let name = AdAttributeName::from(name);
        let all = Arc::make_mut(&mut self.0);
        // Remove the old key first, so that the new spelling is kept.
        all.remove(&name);
        all.insert(name, expression);
    }

    /// All attributes with their expressions.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &AdExpression)> {
        self.0.iter().map(|(name, e)| (name.as_str(), e))
    }

    /// The number of attributes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the ad has no attributes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether both are the same ad, and not merely equal.
    pub(crate) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Parses the old format, with one `Name = expression` per line.
    ///
    /// # Errors
    /// The first invalid line.
    pub fn from_lines(text: &str) -> Result<Self, AdParseError> {
        let mut ad = Self::default();
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            let (name, expression) = parse::attribute(line)?;
            ad.insert(&name, expression);
        }
        Ok(ad)
    }
}

impl fmt::Display for ClassAd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[ ")?;
        for (at, (name, expression)) in self.iter().enumerate() {
            if at > 0 {
                f.write_str("; ")?;
            }
            write_name(f, name)?;
            write!(f, " = {expression}")?;
        }
        f.write_str(" ]")
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{AdAttributeName as Name, ClassAd as Ad};
