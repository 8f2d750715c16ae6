//! Parses tokens into expressions.

use std::sync::Arc;

use crate::ad::Ad;
use crate::expression::{Binary, Expression, Unary};
use crate::tokens::{Token, tokens};
use crate::value::Value;

/// The maximum length of the input.
const LEN_MAX: usize = 256 * 1024;
/// The maximum nesting depth.
const DEPTH_MAX: usize = 100;

/// A syntax error in an expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}, at character {}", .at + 1)]
pub struct ParseError {
    /// The byte offset.
    pub at: usize,
    /// The problem at that position.
    pub problem: String,
}

impl ParseError {
    pub(crate) fn new(at: usize, problem: impl Into<String>) -> Self {
        let problem = problem.into();
        Self { at, problem }
    }
}

pub(crate) fn expression(text: &str) -> Result<Expression, ParseError> {
    let mut parser = Parser::new(text)?;
    let expression = parser.expression()?;
    parser.end()?;
    Ok(expression)
}

/// `Name = expression`
pub(crate) fn attribute(line: &str) -> Result<(String, Expression), ParseError> {
    let mut parser = Parser::new(line)?;
    let found = parser.attribute()?;
    parser.end()?;
    Ok(found)
}

struct Parser {
    tokens: std::iter::Peekable<std::vec::IntoIter<(usize, Token)>>,
    /// The length of the input.
    len: usize,
    depth: usize,
}

type Parsed = Result<Expression, ParseError>;

