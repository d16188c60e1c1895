//! Tests for rule parsing and authorization.

use proptest::prelude::*;

use super::*;
use crate::command::table::{as_asked, lookup};
use crate::command::{Args, CommandSpec};

const A: &str = "ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb";

fn user(rules: &str) -> Result<User, RuleError> {
    User::parse("u", &rules.split(' ').collect::<Vec<_>>(), false)
}

/// Returns the reason and the offending argument if the request is denied.
fn denial(user: &User, db: usize, line: &str) -> Option<(Reason, String)> {
    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let args = Args::new(&words);
    let spec: &CommandSpec = as_asked(lookup(words[0]).unwrap(), args);
    let request = Request { spec, args, db, databases: 16 };
    let denial = user.check(&request).err()?;
    Some((denial.reason, String::from_utf8_lossy(denial.object(&request)).into_owned()))
}

/// Checks each request against its expected denial. An empty string means that the request is allowed.
fn decides(rules: &str, cases: &[(&str, &str)]) {
    let user = user(rules).unwrap();
    for (line, expected) in cases {
        let found = denial(&user, 0, line)
            .map(|(reason, object)| format!("{} {object}", reason.name()))
            .unwrap_or_default();
        assert_eq!(found, *expected, "{rules}: {line}");
    }
}

#[test]
fn passwords_are_added_and_removed() {
    let all = "~* +@all on";
    for (rules, open, a, b) in [
        (">a", false, true, false),
        (">a >b", false, true, true),
        (">a >b <a", false, false, true),
        (&format!("#{A}"), false, true, false),
        (&format!(">a >b !{A}"), false, false, true),
        ("nopass", true, true, true),
        ("nopass >a", false, true, false),
        (">a nopass", true, true, true),
        ("nopass resetpass", false, false, false),
        (">a off", false, false, false),
        (">a off on", false, true, false),
        (">a reset", false, false, false),
        (">a reset >b on", false, false, true),
        ("ON >a ALLKEYS +@ALL", false, true, false),
    ] {
        let user = user(&format!("{all} {rules}")).unwrap();
        assert_eq!((user.is_open(), user.lets_in(b"a"), user.lets_in(b"b")), (open, a, b), "{rules}");
    }
}

#[test]
fn commands_are_allowed_by_name_category_and_first_argument() {
    decides(
        "+get +@hash -hdel +config|get +select|0 +object ~*",
        &[
            ("GET a", ""),
            ("SET a 1", "command set"),
            ("HGET a b", ""),
            ("HDEL a b", "command hdel"),
            ("CONFIG GET port", ""),
            ("CONFIG SET port 1", "command config|set"),
            ("SELECT 0", ""),
            ("SELECT 1", "command select"),
            ("OBJECT FREQ a", ""),
            ("AUTH a", ""),
            ("PING", "command ping"),
        ],
    );
    decides(
        "+@all -@dangerous -client +client|id ~* &*",
        &[
            ("FLUSHALL", "command flushall"),
            ("CLIENT ID", ""),
            ("CLIENT LIST", "command client|list"),
            ("SET a 1", ""),
        ],
    );
}

#[test]
fn keys_are_allowed_by_what_a_command_does_with_them() {
    decides(
        "+@all %R~r* %W~w* %RW~b*",
        &[
            ("GET r", ""),
            ("GET w", "key w"),
            ("GET x", "key x"),
            ("EXISTS r w b", ""),
            ("SET w 1", ""),
            ("SET w get", ""),
            ("SET w 1 GET", "key w"),
            ("SET b 1 GET", ""),
            ("COPY r w", ""),
            ("COPY w r", "key w"),
            ("RENAME b r", "key r"),
            ("BITFIELD r GET u8 0", ""),
            ("BITFIELD r SET u8 0 1", "key r"),
            ("SORT r STORE w", ""),
            ("SORT r STORE r", "key r"),
            ("GEORADIUS r 0 0 1 km STORE w STOREDIST r", "key r"),
            ("ZUNIONSTORE w 2 r w", "key w"),
            ("SINTERCARD 2 r x", "key x"),
            ("XREADGROUP GROUP g c STREAMS r r > >", ""),
            ("EVAL return 1 r", "key r"),
            ("EVAL_RO return 1 r", ""),
            ("EVAL return 0 x", ""),
            ("EVAL return 3 r x", ""),
            ("MIGRATE host 1 r 0 500", "key r"),
            ("MIGRATE host 1  0 500 AUTH KEYS KEYS b", ""),
            ("MEMORY USAGE x", "key x"),
            ("WATCH x", "key x"),
        ],
    );
}

