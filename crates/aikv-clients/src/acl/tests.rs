//! Tests of ACL rules, permission checks and ACL files, using a small command table.

use super::*;
use aikv_db::command::spec::ChannelArgs;
use aikv_db::command::spec::{Flags, SPEC, Spec, access, key, range};
use aikv_db::resp::OwnedArgs;
use aikv_sys::clock::UnixMs;

static SPECS: &[Spec] = &[
    Spec { name: "get", flags: Flags::READONLY, keys: &[key(1, access::RO | access::ACCESS)], ..SPEC },
    Spec { name: "set", flags: Flags::WRITE, keys: &[key(1, access::OW | access::UPDATE)], ..SPEC },
    Spec { name: "del", flags: Flags::WRITE, keys: &[range(1, -1, 1, access::RM | access::DELETE)], ..SPEC },
    Spec { name: "type", flags: Flags::READONLY, keys: &[key(1, access::RO)], ..SPEC },
    Spec { name: "config|get", flags: Flags::ADMIN, ..SPEC },
    Spec { name: "config|set", flags: Flags::ADMIN, ..SPEC },
    Spec { name: "config", flags: Flags::CONTAINER, ..SPEC },
    Spec { name: "select", flags: Flags::FAST, ..SPEC },
    Spec { name: "publish", flags: Flags::PUBSUB, channels: ChannelArgs::First, ..SPEC },
    Spec { name: "psubscribe", flags: Flags::PUBSUB, channels: ChannelArgs::Patterns, ..SPEC },
    Spec { name: "auth", flags: Flags::NO_AUTH, ..SPEC },
];

fn acl() -> Acl {
    Acl::new(CommandCatalog::new(SPECS.iter().collect()))
}

fn user(rules: &str) -> User {
    let argv: Vec<&[u8]> = rules.split(' ').map(str::as_bytes).collect();
    acl().user_with_rules(b"u", &argv, false).unwrap()
}

/// Returns the denial reason and argument index, or `None` if the user may run the request.
fn denial(user: &User, request: &str) -> Option<(DenialReason, usize)> {
    let acl = acl();
    let argv: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
    let args = OwnedArgs::from_slices(&argv);
    let sub = argv.get(1).map(|sub| [argv[0], b"|", *sub].concat());
    let id = sub.and_then(|name| acl.catalog().find(&name)).or_else(|| acl.catalog().find(argv[0]));
    let id = id.unwrap();
    let (spec, args) = (acl.catalog().spec(id), args.as_args());
    let request = AclRequest { id, spec, args, db: 0, db_count: 16, has_strict_keys: true };
    user.check(&request).err().map(|d| (d.reason, d.index))
}

#[test]
fn key_patterns_distinguish_read_and_write() {
    let u = user("+@all %R~r* %W~w* ~b*");
    for allowed in ["get r1", "set w1 x", "get b", "set b x", "type r", "type w", "del w1 b2", "auth x"] {
        assert_eq!(denial(&u, allowed), None, "{allowed}");
    }
    assert_eq!(denial(&u, "set r1 x"), Some((DenialReason::Key, 1)));
    assert_eq!(denial(&u, "get w1"), Some((DenialReason::Key, 1)));
    assert_eq!(denial(&u, "type x"), Some((DenialReason::Key, 1)));
    assert_eq!(denial(&u, "del b1 w r"), Some((DenialReason::Key, 3)));
}

#[test]
fn indexed_patterns_deny_near_misses_and_are_reset() {
    let rules = String::from_iter((0..100).map(|n| format!(" %R~k{n}:* &c{n}:?")));
    let u = user(&format!("+@all{rules} ~*:shared"));
    for allowed in ["get k7:a", "get k99:", "set k7:shared x", "publish c70:a m", "psubscribe c7:?"] {
        assert_eq!(denial(&u, allowed), None, "{allowed}");
    }
    for denied in ["get k7", "get k100:a", "set k7:a x", "publish c7:ab m", "psubscribe c7:a"] {
        assert!(denial(&u, denied).is_some(), "{denied}");
    }
    assert_eq!(user(&format!("+@all{rules} ~*:shared{rules} ~*:shared")), u);
    assert_eq!(denial(&user(&format!("+@all{rules} %W~k7:*")), "set k7:a x"), None);
    let reset = user(&format!("+@all{rules} resetkeys resetchannels ~a &b"));
    assert_eq!(reset, user("+@all ~a &b"));
}

#[test]
fn selectors_do_not_combine_and_closest_match_is_reported() {
    let u = user("+get ~a (+set ~b) (+@all %W~c)");
    assert_eq!(denial(&u, "get a"), None);
    assert_eq!(denial(&u, "set b x"), None);
    assert_eq!(denial(&u, "set a x"), Some((DenialReason::Key, 1)));
    assert_eq!(denial(&u, "del c a"), Some((DenialReason::Key, 2)));
    assert_eq!(denial(&user("+get ~a (+set ~b)"), "del a"), Some((DenialReason::Command, 0)));
    assert!(!u.is_unrestricted() && user("(+@all ~* &*)").is_unrestricted());
}

