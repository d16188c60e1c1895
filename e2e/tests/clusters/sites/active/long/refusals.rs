//! With a misconfigured spec, the site keeps serving, replicates nothing from a mismatched peer, and reports
//! the cause in its condition.

use crate::sites::active::*;
use crate::sites::long::refusals::older_release;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_mistake_is_named_and_the_site_serves_on() -> Result<()> {
    let mut mesh = Mesh::of(&[ONE, ONE], &json!({})).await?;
    let (way, back) = (mesh.lines[EU][US].clone(), mesh.lines[US][EU].clone());
    let [eu, us] = mesh.sites.as_mut_slice() else { unreachable!() };
    let right = eu.cluster["spec"].clone();
    for (pointer, value, field) in [
        ("/sites/mode", json!("Standby"), "spec.sites.mode"),
        ("/sites/self", json!("ap"), "spec.sites.primary"),
    ] {
        let refusal = eu.change(|spec| *spec.pointer_mut(pointer).unwrap() = value).await.unwrap_err();
        assert!(refusal.to_string().contains(field), "{refusal}");
        eu.cluster["spec"] = right.clone();
    }
    let is_named = async |eu: &Site, reason: &str| {
        eu.says(reason, "").await?;
        eu.run(&["INCR", "writes"]).await;
        assert_eq!(eu.query(0, &["EXISTS", "foreign"]).await, Ok(0), "{reason}");
        Result::Ok(())
    };
    for (address, reason) in [(eu.line.address(), "PeerIsSelf"), (older_release().await?, "PeerTooOld")] {
        eu.change(|spec| spec["sites"]["peers"][0]["address"] = json!(address)).await?;
        is_named(eu, reason).await?;
    }

    let standby = json!({"sites": {"self": "us", "primary": "us", "peers": [peer("eu", &back)]}});
    let groups = json!({"keyGroups": [{"prefix": "rq:"}]});
    for (cluster, reason) in [
        (active_cluster("eu", ONE, &[], &json!({})), "SameName"),
        (patient_manifest("us", 1, 0, &standby), "ModeDiffers"),
        (active_cluster("us", ONE, &[peer("eu", &back)], &groups), "KeyGroupsDiffer"),
    ] {
        let local = eu.local.beside(&with_secret(&cluster))?;
        let stranger = Site::new(local, cluster, ONE, Line::new(Duration::ZERO)).await?;
        stranger.run(&["SET", "foreign", "1"]).await;
        eu.change(|spec| spec["sites"]["peers"][0]["address"] = json!(stranger.line.address())).await?;
        is_named(eu, reason).await?;
        if reason != "SameName" {
            stranger.says(reason, "").await?;
            assert_eq!(stranger.query(0, &["EXISTS", "writes"]).await, Ok(0), "{reason}");
        }
    }
    eu.change(|spec| *spec = right.clone()).await?;
    us.change(|spec| spec["sites"]["primary"] = json!("us")).await?;
    is_named(eu, "PrimaryDiffers").await?;
    us.change(|spec| spec["sites"]["primary"] = json!("eu")).await?;

    std::fs::write(eu.local.dir().join("secrets/peer/username"), "link")?;
    way.cut(true);
    is_named(eu, "PeerUnreachable").await?;
    way.cut(false);
    is_named(eu, "PeerRefusesLogin").await?;
    us.run(&["ACL", "SETUSER", "link", "on", ">any", "+sitesync"]).await;
    mesh.all_say(&["GET", "writes"], 8).await;
    mesh.in_sync().await
}
