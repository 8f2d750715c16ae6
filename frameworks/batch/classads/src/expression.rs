//! What was written, and how it is written again.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use crate::ad::Ad;
use crate::parse::{self, ParseError};
use crate::value::{Value, write_list};

/// What stands between two operands.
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
    /// How it is written, and how closely it binds.
    pub(crate) const fn described(self) -> (&'static str, u8) {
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

/// What stands before an operand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the operators say it")]
pub enum Unary {
    Not,
    Minus,
    Plus,
    BitNot,
}

/// An expression; compares as it was written.
#[derive(Debug, Clone)]
pub enum Expression {
    /// What is worth itself.
    Literal(Value),
    /// A name: of the innermost ad that has it.
    Name(Arc<str>),
    /// `.name`: of the outermost ad.
    Root(Arc<str>),
    /// `ad.name`
    Of(Box<Expression>, Arc<str>),
    /// `list[n]`, `ad["name"]`
    At {
        of: Box<Expression>,
        index: Box<Expression>,
    },
    /// Before one operand.
    Unary(Unary, Box<Expression>),
    /// Operands of which each follows an operator that binds as closely as the others: long conditions
    /// are long, not deep.
    Chain(Box<Expression>, Vec<(Binary, Expression)>),
    /// `a ? b : c`; without `b`: `a ?: c`
    Choice {
        condition: Box<Expression>,
        then: Option<Box<Expression>>,
        otherwise: Box<Expression>,
    },
    /// `name(...)`
    Call(Arc<str>, Vec<Expression>),
    /// `{ ... }`
    List(Arc<[Expression]>),
    /// `[ ... ]`
    Ad(Ad),
    /// `( ... )`
    Group(Box<Expression>),
}

impl Expression {
    /// What is worth this.
    pub fn of(value: Value) -> Self {
        match value {
            Value::List(list) => Self::List(list.items),
            Value::Ad(record) => Self::Ad(record.ad),
            other => Self::Literal(other),
        }
    }

    /// The conditions that must all hold for this to hold, without the parentheses around them.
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

    /// All names in it that may be of its own ad: those without another one's before them.
    pub fn names(&self) -> Vec<&str> {
        let mut found = Vec::new();
        self.find_names(&mut found);
        found
    }

    /// The names that it needs of the other side when it stands in `my`.
    pub fn names_beyond(&self, my: &Ad) -> Vec<String> {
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

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl std::str::FromStr for Expression {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        parse::expression(text)
    }
}

/// A string, or an odd name, between quotes.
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

/// Words that mean something else than an attribute of that name.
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

impl fmt::Display for Expression {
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
                    write!(f, " {} {operand}", operator.described().0)?;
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
