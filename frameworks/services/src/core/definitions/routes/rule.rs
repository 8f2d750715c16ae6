//! Traefik's router rules, with `Host`, `Path`, `PathPrefix`, `&&`, `||` and parentheses.

use allotment_routes::internal::wire::PathMatch;
use allotment_routes::route::{ROUTES_MAX, RouteError, parse_host, parse_path};

const DEPTH_MAX: usize = 16;

/// One alternative of a rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RuleMatch {
    pub(super) host: Option<String>,
    pub(super) path: Option<(String, PathMatch)>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RuleError {
    #[error("{0:.60} is not supported; use Host, Path and PathPrefix with && and ||")]
    Unsupported(String),
    #[error(
        "it is malformed at \"{0:.30}\"; write for example Host(`shop.example`) && PathPrefix(`/api`)"
    )]
    Syntax(String),
    #[error("it requires two hosts or two paths at once; join them with ||")]
    Contradiction,
    #[error("it has more than {ROUTES_MAX} alternatives or {DEPTH_MAX} levels; simplify it")]
    TooLarge,
    #[error(transparent)]
    Value(#[from] RouteError),
}

/// The alternatives of a rule.
pub(super) fn parse(text: &str) -> Result<Vec<RuleMatch>, RuleError> {
    let mut parser = RuleParser(text.trim());
    let alternatives = parser.any_of(0)?;
    if !parser.0.is_empty() {
        return Err(parser.syntax_error());
    }
    Ok(alternatives)
}

/// The text that is not read yet.
struct RuleParser<'a>(&'a str);

impl<'a> RuleParser<'a> {
    fn syntax_error(&self) -> RuleError {
        RuleError::Syntax(self.0.to_owned())
    }

    fn eat(&mut self, token: &str) -> bool {
        let rest = self.0.strip_prefix(token);
        self.0 = rest.map_or(self.0, str::trim_start);
        rest.is_some()
    }

    fn expect(&mut self, token: &str) -> Result<(), RuleError> {
        self.eat(token)
            .then_some(())
            .ok_or_else(|| self.syntax_error())
    }

    fn any_of(&mut self, depth: usize) -> Result<Vec<RuleMatch>, RuleError> {
        let mut alternatives = self.all_of(depth)?;
        while self.eat("||") {
            alternatives.extend(self.all_of(depth)?);
            if alternatives.len() > ROUTES_MAX {
                return Err(RuleError::TooLarge);
            }
        }
        Ok(alternatives)
    }

    fn all_of(&mut self, depth: usize) -> Result<Vec<RuleMatch>, RuleError> {
        let mut alternatives = self.term(depth)?;
        while self.eat("&&") {
            let others = self.term(depth)?;
            if alternatives.len() * others.len() > ROUTES_MAX {
                return Err(RuleError::TooLarge);
            }
            let pairs = alternatives
                .iter()
                .flat_map(|a| others.iter().map(move |b| (a, b)));
            let joined = pairs.map(|(a, b)| {
                Ok(RuleMatch {
                    host: one_of(&a.host, &b.host)?,
                    path: one_of(&a.path, &b.path)?,
                })
            });
            alternatives = joined.collect::<Result<_, RuleError>>()?;
        }
        Ok(alternatives)
    }

    fn term(&mut self, depth: usize) -> Result<Vec<RuleMatch>, RuleError> {
        if depth > DEPTH_MAX {
            return Err(RuleError::TooLarge);
        }
        if self.eat("!") {
            return Err(RuleError::Unsupported("negation".to_owned()));
        }
        if self.eat("(") {
            let alternatives = self.any_of(depth + 1)?;
            return self.expect(")").map(|()| alternatives);
        }
        let name = self
            .0
            .split(|c: char| !c.is_ascii_alphabetic())
            .next()
            .unwrap_or_default();
        self.eat(name);
        self.expect("(")?;
        let mut alternatives = Vec::new();
        loop {
            let value = self.text()?;
            let path = |kind| match value.contains('{') {
                true => Err(RuleError::Unsupported("a pattern in a path".to_owned())),
                false => Ok(RuleMatch {
                    host: None,
                    path: Some((parse_path(value)?, kind)),
                }),
            };
            alternatives.push(match name.to_ascii_lowercase().as_str() {
                "host" | "hostheader" => RuleMatch {
                    host: Some(parse_host(value)?),
                    path: None,
                },
                "path" => path(PathMatch::Exact)?,
                "pathprefix" => path(PathMatch::Prefix)?,
                _ => return Err(RuleError::Unsupported(name.to_owned())),
            });
            if !self.eat(",") {
                return self.expect(")").map(|()| alternatives);
            }
        }
    }

    fn text(&mut self) -> Result<&'a str, RuleError> {
        let quoted = |quote: char| self.0.strip_prefix(quote)?.split_once(quote);
        let (value, rest) = quoted('`')
            .or_else(|| quoted('"'))
            .ok_or_else(|| self.syntax_error())?;
        self.0 = rest.trim_start();
        Ok(value)
    }
}

fn one_of<T: Clone + PartialEq>(a: &Option<T>, b: &Option<T>) -> Result<Option<T>, RuleError> {
    match (a, b) {
        (Some(a), Some(b)) if a != b => Err(RuleError::Contradiction),
        _ => Ok(a.clone().or_else(|| b.clone())),
    }
}