#[test]
fn channels_are_allowed_by_patterns_and_patterns_only_literally() {
    decides(
        "+@all &news &a*",
        &[
            ("PUBLISH news x", ""),
            ("PUBLISH other news", "channel other"),
            ("SPUBLISH ab x", ""),
            ("SUBSCRIBE news ab b", "channel b"),
            ("SSUBSCRIBE b", "channel b"),
            ("PSUBSCRIBE a*", ""),
            ("PSUBSCRIBE ab*", "channel ab*"),
            ("UNSUBSCRIBE b", ""),
        ],
    );
}

#[test]
fn databases_are_those_that_a_command_works_on() {
    decides(
        "+@all ~* &* db=0,2",
        &[
            ("GET a", ""),
            ("SELECT 1", "database 1"),
            ("SELECT 99", ""),
            ("MOVE a 1", "database 1"),
            ("SWAPDB 0 1", "database 1"),
            ("COPY a b DB 2 DB 1", "database 1"),
            ("FLUSHALL", "database flushall"),
            ("FLUSHDB", ""),
        ],
    );
    let user = user("+@all ~* &* db=1").unwrap();
    for line in ["GET a", "MOVE a 1", "COPY a b DB 1", "KEYS *", "WATCH a"] {
        assert_eq!(denial(&user, 0, line).map(|(reason, _)| reason), Some(Reason::Database), "{line}");
        assert_eq!(denial(&user, 1, line), None, "{line}");
    }
    assert_eq!((denial(&user, 0, "SELECT 1"), denial(&user, 0, "PING")), (None, None));
}

#[test]
fn one_selector_must_allow_all_of_a_request() {
    let rules = "(+mget ~a) (+mget ~a ~b) (+set %W~c) (+copy %R~a) (+copy %W~c)";
    decides(
        rules,
        &[
            ("MGET a b", ""),
            ("MGET a c x", "key c"),
            ("SET c 1", ""),
            ("SET a 1", "key a"),
            ("COPY a c", "key c"),
            ("GET a", "command get"),
        ],
    );
    assert!(user(rules).unwrap().is_limited());
    assert!(!user("+get (+@all ~* &*)").unwrap().is_limited());
    assert!(!user("+@all -@hash +@hash ~* &*").unwrap().is_limited());
    assert!(user("+@all ~* &* db=0").unwrap().is_limited() && user("+@all ~*").unwrap().is_limited());
}

#[test]
fn sort_looks_up_keys_only_for_who_may_read_all() {
    let words: Vec<&[u8]> = b"SORT a BY w* STORE a".split(|byte| *byte == b' ').collect();
    let may = |rules: &str, words: &[&[u8]]| {
        let spec = lookup(b"sort").unwrap();
        user(rules).unwrap().check_lookups(&Request { spec, args: Args::new(words), db: 0, databases: 16 })
    };
    assert_eq!(may("+sort ~a ~w*", &words), Err("BY"));
    assert_eq!(may("+sort ~a %W~*", &words), Err("BY"));
    assert_eq!(may("+sort ~a %R~*", &words), Ok(()));
    assert_eq!(may("+sort ~a", &[b"SORT", b"a", b"BY", b"nosort"]), Ok(()));
    assert_eq!(may("+sort ~a", &[b"SORT", b"a", b"GET", b"#"]), Err("GET"));
    assert_eq!(may("(+sort ~a) (+get %R~*)", &words), Err("BY"));
}

