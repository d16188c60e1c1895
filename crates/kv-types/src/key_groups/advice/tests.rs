use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::families::needed;
use super::*;
use crate::key_groups::KeyGroup;

fn groups(list: &[(&str, Option<&str>)]) -> KeyGroups {
    list.iter().map(|(prefix, tag)| KeyGroup::new(prefix, *tag)).collect::<Vec<_>>().try_into().unwrap()
}

#[test]
fn a_prefix_names_the_application_and_shows_no_id() {
    for (key, expected) in [
        (&b"rq:job:5f0c"[..], Some("rq:")),
        (b"laravel_database_queues:default:reserved", Some("laravel_database_queues:")),
        (b":1:foo", Some(":1:")),
        (b"n8n:jobs", Some("n8n:")),
        (b"_kombu.binding.celery", Some("_kombu.")),
        (b"unacked_index", Some("unacked_")),
        (b"asgi", Some("asgi")),
        (b"sk_live_abcdefgh", Some("sk_")),
        (b"user1", Some("user")),
        (b"q:1", Some("q:")),
        (b"cart{ann}:a", Some("cart")),
        (b"celery\x06\x163", Some("celery")),
        (b"celery-task-meta-550e8400-e29b-41d4", Some("celery-")),
        (b"user1234:cart", Some("user")),
        (b"token_hGfTyKdeWqPl", Some("token_")),
        ("größe:1".as_bytes(), Some("größe:")),
        (b"a\"b\\\nc:", Some("a\"b\\")),
        (b"", Some("")),
        (b"9f86d081884c7d65:a", None),
        (b"ann@example.com:cart", None),
        (b"\xff\xfe", None),
        (b"ann.lee@example.com", None),
        (b"{user1}:a", None),
        (b"a", None),
        (b"key1", None),
        (b":::", None),
        (&[b'a'; 1000], None),
    ] {
        assert_eq!(prefix(key), expected, "{}", key.escape_ascii());
    }
    assert!(prefix(("ab-".repeat(20) + ":").as_bytes()).unwrap().len() <= LONGEST_PREFIX);
}

#[test]
fn the_groups_that_are_found_give_the_keys_of_each_framework_one_slot() {
    let frameworks: [(&[&str], usize); 7] = [
        (&["rq:job:5f0c", "rq:queue:default", "rq:queues"], 1),
        (&["bull:mail:wait", "bull:mail:17"], 1),
        (&["arq:job:5f0c", "arq:queue"], 1),
        (&["laravel_database_queues:default", "laravel_database_queues:default:reserved"], 1),
        (&["dramatiq", "dramatiq:default.msgs"], 1),
        (&["", "q:9f86d081884c7d65", "conj:auth_user:id=1", "schemes:auth_user"], 3),
        (&["unacked", "unacked_index", "celery\x06\x163"], 2),
    ];
    let sets = frameworks.iter().flat_map(|(keys, _)| keys.windows(2));
    let sets = sets.map(|pair| pair.iter().map(|key| prefix(key.as_bytes()).unwrap()).collect());
    let found = KeyGroups::try_from(needed(&KeyGroups::default(), sets)).unwrap();
    assert_eq!(found.iter().count(), frameworks.iter().map(|(_, count)| count).sum::<usize>());
    let slots = |keys: &[&str]| keys.iter().map(|key| found.slot(key.as_bytes())).collect::<BTreeSet<_>>();
    assert!(frameworks.iter().all(|(keys, _)| slots(keys).len() == 1), "{found}");
    assert_eq!(slots(&frameworks.map(|(keys, _)| keys[0])).len(), frameworks.len(), "each has its own");
}

const DAY: Duration = Duration::from_secs(24 * 3600);
const DEFAULT: Option<(&str, u64)> = Some(("default", 0));

/// A request's keys, and its user and database if `Split` would apply.
type Request<'a> = (&'a [&'a str], Option<(&'a str, u64)>);

fn occasion(splittable_for: Option<(&str, u64)>) -> Occasion<'_> {
    Occasion { splittable_for, ..Occasion::new(Way::Atomic, Instant::now()) }
}

fn limits(list: &[(&str, Option<&str>)]) -> Constraints {
    Constraints { groups: Some(groups(list).with_tag_matching()), ..Constraints::default() }
}

