//! Random tokens and passwords.

use std::io;

/// Returns 128 random bits from the operating system, in hex.
///
/// # Errors
/// Fails if `getrandom` fails.
pub fn random_hex() -> io::Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
