//! Human-readable sizes: `512m`, `16g`, `1.5 GiB`.

/// The unit suffixes of one input format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SizeSyntax {
    /// Mesos, Docker and our own flags: `k`, `m`, `g`, `t` or `p` in powers of 1024, optionally
    /// followed by `i`, `B` or `iB`, or a plain `B`. Case is ignored.
    Binary,
    /// `HTCondor`: `K`, `M`, `G` or `T` in powers of 1024, optionally followed by `B`.
    Condor,
    /// TOSCA: as [`Self::Binary`], except that `kB`, `MB` and so on are powers of 1000.
    Tosca,
    /// Kubernetes quantities: `Ki` to `Ei`, `k` to `E`, and the fractions `m`, `u` and `n`. Case
    /// matters.
    Kubernetes,
}

impl SizeSyntax {
    /// Splits `text` into its number, which is not parsed, and the number of bytes in its unit.
    /// Text without a suffix has `default_unit`. Returns `None` for an unknown suffix.
    pub fn split(self, text: &str, default_unit: f64) -> Option<(&str, f64)> {
        let text = text.trim();
        let number = text.trim_end_matches(char::is_alphabetic);
        let unit = match text.strip_prefix(number)? {
            "" => default_unit,
            suffix => self.unit(suffix)?,
        };
        Some((number.trim_end(), unit))
    }

    /// The number of bytes in `text`. The caller checks the range.
    pub fn parse(self, text: &str, default_unit: f64) -> Option<f64> {
        let (number, unit) = self.split(text, default_unit)?;
        Some(number.parse::<f64>().ok()? * unit)
    }

    fn unit(self, suffix: &str) -> Option<f64> {
        let suffix = match self {
            Self::Kubernetes => suffix.to_owned(),
            Self::Binary | Self::Condor | Self::Tosca => suffix.to_ascii_lowercase(),
        };
        let (prefix, rest) = suffix.split_at_checked(1)?;
        let (base, prefixes) = match (self, prefix, rest) {
            (Self::Binary | Self::Tosca, "b", "") => return Some(1.0),
            (Self::Kubernetes, "m", "") => return Some(1e-3),
            (Self::Kubernetes, "u", "") => return Some(1e-6),
            (Self::Kubernetes, "n", "") => return Some(1e-9),
            (Self::Kubernetes, _, "") => (1000_f64, "kMGTPE"),
            (Self::Kubernetes, _, "i") => (1024.0, "KMGTPE"),
            (Self::Tosca, _, "b") => (1000.0, "kmgtp"),
            (Self::Binary | Self::Tosca, _, "" | "i" | "b" | "ib") => (1024.0, "kmgtp"),
            (Self::Condor, _, "" | "b") => (1024.0, "kmgt"),
            _ => return None,
        };
        let power = i32::try_from(prefixes.find(prefix)?).ok()? + 1;
        Some(base.powi(power))
    }
}

/// The number of bytes in a size with a [`SizeSyntax::Binary`] unit. Returns `None` for anything
/// else, including a number without a unit.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "the range is checked first"
)]
pub fn bytes(text: &str) -> Option<u64> {
    let bytes = SizeSyntax::Binary.parse(text, f64::NAN)?;
    (0.0..u64::MAX as f64)
        .contains(&bytes)
        .then_some(bytes.round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_syntax_has_its_own_units() {
        use SizeSyntax::{Binary, Condor, Kubernetes, Tosca};
        for (text, expected) in [
            ("2", [Some(14.0); 4]),
            (
                "2k",
                [Some(2048.0), Some(2048.0), Some(2048.0), Some(2000.0)],
            ),
            ("2 KB", [Some(2048.0), Some(2048.0), Some(2000.0), None]),
            ("2Ki", [Some(2048.0), None, Some(2048.0), Some(2048.0)]),
            ("2B", [Some(2.0), None, Some(2.0), None]),
            ("2é", [None; 4]),
            ("k", [None; 4]),
        ] {
            let parsed = [Binary, Condor, Tosca, Kubernetes].map(|syntax| syntax.parse(text, 7.0));
            assert_eq!(parsed, expected, "{text}");
        }
        assert_eq!(Kubernetes.parse("500m", 1.0), Some(0.5));
    }

    #[test]
    fn all_unit_spellings_are_parsed() {
        for text in [
            "16g",
            "16G",
            "16GB",
            "16 GiB",
            "16384m",
            "16777216 kB",
            "0.015625t",
        ] {
            assert_eq!(bytes(text), Some(16 << 30), "{text}");
        }
        assert_eq!(bytes("12B"), Some(12));
        for text in [
            "16",
            "g",
            "iB",
            "16x",
            "-1g",
            "16gg",
            "1e99g",
            "99999999999TB",
            "",
            "inf",
        ] {
            assert_eq!(bytes(text), None, "{text}");
        }
    }
}
