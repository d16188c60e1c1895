use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::*;

const HOUR_MS: u64 = 3600 * 1000;

fn wanted(name: &str, rules: &str, passwords: &[&str]) -> Wanted {
    let passwords = passwords.iter().map(|&hash| hash.to_owned()).collect();
    Wanted { name: name.to_owned(), rules: Some(rules.to_owned()), passwords: Some(passwords) }
}

/// Builds a table from timestamped changes.
fn table(changes: &[(u64, &str, Option<&str>)]) -> Table {
    let mut table = Table::default();
    for (now_ms, name, rules) in changes {
        table.change(name, rules.map(str::to_owned), *now_ms).unwrap();
    }
    table
}

fn merged(one: &Table, other: &Table) -> Table {
    let mut all = one.clone();
    all.merge(other.clone());
    all
}

fn tables() -> impl Strategy<Value = Table> {
    let given = (0..2_u8).prop_map(|n| Given { rules: n.to_string(), ..Given::default() });
    let rules = proptest::option::of("[ab]");
    let user = (0..4_u64, rules, proptest::option::of(given)).prop_map(|(stamp, rules, given)| User {
        stamp,
        rules,
        given,
    });
    btree_map("[a-d]", user, 0..5).prop_map(|users| Table { users, ..Table::default() })
}

