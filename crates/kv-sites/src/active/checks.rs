//! Checks whether two active-active sites are compatible, and computes how far one has caught up with the
//! other. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use kv_crdt::Origin;
use kv_crdt::protocol::State;
use kv_protocol::sites::{Hindrance, Status, check_peer};
use kv_types::digest::digest;
use kv_types::slot::SlotSet;

use crate::masters::is_whole;

/// The point in time at which a peer site, or one of its shards, was sampled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reached {
    /// When the sample was requested, by the local clock.
    pub requested_at: Instant,
    /// The time according to the peer's clock.
    pub now_ms: u64,
}

/// Replication progress for one peer shard.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The number of slots that are behind.
    pub behind: usize,
    /// The newest sample of the peer shard that this site has fully caught up with.
    pub reached: Option<Reached>,
    /// The slots in that sample, and the terms of the local masters that received them.
    pub slots: SlotSet,
    pub terms: BTreeMap<u16, String>,
    /// The origin of the peer master's own writes.
    pub origin: Option<Origin>,
}

/// Returns each master's term, keyed by shard.
pub(super) fn terms(own: &[State]) -> BTreeMap<u16, String> {
    own.iter().map(|master| (master.status.shard, master.term.clone())).collect()
}

/// Whether the masters' terms are unchanged, which means that they still have everything sent to them.
pub(super) fn has_terms(own: &[State], terms: &BTreeMap<u16, String>) -> bool {
    terms
        .iter()
        .all(|(shard, term)| own.iter().any(|master| master.status.shard == *shard && master.term == *term))
}

/// Combines per-shard progress into the point up to which the local masters have all of a peer site's writes.
pub(super) fn reached<'a>(own: &[State], followers: impl Iterator<Item = &'a Progress>) -> Option<Reached> {
    let (mut slots, mut least) = (SlotSet::default(), None::<Reached>);
    for progress in followers.filter(|one| !one.slots.is_empty() && has_terms(own, &one.terms)) {
        let one = progress.reached?;
        let other = least.unwrap_or(one);
        slots = slots.union(&progress.slots);
        least = Some(Reached {
            requested_at: one.requested_at.min(other.requested_at),
            now_ms: one.now_ms.min(other.now_ms),
        });
    }
    least.filter(|_| slots == SlotSet::all())
}

/// Combines the answers of all peer shards to `SITESYNC UPGRADED`. `None` stands for an unknown answer.
pub(super) fn are_upgraded(answers: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    answers.min_by_key(|answer| (*answer != Some(false), answer.is_some())).unwrap_or(Some(true))
}

/// The last observed state of a master's function libraries.
#[derive(Debug, Default)]
pub(super) struct Libraries {
    replid: String,
    digest: String,
    have_changed: bool,
}

impl Libraries {
    /// Records the master's status. Returns whether the libraries have changed under the current replication
    /// ID, which means that a client changed them.
    pub(super) fn have_changed(&mut self, status: &Status) -> bool {
        self.have_changed = self.replid == status.head.replid
            && (self.have_changed || self.digest != status.libraries_digest);
        (self.replid, self.digest) = (status.head.replid.clone(), status.libraries_digest.clone());
        self.have_changed
    }
}

/// If this site is the primary and has lost its libraries, returns a peer master to recover them from and the
/// local masters that need them. Those masters have not accepted a client's `FUNCTION` command since they
/// started empty.
pub(super) fn lost_libraries<'a>(own: &'a [State], peer: &'a [State]) -> Option<(&'a State, Vec<&'a State>)> {
    let has_any = |master: &State| master.status.libraries_digest != digest(b"");
    let has_lost = |master: &&State| {
        master.awaits_peers && master.status.wish.primary == master.status.wish.site && !has_any(master)
    };
    let source = peer.iter().find(|master| !master.status.slots.is_empty() && has_any(master))?;
    Some((source, own.iter().filter(has_lost).collect::<Vec<_>>())).filter(|(_, targets)| !targets.is_empty())
}

/// Whether every master that started empty has been offered a peer's libraries. `terms` are the masters'
/// terms at the time of the offer.
pub(super) fn were_offered(own: &[State], terms: &BTreeMap<u16, String>) -> bool {
    own.iter().all(|master| !master.awaits_peers || terms.get(&master.status.shard) == Some(&master.term))
}

/// Whether the other site lists this site as a peer.
pub(super) fn is_named(own: &[State], peer: &[State]) -> bool {
    own.first().is_some_and(|own| peer.iter().all(|master| master.peers.contains(&own.status.wish.site)))
}

/// Fails if a master with slots is not in active-active mode.
pub(super) fn check_active(masters: &[State]) -> Result<(), Hindrance> {
    let passive = masters.iter().find(|master| !master.is_active && !master.status.slots.is_empty());
    passive.map_or(Ok(()), |master| Err(Hindrance::NotActive(master.status.wish.site.clone())))
}