#[test]
fn what_is_shown_is_what_valkey_shows() {
    for (rules, expected) in [
        ("", "off resetchannels -@all"),
        ("on nopass ~* &* +@all", "on nopass ~* &* +@all"),
        ("+@all -@hash -@slow +hget -@hash", "off resetchannels +@all -@slow +hget -@hash"),
        (
            "+client|list +config|get +config +memory|stats -memory",
            "off resetchannels -@all +client|list +config -memory",
        ),
        ("+select|0 +SELECT|0 +debug|segfault +debug", "off resetchannels -@all +select|0 +debug"),
        ("%R~foo %W~foo %RW~bar", "off ~foo ~bar resetchannels -@all"),
        ("%R~x %W~*", "off %R~x %W~* resetchannels -@all"),
        ("db=2,0,2 resetchannels &a &b", "off resetchannels &a &b db=0,2 -@all"),
        ("resetdbs", "off resetchannels resetdbs -@all"),
        (
            "(+get ~a) (%W~b &* +set )",
            "off resetchannels -@all (~a resetchannels -@all +get) (%W~b &* -@all +set)",
        ),
        ("(+get) clearselectors", "off resetchannels -@all"),
    ] {
        assert_eq!(String::from_utf8(user(rules).unwrap().definition()).unwrap(), expected, "{rules}");
    }
    let shown = user(">a").unwrap().definition();
    assert_eq!(String::from_utf8(shown).unwrap(), format!("off #{A} resetchannels -@all"));
}

#[test]
fn what_is_no_rule_is_refused_without_a_word_of_the_password() {
    for (rules, text) in [
        ("sesame", "'sesame': Syntax error"),
        ("#secret", "'#...': The password hash"),
        (&format!("#{}", A.to_uppercase()), "64 characters"),
        (&format!("#{A}00"), "64 characters"),
        ("<secret", "'<...': The password you are trying to remove"),
        ("~* ~app:*", "'~app:*': Adding a pattern"),
        ("&* &x", "'&x': Adding a pattern"),
        ("(+get ~x", "'(+get': Unmatched parenthesis"),
        ("(>secret (+get", "'>...': Unmatched"),
        ("(&* &x)", "'(&* &x)': Adding"),
        ("(\"+get)", "Syntax"),
        ("%~", "'%~': Syntax"),
        ("%", "Syntax"),
        ("%RR~a", "Syntax"),
        ("+nonesuch", "Unknown command"),
        ("-config|nonesuch", "Unknown command"),
        ("+config|nonesuch", "Unknown command"),
        ("-select|0", "Unknown command"),
        ("+@nonesuch", "Unknown command"),
        ("+get|a|b", "Unknown command"),
        ("+config|get|port", "first-arg of a subcommand"),
        ("+select|", "Syntax"),
        ("+kv", "Unknown command"),
        ("db=", "Syntax"),
        ("db=1,", "Syntax"),
        ("db=a", "Syntax"),
        ("db=-1", "out of range"),
        ("db=99999999999999999999", "out of range"),
    ] {
        let error = user(rules).unwrap_err().to_string();
        assert!(error.contains(text) && !error.contains("secret"), "{rules}: {error}");
    }
}

#[test]
fn users_are_made_changed_and_removed() {
    let mut users = Users::with_password("");
    users.put(users.changed("app", &[b"on", b">a", b"+get", b"~a"]).unwrap());
    assert!(users.changed("app", &[b"+set"]).unwrap().lets_in(b"a"));
    assert!(users.changed("app", &[b"+select|0 +@all"]).is_err(), "a file would have two rules");
    let long = |letter: &str| format!("~{}", letter.repeat(200 << 10));
    users.put(users.changed("zoe", &[long("a").as_bytes()]).unwrap());
    assert_eq!(users.changed("zoe", &[long("b").as_bytes()]), Err(UserError::Long));
    assert_eq!(users.all().map(|user| user.name()).collect::<Vec<_>>(), ["app", "default", "zoe"]);
    assert!(users.remove("app") && !users.remove("app") && !users.remove("default"));
    for name in ["a b", "a\0", "", "kv-operator", "kv-replica"] {
        assert!(users.changed(name, &[]).is_err(), "{name}");
    }
}

