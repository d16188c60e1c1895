//! Helpers for the unit tests of this crate and of kv-node.

pub(crate) mod content;
pub(crate) mod redis;

/// The settings of a property test whose cases are slow: it has all of them only in `make test-long`.
pub fn slow_cases() -> proptest::test_runner::Config {
    proptest::test_runner::Config::with_cases(if std::env::var_os("KV_TEST_LONG").is_some() {
        256
    } else {
        48
    })
}
