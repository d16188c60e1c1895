//! JSON numbers and their arithmetic.

use std::cmp::Ordering;

use arrayvec::ArrayVec;

/// A number keeps its kind, so `1` and `1.0` have different text.
#[derive(Clone, Copy, Debug)]
pub(super) enum Number {
    /// Fits in an `i64` or a `u64`.
    Integer(i128),
    /// Always finite.
    Float(f64),
}

#[derive(Clone, Copy)]
pub(super) enum Operation {
    Add,
    Multiply,
    Power,
}

impl Number {
    pub(super) fn integer(value: i128) -> Option<Self> {
        (i128::from(i64::MIN)..=i128::from(u64::MAX)).contains(&value).then_some(Self::Integer(value))
    }

    pub(super) fn float(value: f64) -> Option<Self> {
        value.is_finite().then_some(Self::Float(value))
    }

    /// Returns `None` for other tokens, and for numbers beyond the range of a double.
    pub(super) fn parse(token: &[u8]) -> Option<Self> {
        let text = str::from_utf8(token).ok()?;
        let integer = text.parse().ok().filter(|_| text != "-0").and_then(Self::integer);
        integer.or_else(|| Self::float(text.parse().ok()?))
    }

    /// The shortest text that parses to the same number.
    pub(super) fn text(self) -> ArrayVec<u8, 32> {
        match self {
            Self::Integer(value) => itoa::Buffer::new().format(value).bytes().collect(),
            Self::Float(value) => {
                zmij::Buffer::new().format_finite(value).bytes().filter(|byte| *byte != b'+').collect()
            }
        }
    }

    pub(super) fn to_f64(self) -> f64 {
        match self {
            Self::Integer(value) => value as f64,
            Self::Float(value) => value,
        }
    }

    /// Returns `None` if the result is out of range. Two integers always give an integer.
    pub(super) fn apply(self, operation: Operation, other: Self) -> Option<Self> {
        if let (Self::Integer(left), Self::Integer(right)) = (self, other) {
            return Self::integer(match operation {
                Operation::Add => left + right,
                Operation::Multiply => left.checked_mul(right)?,
                Operation::Power => left.checked_pow(right.try_into().ok()?)?,
            });
        }
        let (left, right) = (self.to_f64(), other.to_f64());
        Self::float(match operation {
            Operation::Add => left + right,
            Operation::Multiply => left * right,
            Operation::Power => left.powf(right),
        })
    }

    pub(super) fn compare(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Integer(left), Self::Integer(right)) => Some(left.cmp(&right)),
            _ => self.to_f64().partial_cmp(&other.to_f64()),
        }
    }
}
