//! The syntax tree of expressions, and its formatting.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use crate::ad::ClassAd;
use crate::parse::{self, AdParseError};
use crate::value::{AdValue, write_list};

/// A binary operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the operators say it")]
pub enum Binary {
    Or,
    And,
    BitOr,
    BitXor,
    BitAnd,
    Equal,
    Unequal,
    Is,
    Isnt,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Left,
    Right,
    RightLogical,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

impl Binary {
    /// The operator's symbol and precedence.
    pub(crate) const fn symbol_and_precedence(self) -> (&'static str, u8) {
        match self {
            Self::Or => ("||", 1),
            Self::And => ("&&", 2),
            Self::BitOr => ("|", 3),
            Self::BitXor => ("^", 4),
            Self::BitAnd => ("&", 5),
            Self::Equal => ("==", 6),
            Self::Unequal => ("!=", 6),
            Self::Is => ("is", 6),
            Self::Isnt => ("isnt", 6),
            Self::Less => ("<", 7),
            Self::LessOrEqual => ("<=", 7),
            Self::Greater => (">", 7),
            Self::GreaterOrEqual => (">=", 7),
            Self::Left => ("<<", 8),
            Self::Right => (">>", 8),
            Self::RightLogical => (">>>", 8),
            Self::Add => ("+", 9),
            Self::Subtract => ("-", 9),
            Self::Multiply => ("*", 10),
            Self::Divide => ("/", 10),
            Self::Remainder => ("%", 10),
        }
    }
}

/// A unary operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the operators say it")]
pub enum Unary {
    Not,
    Minus,
    Plus,
    BitNot,
}

/// An expression. Two expressions are equal if they are formatted the same.
#[derive(Debug, Clone)]
pub enum AdExpression {
    /// A literal value.
    Literal(AdValue),
    /// A name, resolved in the innermost ad that has it.
    Name(Arc<str>),
    /// `.name`, resolved in the outermost ad.
    Root(Arc<str>),
    /// `ad.name`
    Of(Box<AdExpression>, Arc<str>),
    /// `list[n]`, `ad["name"]`
    At {
        of: Box<AdExpression>,
        index: Box<AdExpression>,
    },
    /// A unary operation.
    Unary(Unary, Box<AdExpression>),
    /// Operands joined by operators of equal precedence. A flat list keeps long conditions from
    /// nesting deeply.
    Chain(Box<AdExpression>, Vec<(Binary, AdExpression)>),
    /// `a ? b : c`, or without `b`, `a ?: c`.
    Choice {
        condition: Box<AdExpression>,
        then: Option<Box<AdExpression>>,
        otherwise: Box<AdExpression>,
    },
    /// `name(...)`
    Call(Arc<str>, Vec<AdExpression>),
    /// `{ ... }`
    List(Arc<[AdExpression]>),
    /// `[ ... ]`
    Ad(ClassAd),
    /// `( ... )`
    Group(Box<AdExpression>),
}

impl AdExpression {
    /// The expression that evaluates to this value.
    pub fn of(value: AdValue) -> Self {
        match value {
            AdValue::List(list) => Self::List(list.items),
            AdValue::Ad(record) => Self::Ad(record.ad),
            other => Self::Literal(other),
        }
    }

    /// The conjuncts of this expression, without their enclosing parentheses.
    pub fn conditions(&self) -> Vec<&Self> {
        match self {
            Self::Group(inside) => inside.conditions(),
            Self::Chain(first, rest) if rest.iter().all(|(op, _)| *op == Binary::And) => {
                let all = std::iter::once(&**first).chain(rest.iter().map(|(_, e)| e));
                all.flat_map(Self::conditions).collect()
            }
            other => vec![other],
        }
    }

    /// All names in the expression that may refer to its own ad: those not qualified by another ad.
    pub fn names(&self) -> Vec<&str> {
        let mut found = Vec::new();
        self.find_names(&mut found);
        found
    }

    /// The names that the expression needs from the `TARGET` ad when it is evaluated in `my`.
    pub fn names_beyond(&self, my: &ClassAd) -> Vec<String> {
        crate::functions::references::missing(self, |name| my.get(name))
    }