/// The advice after each request was sent `times` times.
fn advice(requests: &[Request<'_>], times: u64, constraints: &Constraints, split: &SplitScope) -> String {
    let (mut record, start) = (Record::default(), Instant::now());
    for second in 0..times {
        for (keys, sender) in requests {
            let occasion = Occasion { now: start + Duration::from_secs(second), ..occasion(*sender) };
            record.note(keys.iter().map(|key| key.as_bytes()), &KeyGroups::default(), occasion);
        }
    }
    Suggestion::new(&record.list(start, DAY), constraints, split).yaml(|_| None).join("\n")
}

fn plain_advice(requests: &[Request<'_>], times: u64) -> String {
    advice(requests, times, &limits(&[]), &SplitScope::default())
}

fn hint(groups: &KeyGroups, constraints: &Constraints, (keys, sender): Request<'_>) -> String {
    let keys: Vec<_> = keys.iter().map(|key| key.as_bytes()).collect();
    error_hint(Some(groups), constraints, &SplitScope::default(), &keys, occasion(sender))
}

fn plain_hint(request: Request<'_>) -> String {
    hint(&KeyGroups::default(), &Constraints::default(), request)
}

#[test]
fn the_yaml_keeps_existing_groups_and_limits_split_to_the_clients_that_need_it() {
    let requests: [Request<'_>; 5] = [
        (&["rq:job:1", "rq:queue:default"], Some(("rq", 0))),
        (&["mail:a", "out\":b"], None),
        (&["", "conj:a"], None),
        (&["12345", "jobs:a"], Some(("jobs", 0))),
        (&["cart:{7}", "cart:{8}"], Some(("default", 2))),
    ];
    let split = SplitScope { users: ["cache".into()].into(), ..SplitScope::default() };
    let text = advice(&requests, 3, &limits(&[("mail:", Some("m")), ("other:", None)]), &split);
    let expected = r#"spec:
  keyGroups:
    - {prefix: "conj:", hashTag: ""}
    - {prefix: "mail:", hashTag: "m"}
    - {prefix: "out\":", hashTag: "m"}
    - {prefix: "other:"}
    - {prefix: "rq:"}
  proxy:
    splitTransactionsFor: {users: ["cache", "jobs"], databases: [2]}
"#;
    let notes = text.strip_prefix(expected).expect(&text);
    assert!(notes.lines().all(|line| line.starts_with("# ")) && notes.contains("atomic only"), "{notes}");
}

#[test]
fn a_whole_cache_is_split_instead_of_grouped() {
    let lines = yaml(&KeyGroups::default(), &[Combination::new([Some(":1:"); 2], Way::Pipeline)]);
    assert_eq!(lines[..3], ["spec:", "  proxy:", "    transactionsAcrossShards: Split"]);
}

#[test]
fn rare_requests_and_startup_probes_get_no_group() {
    for (keys, times, is_grouped) in [
        (["order:1", "order:2"], 2, false),
        (["order:1", "order:2"], 3, true),
        (["probe1", "probe2"], 20, false),
        (["list1", "list2"], 100, true),
        (["test1", "test2"], 1000, false),
        (["test123", "test456"], 1000, false),
    ] {
        let text = plain_advice(&[(&keys, None)], times);
        assert!(!text.is_empty() && text.contains("{prefix") == is_grouped, "{keys:?}: {text}");
    }
    for keys in [["test1", "test2"], ["test123", "test456"]] {
        assert!(!plain_hint((&keys, None)).contains("{prefix"));
    }
}

#[test]
fn host_names_get_split_instead_of_a_group() {
    for key in
        ["laptop:7:4313e25a11c3", "3f2a9c81b7de:7:4313e25a11c3", "worker-0:beat", "laptop:4711", "10.0.0.1:a"]
    {
        let request = (&["processes", key][..], DEFAULT);
        for text in [plain_advice(&[request], 5), plain_hint(request)] {
            assert!(text.contains("transactionsAcrossShards: Split") && !text.contains("{prefix"), "{text}");
        }
    }
    let orders = plain_advice(&[(&["open", "order:1"], DEFAULT), (&["open", "order:2"], DEFAULT)], 3);
    assert!(orders.contains(r#"{prefix: "order:", hashTag: "open"}"#), "{orders}");
}

#[test]
fn no_group_separates_keys_from_their_hash_tag() {
    assert_eq!(tag_dependent_prefix(b"cart:{ann}"), Some("cart:"));
    assert_eq!(tag_dependent_prefix(b"cart:{cart:1}"), None);
    let carts = Constraints { tag_dependent: ["cart:".into()].into(), ..limits(&[]) };
    for (constraints, keys) in [
        (carts, ["cart:1", "cart:2"]),
        (limits(&[("bill:", Some("cart:1"))]), ["cart:1", "cart:2"]),
        (limits(&[("a:", Some("x")), ("b:", Some("y"))]), ["a:1", "b:1"]),
    ] {
        let text = hint(constraints.groups.as_ref().unwrap(), &constraints, (&keys, None));
        assert!(text.contains("would separate") && !text.contains("{prefix"), "{text}");
        let text =
            advice(&[(&keys, None), (&["rq:a", "rq:b"], None)], 3, &constraints, &SplitScope::default());
        let listed = text.matches("{prefix").count();
        assert_eq!(listed, constraints.groups.unwrap().iter().count() + 1, "{text}");
        assert!(text.contains("would separate") && text.contains(r#"{prefix: "rq:"}"#), "{text}");
    }
}

#[test]
fn a_group_in_the_spec_is_not_suggested_again() {
    let (request, wanted) = ((&["spring:a", "spring:b"][..], None), limits(&[("spring:", None)]));
    let text = hint(&KeyGroups::default(), &wanted, request);
    assert!(text.contains("not in effect yet") && !text.contains("{prefix"), "{text}");
    assert_eq!(advice(&[request], 3, &wanted, &SplitScope::default()), "");
    let text = hint(&groups(&[("spring:", None)]), &wanted, (&["spring:1", "lock:{spring:1}"], None));
    assert!(text.contains("earlier release"), "{text}");
}

#[test]
fn a_hint_names_only_what_is_missing() {
    let groups = groups(&[("rq:", None), ("other:", None)]);
    for (keys, expected) in [
        (&["rq:job:secret", "log:secret"][..], r#"add {prefix: "log:", hashTag: "rq:"} to spec.keyGroups"#),
        (&["rq:job:{a}", "log:a"], r#"add {prefix: "log:", hashTag: "rq:"} to"#),
        (&["a:1", "b:1"], r#"add the entries of [{prefix: "a:"}, {prefix: "b:", hashTag: "a:"}] to"#),
        (&["order:1", "{order:1}:t", "order:2", "{order:2}:t"], r#"add {prefix: "order:"} to"#),
        (&["1234", "rq:b"], "give the keys the same hash tag"),
        (&["cart:1", "cart:2", "cart:{8}"], "the keys have different hash tags"),
    ] {
        let text = remedy(Some(&groups), keys.iter().map(|key| key.as_bytes()), Way::Atomic);
        assert!(text.starts_with(expected) && !text.contains("Split"), "{text}");
    }
    let text = remedy(None, [&b"rq:a"[..], b"rq:b"], Way::Atomic);
    assert!(text.starts_with(r#"give the keys that begin with "rq:" the same hash tag"#), "{text}");
    let text = plain_hint((&["rq:a", "rq:b"], DEFAULT));
    assert!(text.contains("{prefix") && text.contains("Split") && text.contains("atomic only"), "{text}");
}

#[test]
fn a_flood_of_prefixes_takes_bounded_memory_and_still_blocks_slot_migration() {
    let (mut record, none, now) = (Record::default(), KeyGroups::default(), Instant::now());
    let mut note = |keys: [&str; 2], way| {
        record.note(keys.map(str::as_bytes).into_iter(), &none, Occasion::new(way, now))
    };
    assert!(!note(["{a}1", "{a}2"], Way::Atomic));
    let letters = || 'a'..='z';
    for name in letters().flat_map(|one| letters().map(move |other| format!("x{one}{other}:"))) {
        note([&format!("{name}1"), &format!("{name}2")], Way::Split);
    }
    note(["rq:job:1", "rq:queue"], Way::Atomic);
    let list: Vec<_> = record.list(now, DAY).into_iter().map(|one| one.combination).collect();
    assert!(list.len() == 128 && list.contains(&Combination::new([Some("rq:"); 2], Way::Atomic)));
    assert_eq!(record.list(now + DAY, DAY), []);

    record.forget_grouped(&groups(&[("x", None), ("rq:", None)]));
    assert_eq!((record.list(now, DAY), record.last_refusal()), (Vec::new(), Some(now)));
}

fn constrained_advice(keys: &[&str], constraints: &Constraints) -> String {
    advice(&[(keys, None)], 3, constraints, &SplitScope::default())
}

#[test]
fn no_group_separates_the_keys_of_a_working_script() {
    let (mut record, now) = (ScriptRecord::default(), Instant::now());
    for (first, key) in
        [("acct:{1}", "temp:{1}"), ("counter", "stats:all"), ("counter", "log:a"), ("job:a", "12345")]
    {
        record.note(first.as_bytes(), key.as_bytes(), &KeyGroups::default(), now);
    }
    assert_eq!(record.report(now + DAY), ScriptReport::default());
    let ScriptReport { tag_dependent, colocated } = record.report(now);
    let constraints = Constraints { tag_dependent, colocated, ..limits(&[]) };
    for keys in [["temp:a", "temp:b"], ["job:a", "job:b"]] {
        let text = constrained_advice(&keys, &constraints);
        assert!(text.contains("would separate") && !text.contains("{prefix"), "{text}");
    }
    let text = constrained_advice(&["stats:a", "stats:b"], &constraints);
    assert_eq!(text.matches(r#"hashTag: "counter""#).count(), 2, "{text}");
    assert_eq!(constrained_advice(&["rq:a", "rq:b"], &constraints).matches("{prefix").count(), 1);
}

#[test]
fn a_group_that_overrides_equal_tags_is_named() {
    let text = hint(&groups(&[("temp:", None)]), &Constraints::default(), (&["acct:{1}", "temp:{1}"], None));
    assert!(text.contains(r#"the key group for "temp:" overrides"#), "{text}");
}

#[test]
fn a_longer_group_is_merged_only_if_a_request_needs_it() {
    let queues = groups(&[("bull:mail:", None), ("bull:sms:", None)]);
    for (keys, expected) in [
        (&["bull:push:a", "bull:push:b"][..], r#"add {prefix: "bull:"} to"#),
        (&["bull:push:a", "bull:push:b", "bull:sms:a"], r#"add {prefix: "bull:", hashTag: "bull:sms:"} to"#),
    ] {
        let text = hint(&queues, &Constraints::default(), (keys, None));
        assert!(text.starts_with(expected), "{text}");
    }
}

#[test]
fn rare_or_splittable_prefixes_do_not_displace_a_necessary_group() {
    for (tenants, times, sender) in [(140, 1, None), (70, 3, DEFAULT), (140, 3, DEFAULT)] {
        let (mut record, mut now) = (Record::default(), Instant::now());
        let mut note = |name: &str, sender| {
            now += Duration::from_millis(1);
            let keys = [format!("{name}:a"), format!("{name}:b")];
            record.note(
                keys.iter().map(String::as_bytes),
                &KeyGroups::default(),
                Occasion { now, ..occasion(sender) },
            );
        };
        for name in ('a'..='z').flat_map(|a| ('a'..='z').map(move |b| format!("acme{a}{b}"))).take(tenants) {
            (0..times).for_each(|_| note(&name, sender));
        }
        ["rq", "bull"].repeat(3).into_iter().for_each(|name| note(name, None));
        let suggestion = Suggestion::new(&record.list(now, DAY), &limits(&[]), &SplitScope::default());
        assert_eq!(suggestion.groups, [KeyGroup::new("bull:", None), KeyGroup::new("rq:", None)]);
        assert_eq!(suggestion.split.is_some(), sender.is_some());
    }
}

#[test]
fn numbers_in_ordinary_keys_are_not_mistaken_for_host_names() {
    for (keys, sender) in [
        (["invoice:2027:1", "unpaid:all"], DEFAULT),
        (["shop-eu-1:wait", "jobs:active"], None),
        (["order:5:202701010605", "order:done"], DEFAULT),
    ] {
        assert!(plain_advice(&[(&keys, sender)], 3).contains("{prefix"), "{keys:?}");
    }
    let text = plain_advice(&[(&["processes", "worker-0:beat"], DEFAULT)], 3);
    assert!(text.contains(r#"host name: "worker-0:""#), "{text}");
}

#[test]
fn a_pattern_gets_a_group_for_its_literal_prefix() {
    for (literal, expected) in [
        (":1:views.", r#"{prefix: ":1:views."}"#),
        ("rl", r#"{prefix: "rl"}"#),
        ("app:user:17:", r#"{prefix: "app:user:"}"#),
        ("", "no fixed prefix"),
    ] {
        let (none, literal) = (KeyGroups::default(), literal.as_bytes());
        let keys = example_keys(literal, &none);
        let keys: Vec<_> = keys.iter().map(Vec::as_slice).collect();
        let occasion = Occasion { pattern: Some(literal), ..occasion(None) };
        let text = error_hint(Some(&none), &limits(&[]), &SplitScope::default(), &keys, occasion);
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn stored_keys_with_hash_tags_are_counted() {
    let constraints = Constraints { stored_tags: [("rq:".into(), 1)].into(), ..limits(&[]) };
    let text = constrained_advice(&["rq:a", "rq:b"], &constraints);
    assert!(text.contains(r#"1 key matching "rq:*{*}*""#) && !text.contains("{prefix"), "{text}");
}

#[test]
fn rare_prefixes_are_only_counted() {
    let text = plain_advice(&[(&["alice:a", "alice:b"], None), (&["alice:{a}", "alice:{b}"], None)], 1);
    assert!(text.contains("(1 prefix)") && !text.contains("alice"), "{text}");
}
