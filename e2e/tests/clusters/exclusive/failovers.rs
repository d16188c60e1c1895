//! Repeated failovers on local clusters whose masters are killed, frozen or partitioned.

use kv_e2e::cluster::Result;
use kv_e2e::failovers;
use kv_e2e::scenario::number;
use kv_testkit::short_or_long;

/// `KV_FAILOVERS` sets the number of failovers, and `SEED` replays a run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_acknowledged_survives_every_lost_master() -> Result<()> {
    let failovers = usize::try_from(number("KV_FAILOVERS", short_or_long(8, 50))?).expect("a size");
    let seed = number("SEED", 1)?;
    println!("SEED={seed}");
    println!("{}", failovers::measure(failovers, seed).await?);
    Ok(())
}