#[test]
fn channels_match_by_glob_and_patterns_by_equality() {
    let u = user("+@all &news.* &x");
    assert_eq!(denial(&u, "publish news.1 m"), None);
    assert_eq!(denial(&u, "psubscribe news.* x"), None);
    assert_eq!(denial(&u, "publish other m"), Some((DenialReason::Channel, 1)));
    assert_eq!(denial(&u, "psubscribe x news.1"), Some((DenialReason::Channel, 2)));
}

#[test]
fn subcommand_and_first_arg_rules() {
    let u = user("+config|get +select|0");
    assert_eq!(denial(&u, "config get x"), None);
    assert_eq!(denial(&u, "config set x y"), Some((DenialReason::Command, 0)));
    assert_eq!(denial(&u, "select 0"), None);
    assert_eq!(denial(&u, "select 1"), Some((DenialReason::Command, 0)));
    assert_eq!(denial(&user("+@all -config|set ~*"), "config get x"), None);
    let rules = |rules: &[&str]| {
        let argv: Vec<&[u8]> = rules.iter().map(|r| r.as_bytes()).collect();
        acl().user_with_rules(b"u", &argv, false).map(|u| u.selectors()[0].commands_text())
    };
    assert_eq!(rules(&["+config|get", "+@all", "-config|set"]).unwrap(), "+@all -config|set");
    assert_eq!(rules(&["+CONFIG|get", "+config", "-config|set", "+config"]).unwrap(), "-@all +config");
    assert_eq!(rules(&["+@admin", "-@ADMIN", "+get"]).unwrap(), "-@all -@admin +get");
    let error = |rule: &str| match rules(&[rule]).unwrap_err() {
        RuleListError::Rule(_, error) => error,
        other => panic!("{other:?}"),
    };
    assert_eq!(error("+config|get|x"), RuleError::FirstArgOfSubcommand);
    assert_eq!(error("+get|a|b"), RuleError::Unknown);
    assert_eq!(error("+config|nosuch"), RuleError::Unknown);
    assert_eq!(error("-config|nosuch"), RuleError::Unknown);
    assert_eq!(error("+@nosuch"), RuleError::Unknown);
    assert_eq!(error("+select|"), RuleError::Syntax);
    assert_eq!(error("%X~a"), RuleError::Syntax);
    assert_eq!(error("%~a"), RuleError::Syntax);
    assert_eq!(error("<x"), RuleError::NoSuchPassword);
    assert_eq!(error("#abc"), RuleError::InvalidHash);
    assert_eq!(rules(&["(+get", "~x"]), Err(RuleListError::Unmatched(b"(+get".to_vec())));
}

#[test]
fn described_rules_recreate_the_same_user() {
    let mut acl = acl();
    for rules in [
        "on >secret +@all -config|set ~a %R~b &c",
        "off nopass allkeys allchannels +@read -type (+set %W~x &y) (+@all ~*)",
        "skip-sanitize-payload",
        "on >a >b >a <b reset >c",
    ] {
        let argv: Vec<&[u8]> = rules.split(' ').map(str::as_bytes).collect();
        let user = acl.user_with_rules(b"u", &argv, false).unwrap();
        acl.replace(user);
        let text = acl.lines().join(&b'\n');
        let users = acl.parse_file("f", &text, false).unwrap();
        assert_eq!(users, *acl.users(), "{}", String::from_utf8_lossy(&text));
        acl.remove(b"u");
    }
}

#[test]
fn acl_file_reports_every_invalid_line() {
    let acl = acl();
    let text = b"user a on\n\ngarbage\nuser a off\nuser b +nosuch >p ~* ~x &x\nuser c (+get\n";
    let errors = acl.parse_file("f", text, false).unwrap_err().to_string();
    for part in [
        "f:3 should start with user keyword",
        "Duplicate user 'a' found on line 4",
        "f:5: Error in applying operation '+nosuch': Unknown command",
        "f:5: Adding a pattern after the *",
        "f:6: Unmatched parenthesis",
        "no change to the previously active ACL rules",
    ] {
        assert!(errors.contains(part), "{part}: {errors}");
    }
}

#[test]
fn acl_file_declares_roles_in_any_order_and_a_missing_role_is_saved_as_empty() {
    let (mut acl, config) = (acl(), aikv_config::Config::default());
    let text = b"user u on role=r\nrole r ~a alldbs +get -@pathhash (+set ~b)\n";
    acl.replace_all(acl.parse_file("f", text, false).unwrap(), &config);
    let denials =
        |acl: &Acl| ["get a", "set b x", "get b"].map(|it| denial(&acl.users[&b"u"[..]], it).is_some());
    assert_eq!(denials(&acl), [false, false, true]);
    assert_eq!(
        acl.lines()[0],
        b"role r ~a resetchannels -@all +get -@pathhash (~b resetchannels -@all +set)"
    );
    acl.remove(b"role r");
    assert_eq!(denials(&acl), [true; 3]);
    assert!(acl.file_text(&config).unwrap().starts_with(b"role r resetchannels -@all\nuser default"));
    assert_eq!(acl.directives(&config)[0], "\"role r\" resetchannels -@all");
    for (text, error) in [
        ("user u role=r", "f:1: The specified ACL role does not exist"),
        ("role r\nrole r", "Duplicate role 'r' found on line 2"),
        ("role r nopass", "f:1: Syntax error"),
        ("role a,b", "f:1: invalid role name 'a,b'"),
    ] {
        assert!(
            acl.parse_file("f", text.as_bytes(), false).unwrap_err().to_string().contains(error),
            "{text}"
        );
    }
}

