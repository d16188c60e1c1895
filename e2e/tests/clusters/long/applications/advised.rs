//! Applications start on three shards without settings, and work after the advice of `plan` is applied once.
//! Redisson 4 needs no settings, so `alone` covers it.

use super::*;

/// `last` is the setting that appears last in the advice, once all of the application's periodic work has run.
async fn works_after_one_edit(application: Application, last: &str) -> Result<()> {
    let mut local =
        Local::up(&patient_manifest("shop", 3, NODES - 1, &json!({"replication": quorum()}))).await?;
    settled(&local, size(3)).await?;
    let clients = clients::start(&[application.1], &local.proxy().await?, "").await?;
    let is_complete = |text: &str| text.contains(last) && !text.contains("not yet checked");
    local
        .wait("the advice", SETTLE_WITHIN * 2, |view| {
            view.condition("Shardable").is_some_and(|it| is_complete(&it.message))
        })
        .await?;
    let plan = local.plan(3).await?;
    println!("{plan}");
    let mut spec = crate::long::found_groups::advised_spec(&plan);
    spec["replication"] = quorum();
    local.apply(&patient_manifest("shop", 3, NODES - 1, &spec)).await?;
    settled(&local, size(3)).await?;
    go_on(&clients).await?;
    local.wait("no further advice", SETTLE_WITHIN, |view| view.condition("Shardable").is_none()).await?;

    // Start again, so that the failures from before the edit do not count.
    drop(clients);
    fail_over_and_reshard(local, spec, &[application]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redisson_3() -> Result<()> {
    works_after_one_edit(REDISSON_3, "keyGroups:").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sidekiq() -> Result<()> {
    works_after_one_edit(SIDEKIQ, "  proxy:").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spring_session() -> Result<()> {
    works_after_one_edit(SPRING_SESSION, "keyGroups:").await
}