impl Parser {
    fn new(text: &str) -> Result<Self, ParseError> {
        if text.len() > LEN_MAX {
            let problem = format!("the expression is too long; the limit is {LEN_MAX} bytes");
            return Err(ParseError::new(LEN_MAX, problem));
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

    fn wrong<T>(&mut self, expected: &str) -> Result<T, ParseError> {
        let at = self.at();
        Err(ParseError::new(at, format!("expected {expected}")))
    }

    fn end(&mut self) -> Result<(), ParseError> {
        match self.tokens.peek() {
            None => Ok(()),
            Some(_) => self.wrong("an operator or the end of the expression"),
        }
    }

    fn takes(&mut self, sign: &str) -> bool {
        let found = |(_, token): &(usize, Token)| matches!(token, Token::Sign(s) if *s == sign);
        self.tokens.next_if(found).is_some()
    }

    fn wants(&mut self, sign: &str) -> Result<(), ParseError> {
        if self.takes(sign) {
            return Ok(());
        }
        self.wrong(&format!("`{sign}`"))
    }

    /// Runs `read` one nesting level deeper, unless the depth limit is reached.
    fn deeper<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, ParseError>,
    ) -> Result<T, ParseError> {
        if self.depth == DEPTH_MAX {
            let at = self.at();
            let problem = format!("the expression is nested more than {DEPTH_MAX} levels deep");
            return Err(ParseError::new(at, problem));
        }
        self.depth += 1;
        let found = read(self);
        self.depth -= 1;
        found
    }

    fn expression(&mut self) -> Parsed {
        self.deeper(|parser| {
            let first = parser.chain(1)?;
            if parser.takes("?:") {
                let other = parser.expression()?;
                return Ok(Expression::Choice {
                    condition: Box::new(first),
                    then: None,
                    otherwise: Box::new(other),
                });
            }
            if !parser.takes("?") {
                return Ok(first);
            }
            let then = parser.expression()?;
            parser.wants(":")?;
            let other = parser.expression()?;
            let then = Some(Box::new(then));
            Ok(Expression::Choice {
                condition: Box::new(first),
                then,
                otherwise: Box::new(other),
            })
        })
    }

    fn operator(&mut self) -> Option<Binary> {
        Some(match &self.tokens.peek()?.1 {
            Token::Word(word) if word.eq_ignore_ascii_case("is") => Binary::Is,
            Token::Word(word) if word.eq_ignore_ascii_case("isnt") => Binary::Isnt,
            Token::Sign(sign) => match *sign {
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
    fn chain(&mut self, least: u8) -> Parsed {
        let mut left = self.unary()?;
        // The precedence of the operators in `left`, if it is a chain.
        let mut of = None;
        while let Some(operator) = self.operator() {
            let binds = operator.described().1;
            if binds < least {
                break;
            }
            self.tokens.next();
            let right = self.chain(binds + 1)?;
            left = match left {
                Expression::Chain(first, mut rest) if of == Some(binds) => {
                    rest.push((operator, right));
                    Expression::Chain(first, rest)
                }
                first => Expression::Chain(Box::new(first), vec![(operator, right)]),
            };
            of = Some(binds);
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
            if self.takes(sign) {
                let operand = self.deeper(Self::unary)?;
                return Ok(match (operator, operand) {
                    (Unary::Minus, Expression::Literal(Value::Int(n))) if n >= 0 => {
                        Expression::Literal(Value::Int(-n))
                    }
                    (Unary::Minus, Expression::Literal(Value::Real(x))) if x >= 0.0 => {
                        Expression::Literal(Value::Real(-x))
                    }
                    (operator, operand) => Expression::Unary(operator, Box::new(operand)),
                });
            }
        }
        let mut found = self.primary()?;
        for _ in 0..DEPTH_MAX {
            if self.takes(".") {
                found = Expression::Of(Box::new(found), self.name()?);
            } else if self.takes("[") {
                let at = self.expression()?;
                self.wants("]")?;
                found = Expression::At {
                    of: Box::new(found),
                    index: Box::new(at),
                };
            } else {
                return Ok(found);
            }
        }
        self.wrong("a shorter expression")
    }

    fn name(&mut self) -> Result<Arc<str>, ParseError> {
        match self.tokens.peek() {
            Some((_, Token::Word(name) | Token::Quoted(name))) => {
                let name = Arc::clone(name);
                self.tokens.next();
                Ok(name)
            }
            _ => self.wrong("a name"),
        }
    }

    fn attribute(&mut self) -> Result<(String, Expression), ParseError> {
        let name = self.name()?;
        self.wants("=")?;
        Ok((name.to_string(), self.expression()?))
    }

    fn primary(&mut self) -> Parsed {
        if self.takes("(") {
            let inside = self.expression()?;
            self.wants(")")?;
            return Ok(Expression::Group(Box::new(inside)));
        }
        if self.takes("{") {
            return Ok(Expression::List(self.items("}")?.into()));
        }
        if self.takes("[") {
            return self.ad();
        }
        if self.takes(".") {
            return Ok(Expression::Root(self.name()?));
        }
        let at = self.at();
        let wanted = |(_, token): &(usize, Token)| !matches!(token, Token::Sign(_));
        let Some((_, token)) = self.tokens.next_if(wanted) else {
            return self.wrong("a value");
        };
        let word = match token {
            Token::Int(n) => return Ok(Expression::Literal(Value::Int(n))),
            Token::Real(x) => return Ok(Expression::Literal(Value::Real(x))),
            Token::Text(text) => return Ok(Expression::Literal(Value::Text(text))),
            Token::Quoted(name) => return Ok(Expression::Name(name)),
            Token::Word(word) => word,
            Token::Sign(_) => return self.wrong("a value"),
        };
        Ok(match word.to_ascii_lowercase().as_str() {
            "true" => Expression::Literal(Value::Bool(true)),
            "false" => Expression::Literal(Value::Bool(false)),
            "undefined" => Expression::Literal(Value::Undefined),
            "error" => Expression::Literal(Value::Error),
            "is" | "isnt" => return Err(ParseError::new(at, "expected a value")),
            _ if self.takes("(") => Expression::Call(word, self.items(")")?),
            _ => Expression::Name(word),
        })
    }

    /// Parses comma-separated expressions up to the symbol `end`.
    fn items(&mut self, end: &str) -> Result<Vec<Expression>, ParseError> {
        let mut all = Vec::new();
        if self.takes(end) {
            return Ok(all);
        }
        loop {
            all.push(self.expression()?);
            if self.takes(end) {
                return Ok(all);
            }
            self.wants(",")?;
        }
    }

    fn ad(&mut self) -> Parsed {
        let mut ad = Ad::default();
        while !self.takes("]") {
            let (name, expression) = self.deeper(Self::attribute)?;
            ad.insert(&name, expression);
            if !self.takes(";") {
                self.wants("]")?;
                break;
            }
            while self.takes(";") {}
        }
        Ok(Expression::Ad(ad))
    }
}