#[test]
fn changed_role_reaches_its_members_and_the_listing_but_no_older_version_of_a_user() {
    let mut acl = acl();
    let text = b"role q +get ~q\nrole r +get ~a\nuser u role=q,r\nuser v role=r\nuser w role=q";
    acl.replace_all(acl.parse_file("f", text, false).unwrap(), &aikv_config::Config::default());
    let allowed = |user: &User| ["get a", "get b", "get q"].map(|line| denial(user, line).is_none());
    let all_allowed = |acl: &Acl| [b"u", b"v", b"w"].map(|name| allowed(acl.user(name).unwrap()));
    let expected = [[false, true, true], [false, true, false], [false, false, true]];
    let old = acl.user(b"u").unwrap().clone();
    assert_eq!(acl.lines()[1], b"role r ~a resetchannels -@all +get");
    let role = acl.user_with_rules(b"role r", &[b"resetkeys", b"~b"], false).unwrap();
    acl.replace(role.clone());
    assert_eq!((all_allowed(&acl), allowed(&old)), (expected, [true, false, true]));
    assert_eq!(acl.lines()[1], b"role r ~b resetchannels -@all +get");
    acl.remove(b"role r");
    assert_eq!(acl.lines()[1], b"role r resetchannels -@all");
    acl.replace(role);
    assert_eq!(all_allowed(&acl), expected);
}

#[test]
fn override_of_a_role_grants_nothing_without_the_cluster() {
    let mut acl = acl();
    let users = acl.parse_file("f", b"role r +get ~a\nuser u on nopass role=r", false).unwrap();
    acl.replace_all(users.clone(), &aikv_config::Config::default());
    acl.set_file_users(users);
    acl.record_replicated(b"role r", UserRecord::from_bytes(b"~* +get"));
    acl.replace(acl.cluster_user(b"role r").unwrap());
    let (user, id) = (acl.user(b"u").unwrap(), acl.catalog().find(b"get").unwrap());
    for (key, is_allowed) in [(b"a", true), (b"b", false)] {
        let args = OwnedArgs::from_slices(&[b"get", key]);
        let (spec, args) = (acl.catalog().spec(id), args.as_args());
        let request = AclRequest { id, spec, args, db: 0, db_count: 16, has_strict_keys: true };
        assert_eq!(user.check(&request), Ok(()));
        assert_eq!(acl.is_allowed_without_cluster(user, &request), is_allowed);
    }
}

#[test]
fn authentication_follows_password_changes() {
    let mut acl = acl();
    assert!(!acl.must_authenticate());
    let config = aikv_config::Config { requirepass: "one".into(), ..Default::default() };
    let user = acl.default_with_password(&config);
    acl.replace(user);
    assert!(acl.must_authenticate());
    assert!(acl.authenticate(b"default", b"one").is_some());
    assert!(acl.authenticate(b"default", b"two").is_none());
    assert!(acl.authenticate(b"unknown", b"one").is_none());
    let user = acl.user_with_rules(b"default", &[b">two", b"<one"], false).unwrap();
    acl.replace(user);
    assert!(acl.authenticate(b"default", b"two").is_some());
    let user = acl.user_with_rules(b"default", &[b"off"], false).unwrap();
    acl.replace(user);
    assert!(acl.authenticate(b"default", b"two").is_none());
}

#[test]
fn similar_denials_share_a_log_entry() {
    let mut log = AclLog::default();
    let event = |object: &str| DenialEvent {
        reason: DenialReason::Key,
        context: DenialContext::Multi,
        object: object.into(),
        user: b"u".to_vec(),
        client: Vec::new(),
    };
    for (object, at_ms) in [("a", 0), ("b", 1), ("a", 2), ("a", 70_000)] {
        log.add(event(object), UnixMs::from_ms(at_ms), 3);
    }
    let entries: Vec<_> =
        log.iter().map(|e| (e.id, e.count, e.created_at.as_ms(), e.updated_at.as_ms())).collect();
    assert_eq!(entries, [(2, 1, 70_000, 70_000), (0, 2, 0, 2), (1, 1, 1, 1)]);
    log.add(event("c"), UnixMs::from_ms(70_001), 1);
    assert_eq!(log.len(), 1);
    log.add(event("c"), UnixMs::from_ms(70_001), 0);
    assert!(log.is_empty());
}
