//! Label selectors of `GET /v2/apps?label=…`.

use std::collections::BTreeMap;

enum LabelCondition {
    Exists,
    Is(String),
    IsNot(String),
    In(Vec<String>),
    NotIn(Vec<String>),
}

/// Selectors that must all hold.
pub struct AppLabelSelector(Vec<(String, LabelCondition)>);

impl std::fmt::Debug for AppLabelSelector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Selector").field(&self.0.len()).finish()
    }
}

struct LabelSelectorParser<'a>(std::iter::Peekable<std::str::Chars<'a>>);

impl LabelSelectorParser<'_> {
    fn skip_whitespace(&mut self) {
        while self.0.next_if(|c| c.is_whitespace()).is_some() {}
    }

    fn eat(&mut self, wanted: char) -> Option<()> {
        self.skip_whitespace();
        self.0.next_if_eq(&wanted).map(|_| ())
    }

    fn term(&mut self) -> Option<String> {
        self.skip_whitespace();
        let mut term = String::new();
        while let Some(c) = self.0.peek().copied() {
            if c.is_ascii_alphanumeric() || "-_.".contains(c) {
                term.push(c);
                self.0.next();
            } else if c == '\\' {
                self.0.next();
                term.push(self.0.next()?);
            } else {
                break;
            }
        }
        (!term.is_empty()).then_some(term)
    }

    fn list(&mut self) -> Option<Vec<String>> {
        self.eat('(')?;
        let mut terms = vec![self.term()?];
        while self.eat(',').is_some() {
            terms.push(self.term()?);
        }
        self.eat(')')?;
        Some(terms)
    }

    fn selector(&mut self) -> Option<(String, LabelCondition)> {
        let name = self.term()?;
        self.skip_whitespace();
        let test = match self.0.peek() {
            Some('=') => {
                self.0.next();
                self.0.next_if_eq(&'=')?;
                LabelCondition::Is(self.term()?)
            }
            Some('!') => {
                self.0.next();
                self.0.next_if_eq(&'=')?;
                LabelCondition::IsNot(self.term()?)
            }
            Some(',') | None => LabelCondition::Exists,
            Some(_) => match self.term()?.as_str() {
                "in" => LabelCondition::In(self.list()?),
                "notin" => LabelCondition::NotIn(self.list()?),
                _ => return None,
            },
        };
        Some((name, test))
    }
}

/// A label selector with invalid syntax.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Can not parse label selector {text:?}; write for example `env==prod, tier in (web, db)`")]
pub struct LabelSelectorError {
    text: String,
}

impl AppLabelSelector {
    /// Parses comma-separated selectors.
    ///
    /// # Errors
    /// `text` is not a valid list of selectors.
    pub fn parse(text: &str) -> Result<Self, LabelSelectorError> {
        let syntax_error = || LabelSelectorError {
            text: text.to_owned(),
        };
        let mut reader = LabelSelectorParser(text.chars().peekable());
        let mut selectors = vec![reader.selector().ok_or_else(syntax_error)?];
        while reader.eat(',').is_some() {
            selectors.push(reader.selector().ok_or_else(syntax_error)?);
        }
        reader.skip_whitespace();
        if reader.0.next().is_some() {
            return Err(syntax_error());
        }
        Ok(Self(selectors))
    }

    /// Whether these labels satisfy every selector.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|(name, test)| {
            labels.get(name).is_some_and(|value| match test {
                LabelCondition::Exists => true,
                LabelCondition::Is(wanted) => value == wanted,
                LabelCondition::IsNot(other) => value != other,
                LabelCondition::In(values) => values.contains(value),
                LabelCondition::NotIn(values) => !values.contains(value),
            })
        })
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::AppLabelSelector as Selector;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_follow_marathons_grammar() {
        let labels: BTreeMap<String, String> = [("env", "prod"), ("a b", "x")]
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .into();
        for (text, wanted) in [
            ("env", true),
            ("env==prod", true),
            (" env == prod , env", true),
            ("env != dev", true),
            ("tier != dev", false),
            ("env in (dev, prod)", true),
            ("env notin (dev,prod)", false),
            ("tier", false),
            ("a\\ b==x", true),
        ] {
            assert_eq!(
                AppLabelSelector::parse(text).unwrap().matches(&labels),
                wanted,
                "{text}"
            );
        }
        for text in [
            "", "==x", "env=", "env=prod", "env in", "env in (", "env x", "env,,",
        ] {
            assert!(
                AppLabelSelector::parse(text).is_err(),
                "{text:?} was accepted"
            );
        }
    }
}
