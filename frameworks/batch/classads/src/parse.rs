//! Parses tokens into expressions.

use std::sync::Arc;

use crate::ad::ClassAd;
use crate::expression::{AdExpression, Binary, Unary};
use crate::tokens::{AdToken, tokens};
use crate::value::AdValue;

/// The maximum length of the input.
const LEN_MAX: usize = 256 * 1024;
/// The maximum nesting depth.
const DEPTH_MAX: usize = 100;

/// A syntax error in an expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}, at character {}", .at + 1)]
pub struct AdParseError {
    /// The byte offset.
    pub at: usize,
    /// The problem at that position.
    pub problem: String,
}

impl AdParseError {
    pub(crate) fn new(at: usize, problem: impl Into<String>) -> Self {
        let problem = problem.into();
        Self { at, problem }
    }
}

pub(crate) fn expression(text: &str) -> Result<AdExpression, AdParseError> {
    let mut parser = AdParser::new(text)?;
    let expression = parser.expression()?;
    parser.end()?;
    Ok(expression)
}

/// `Name = expression`
pub(crate) fn attribute(line: &str) -> Result<(String, AdExpression), AdParseError> {
    let mut parser = AdParser::new(line)?;
    let found = parser.attribute()?;
    parser.end()?;
    Ok(found)
}

struct AdParser {
    tokens: std::iter::Peekable<std::vec::IntoIter<(usize, AdToken)>>,
    /// The length of the input.
    len: usize,
    depth: usize,
}

type Parsed = Result<AdExpression, AdParseError>;

impl AdParser {
    fn new(text: &str) -> Result<Self, AdParseError> {
        if text.len() > LEN_MAX {
            let problem = format!("the expression is too long; the limit is {LEN_MAX} bytes");
            return Err(AdParseError::new(LEN_MAX, problem));
        }
        Ok(Self {
            tokens: tokens(text)?.into_iter().peekable(),
            len: text.len(),
            depth: 0,
        })
    }

    fn at(&mut self) -> usize {
        self.tokens.peek().map_or(self.len, |(at, _)| *at)
    }

    fn expected<T>(&mut self, expected: &str) -> Result<T, AdParseError> {
        let at = self.at();
        Err(AdParseError::new(at, format!("expected {expected}")))
    }

    fn end(&mut self) -> Result<(), AdParseError> {
        match self.tokens.peek() {
            None => Ok(()),
            Some(_) => self.expected("an operator or the end of the expression"),
        }
    }

    fn accept(&mut self, sign: &str) -> bool {
        let found = |(_, token): &(usize, AdToken)| matches!(token, AdToken::Sign(s) if *s == sign);
        self.tokens.next_if(found).is_some()
    }

    fn require(&mut self, sign: &str) -> Result<(), AdParseError> {
        if self.accept(sign) {
            return Ok(());
        }
        self.expected(&format!("`{sign}`"))
    }

