//! How often a write crosses the network between sites.

use super::super::*;

const VALUE_BYTES: usize = 400_000;

/// Writes an incompressible value at `eu`. Returns how often it has crossed each link, indexed by reader and source.
async fn crossings(mesh: &Mesh, key: &str) -> Result<[[usize; 3]; 3]> {
    let traffic = || [EU, US, AP].map(|reader| [EU, US, AP].map(|source| mesh.lines[reader][source].bytes()));
    let (before, value) = (traffic(), Vec::from_iter((0..VALUE_BYTES).map(|_| fastrand::u8(..))));
    redis::cmd("SET").arg(key).arg(value).exec_async(&mut connect(&mesh.sites[EU].proxy).await?).await?;
    mesh.all_say(&["STRLEN", key], VALUE_BYTES).await;
    // These writes follow the value in their sites' streams, and depend on it.
    for site in [US, AP] {
        mesh.sites[site].run(&["INCR", &format!("{{{key}}}readers")]).await;
    }
    mesh.all_say(&["GET", &format!("{{{key}}}readers")], 2).await;
    let after = traffic();
    Ok([EU, US, AP].map(|reader| {
        [EU, US, AP].map(|source| (after[reader][source] - before[reader][source]) / VALUE_BYTES)
    }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_reaches_each_site_once_and_is_relayed_only_during_an_outage() -> Result<()> {
    let mesh = Mesh::of(&[ONE; 3], &json!({"storage": null})).await?;
    // The replicators need a moment to learn of a master's first write.
    let mut keys = (0..).map(|number| number.to_string());
    let mut has_only = async |links: &[(usize, usize)]| {
        let wanted = [EU, US, AP]
            .map(|reader| [EU, US, AP].map(|source| usize::from(links.contains(&(reader, source)))));
        let found = crossings(&mesh, &keys.next().unwrap()).await.unwrap();
        println!("{found:?}");
        found == wanted
    };
    until("direct replication", async || has_only(&[(US, EU), (AP, EU)]).await).await;
    mesh.cut(|reader, source| (reader, source) == (AP, EU));
    until("relaying", async || has_only(&[(US, EU), (AP, US)]).await).await;
    Ok(())
}
