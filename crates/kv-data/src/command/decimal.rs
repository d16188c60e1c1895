//! Decimal addition for INCRBYFLOAT, INCREX and HINCRBYFLOAT.
//!
//! Redis adds 80-bit floats and prints 17 decimal places, so 0.1 + 0.2 yields 0.3. To match that, numbers are
//! added exactly, as integers scaled by 10^17. Numbers that do not fit this representation are added as
//! doubles.

use std::cmp::Ordering;

use crate::resp::parse_f64;

const DIGITS: u32 = 17;
const SCALE: i128 = 10i128.pow(DIGITS);

/// Why an addition failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoSum {
    /// The first operand is not a number.
    First,
    /// The second operand is not a number.
    Second,
    /// The sum is infinite or not a number.
    NotFinite,
}

/// Adds two numbers and formats the result as Redis does.
pub(super) fn sum(a: &[u8], b: &[u8]) -> Result<String, NoSum> {
    let second = parse_f64(b).ok_or(NoSum::Second)?;
    let first = parse_f64(a).ok_or(NoSum::First)?;
    if let (Some(a), Some(b)) = (scaled(a), scaled(b))
        && let Some(sum) = a.checked_add(b)
    {
        return Ok(show(sum));
    }
    let sum = first + second;
    if !sum.is_finite() {
        return Err(NoSum::NotFinite);
    }
    Ok(trimmed(format!("{sum:.17}")))
}

/// Like [`sum`], but subtracts `b`.
pub(super) fn difference(a: &[u8], b: &[u8]) -> Result<String, NoSum> {
    match b {
        [b'-', magnitude @ ..] => sum(a, magnitude),
        [b'+', magnitude @ ..] | magnitude => sum(a, &[b"-", magnitude].concat()),
    }
}

/// Compares two valid numbers with the precision of [`sum`].
pub(super) fn compare(a: &[u8], b: &[u8]) -> Ordering {
    match (scaled(a), scaled(b)) {
        (Some(a), Some(b)) => a.cmp(&b),
        _ => parse_f64(a).partial_cmp(&parse_f64(b)).unwrap_or(Ordering::Equal),
    }
}

/// Parses a number such as `-12.5e3` and scales it by 10^17. Returns `None` if the result is fractional or
/// overflows.
fn scaled(text: &[u8]) -> Option<i128> {
    let text = std::str::from_utf8(text).ok()?;
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let exponent: i32 = exponent.parse().ok()?;
    let negative = mantissa.starts_with('-');
    let digits = mantissa.strip_prefix(['-', '+']).unwrap_or(mantissa);
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let shift = exponent.checked_sub(i32::try_from(fraction.len()).ok()?)?.checked_add(DIGITS as i32)?;
    let mut number: i128 = 0;
    for digit in whole.bytes().chain(fraction.bytes()) {
        let digit = digit.is_ascii_digit().then(|| i128::from(digit - b'0'))?;
        number = number.checked_mul(10)?.checked_add(digit)?;
    }
    let power = 10i128.checked_pow(shift.unsigned_abs())?;
    let number = if shift >= 0 {
        number.checked_mul(power)?
    } else {
        (number % power == 0).then_some(number / power)?
    };
    Some(if negative { -number } else { number })
}

fn show(number: i128) -> String {
    let sign = if number < 0 { "-" } else { "" };
    let (whole, fraction) = (number.unsigned_abs() / SCALE as u128, number.unsigned_abs() % SCALE as u128);
    trimmed(format!("{sign}{whole}.{fraction:017}"))
}

/// Strips trailing zeros and a trailing decimal point.
pub(super) fn trimmed(text: String) -> String {
    let text = text.trim_end_matches('0').trim_end_matches('.');
    if text == "-0" { "0".into() } else { text.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_those_of_redis() {
        // The expected values are INCRBYFLOAT replies from Redis 7.0.
        for (a, b, expected) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("0", "-1.5", "-1.5"),
            ("3", "-3", "0"),
            ("1e17", "1", "100000000000000001"),
            ("+1", ".5", "1.5"),
        ] {
            assert_eq!(sum(a.as_bytes(), b.as_bytes()).as_deref(), Ok(expected), "{a} + {b}");
        }
        assert_eq!(sum(b"1", b"inf"), Err(NoSum::NotFinite));
        assert_eq!(sum(b"inf", b"-inf"), Err(NoSum::NotFinite));
        assert_eq!(sum(b"x", b"1"), Err(NoSum::First));
        assert_eq!(sum(b"1", b"1 "), Err(NoSum::Second));
        assert!(sum(b"1e300", b"1").is_ok_and(|text| text.len() == 301));
    }

    #[test]
    fn what_was_written_can_be_added_to() {
        let large = sum(b"0", b"1e308").unwrap();
        assert_eq!(large.len(), 309);
        assert_eq!(sum(large.as_bytes(), b"-1e308").as_deref(), Ok("0"));
    }
}
