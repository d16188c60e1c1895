use super::*;

const HOUR: u64 = 3_600_000;

fn owner(namespace: &str, site: Option<&str>) -> Owner {
    Owner { namespace: namespace.to_owned(), site: site.map(str::to_owned) }
}

/// The archive `shop/HOUR` in the namespace `prod`, which was written during that hour and has 100 keys.
fn archive(hour: u64, predecessor: Option<u64>) -> Summary {
    let predecessor = predecessor.map(|hour| format!("shop/{hour}"));
    Summary {
        name: format!("shop/{hour}"),
        identity: Some(Identity { owner: owner("prod", None), predecessor, is_adopted: false }),
        began_ms: hour * HOUR,
        ended_ms: (hour + 1) * HOUR,
        keys: Some(100),
        ..Summary::default()
    }
}

fn owned_by(mut archive: Summary, namespace: &str, site: Option<&str>) -> Summary {
    archive.identity.as_mut().unwrap().owner = owner(namespace, site);
    archive
}

fn unidentified(hour: u64) -> Summary {
    Summary { identity: None, ..archive(hour, None) }
}

fn empty(hour: u64) -> Summary {
    Summary { keys: Some(0), was_always_empty: true, ..archive(hour, None) }
}

fn still_running(archive: Summary) -> Summary {
    Summary { ended_ms: 100 * HOUR, ..archive }
}

fn chosen<'a>(all: &'a [Summary], root: Option<&str>) -> (Option<&'a str>, Vec<Caveat<'a>>) {
    let choice = own_newest(all, &owner("prod", None), root).unwrap();
    (choice.archive.map(|one| one.name.as_str()), choice.caveats)
}

fn is_ambiguous(all: &[Summary]) -> bool {
    own_newest(all, &owner("prod", None), None).is_err()
}

#[test]
fn a_chain_resolves_to_its_newest_member() {
    let all = [archive(3, Some(2)), archive(1, None), archive(2, Some(1))];
    assert_eq!(chosen(&all, None), (Some("shop/3"), vec![]));
    assert_eq!(resolve(&all, |_| true), Ok(Some(&all[0])));
    assert_eq!(resolve(&all, |one| one.name != "shop/2"), Ok(Some(&all[0])));
    assert_eq!(resolve(&all, |one| one.name == "shop/1"), Ok(Some(&all[1])));
    assert_eq!(successor(&all, &all[1]), Some(Caveat::Successor(&all[0])));
    assert_eq!(successor(&all, &all[0]), None);
    assert_eq!(chosen(&[], None), (None, vec![]));
}

#[test]
fn a_successor_without_a_backup_is_skipped_with_a_warning() {
    let all = [archive(1, None), Summary { is_incomplete: true, ..archive(2, Some(1)) }];
    assert_eq!(chosen(&all, None), (Some("shop/1"), vec![Caveat::IncompleteSuccessor(&all[1])]));
    assert_eq!(resolve(&all, |_| true), Ok(Some(&all[0])));
}

#[test]
fn a_damaged_archive_is_chosen_only_if_it_is_the_newest() {
    let damaged = |one: Summary| Summary { keys: None, ended_ms: one.began_ms, ..one };
    assert_eq!(chosen(&[archive(1, None), damaged(archive(2, Some(1)))], None).0, Some("shop/2"));
    assert_eq!(chosen(&[damaged(archive(1, None)), archive(2, Some(1))], None), (Some("shop/2"), vec![]));
}

#[test]
fn another_namespace_or_site_is_never_chosen() {
    let all = [owned_by(archive(1, None), "staging", None)];
    assert_eq!(chosen(&all, None), (None, vec![Caveat::Foreign(&all[0])]));

    let all =
        [owned_by(archive(1, None), "prod", Some("eu")), owned_by(archive(2, None), "prod", Some("us"))];
    assert_eq!(own_newest(&all, &owner("prod", Some("eu")), None).unwrap().archive, Some(&all[0]));
    assert_eq!(own_newest(&all, &owner("prod", Some("ap")), None).unwrap().archive, None);
    assert!(is_ambiguous(&all), "without spec.sites, either could be this cluster");
    assert!(resolve(&all, |_| true).is_err());
}

#[test]
fn a_copy_of_a_running_cluster_is_not_its_successor() {
    let all = [still_running(archive(1, None)), owned_by(archive(2, Some(1)), "staging", None)];
    assert_eq!(chosen(&all, None), (Some("shop/1"), vec![]));
    assert!(resolve(&all, |_| true).is_err());
    let copy = own_newest(&all, &owner("staging", None), Some("shop/1")).unwrap();
    assert_eq!(copy.archive, Some(&all[1]));
    assert!(is_ambiguous(&[still_running(archive(1, None)), archive(2, Some(1))]));
}

#[test]
fn an_accidental_empty_cluster_does_not_hide_the_data() {
    let all = [archive(1, None), empty(2)];
    assert_eq!(chosen(&all, None), (Some("shop/1"), vec![Caveat::SkippedEmpty(&all[1])]));
    assert_eq!(chosen(&[archive(1, None), empty(2), archive(3, Some(1))], None), (Some("shop/3"), vec![]));
    assert_eq!(chosen(&[empty(1), empty(2)], None), (Some("shop/2"), vec![]));

    let all = [archive(1, None), Summary { keys: Some(3), ..archive(2, None) }];
    assert_eq!(chosen(&all, None), (Some("shop/2"), vec![Caveat::Unrelated(&all[0])]));
    assert!(resolve(&all, |_| true).is_err());
}

#[test]
fn a_cluster_that_was_recreated_on_its_volumes_is_the_newest() {
    assert_eq!(chosen(&[archive(1, None), archive(2, None)], None), (Some("shop/2"), vec![]));
}