proptest! {
    #[test]
    fn tables_reach_the_same_users_in_any_order(one in tables(), two in tables(), three in tables()) {
        prop_assert_eq!(merged(&one, &two), merged(&two, &one));
        prop_assert_eq!(merged(&merged(&one, &two), &three), merged(&one, &merged(&two, &three)));
        prop_assert_eq!(&merged(&one, &one), &one);
        let both = merged(&one, &two);
        for (name, user) in one.users.iter().chain(&two.users) {
            prop_assert!(both.users[name].stamp >= user.stamp);
        }
    }

    /// Clients change users on several nodes, whose tables are merged pairwise at random times.
    #[test]
    fn the_last_change_of_each_user_counts(
        changes in vec((0..3_usize, "[ab]", proptest::option::of("[xy]"), any::<bool>()), 1..30),
    ) {
        let mut nodes = vec![Table::default(); 3];
        let mut last = BTreeMap::new();
        for (now_ms, (node, name, rules, meets)) in changes.into_iter().enumerate() {
            let before = nodes[node].clone();
            nodes[node].change(&name, rules.clone(), now_ms as u64 + 1).unwrap();
            if nodes[node] != before {
                last.insert(name, rules);
            }
            if meets {
                let other = nodes[(node + 1) % 3].clone();
                nodes[node].merge(other);
            }
        }
        let all = nodes.iter().fold(Table::default(), |all, node| merged(&all, node));
        let expected: Vec<_> = last.iter().filter_map(|(name, rules)| Some((&**name, rules.as_deref()?))).collect();
        prop_assert_eq!(all.rules().collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_digest_differs_with_what_nodes_apply() {
    let one = table(&[(5, "a", Some("on"))]);
    assert_eq!(Table::default().digest(), "");
    let others = [
        table(&[(6, "a", Some("on"))]),
        table(&[(5, "a", Some("off"))]),
        table(&[(5, "b", Some("on"))]),
        table(&[(4, "a", Some("on")), (5, "a", None)]),
    ];
    for other in &others {
        assert_ne!(one.digest(), other.digest(), "{other:?}");
    }
    let sent: Table = serde_json::from_str(&serde_json::to_string(&one).unwrap()).unwrap();
    assert_eq!((sent.digest(), &sent), (one.digest(), &one));
}

#[test]
fn a_later_change_has_a_higher_stamp_whatever_the_clock_says() {
    let mut table = table(&[(100, "a", Some("on")), (50, "a", Some("off"))]);
    assert_eq!(table.users["a"].stamp, 101);
    table.change("a", Some("off".into()), 500).unwrap();
    assert_eq!(table.users["a"].stamp, 101, "nothing has changed");
}

#[test]
fn a_replaced_password_stays_valid_for_a_while() {
    let mut table = Table::default();
    let rules = |table: &Table| table.rules_of("app").unwrap().to_owned();
    table.give(&[wanted("app", "~* +@all", &["aa"])], HOUR_MS, 1000);
    assert_eq!(rules(&table), "on ~* +@all #aa");
    table.give(&[wanted("app", "~* +@all", &["bb"])], HOUR_MS, 2000);
    table.give(&[wanted("app", "~* +@all", &["cc"])], HOUR_MS, 3000);
    assert_eq!(rules(&table), "on ~* +@all #aa #bb #cc");
    assert_eq!(table.next_end(HOUR_MS), Some(2000 + HOUR_MS));
    table.give(&[wanted("app", "~* +@all", &["cc"])], HOUR_MS, 2000 + HOUR_MS);
    assert_eq!(rules(&table), "on ~* +@all #bb #cc");
    table.give(&[wanted("app", "~* +@all", &["bb"])], HOUR_MS, 2001 + HOUR_MS);
    assert_eq!(rules(&table), "on ~* +@all #bb #cc", "it is back, and the other one was replaced");
    table.give(&[wanted("app", "~* +@all", &["bb"])], 0, 2002 + HOUR_MS);
    assert_eq!(rules(&table), "on ~* +@all #bb");
    table.give(&[wanted("app", "nopass", &[])], HOUR_MS, 2003 + HOUR_MS);
    table.give(&[wanted("app", "", &["dd"])], HOUR_MS, 2004 + HOUR_MS);
    assert_eq!(rules(&table), "on #dd", "what was open is closed at once");
}

#[test]
fn many_replaced_passwords_end_before_their_time() {
    let mut table = Table::default();
    for n in 0..200 {
        table.give(&[wanted("app", "", &[&format!("{n:03}")])], HOUR_MS, n);
    }
    let given = table.users["app"].given.as_ref().unwrap();
    assert_eq!(given.passwords.len(), MAX_REPLACED + 1);
    assert!(given.passwords.contains_key("199") && given.passwords.contains_key("135"));
}

#[test]
fn users_of_the_spec_are_put_right_and_those_of_others_are_left_alone() {
    let spec = [wanted(DEFAULT, "~*", &["aa"]), wanted("app", "+get", &["bb"])];
    let mut table = table(&[(1, "vault", Some("on +set"))]);
    table.give(&spec, HOUR_MS, 2);
    let right = table.clone();
    table.give(&spec, HOUR_MS, 3);
    assert_eq!(table, right, "nothing is written without need");

    table.change("app", Some("on +@all #bb #evil".into()), 4).unwrap();
    table.change(DEFAULT, None, 4).unwrap();
    table.change("vault", Some("off".into()), 4).unwrap();
    table.give(&spec, HOUR_MS, 5);
    let expected = [("app", "on +get #bb"), (DEFAULT, "on ~* #aa"), ("vault", "off")];
    assert_eq!(table.rules().collect::<Vec<_>>(), expected);

    // A user removed from the spec is deleted, even if a client has just changed it.
    table.change("app", Some("on +@all".into()), 6).unwrap();
    table.give(&spec[..1], HOUR_MS, 7);
    assert_eq!(table.rules().map(|(name, _)| name).collect::<Vec<_>>(), [DEFAULT, "vault"]);
}

#[test]
fn what_is_not_known_of_a_user_stays_as_it_was() {
    let mut table = Table::default();
    let unknown = |rules: Option<&str>, passwords: Option<&[&str]>| {
        let passwords = passwords.map(|all| all.iter().map(|&hash| hash.to_owned()).collect());
        [Wanted { name: "app".into(), rules: rules.map(str::to_owned), passwords }]
    };
    table.give(&unknown(Some("+get"), None), HOUR_MS, 1);
    table.give(&unknown(None, Some(&["aa"])), HOUR_MS, 1);
    assert_eq!(table, Table::default(), "a user without rules or passwords is not made");
    table.give(&[wanted("app", "+get", &["aa"])], HOUR_MS, 1);
    table.give(&unknown(Some("+set"), None), HOUR_MS, 2);
    assert_eq!(table.rules_of("app"), Some("on +set #aa"));
    table.give(&unknown(None, Some(&["bb"])), HOUR_MS, 3);
    assert_eq!(table.rules_of("app"), Some("on +set #aa #bb"));
}

#[test]
fn only_new_rules_of_the_spec_need_a_check() {
    let mut before = table(&[(1, "vault", Some("on"))]);
    before.give(&[wanted("app", "+get", &["aa"]), wanted("job", "+set", &["bb"])], HOUR_MS, 2);
    let mut after = before.clone();
    after.give(&[wanted("app", "+get", &["cc"]), wanted("job", "+nonsense", &["bb"])], HOUR_MS, 3);
    after.change("vault", Some("off".into()), 3).unwrap();
    let changed = after.given_since(&before);
    assert_eq!(changed.rules().map(|(name, _)| name).collect::<Vec<_>>(), ["job"]);
}

#[test]
fn a_user_that_was_deleted_and_forgotten_does_not_return_with_an_old_volume() {
    const LATER: u64 = REMEMBERED_MS + 2 * DAY_MS;
    let mut present = table(&[(1, "kept", Some("on")), (2, "gone", Some("on"))]);
    let old_volume = present.clone();
    present.change("gone", None, 3).unwrap();
    let returned = merged(&present, &old_volume);
    assert_eq!(returned.rules_of("gone"), None);

    present.forget(REMEMBERED_MS + 4);
    assert_eq!(present.users.len(), 2, "a day later will do");
    present.forget(LATER);
    assert_eq!((present.users.len(), present.forgotten), (1, 3));
    let mut returned = old_volume;
    returned.change("new", Some("on".into()), LATER).unwrap();
    for both in [merged(&present, &returned), merged(&returned, &present)] {
        assert_eq!(both.rules().map(|(name, _)| name).collect::<Vec<_>>(), ["kept", "new"]);
    }
    // A node whose clock is behind can still recreate the user.
    present.change("gone", Some("on".into()), 1).unwrap();
    assert_eq!(merged(&present, &returned).rules_of("gone"), Some("on"));
}

#[test]
fn deleted_users_do_not_pile_up_without_an_operator() {
    let mut table = Table::default();
    for n in 0..MOST_USERS + 2 * MAX_DELETED {
        table.users.insert(n.to_string(), User { stamp: n as u64, rules: None, given: None });
    }
    assert_eq!(table.change("new", Some("on".into()), 1), Err(Full::Deleted));
    table.forget(1);
    table.change("new", Some("on".into()), 1).unwrap();
}

#[test]
fn a_table_does_not_grow_without_end() {
    let mut table = Table::default();
    for n in 0..MOST_USERS {
        table.users.insert(n.to_string(), User { stamp: n as u64, rules: Some("on".into()), given: None });
    }
    let before = table.clone();
    assert_eq!(table.change("one more", Some("on".into()), 1), Err(Full::Users));
    assert_eq!(table.change("7", Some("x".repeat(MOST_BYTES)), 1), Err(Full::Rules));
    assert_eq!(table, before);
    table.change("7", Some("off".into()), 1).unwrap();
    table.change("7", None, 1).unwrap();
    table.change("one more", Some("on".into()), 1).unwrap();

    table.users.values_mut().for_each(|user| user.rules = None);
    table.forget(0);
    assert_eq!(table.users.len(), MAX_DELETED / 2);
    assert!(table.users.contains_key("9999") && !table.users.contains_key("100"), "the oldest go first");
}

#[test]
fn a_site_learns_of_a_deletion_after_an_outage_of_any_length() {
    let mut here = Table::default();
    here.change("app", Some("on".into()), 1).unwrap();
    let mut there = here.clone();
    here.change("app", None, 2).unwrap();
    here.forget_surplus();
    there.merge(here.of_clients());
    assert_eq!(there.rules_of("app"), None);
}
