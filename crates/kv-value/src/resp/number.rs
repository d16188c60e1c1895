//! Redis-compatible number parsing and formatting.

/// Parses a 64-bit signed integer as Redis does, rejecting spaces, a plus sign, leading zeros and `-0`.
#[inline]
#[must_use]
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    match text {
        b"0" => Some(0),
        [b'1'..=b'9', ..] => i64::try_from(parse_digits(text)?).ok(),
        [b'-', b'1'..=b'9', ..] => 0_i64.checked_sub_unsigned(parse_digits(text.get(1..)?)?),
        _ => None,
    }
}

/// Parses up to 19 digits. Longer input is rejected because it could overflow.
fn parse_digits(digits: &[u8]) -> Option<u64> {
    let add = |sum: u64, digit: &u8| digit.is_ascii_digit().then(|| sum * 10 + u64::from(digit - b'0'));
    if (1..=19).contains(&digits.len()) { digits.iter().try_fold(0, add) } else { None }
}

/// Parses a floating-point number as Redis does: no surrounding spaces, `inf` and exponents allowed, no NaN.
#[must_use]
pub fn parse_f64(text: &[u8]) -> Option<f64> {
    /// Maximum length of a number in Redis. The result of an increment can have hundreds of digits.
    const LONGEST: usize = 5 * 1024 - 1;
    if let Some(whole) = parse_digits(text) {
        return Some(whole as f64);
    }
    if text.is_empty() || text.len() > LONGEST {
        return None;
    }
    let text = std::str::from_utf8(text).ok()?;
    // Reject numbers that overflow a double. Infinity must be spelled out.
    let named = || text.bytes().any(|b| b.eq_ignore_ascii_case(&b'i'));
    text.parse::<f64>().ok().filter(|number| number.is_finite() || (!number.is_nan() && named()))
}

/// Formats a double in the shortest form that round-trips, as Valkey and Redis 8 do for scores. Integers are
/// written in full (`1722000000123456768`). Other numbers use an exponent where that is shorter (`0.000001`,
/// `1.5e-7`, `1e+20`).
#[must_use]
pub fn format_float(number: f64) -> String {
    with_float(number, str::to_owned)
}

/// Passes the output of [`format_float`] to `show`. Does not allocate for numbers without an exponent.
pub(super) fn with_float<R>(number: f64, show: impl FnOnce(&str) -> R) -> R {
    /// Whole numbers up to this magnitude are formatted as integers.
    const WHOLE: f64 = (1_u64 << 62) as f64;
    let (whole, size) = (number as i64, number.abs());
    if size <= WHOLE && (whole as f64).to_bits() == number.to_bits() {
        return show(itoa::Buffer::new().format(whole));
    }
    if (1e-3..1e15).contains(&size) {
        let mut buffer = zmij::Buffer::new();
        let text = buffer.format_finite(number);
        if size < 1e4 || text.bytes().rev().take(7).any(|byte| byte == b'.') {
            return show(text);
        }
    }
    show(&format_shortest(number))
}

/// Like [`format_float`], but writes the insignificant digits of large integers as zeros, as `DEBUG DIGEST`
/// does.
#[must_use]
pub fn format_shortest(number: f64) -> String {
    if !number.is_finite() {
        return number.to_string().to_ascii_lowercase();
    }
    let scientific = format!("{:e}", number.abs());
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let digits = mantissa.len() as i32 - i32::from(mantissa.contains('.'));
    // The power of ten of the last digit.
    let last = exponent + 1 - digits;
    let is_plain = if last < 0 { last > -7 || exponent.abs() < 4 } else { exponent < digits + 7 };
    if is_plain {
        return number.to_string();
    }
    let (minus, sign) = (if number < 0.0 { "-" } else { "" }, if exponent < 0 { '-' } else { '+' });
    format!("{minus}{mantissa}e{sign}{}", exponent.abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_strict() {
        assert_eq!(parse_i64(b"0"), Some(0));
        assert_eq!(parse_i64(b"-9223372036854775808"), Some(i64::MIN));
        for text in ["", "-", "-0", "+1", "01", " 1", "1 ", "9223372036854775808", "1.0", "١"] {
            assert_eq!(parse_i64(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn whole_floats_are_rounded_like_any_other() {
        for text in ["0", "007", "9007199254740993", "9999999999999999999", "18446744073709551616"] {
            assert_eq!(parse_f64(text.as_bytes()), text.parse().ok(), "{text}");
        }
    }

    #[test]
    fn fractions_have_the_same_text_on_the_short_way() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..5000 {
            let number = f64::from(random.i32(..)) / 10_f64.powi(random.i32(1..14));
            assert_eq!(format_float(number), format_shortest(number));
        }
    }

    #[test]
    fn a_float_that_is_too_large_is_none() {
        assert_eq!(parse_f64(b"1e400"), None);
        assert_eq!(parse_f64(b"-inf"), Some(f64::NEG_INFINITY));
        assert_eq!(parse_f64(b"Infinity"), Some(f64::INFINITY));
        assert_eq!(parse_f64(b"nan"), None);
    }

    #[test]
    fn floats_are_written_as_valkey_does() {
        // The expected values are ZSCORE replies from Valkey 9.1 and Redis 8.0.
        for (number, text) in [
            (3.0, "3"),
            (-0.0, "-0"),
            (0.1, "0.1"),
            (-1.5, "-1.5"),
            (123_456_789.5, "123456789.5"),
            (12_345.678_901_234_567, "1.2345678901234567e+4"),
            (1e17, "100000000000000000"),
            (1_722_000_000_123_456_789.0, "1722000000123456768"),
            (1e20, "1e+20"),
            (123e18, "1.23e+20"),
            (2_f64.powi(70), "1180591620717411300000"),
            (1e-6, "0.000001"),
            (-1.5e-7, "-1.5e-7"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
            (f64::MAX, "1.7976931348623157e+308"),
            (5e-324, "5e-324"),
        ] {
            assert_eq!(format_float(number), text);
        }
    }
}
