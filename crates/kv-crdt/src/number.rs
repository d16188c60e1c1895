//! Counter arithmetic.

/// Longer strings are not parsed as numbers. The longest double has 327 characters.
const LONGEST: usize = 400;

/// A sum of increments. Integers are summed separately to keep them exact.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Amount {
    /// The sum of the integers.
    pub integer: i128,
    /// The sum of the other numbers; never NaN.
    pub float: f64,
}

/// Maps NaN to 0, so that opposite infinities cancel out.
fn defined(number: f64) -> f64 {
    if number.is_nan() { 0.0 } else { number }
}

impl Amount {
    /// Parses a number. Returns `None` if `text` is not numeric.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(Some(text).filter(|text| text.len() <= LONGEST)?).ok()?;
        match text.parse::<i64>() {
            Ok(integer) => Some(Self { integer: integer.into(), float: 0.0 }),
            Err(_) => text
                .parse()
                .ok()
                .filter(|float: &f64| !float.is_nan())
                .map(|float| Self { integer: 0, float }),
        }
    }

    /// Returns `self + other`.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { integer: self.integer.wrapping_add(other.integer), float: defined(self.float + other.float) }
    }

    /// Returns `self - other`.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.plus(Self { integer: other.integer.wrapping_neg(), float: -other.float })
    }

    /// The number in decimal digits, without an exponent.
    #[must_use]
    pub fn text(self) -> Vec<u8> {
        match self.float == 0.0 {
            true => self.integer.to_string(),
            false => (self.integer as f64 + self.float).to_string(),
        }
        .into_bytes()
    }
}
