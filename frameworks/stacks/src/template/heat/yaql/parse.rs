//! The grammar of YAQL.

use serde_json::Value;

use super::{YaqlError, keywords};

/// Bounds the depth of the tree, and with it the recursion.
const TERMS_MAX: usize = 200;
/// Each infix operator and its precedence. One that starts another comes after it.
const INFIX: [(&str, u8); 18] = [
    ("=>", 1),
    ("->", 2),
    ("or", 3),
    ("and", 4),
    ("=~", 9),
    ("!~", 9),
    (">=", 6),
    ("<=", 6),
    ("!=", 6),
    (">", 6),
    ("<", 6),
    ("=", 6),
    ("in", 6),
    ("+", 7),
    ("-", 7),
    ("*", 8),
    ("/", 8),
    ("mod", 8),
];
const NOT: u8 = 5;
const SIGN: u8 = 10;

#[derive(Debug, Clone)]
pub(super) enum Expression<'a> {
    Constant(Value),
    /// Without its `$`.
    Variable(&'a str),
    /// A function, a method with its receiver first, or an operator.
    Call(&'a str, Vec<Self>),
}

struct Parser<'a> {
    rest: &'a str,
    n_terms: usize,
}

pub(super) fn parse(text: &str) -> Result<Expression<'_>, YaqlError> {
    let mut parser = Parser {
        rest: text,
        n_terms: 0,
    };
    let expression = parser.expression(0)?;
    match parser.rest.trim() {
        "" => Ok(expression),
        _ => Err(parser.unexpected()),
    }
}

fn is_in_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

impl<'a> Parser<'a> {
    fn unexpected(&self) -> YaqlError {
        YaqlError::Syntax(self.rest.trim().to_owned())
    }

    fn take(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        let rest = rest.filter(|it| !token.ends_with(is_in_word) || !it.starts_with(is_in_word));
        rest.inspect(|it| self.rest = it).is_some()
    }

    fn take_while(&mut self, is_taken: fn(char) -> bool) -> &'a str {
        let len = self.rest.find(|c| !is_taken(c)).unwrap_or(self.rest.len());
        let taken;
        (taken, self.rest) = self.rest.split_at(len);
        taken
    }

    fn count(&mut self) -> Result<(), YaqlError> {
        self.n_terms += 1;
        (self.n_terms <= TERMS_MAX)
            .then_some(())
            .ok_or(YaqlError::TooLong(TERMS_MAX))
    }

    /// Reads the operators whose precedence is above `floor`.
    fn expression(&mut self, floor: u8) -> Result<Expression<'a>, YaqlError> {
        self.count()?;
        let mut left = if self.take("not") {
            Expression::Call("not", vec![self.expression(NOT)?])
        } else if self.take("-") {
            Expression::Call(
                "-",
                vec![Expression::Constant(0.into()), self.expression(SIGN)?],
            )
        } else {
            self.chain()?
        };
        loop {
            let before = self.rest;
            match INFIX.into_iter().find(|(token, _)| self.take(token)) {
                Some((token, precedence)) if precedence > floor => {
                    let right = self.expression(precedence - u8::from(token == "->"))?;
                    left = Expression::Call(token, vec![left, right]);
                }
                _ => {
                    self.rest = before;
                    return Ok(left);
                }
            }
        }
    }

    /// A term with its keys, indexes and methods.
    fn chain(&mut self) -> Result<Expression<'a>, YaqlError> {
        let mut left = self.term()?;
        loop {
            let is_optional = self.take("?.");
            left = if is_optional || self.take(".") {
                self.count()?;
                self.take_while(char::is_whitespace);
                let name = self.take_while(is_in_word);
                let call = match self.take("(") {
                    _ if name.is_empty() => return Err(self.unexpected()),
                    true => keywords::call(name, self.arguments(vec![left], ")")?),
                    false => Expression::Call(".", vec![left, Expression::Constant(name.into())]),
                };
                match is_optional {
                    true => Expression::Call("?.", vec![call]),
                    false => call,
                }
            } else if self.take("[") {
                self.count()?;
                Expression::Call("[]", self.arguments(vec![left], "]")?)
            } else {
                return Ok(left);
            };
        }
    }

    fn arguments(
        &mut self,
        mut all: Vec<Expression<'a>>,
        end: &str,
    ) -> Result<Vec<Expression<'a>>, YaqlError> {
        let n_before = all.len();
        while !self.take(end) {
            if all.len() > n_before && !self.take(",") {
                return Err(self.unexpected());
            }
            all.push(match self.rest.trim_start().starts_with(',') {
                true => self.count().map(|()| keywords::SKIPPED)?,
                false => self.expression(0)?,
            });
        }
        Ok(all)
    }

    fn term(&mut self) -> Result<Expression<'a>, YaqlError> {
        for (start, end, name) in [("(", ")", "()"), ("[", "]", "[,]"), ("{", "}", "dict")] {
            if self.take(start) {
                return Ok(Expression::Call(name, self.arguments(Vec::new(), end)?));
            }
        }
        if self.take("$") {
            return Ok(Expression::Variable(self.take_while(is_in_word)));
        }
        if let Some(quote) = ["'", "\"", "`"].into_iter().find(|it| self.take(it)) {
            return self.text(quote).map(|it| Expression::Constant(it.into()));
        }
        self.take_while(char::is_whitespace);
        let (start, word) = (self.rest, self.take_while(is_in_word));
        Ok(Expression::Constant(match word {
            "" => return Err(self.unexpected()),
            "true" | "false" => (word == "true").into(),
            "null" => Value::Null,
            _ if word.starts_with(|c: char| c.is_ascii_digit()) => {
                let fraction = self.rest.strip_prefix('.');
                if let Some(digits) =
                    fraction.filter(|it| it.starts_with(|c: char| c.is_ascii_digit()))
                {
                    self.rest = digits;
                    self.take_while(is_in_word);
                }
                let number = &start[..start.len() - self.rest.len()];
                number
                    .parse()
                    .map_err(|_| YaqlError::Syntax(start.to_owned()))?
            }
            _ if self.take("(") => {
                return Ok(keywords::call(word, self.arguments(Vec::new(), ")")?));
            }
            _ => word.into(),
        }))
    }

    /// The rest of a string. Between backquotes, only a backquote is escaped.
    fn text(&mut self, quote: &str) -> Result<String, YaqlError> {
        let (mut text, mut chars) = (String::new(), self.rest.chars());
        loop {
            if let Some(rest) = chars.as_str().strip_prefix(quote) {
                self.rest = rest;
                return Ok(text);
            }
            match chars.next().ok_or_else(|| self.unexpected())? {
                '\\' => match (chars.next().ok_or_else(|| self.unexpected())?, quote == "`") {
                    (c @ '`', true) | (c @ ('\\' | '\'' | '"'), false) => text.push(c),
                    ('n', false) => text.push('\n'),
                    ('r', false) => text.push('\r'),
                    ('t', false) => text.push('\t'),
                    (c, false) if c.is_ascii_digit() || "abfvxuUN".contains(c) => {
                        return Err(self.unexpected());
                    }
                    (c, _) => text.extend(['\\', c]),
                },
                c => text.push(c),
            }
        }
    }
}