#[test]
fn an_archive_without_an_identity_is_chosen_only_if_it_is_alone() {
    assert_eq!(chosen(&[unidentified(1)], None), (Some("shop/1"), vec![Caveat::UnknownOwner]));
    assert_eq!(chosen(&[unidentified(1), archive(2, Some(1))], None), (Some("shop/2"), vec![]));
    assert_eq!(chosen(&[still_running(unidentified(1)), archive(2, None)], None), (Some("shop/2"), vec![]));
    assert!(is_ambiguous(&[unidentified(1), unidentified(2)]));
    assert!(is_ambiguous(&[archive(1, None), unidentified(2)]));
}

#[test]
fn a_named_archive_is_followed_to_its_newest_descendant() {
    let all = [archive(1, None), archive(2, None), archive(3, Some(1)), archive(4, Some(3))];
    assert_eq!(chosen(&all, Some("shop/1")).0, Some("shop/4"));
    assert_eq!(chosen(&all[1..], Some("shop/1")).0, Some("shop/4"), "the first archive was deleted");
    assert_eq!(chosen(&all, Some("shop/2")), (None, vec![]));
}

#[test]
fn a_cycle_of_predecessors_is_ambiguous() {
    let at_once = |one: Summary| Summary { began_ms: 0, ended_ms: 0, ..one };
    let all = [at_once(archive(1, Some(2))), at_once(archive(2, Some(1)))];
    assert!(resolve(&all, |_| true).is_err());
}

#[test]
fn starting_empty_overlooks_an_archive_with_data() {
    let all = [archive(1, None), archive(2, Some(1)), owned_by(archive(3, None), "staging", None), empty(4)];
    assert_eq!(overlooked(&all, &all[3], 0, true), Some(&all[1]));
    assert_eq!(overlooked(&all, &all[3], 90, true), None, "the volumes were retained");
    assert_eq!(overlooked(&all[2..], &all[3], 0, true), Some(&all[2]));
    assert_eq!(overlooked(&all[2..], &all[3], 0, false), None);
    assert_eq!(overlooked(&all, &all[1], 0, true), None, "it was restored");
    assert_eq!(overlooked(&[empty(1)], &all[3], 0, true), None);
}

#[test]
fn a_deleted_link_never_leads_back_to_the_named_archive() {
    let all = [archive(1, None), archive(3, Some(2))];
    assert_eq!(
        own_newest(&all, &owner("prod", None), Some("shop/1")),
        Err(Ambiguous(vec![&all[0], &all[1]]))
    );
    assert_eq!(chosen(&all, Some("shop/3")).0, None, "the caller restores the named archive");
    assert_eq!(chosen(&all, Some("shop/2")).0, Some("shop/3"));
    assert_eq!(chosen(&all, None).0, Some("shop/3"));
}

#[test]
fn a_named_archive_that_kept_growing_does_not_hide_its_descendants() {
    let returned = Summary { ended_ms: 2 * HOUR + 60_000, ..archive(1, None) };
    let all = [returned, archive(2, Some(1)), archive(3, Some(2))];
    let choice = own_newest(&all, &owner("prod", None), Some("shop/1"));
    assert_eq!(choice, Err(Ambiguous(vec![&all[0], &all[2]])));
    assert_eq!(chosen(&all, Some("shop/2")).0, Some("shop/3"));
}

#[test]
fn restoring_an_empty_archive_does_not_hide_the_data() {
    let restored = |hour, from| Summary { identity: archive(hour, Some(from)).identity, ..empty(hour) };
    let all = [archive(1, None), empty(2), restored(3, 2)];
    assert_eq!(chosen(&all, None), (Some("shop/1"), vec![Caveat::SkippedEmpty(&all[2])]));
    let all = [archive(1, None), restored(2, 1), restored(4, 3)];
    assert!(!all[1].is_blank(&all), "the keys may have been deleted on purpose");
    assert!(!all[2].is_blank(&all), "its predecessor is unknown");
}

#[test]
fn a_name_does_not_resolve_to_another_namespaces_copy_of_an_idle_cluster() {
    let all = [archive(1, None), owned_by(archive(5, Some(1)), "staging", None)];
    assert_eq!(resolve(&all, |_| true), Err(Ambiguous(vec![&all[0], &all[1]])));
    assert_eq!(resolve(&all, |one| one.began_ms == 5 * HOUR), Ok(Some(&all[1])));
}

#[test]
fn an_adoption_follows_the_archive_that_its_nodes_had_last() {
    let earlier = |all: &[Summary]| {
        let found = before_adoption(all, "shop/9", &owner("prod", None), "shop/1");
        Vec::from_iter(found.into_iter().map(|one| one.name.clone()))
    };
    let staging = owned_by(archive(4, Some(1)), "staging", None);
    let all = [
        unidentified(1),
        archive(3, Some(2)),
        archive(2, Some(1)),
        staging,
        archive(5, None),
        archive(9, Some(3)),
    ];
    assert_eq!(earlier(&all), ["shop/1", "shop/2", "shop/3"]);
    assert_eq!(earlier(&all[1..]), ["shop/2", "shop/3"], "the first archive was deleted");
    assert!(earlier(&all[3..]).is_empty());
}

#[test]
fn an_adopted_archive_continues_one_that_a_terminating_pod_was_still_writing() {
    for (overlap_ms, is_adopted, is_continued) in
        [(125_000, true, true), (125_000, false, false), (HOUR, true, false)]
    {
        let mut all = [archive(1, None), archive(2, Some(1))];
        all[0].ended_ms += overlap_ms;
        all[1].identity.as_mut().unwrap().is_adopted = is_adopted;
        assert_eq!(resolve(&all, |_| true).is_ok(), is_continued, "{overlap_ms} {is_adopted}");
    }
}
