//! Parses amounts from the command line: cores, and memory with or without a unit.

use allotment_types::Fixed;
use allotment_types::resources::SizeSyntax;

/// Cores: `2`, `2.0` or `0.5`.
pub(crate) fn cores(text: &str) -> Result<Fixed, String> {
    let text = text.trim();
    let number: f64 = text.parse().map_err(|_| {
        let thousandths = text.strip_suffix('m').and_then(|n| n.parse::<u32>().ok());
        let suggestion = thousandths.map_or(0.5, |n| f64::from(n) / 1000.0);
        format!("not a valid number of cores; use a number such as {suggestion}")
    })?;
    positive(number)
}

/// Memory or disk, in MiB unless a unit is given: `512`, `512m`, `16g`, `1.5 GiB`.
pub(crate) fn mib(text: &str) -> Result<Fixed, String> {
    positive(size(text)?)
}

/// Like [`mib`], but does not reject zero or negative values.
pub(crate) fn size(text: &str) -> Result<f64, String> {
    const MIB: f64 = 1_048_576.0;
    let wrong =
        || "use a number of MiB, or a number with a unit, such as 512, 512m or 16g".to_owned();
    let text = text.trim();
    if let Ok(number) = text.parse() {
        return Ok(number);
    }
    // A plain `B` is more likely a mistyped `MB` or `GB` than a size in bytes.
    let split = SizeSyntax::Binary
        .split(text, MIB)
        .filter(|(number, unit)| *unit > 1.0 && !number.contains(char::is_alphabetic));
    let (number, unit) = split.ok_or_else(wrong)?;
    Ok(number.parse::<f64>().map_err(|_| wrong())? * unit / MIB)
}

/// GPUs: none, a whole number, or a fraction of one.
pub(crate) fn gpus(text: &str) -> Result<Fixed, String> {
    let number = text.trim().parse::<f64>().ok();
    let gpus = number.and_then(|number| {
        let gpus = Fixed::from_f64(number).ok()?;
        (number == 0.0 || !gpus.is_zero()).then_some(gpus)
    });
    let gpus = gpus.ok_or("use a whole number of GPUs, or a fraction from 0.001 to 0.999")?;
    allotment_types::gpus::check_gpus(gpus).map_err(|error| error.to_string())?;
    Ok(gpus)
}

/// Converts `cpus=2,mem=4g` to Mesos' syntax, `cpus:2;mem:4g`. Any other text stays as it is.
pub(crate) fn resource_list(text: &str) -> String {
    if text.contains([':', '[', '{']) || !text.split(',').all(|part| part.contains('=')) {
        return text.to_owned();
    }
    text.replace('=', ":").replace(',', ";")
}

fn positive(number: f64) -> Result<Fixed, String> {
    let amount = Fixed::from_f64(number).map_err(|error| error.to_string())?;
    if amount.is_zero() {
        return Err("must be at least 0.001".to_owned());
    }
    Ok(amount)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_has_the_units_that_people_type() {
        for (text, mib_expected) in [
            ("512", 512.0),
            ("512.0", 512.0),
            ("512m", 512.0),
            ("512 MB", 512.0),
            ("16g", 16384.0),
            ("1.5 GiB", 1536.0),
            ("2048Ki", 2.0),
            ("1T", 1024.0 * 1024.0),
        ] {
            assert_eq!(mib(text).map(Fixed::as_f64), Ok(mib_expected), "{text}");
        }
        for wrong in [
            "", "g", "16q", "16 g b", "inf", "nan", "-1", "-1g", "0", "1e300", "1e3g",
        ] {
            assert!(mib(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn millicores_are_rejected_with_a_hint() {
        assert_eq!(cores("2.0").map(Fixed::as_f64), Ok(2.0));
        assert!(cores("500m").unwrap_err().ends_with("such as 0.5"));
        assert!(cores("250m").unwrap_err().ends_with("such as 0.25"));
        for wrong in ["", "many", "nan", "inf", "-1", "0"] {
            assert!(cores(wrong).is_err(), "{wrong}");
        }
    }
}