    fn find_names<'a>(&'a self, found: &mut Vec<&'a str>) {
        match self {
            Self::Literal(_) => {}
            Self::Name(name) | Self::Root(name) => found.push(name),
            Self::Of(of, name) => match &**of {
                Self::Name(scope) if scope.eq_ignore_ascii_case("my") => found.push(name),
                Self::Name(scope) if scope.eq_ignore_ascii_case("target") => {}
                other => other.find_names(found),
            },
            Self::Unary(_, inside) | Self::Group(inside) => inside.find_names(found),
            Self::At { of: a, index: b } => {
                a.find_names(found);
                b.find_names(found);
            }
            Self::Chain(first, rest) => {
                first.find_names(found);
                rest.iter().for_each(|(_, e)| e.find_names(found));
            }
            Self::Choice {
                condition: a,
                then: b,
                otherwise: c,
            } => {
                a.find_names(found);
                b.iter().for_each(|e| e.find_names(found));
                c.find_names(found);
            }
            Self::Call(_, all) => all.iter().for_each(|e| e.find_names(found)),
            Self::List(all) => all.iter().for_each(|e| e.find_names(found)),
            Self::Ad(ad) => ad.iter().for_each(|(_, e)| e.find_names(found)),
        }
    }
}

impl PartialEq for AdExpression {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl std::str::FromStr for AdExpression {
    type Err = AdParseError;

    fn from_str(text: &str) -> Result<Self, AdParseError> {
        parse::expression(text)
    }
}

/// Writes a string or an unusual name between quotes.
pub(crate) fn write_text(f: &mut fmt::Formatter<'_>, text: &str, quote: char) -> fmt::Result {
    f.write_char(quote)?;
    for c in text.chars() {
        match c {
            '\n' => f.write_str("\\n")?,
            '\t' => f.write_str("\\t")?,
            '\r' => f.write_str("\\r")?,
            '\\' => f.write_str("\\\\")?,
            c if c == quote => write!(f, "\\{c}")?,
            c if c.is_ascii_control() => write!(f, "\\{:03o}", u32::from(c))?,
            c => f.write_char(c)?,
        }
    }
    f.write_char(quote)
}

/// Whether a name is a keyword, which cannot refer to an attribute unquoted.
pub(crate) fn is_reserved(name: &str) -> bool {
    let reserved = ["true", "false", "undefined", "error", "is", "isnt"];
    reserved.iter().any(|word| name.eq_ignore_ascii_case(word))
}

pub(crate) fn write_name(f: &mut fmt::Formatter<'_>, name: &str) -> fmt::Result {
    let mut chars = name.chars();
    let begins = |c: char| c.is_ascii_alphabetic() || c == '_';
    let is_plain =
        chars.next().is_some_and(begins) && chars.all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_plain && !is_reserved(name) {
        return f.write_str(name);
    }
    write_text(f, name, '\'')
}

impl fmt::Display for AdExpression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Literal(value) => write!(f, "{value}"),
            Self::Name(name) => write_name(f, name),
            Self::Root(name) => {
                f.write_char('.')?;
                write_name(f, name)
            }
            Self::Of(of, name) => {
                write!(f, "{of}.")?;
                write_name(f, name)
            }
            Self::At { of, index: at } => write!(f, "{of}[{at}]"),
            Self::Unary(operator, operand) => {
                let sign = match operator {
                    Unary::Not => '!',
                    Unary::Minus => '-',
                    Unary::Plus => '+',
                    Unary::BitNot => '~',
                };
                write!(f, "{sign}{operand}")
            }
            Self::Chain(first, rest) => {
                write!(f, "{first}")?;
                for (operator, operand) in rest {
                    write!(f, " {} {operand}", operator.symbol_and_precedence().0)?;
                }
                Ok(())
            }
            Self::Choice {
                condition,
                then: Some(then),
                otherwise: other,
            } => {
                write!(f, "{condition} ? {then} : {other}")
            }
            Self::Choice {
                condition: first,
                then: None,
                otherwise: other,
            } => write!(f, "{first} ?: {other}"),
            Self::Call(name, arguments) => {
                write!(f, "{name}(")?;
                for (at, argument) in arguments.iter().enumerate() {
                    f.write_str(if at > 0 { "," } else { "" })?;
                    write!(f, "{argument}")?;
                }
                f.write_char(')')
            }
            Self::List(items) => write_list(f, items),
            Self::Ad(ad) => write!(f, "{ad}"),
            Self::Group(inside) => write!(f, "({inside})"),
        }
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::AdExpression as Expression;