    /// Runs `read` one nesting level deeper, unless the depth limit is reached.
    fn nested<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, AdParseError>,
    ) -> Result<T, AdParseError> {
        if self.depth == DEPTH_MAX {
            let at = self.at();
            let problem = format!("the expression is nested more than {DEPTH_MAX} levels deep");
            return Err(AdParseError::new(at, problem));
        }
        self.depth += 1;
        let found = read(self);
        self.depth -= 1;
        found
    }

    fn expression(&mut self) -> Parsed {
        self.nested(|parser| {
            let first = parser.chain(1)?;
            if parser.accept("?:") {
                let other = parser.expression()?;
                return Ok(AdExpression::Choice {
                    condition: Box::new(first),
                    then: None,
                    otherwise: Box::new(other),
                });
            }
            if !parser.accept("?") {
                return Ok(first);
            }
            let then = parser.expression()?;
            parser.require(":")?;
            let other = parser.expression()?;
            let then = Some(Box::new(then));
            Ok(AdExpression::Choice {
                condition: Box::new(first),
                then,
                otherwise: Box::new(other),
            })
        })
    }

    fn operator(&mut self) -> Option<Binary> {
        Some(match &self.tokens.peek()?.1 {
            AdToken::Word(word) if word.eq_ignore_ascii_case("is") => Binary::Is,
            AdToken::Word(word) if word.eq_ignore_ascii_case("isnt") => Binary::Isnt,
            AdToken::Sign(sign) => match *sign {
                "||" => Binary::Or,
                "&&" => Binary::And,
                "|" => Binary::BitOr,
                "^" => Binary::BitXor,
                "&" => Binary::BitAnd,
                "==" => Binary::Equal,
                "!=" => Binary::Unequal,
                "=?=" => Binary::Is,
                "=!=" => Binary::Isnt,
                "<" => Binary::Less,
                "<=" => Binary::LessOrEqual,
                ">" => Binary::Greater,
                ">=" => Binary::GreaterOrEqual,
                "<<" => Binary::Left,
                ">>" => Binary::Right,
                ">>>" => Binary::RightLogical,
                "+" => Binary::Add,
                "-" => Binary::Subtract,
                "*" => Binary::Multiply,
                "/" => Binary::Divide,
                "%" => Binary::Remainder,
                _ => return None,
            },
            _ => return None,
        })
    }

    /// Parses operands joined by operators of at least this precedence.
    fn chain(&mut self, min_precedence: u8) -> Parsed {
        let mut left = self.unary()?;
        // The precedence of the operators in `left`, if it is a chain.
        let mut left_precedence = None;
        while let Some(operator) = self.operator() {
            let precedence = operator.symbol_and_precedence().1;
            if precedence < min_precedence {
                break;
            }
            self.tokens.next();
            let right = self.chain(precedence + 1)?;
            left = match left {
                AdExpression::Chain(first, mut rest) if left_precedence == Some(precedence) => {
                    rest.push((operator, right));
                    AdExpression::Chain(first, rest)
                }
                first => AdExpression::Chain(Box::new(first), vec![(operator, right)]),
            };
            left_precedence = Some(precedence);
        }
        Ok(left)
    }

    fn unary(&mut self) -> Parsed {
        let signs = [
            ("!", Unary::Not),
            ("-", Unary::Minus),
            ("+", Unary::Plus),
            ("~", Unary::BitNot),
        ];
        for (sign, operator) in signs {
            if self.accept(sign) {
                let operand = self.nested(Self::unary)?;
                return Ok(match (operator, operand) {
                    (Unary::Minus, AdExpression::Literal(AdValue::Int(n))) if n >= 0 => {
                        AdExpression::Literal(AdValue::Int(-n))
                    }
                    (Unary::Minus, AdExpression::Literal(AdValue::Real(x))) if x >= 0.0 => {
                        AdExpression::Literal(AdValue::Real(-x))
                    }
                    (operator, operand) => AdExpression::Unary(operator, Box::new(operand)),
                });
            }
        }
        let mut found = self.primary()?;
        for _ in 0..DEPTH_MAX {
            if self.accept(".") {
                found = AdExpression::Of(Box::new(found), self.name()?);
            } else if self.accept("[") {
                let at = self.expression()?;
                self.require("]")?;
                found = AdExpression::At {
                    of: Box::new(found),
                    index: Box::new(at),
                };
            } else {
                return Ok(found);
            }
        }
        self.expected("a shorter expression")
    }

    fn name(&mut self) -> Result<Arc<str>, AdParseError> {
        match self.tokens.peek() {
            Some((_, AdToken::Word(name) | AdToken::Quoted(name))) => {
                let name = Arc::clone(name);
                self.tokens.next();
                Ok(name)
            }
            _ => self.expected("a name"),
        }
    }

    fn attribute(&mut self) -> Result<(String, AdExpression), AdParseError> {
        let name = self.name()?;
        self.require("=")?;
        Ok((name.to_string(), self.expression()?))
    }

    fn primary(&mut self) -> Parsed {
        if self.accept("(") {
            let inside = self.expression()?;
            self.require(")")?;
            return Ok(AdExpression::Group(Box::new(inside)));
        }
        if self.accept("{") {
            return Ok(AdExpression::List(self.items("}")?.into()));
        }
        if self.accept("[") {
            return self.ad();
        }
        if self.accept(".") {
            return Ok(AdExpression::Root(self.name()?));
        }
        let at = self.at();
        let wanted = |(_, token): &(usize, AdToken)| !matches!(token, AdToken::Sign(_));
        let Some((_, token)) = self.tokens.next_if(wanted) else {
            return self.expected("a value");
        };
        let word = match token {
            AdToken::Int(n) => return Ok(AdExpression::Literal(AdValue::Int(n))),
            AdToken::Real(x) => return Ok(AdExpression::Literal(AdValue::Real(x))),
            AdToken::Text(text) => return Ok(AdExpression::Literal(AdValue::Text(text))),
            AdToken::Quoted(name) => return Ok(AdExpression::Name(name)),
            AdToken::Word(word) => word,
            AdToken::Sign(_) => return self.expected("a value"),
        };
        Ok(match word.to_ascii_lowercase().as_str() {
            "true" => AdExpression::Literal(AdValue::Bool(true)),
            "false" => AdExpression::Literal(AdValue::Bool(false)),
            "undefined" => AdExpression::Literal(AdValue::Undefined),
            "error" => AdExpression::Literal(AdValue::Error),
            "is" | "isnt" => return Err(AdParseError::new(at, "expected a value")),
            _ if self.accept("(") => AdExpression::Call(word, self.items(")")?),
            _ => AdExpression::Name(word),
        })
    }

    /// Parses comma-separated expressions up to the symbol `end`.
    fn items(&mut self, end: &str) -> Result<Vec<AdExpression>, AdParseError> {
        let mut all = Vec::new();
        if self.accept(end) {
            return Ok(all);
        }
        loop {
            all.push(self.expression()?);
            if self.accept(end) {
                return Ok(all);
            }
            self.require(",")?;
        }
    }

    fn ad(&mut self) -> Parsed {
        let mut ad = ClassAd::default();
        while !self.accept("]") {
            let (name, expression) = self.nested(Self::attribute)?;
            ad.insert(&name, expression);
            if !self.accept(";") {
                self.require("]")?;
                break;
            }
            while self.accept(";") {}
        }
        Ok(AdExpression::Ad(ad))
    }
}