fn of_file(text: &str, password: &str) -> Result<Users, AclError> {
    Users::of_file(text, "users.acl", false, password)
}

fn lets_in(users: &Users, name: &str, password: &str) -> bool {
    users.log_in(name.as_bytes(), password.as_bytes()).is_some()
}

#[test]
fn a_file_of_users_is_read() {
    let text = "\nuser default off\r\n# people\n  user app  on >one >two ~* +@all \nuser old off ~x:* +get\nuser x ( +get  ~a )\n";
    let users = of_file(text, "").unwrap();
    assert!(!users.are_open());
    for (name, password, expected) in [
        ("app", "one", true),
        ("app", "two", true),
        ("app", "", false),
        ("default", "", false),
        ("old", "", false),
        ("nobody", "", false),
    ] {
        assert_eq!(lets_in(&users, name, password), expected, "{name} {password}");
    }
    assert_eq!(users.get(b"x").unwrap().selectors().len(), 1);
}

#[test]
fn a_file_of_users_is_the_same_however_it_was_saved() {
    let text = "# people\nuser default off\nuser app on >one";
    let wide = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let joined = format!("\u{feff}{}", text.replace('\n', "\r\n\u{feff}"));
    for file in [wide, joined.into_bytes(), text.replace('\n', "\r").into_bytes()] {
        let users = Users::of_file(&file, "users.acl", false, "").unwrap();
        assert!(lets_in(&users, "app", "one") && !users.are_open(), "{file:?}");
    }
}

#[test]
fn what_a_file_says_of_the_default_user_counts_before_requirepass() {
    let users = of_file("user default on >file ~* +@all", "directive").unwrap();
    assert!(lets_in(&users, "default", "file") && !lets_in(&users, "default", "directive"));
    let users = of_file("user app on >app ~* +@all", "directive").unwrap();
    assert!(lets_in(&users, "default", "directive") && !users.are_open());
    assert!(of_file("", "").unwrap().are_open());
    let mut users = of_file("", "").unwrap();
    users.set_password("new");
    assert!(lets_in(&users, "default", "new") && !users.are_open());
}

