//! Parses Kubernetes quantities, such as `1Gi`.

/// Parses a Kubernetes quantity. For example, `1Ki` and `1.024e3` both yield 1024. Returns `None` if the
/// string is invalid.
#[must_use]
pub fn quantity(text: &str) -> Option<f64> {
    let suffix_at = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, suffix) = text.split_at(suffix_at);
    let factor = match suffix {
        "" => 1.0,
        "n" => 1e-9,
        "u" => 1e-6,
        "m" => 1e-3,
        "k" => 1e3,
        "M" => 1e6,
        "G" => 1e9,
        "T" => 1e12,
        "P" => 1e15,
        "E" => 1e18,
        "Ki" => 1024.0,
        "Mi" => 1024f64.powi(2),
        "Gi" => 1024f64.powi(3),
        "Ti" => 1024f64.powi(4),
        "Pi" => 1024f64.powi(5),
        "Ei" => 1024f64.powi(6),
        exponent => 10f64.powi(exponent.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    let number = number.parse::<f64>().ok()? * factor;
    number.is_finite().then_some(number)
}

/// Parses a quantity and rounds it down to whole bytes. Returns `None` if the string is invalid.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a quantity is never negative")]
pub fn bytes(text: &str) -> Option<u64> {
    quantity(text).map(|number| number as u64)
}

/// The end of an error message that suggests the intended quantity. Empty if there is no suggestion.
pub(super) fn suggestion(text: &str) -> String {
    let valid = meant(text).filter(|meant| meant != text && quantity(meant).is_some());
    valid.map_or_else(String::new, |meant| format!("; did you mean {meant}?"))
}

/// Converts a Redis-style size, such as `1gb`, to a Kubernetes quantity.
fn meant(text: &str) -> Option<String> {
    let unit_at = text.find(|c: char| c.is_ascii_alphabetic())?;
    let (number, unit) = text.split_at(unit_at);
    let unit = match unit.to_ascii_lowercase().as_str() {
        "kb" | "ki" | "kib" => "Ki",
        "m" | "mb" | "mi" | "mib" => "Mi",
        "gb" | "gi" | "gib" | "g" => "Gi",
        "tb" | "ti" | "tib" | "t" => "Ti",
        _ => return None,
    };
    Some(format!("{}{unit}", number.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_those_of_kubernetes() {
        let cases = [
            ("5e9", Some(5e9)),
            ("1.5E+3", Some(1500.0)),
            ("20e-1", Some(2.0)),
            ("5E", Some(5e18)),
            ("1Ki", Some(1024.0)),
            ("250m", Some(0.25)),
            ("5e", None),
            ("5e1.5", None),
            ("e9", None),
            ("5e999", None),
            ("0e999", None),
            ("5e9Ki", None),
            ("1GB", None),
            ("1 Gi", None),
            ("", None),
        ];
        for (text, expected) in cases {
            assert_eq!(quantity(text), expected, "{text:?}");
        }
    }
}
