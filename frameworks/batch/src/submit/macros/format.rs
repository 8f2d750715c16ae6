//! C `printf` formatting, for `$INT`, `$REAL` and `$STRING`.

use super::arith::ArithNumber;

/// The parts of `%[flags][width][.precision]letter`.
struct PrintfSpec<'a> {
    before: &'a str,
    minus: bool,
    zero: bool,
    plus: bool,
    space: bool,
    alternate: bool,
    width: usize,
    precision: Option<usize>,
    letter: char,
    after: &'a str,
}

impl<'a> PrintfSpec<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        const WIDTH_MAX: usize = 200;
        let (before, rest) = text.split_once('%')?;
        let flags = rest.find(|c| !"-+0 #".contains(c))?;
        let (flags, rest) = rest.split_at(flags);
        let end = rest.find(|c: char| !c.is_ascii_digit())?;
        let (width, rest) = rest.split_at(end);
        let (precision, rest) = match rest.strip_prefix('.') {
            Some(rest) => {
                let end = rest.find(|c: char| !c.is_ascii_digit())?;
                let (digits, rest) = rest.split_at(end);
                (
                    Some(if digits.is_empty() {
                        0
                    } else {
                        digits.parse().ok()?
                    }),
                    rest,
                )
            }
            None => (None, rest),
        };
        let rest = rest.trim_start_matches('l');
        let letter = rest.chars().next()?;
        let after = rest.get(letter.len_utf8()..)?;
        let width: usize = if width.is_empty() {
            0
        } else {
            width.parse().ok()?
        };
        (width <= WIDTH_MAX
            && precision.is_none_or(|p| p <= WIDTH_MAX)
            && !after.replace("%%", "").contains('%'))
        .then_some(Self {
            before,
            minus: flags.contains('-'),
            zero: flags.contains('0'),
            plus: flags.contains('+'),
            space: flags.contains(' '),
            alternate: flags.contains('#'),
            width,
            precision,
            letter,
            after,
        })
    }

    fn pad(&self, negative: bool, digits: &str) -> String {
        let sign = match (negative, self.plus) {
            (true, _) => "-",
            (false, true) => "+",
            (false, false) if self.space => " ",
            (false, false) => "",
        };
        let fill = self.width.saturating_sub(sign.len() + digits.len());
        let (before, after) = (self.before, self.after.replace("%%", "%"));
        if self.minus {
            format!("{before}{sign}{digits}{}{after}", " ".repeat(fill))
        } else if self.zero {
            format!("{before}{sign}{}{digits}{after}", "0".repeat(fill))
        } else {
            format!("{before}{}{sign}{digits}{after}", " ".repeat(fill))
        }
    }
}

pub(super) fn format_int(number: i64, format: &str) -> Option<String> {
    let format = PrintfSpec::parse(format)?;
    let size = number.unsigned_abs();
    let (negative, mut digits) = match format.letter {
        'd' | 'i' => (number < 0, size.to_string()),
        'u' => (false, number.cast_unsigned().to_string()),
        'x' => (false, format!("{number:x}")),
        'X' => (false, format!("{number:X}")),
        'o' => (false, format!("{number:o}")),
        _ => return None,
    };
    if let Some(precision) = format.precision {
        digits.insert_str(0, &"0".repeat(precision.saturating_sub(digits.len())));
    }
    if format.alternate && number != 0 {
        match format.letter {
            'x' | 'X' => digits.insert_str(0, &format!("0{}", format.letter)),
            'o' => digits.insert(0, '0'),
            _ => {}
        }
    }
    Some(format.pad(negative, &digits))
}

pub(super) fn format_real(number: ArithNumber, format: Option<&str>) -> Option<String> {
    let (value, format) = (
        number.as_f64(),
        PrintfSpec::parse(format.unwrap_or("%.16G"))?,
    );
    let (size, precision) = (value.abs(), format.precision.unwrap_or(6));
    let mut digits = match format.letter.to_ascii_lowercase() {
        'f' => format!("{size:.precision$}"),
        'e' => {
            let (mantissa, exponent) = scientific(size, precision)?;
            format!("{mantissa}e{exponent:+03}")
        }
        'g' => general(size, precision.max(1))?,
        _ => return None,
    };
    if format.letter.is_ascii_uppercase() {
        digits.make_ascii_uppercase();
    }
    Some(format.pad(value.is_sign_negative(), &digits))
}

pub(super) fn format_text(text: &str, format: &str) -> Option<String> {
    let format = PrintfSpec::parse(format).filter(|format| format.letter == 's')?;
    let truncated: String = text
        .chars()
        .take(format.precision.unwrap_or(usize::MAX))
        .collect();
    Some(format.pad(false, &truncated))
}

/// The mantissa with `decimals` digits after its point, and the exponent.
fn scientific(size: f64, decimals: usize) -> Option<(String, isize)> {
    let text = format!("{size:.decimals$e}");
    let (mantissa, exponent) = text.split_once('e')?;
    Some((mantissa.to_owned(), exponent.parse().ok()?))
}

/// `%g`: this many significant digits without trailing zeros, and an exponent only where needed.
fn general(size: f64, significant: usize) -> Option<String> {
    let trimmed = |digits: String| match digits.contains('.') {
        true => digits
            .trim_end_matches('0')
            .trim_end_matches('.')
            .to_owned(),
        false => digits,
    };
    let (mantissa, exponent) = scientific(size, significant - 1)?;
    Some(match (significant - 1).checked_add_signed(-exponent) {
        Some(decimals) if exponent >= -4 => trimmed(format!("{size:.decimals$}")),
        _ => format!("{}e{exponent:+03}", trimmed(mantissa)),
    })
}