/// Checks that writes can be replicated from `peer`, the masters of the site called `name` in the spec.
pub(super) fn check(own: &[State], peer: &[State], name: &str) -> Result<(), Hindrance> {
    let [ours, theirs] = [own, peer].map(|site| Vec::from_iter(site.iter().map(|one| one.status.clone())));
    check_peer(&ours, &theirs, name).and(check_active(own)).and(check_active(peer))
}

/// Checks that two sites agree on the list of sites and on the primary. A mismatch does not stop writes.
pub(super) fn check_specs(own: &[State], peer: &[State]) -> Result<(), Hindrance> {
    let Some((own, peer)) = own.first().zip(peer.first()).filter(|_| is_whole(own) && is_whole(peer)) else {
        return Ok(());
    };
    let [ours, theirs] = [own, peer].map(|master| {
        let names: BTreeSet<_> =
            master.peers.iter().chain([&master.status.wish.site]).map(String::as_str).collect();
        Vec::from_iter(names).join(", ")
    });
    if ours != theirs {
        Err(Hindrance::PeersDiffer(ours, peer.status.wish.site.clone(), theirs))
    } else if own.status.wish.primary != peer.status.wish.primary {
        Err(Hindrance::PrimaryDiffers(own.status.wish.primary.clone(), peer.status.wish.primary.clone()))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_protocol::sites::{Status, Wish};
    use kv_types::id::ClusterUid;
    use kv_types::slot::even_share;

    use super::*;

    fn master(site: &str, peer: &str) -> State {
        let wish = Wish { site: site.into(), primary: "eu".into(), force_epoch: 0 };
        let status =
            Status { uid: ClusterUid(site.into()), wish, slots: SlotSet::all(), ..Status::default() };
        State { status, peers: vec![peer.into()], is_active: true, term: "t".into(), ..State::default() }
    }

    #[test]
    fn a_site_is_heard_once_all_its_slots_are_and_until_an_own_master_changes() {
        let (own, requested_at) = ([master("eu", "us")], Instant::now());
        let follower = |shard, now_ms| Progress {
            origin: None,
            reached: Some(Reached { requested_at, now_ms }),
            slots: even_share(shard, 2),
            terms: [(0, "t".to_owned())].into(),
            behind: 0,
        };
        let followers = [follower(0, 70), follower(1, 60), Progress::default()];
        let both = reached(&own, followers.iter());
        assert_eq!(both, Some(Reached { requested_at, now_ms: 60 }));
        assert_eq!(reached(&own, followers.iter().skip(1)), None);
        assert_eq!(reached(&[State { term: "u".into(), ..own[0].clone() }], followers.iter()), None);
    }

    #[test]
    fn one_old_shard_decides_and_an_unknown_one_leaves_the_answer_open() {
        assert_eq!(are_upgraded([Some(true), None, Some(false)].into_iter()), Some(false));
        assert_eq!(are_upgraded([Some(true), None].into_iter()), None);
        assert_eq!(are_upgraded([Some(true), Some(true)].into_iter()), Some(true));
    }

    #[test]
    fn only_a_primary_that_has_started_empty_takes_libraries_and_before_it_has_caught_up() {
        let with = |site, libraries: &[u8], awaits_peers| {
            let mut state = State { awaits_peers, ..master(site, "other") };
            state.status.libraries_digest = digest(libraries);
            [state]
        };
        for (own, theirs, takes) in [
            (with("eu", b"", true), &b"some"[..], true),
            (with("eu", b"", true), b"", false),
            (with("eu", b"", false), b"some", false),
            (with("eu", b"own", true), b"some", false),
            (with("ap", b"", true), b"some", false),
        ] {
            assert_eq!(lost_libraries(&own, &with("us", theirs, false)).is_some(), takes, "{own:?}");
        }
        let (empty, earlier) = (with("eu", b"", true), [(0, "earlier".to_owned())].into());
        assert!(were_offered(&empty, &terms(&empty)) && !were_offered(&empty, &earlier));
        assert!(were_offered(&with("eu", b"", false), &earlier));
    }

    #[test]
    fn sites_that_do_not_fit_get_a_reason() {
        let (eu, us) = (master("eu", "us"), || master("us", "eu"));
        let with = |change: fn(&mut Status)| {
            let mut state = us();
            change(&mut state.status);
            state
        };
        for (peer, reason) in [
            (us(), None),
            (eu.clone(), Some("PeerIsSelf")),
            (with(|one| one.wish.site = "eu".into()), Some("SameName")),
            (with(|one| one.wish.site = "ap".into()), Some("OtherName")),
            (
                with(|one| one.groups = serde_json::from_str(r#"[{"prefix":"a"}]"#).unwrap()),
                Some("KeyGroupsDiffer"),
            ),
            (with(|one| one.databases = 2), Some("DatabasesDiffer")),
            (State { is_active: false, ..us() }, Some("NotEmpty")),
            (master("us", "ap"), Some("PeersDiffer")),
            (with(|one| one.wish.primary = "us".into()), Some("PrimaryDiffers")),
        ] {
            let (own, peer) = ([eu.clone()], [peer]);
            let found = check(&own, &peer, "us").and(check_specs(&own, &peer)).err();
            assert_eq!(found.map(|one| one.problem().reason).as_deref(), reason);
        }
    }
}