#[test]
fn errors_name_file_and_line() {
    for (text, expected) in [
        ("\nuser", "users.acl:2: expected 'user NAME RULES...'"),
        ("default on", "users.acl:1: expected 'user NAME RULES...'"),
        ("user a on\nuser a off", "users.acl:2: Duplicate user 'a' found"),
        ("user a on +nonesuch", "users.acl:1: Error in ACL rule '+nonesuch': Unknown command"),
        ("user a on >two words", "users.acl:1: Error in ACL rule '...': Syntax error"),
        ("user kv-operator on", "users.acl:1: The name 'kv-operator' is reserved"),
    ] {
        let error = of_file(text, "").unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    let line = ["a", "on", "nopass", "+nonesuch"].map(str::to_owned).to_vec();
    assert!(check(&line).is_ok(), "the commands are not known yet");
    assert!(check(&line[..1]).is_ok() && check(&["a".to_owned(), "x".to_owned()]).is_err());
    let error = Users::of_lines(&[line], false, "").unwrap_err().to_string();
    assert!(error.starts_with("invalid user directive: Error in ACL rule '+nonesuch'"), "{error}");
}

#[test]
fn refusals_that_repeat_are_one_entry() {
    let mut log = Refusals::default();
    let refused = |object: &str| Refused {
        reason: Reason::Key,
        context: Context::TopLevel,
        object: object.into(),
        user: b"app".to_vec(),
    };
    log.note(refused("a"), "first".into(), 1000, 3);
    log.note(refused("b"), String::new(), 1000, 3);
    log.note(refused("a"), "last".into(), 61_000, 3);
    let entry = &log.entries[0];
    assert_eq!((entry.count, entry.id, entry.first_ms, entry.last_ms), (2, 0, 1000, 61_000));
    assert_eq!((entry.client.as_str(), log.entries.len()), ("last", 2));
    log.note(refused("a"), String::new(), 121_001, 3);
    log.note(refused("c"), String::new(), 121_001, 3);
    let ids: Vec<_> = log.entries.iter().map(|entry| entry.id).collect();
    assert_eq!((ids, log.count(Reason::Key)), (vec![3, 2, 0], 5));
    log.note(refused("d"), String::new(), 121_001, 0);
    assert!(log.entries.is_empty(), "the log is off");
}

/// Generates valid and almost valid rules.
fn word() -> impl Strategy<Value = String> {
    let name = prop::sample::select(vec![
        "get",
        "set",
        "config",
        "config|get",
        "config|set",
        "select|0",
        "select",
        "client|id",
        "@hash",
        "@all",
        "@read",
        "@dangerous",
        "@slow",
        "hget",
        "acl",
        "hexpire",
    ]);
    let command =
        (prop::sample::select(vec!["+", "-"]), name).prop_map(|(sign, name)| format!("{sign}{name}"));
    let pattern = (prop::sample::select(vec!["~", "%R~", "%W~", "%RW~", "&"]), "[a*?\"')(\\\\x]{0,4}")
        .prop_map(|(sign, pattern)| format!("{sign}{pattern}"));
    let fixed = prop::sample::select(vec![
        "allkeys",
        "resetkeys",
        "allchannels",
        "resetchannels",
        "alldbs",
        "resetdbs",
        "db=3,1",
        "db=0",
    ]);
    prop_oneof![4 => command, 4 => pattern, 1 => fixed.prop_map(str::to_owned)]
}

fn rule() -> impl Strategy<Value = String> {
    let of_user =
        prop::sample::select(vec!["on", "off", "nopass", "resetpass", ">a", ">b", "reset", "clearselectors"]);
    let selector = prop::collection::vec(word(), 0..5).prop_map(|words| format!("({})", words.join(" ")));
    prop_oneof![6 => word(), 2 => of_user.prop_map(str::to_owned), 1 => selector]
}

proptest! {
    /// A user survives a round trip through the `ACL LIST` and file formats.
    #[test]
    fn a_definition_is_read_as_the_same_user(rules in prop::collection::vec(rule(), 0..20)) {
        let mut user = User::new("u", false);
        for rule in &rules {
            user = user.changed(&[rule.as_bytes()], false).unwrap_or(user);
        }
        let words = user.words();
        let words: Vec<_> = words.iter().map(Vec::as_slice).collect();
        prop_assert_eq!(&User::new("u", false).changed(&words, false).unwrap(), &user);
        prop_assert_eq!(&User::new("u", false).changed(&words, true).unwrap(), &user);
        let line = [b"user u ", user.definition().as_slice(), b"\n"].concat();
        let users = Users::of_file(line, "users.acl", false, "").unwrap();
        prop_assert_eq!(&**users.get(b"u").unwrap(), &user);
    }

    /// An unrestricted user is never denied.
    #[test]
    fn only_a_limited_user_is_refused_anything(rules in prop::collection::vec(rule(), 0..12)) {
        let rules = [vec!["+@all".to_owned(), "~*".to_owned(), "&*".to_owned()], rules].concat();
        let mut user = User::new("u", false);
        for rule in &rules {
            user = user.changed(&[rule.as_bytes()], false).unwrap_or(user);
        }
        if !user.is_limited() {
            for line in ["GET a", "SELECT 3", "CONFIG SET port 1", "PUBLISH x 1", "FLUSHALL", "PSUBSCRIBE x*"] {
                prop_assert_eq!(denial(&user, 5, line), None);
            }
        }
    }
}
