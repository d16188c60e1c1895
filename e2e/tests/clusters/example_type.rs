//! Writes and reads values of the test-only type in kv-data's `types/example`.

use kv_e2e::cluster::Result;
use kv_e2e::cluster::local::Local;
use kv_e2e::ledger::route::Access;
use kv_e2e::scenario::SETTLE_WITHIN;

/// The `DUMP` payload of the value `hello`.
const PAYLOAD: &[u8] = b"\x07\x81\x92\xf7\xb1\x6a\x6a\x65\x78\x01\x05\x05hello\x00\x09\x00\
    \x8b\xa4\x51\x20\x04\xf1\xad\x11";

/// Whether the test must be skipped, because it runs against separately built binaries that lack the type.
pub fn is_unavailable() -> bool {
    let is_unavailable = std::env::var_os("KV_BIN_DIR").is_some();
    if is_unavailable {
        kv_testkit::skip("the binaries in KV_BIN_DIR have no test-only value type");
    }
    is_unavailable
}

pub async fn write(local: &Local, key: &str) -> Result<()> {
    let mut proxy = Access::default().connect(&local.proxy().await?, SETTLE_WITHIN).await?;
    let written = redis::cmd("RESTORE").arg(key).arg(0).arg(PAYLOAD).exec_async(&mut proxy).await;
    written.expect("the binaries must be built by `cargo test --workspace`, which enables the type");
    Ok(())
}

/// Whether the key holds the value that [`write`] stores.
pub async fn is_intact(local: &Local, key: &str) -> Result<bool> {
    let mut proxy = Access::default().connect(&local.proxy().await?, SETTLE_WITHIN).await?;
    let payload: Option<Vec<u8>> = redis::cmd("DUMP").arg(key).query_async(&mut proxy).await?;
    Ok(payload.as_deref() == Some(PAYLOAD))
}
