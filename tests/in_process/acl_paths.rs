//! Tests that a restricted user receives no forbidden key names, values or messages, on any path to a client.
//! The paths are listed in `docs/design/request-handling.md`. Everything that the user must not see contains
//! `SECRET`.

use crate::fixture::Fixture;
use aikv::testing::TestServer;
use aikv::testing::server::command_table;
use aikv_config::{Config, Defaults, YesNoLocal};
use aikv_db::client_id::ClientIndex;
use aikv_db::command::spec::Flags;
use aikv_sys::util::digest::sha256_hex;
use std::collections::BTreeSet;

const FLUSH_CACHE: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";
/// The ways in which a connection of the user `wide` becomes restricted: through a command that the
/// administrator sends, or one that the connection itself sends.
const RESTRICTIONS: [(Sender, &str); 4] = [
    (Sender::Admin, "ACL SETUSER wide resetkeys resetchannels ~mine:* &mine:*"),
    (
        Sender::Admin,
        "ACL SETROLE all +@all ~* &*\r\nACL SETUSER wide resetkeys resetchannels ~mine:* &mine:* role=all\r\n\
         ACL SETROLE all resetkeys resetchannels -@all",
    ),
    (Sender::Client, "AUTH narrow x"),
    (Sender::Client, "HELLO 3 AUTH narrow x"),
];

#[derive(Clone, Copy)]
enum Sender {
    Admin,
    Client,
}

impl Fixture {
    fn with_users() -> Fixture {
        let mut fixture = Fixture::with_options(&[]);
        fixture.admin("ACL SETUSER wide on nopass +@all ~* &*");
        fixture.admin("ACL SETUSER narrow on nopass +@all ~mine:* &mine:*");
        fixture
    }

    /// Connects a RESP3 client.
    fn login(&mut self, user: &str) -> ClientIndex {
        let index = self.server.connect();
        assert!(self.send(index, &format!("HELLO 3 AUTH {user} x")).starts_with('%'));
        index
    }

    /// Sends inline requests, completes the iteration and returns the client's output.
    fn send(&mut self, index: ClientIndex, requests: &str) -> String {
        self.server.send(index, requests);
        while self.server.before_sleep() {}
        self.server.output(index)
    }

    fn admin(&mut self, requests: &str) -> String {
        let reply = self.send(self.client, requests);
        assert!(!reply.starts_with('-'), "{requests}: {reply}");
        reply
    }

    fn restrict(&mut self, client: ClientIndex, (sender, request): (Sender, &str)) {
        self.send(if let Sender::Admin = sender { self.client } else { client }, request);
    }
}

#[test]
fn replies_of_commands_transactions_and_scripts_need_key_permissions() {
    let mut fixture = Fixture::with_users();
    fixture.admin("SET other SECRET\r\nRPUSH mine:list other");
    let (wide, narrow) = (fixture.login("wide"), fixture.login("narrow"));
    for request in [
        "GET other",
        "MULTI\r\nGET other\r\nEXEC",
        "EVAL \"return redis.call('get', 'other')\" 0",
        "SORT mine:list BY nosort GET *",
        "COPY other mine:copy\r\nGET mine:copy",
    ] {
        assert!(!fixture.send(narrow, request).contains("SECRET"), "{request}");
        assert!(fixture.send(wide, request).contains("SECRET"), "{request}");
    }
    fixture.send(wide, "MULTI\r\nGET other");
    fixture.admin(RESTRICTIONS[0].1);
    assert!(fixture.send(wide, "EXEC").starts_with("*1\r\n-NOPERM"));
}

#[test]
fn near_miss_of_a_password_is_refused() {
    let mut fixture = Fixture::with_users();
    let hash = sha256_hex(b"sesame");
    fixture.admin("ACL SETUSER u on >sesame\r\nACL SETUSER disabled off >sesame");
    fixture.admin(&format!("ACL SETUSER other on >another #{}0", &hash[..63]));
    let (client, with_hash) = (fixture.server.connect(), format!("u {hash}"));
    for login in ["u ''", "u sesam", "u sesame!", &with_hash, "other sesame", "disabled sesame"] {
        for command in ["AUTH", "HELLO 3 AUTH"] {
            assert!(fixture.send(client, &format!("{command} {login}")).starts_with("-WRONGPASS"), "{login}");
        }
    }
    assert_eq!(fixture.send(client, "AUTH u sesame"), "+OK\r\n");
}

#[test]
fn near_miss_of_a_permission_is_refused() {
    for (rules, allowed, refused) in [
        ("", "SUBSCRIBE mine:a mine:b", "SUBSCRIBE mine:a other"),
        ("", "SSUBSCRIBE mine:a mine:b", "SSUBSCRIBE mine:a other"),
        ("&b*", "PSUBSCRIBE mine:* b*", "PSUBSCRIBE mine:* other*"),
        ("&b?", "PSUBSCRIBE b?", "PSUBSCRIBE b*"),
        ("", "PUBLISH mine:a x", "PUBLISH MINE:a x"),
        ("", "MGET mine:a mine:b", "MGET mine:a other"),
        ("", "GET mine:a", "GET MINE:a"),
        ("~exact", "GET exact", "GET exactly"),
        ("%R~*:b", "SORT mine:a", "SORT mine:a BY *"),
        ("-select +select|1", "SELECT 1", "SELECT 10"),
        ("", "CONFIG SET hz 10", "CONFIG SET hz 10 dbfilename other"),
    ] {
        let mut fixture = Fixture::with_users();
        fixture.admin(&format!("ACL SETUSER narrow {rules}"));
        let client = fixture.login("narrow");
        assert!(fixture.send(client, refused).starts_with('-'), "{refused}");
        assert!(!fixture.send(client, allowed).starts_with('-'), "{allowed}");
    }
}

#[test]
fn write_only_user_cannot_probe_json_with_filters() {
    let mut fixture = Fixture::with_users();
    fixture.admin("JSON.SET k $ '{\"pin\":4711}'\r\nACL SETUSER narrow %W~k");
    let narrow = fixture.login("narrow");
    for request in [
        "JSON.DEBUG MEMORY k PATH",
        "JSON.DEL k PATH",
        "JSON.FORGET k PATH",
        "JSON.CLEAR k PATH",
        "JSON.SET k PATH 1 XX",
        "JSON.MERGE k PATH 1",
        "JSON.MSET k PATH 1",
    ] {
        assert!(
            fixture.send(narrow, &request.replace("PATH", "$[?(@>4000)]")).starts_with("-NOPERM"),
            "{request}"
        );
    }
}

/// Without `acl-strict-keys`, as in Redis, a user who may run these commands sees all the names that they
/// list.
#[test]
fn listing_names_needs_the_command_permission() {
    let mut fixture = Fixture::with_users();
    let (subscriber, narrow) = (fixture.login("wide"), fixture.login("narrow"));
    fixture.admin("SET SECRET 1");
    fixture.send(subscriber, "SUBSCRIBE SECRET");
    fixture.send(narrow, "GET SECRET");
    for request in ["KEYS *", "SCAN 0", "RANDOMKEY", "PUBSUB CHANNELS", "ACL LOG"] {
        assert!(fixture.send(narrow, request).contains("SECRET"), "{request}");
        fixture.admin(&format!("ACL SETUSER narrow -{}", request.split(' ').next().unwrap()));
        assert!(fixture.send(narrow, request).starts_with("-NOPERM"), "{request}");
    }
}

#[test]
fn blocked_client_is_checked_again() {
    for (_, restriction) in &RESTRICTIONS[..2] {
        let mut fixture = Fixture::with_users();
        let client = fixture.login("wide");
        fixture.send(client, "BLPOP list 0");
        fixture.admin(restriction);
        fixture.admin("RPUSH list SECRET");
        assert!(fixture.server.output(client).starts_with("-NOPERM"));
        assert_eq!(fixture.admin("LLEN list"), ":1\r\n");
    }
}

#[test]
fn client_of_a_deleted_user_runs_nothing_as_the_default_user() {
    let mut fixture = Fixture::with_users();
    fixture.admin("SET other SECRET");
    let (client, blocked) = (fixture.login("narrow"), fixture.login("wide"));
    let script = "EVAL \"return redis.call('get', 'other')\" 0";
    let reply =
        fixture.send(client, &format!("MULTI\r\nACL DELUSER narrow\r\n{script}\r\nSET mine:a 1\r\nEXEC"));
    assert!(reply.contains("*3\r\n:1\r\n-NOPERM") && !reply.contains("SECRET"), "{reply}");
    assert!(fixture.is_closed(client));
    fixture.send(blocked, "BLPOP list 0");
    fixture.admin("MULTI\r\nRPUSH list SECRET\r\nACL DELUSER wide\r\nEXEC");
    assert!(!fixture.server.output(blocked).contains("SECRET"));
    assert_eq!(fixture.admin("EXISTS mine:a\r\nLLEN list"), ":0\r\n:1\r\n");
}

#[test]
fn subscription_follows_the_user_of_the_latest_login() {
    for revocation in ["ACL SETUSER narrow resetchannels", "ACL DELUSER narrow"] {
        let mut fixture = Fixture::with_users();
        let client = fixture.login("wide");
        fixture.send(client, "SUBSCRIBE mine:news\r\nAUTH narrow x");
        fixture.admin(revocation);
        assert_eq!(fixture.admin("PUBLISH mine:news SECRET"), ":0\r\n");
        assert!(fixture.is_closed(client));
    }
}

#[test]
fn near_miss_of_a_role_is_refused() {
    for (role, own, allowed, refused) in [
        ("+get ~a*", "", "GET ab", "GET ba"),
        ("+get ~a*", "", "GET ab", "STRLEN ab"),
        ("+@all %R~a", "", "GET a", "SET a 1"),
        ("+get ~a", "+set ~b", "SET b 1", "SET a 1"),
        ("+get ~a", "+get ~b", "GET a", "MGET a b"),
        ("+get ~a", "-get", "GET a", "GET b"),
        ("(+get ~a) (+set ~b)", "", "SET b 1", "GET b"),
        ("+publish &a*", "", "PUBLISH ab x", "PUBLISH ba x"),
        ("+select db=0,1", "", "SELECT 1", "SELECT 2"),
        ("+sort ~a", "%R~*", "SORT a", "SORT a BY *"),
        ("+get ~a", "role=R", "PING", "GET a"),
        ("+get ~a", "role=R,r", "GET a", "GET b"),
        ("+get ~a", "resetroles +ping", "PING", "GET a"),
        ("+get ~a", "reset on nopass +ping", "PING", "GET a"),
    ] {
        let mut fixture = Fixture::with_users();
        fixture
            .run(&format!("ACL SETROLE R +ping; ACL SETROLE r {role}; ACL SETUSER u on nopass role=r {own}"));
        let client = fixture.login("u");
        assert!(fixture.send(client, refused).starts_with('-'), "{role}: {refused}");
        assert_eq!(fixture.admin(&format!("ACL DRYRUN u {allowed}")), "+OK\r\n");
        assert!(!fixture.send(client, allowed).starts_with('-'), "{role}: {allowed}");
    }
}

#[test]
fn change_of_a_role_reaches_listings_and_its_own_transaction_and_spares_others() {
    let mut fixture = Fixture::with_options(&[("acl-strict-keys", "yes")]);
    fixture.run("MSET a 1 SECRET 1; ACL SETROLE r +@all ~* &a &b; ACL SETUSER u on nopass role=r");
    let (client, subscriber) = (fixture.login("u"), fixture.login("u"));
    fixture.send(subscriber, "SUBSCRIBE a");
    assert!(fixture.send(client, "KEYS *").contains("SECRET"));
    let change = "ACL SETROLE r resetkeys ~a resetchannels &a";
    let reply = fixture.send(client, &format!("MULTI\r\n{change}\r\nKEYS *\r\nGET SECRET\r\nEXEC"));
    assert!(reply.contains("*3\r\n+OK\r\n*1\r\n$1\r\na\r\n-NOPERM"), "{reply}");
    assert!(fixture.send(client, "FLUSHDB").starts_with("-NOPERM"));
    assert_eq!(fixture.admin("PUBLISH a x"), ":1\r\n");
}

#[test]
fn commands_for_users_and_roles_keep_them_apart() {
    let mut fixture = Fixture::with_options(&[]);
    fixture.run("ACL SETROLE u +get; ACL SETROLE free; ACL SETUSER u role=u,u");
    for (request, start) in [
        ("ACL USERS", "*2 $7 default $1 u "),
        ("ACL ROLES", "*2 $4 free $1 u "),
        ("ACL LIST", "*4 $29 role free resetchannels -@all $31 role u resetchannels -@all +get "),
        ("ACL GETROLE u", "*12 $8 commands $10 -@all +get "),
        ("ACL GETROLE default", "$-1"),
        ("ACL GETUSER 'role u'", "$-1"),
        ("ACL DELUSER 'role free' free", ":0"),
        ("ACL SETUSER 'role u' +set", "-ERR Usernames"),
        ("ACL DRYRUN 'role u' GET a", "-ERR User 'role u' not found"),
        ("AUTH 'role u' x", "-WRONGPASS"),
        ("ACL SETROLE u on", "-ERR Error in ACL SETROLE modifier 'on': Syntax error"),
        ("ACL SETROLE u >x", "-ERR Error in ACL SETROLE modifier '>x': Syntax error"),
        ("ACL SETROLE u role=free", "-ERR Error in ACL SETROLE modifier 'role=free': Syntax error"),
        ("ACL SETROLE a,b", "-ERR Role names can't contain commas"),
        ("ACL SETUSER u role=u,", "-ERR Error in ACL SETUSER modifier 'role=u,': Syntax error"),
        ("ACL SETUSER u role=U", "-ERR Error in ACL SETUSER modifier 'role=U': The specified ACL role"),
        ("ACL DELROLE free u", "-ERR Role 'u' is assigned"),
        ("ACL DELROLE free free default", ":1"),
    ] {
        let reply = fixture.request(request).replace("\r\n", " ");
        assert!(reply.starts_with(start), "{request}: {reply}");
    }
    assert!(fixture.request("ACL GETUSER u").ends_with("roles\r\n*1\r\n$1\r\nu\r\n"));
    assert!(fixture.request("ACL GETROLE u").ends_with("users\r\n*1\r\n$1\r\nu\r\n"));
    assert_eq!(fixture.request("ACL DELUSER u; ACL DELROLE u"), ":1\r\n:1\r\n");
}

#[test]
fn broadcast_tracking_reports_a_write_that_precedes_the_loss_of_access() {
    for (start, end) in [("", ""), ("MULTI\r\n", "\r\nEXEC")] {
        let mut fixture = Fixture::with_users();
        let client = fixture.login("wide");
        fixture.send(client, "CLIENT TRACKING ON BCAST");
        fixture.admin(&format!("{start}SET cached 1\r\nACL SETUSER wide resetkeys\r\nSET SECRET 1{end}"));
        assert_eq!(fixture.server.output(client), ">2\r\n$10\r\ninvalidate\r\n*1\r\n$6\r\ncached\r\n");
    }
}

#[test]
fn broadcast_tracking_sends_only_readable_keys() {
    for restriction in RESTRICTIONS {
        for options in ["", "NOLOOP", "PREFIX S PREFIX m"] {
            let mut fixture = Fixture::with_users();
            let client = fixture.login("wide");
            fixture.send(client, &format!("CLIENT TRACKING ON BCAST {options}"));
            fixture.admin("SET SECRET 1");
            assert!(fixture.server.output(client).contains("SECRET"));
            fixture.restrict(client, restriction);
            fixture.admin("MSET SECRET 2 mine:a 2");
            assert_eq!(fixture.server.output(client), ">2\r\n$10\r\ninvalidate\r\n*1\r\n$6\r\nmine:a\r\n");
            fixture.admin("ACL SETUSER wide resetkeys %W~*\r\nACL SETUSER narrow %W~*\r\nDEL SECRET");
            assert_eq!(fixture.server.output(client), "");
        }
    }
}

#[test]
fn tracked_key_that_became_unreadable_flushes_the_cache() {
    for restriction in RESTRICTIONS {
        let mut fixture = Fixture::with_users();
        let client = fixture.login("wide");
        fixture.send(client, "CLIENT TRACKING ON\r\nGET SECRET");
        fixture.restrict(client, restriction);
        fixture.admin("SET SECRET 1");
        assert_eq!(fixture.server.output(client), FLUSH_CACHE);
    }
}

#[test]
fn redirect_target_receives_only_readable_keys() {
    for mode in ["", "BCAST"] {
        let mut fixture = Fixture::with_users();
        let (tracker, target) = (fixture.login("wide"), fixture.login("narrow"));
        let id = fixture.send(target, "CLIENT ID");
        fixture
            .send(tracker, &format!("CLIENT TRACKING ON REDIRECT {} {mode}\r\nGET SECRET", id[1..].trim()));
        fixture.admin("SET SECRET 1");
        assert_eq!(fixture.server.output(target), FLUSH_CACHE);
    }
}

#[test]
fn subscriber_is_disconnected_when_it_loses_its_channel() {
    for restriction in RESTRICTIONS {
        for subscribe in
            ["SUBSCRIBE news", "PSUBSCRIBE n*", "SSUBSCRIBE news", "SUBSCRIBE __keyevent@0__:set"]
        {
            let mut fixture = Fixture::with_users();
            let (client, narrow) = (fixture.login("wide"), fixture.login("narrow"));
            let publish = "SET SECRET 1\r\nPUBLISH news SECRET\r\nSPUBLISH news SECRET";
            assert!(fixture.send(narrow, subscribe).starts_with("-NOPERM"));
            fixture.send(client, subscribe);
            fixture.admin(&format!("CONFIG SET notify-keyspace-events EA\r\n{publish}"));
            assert!(fixture.server.output(client).contains("SECRET"), "{subscribe}");
            fixture.restrict(client, restriction);
            fixture.admin(publish);
            assert!(
                fixture.is_closed(client) && !fixture.server.output(client).contains("SECRET"),
                "{subscribe}"
            );
        }
    }
}

#[test]
fn subscriber_stays_connected_if_its_new_user_has_the_channel() {
    let mut fixture = Fixture::with_users();
    let client = fixture.login("wide");
    fixture.send(client, "SUBSCRIBE mine:news\r\nAUTH narrow x");
    assert_eq!(fixture.admin("PUBLISH mine:news hello"), ":1\r\n");
    assert!(fixture.server.output(client).contains("hello"));
}

#[test]
fn monitor_sees_arguments_only_with_all_keys_and_ends_with_its_permission() {
    for restriction in RESTRICTIONS {
        let mut fixture = Fixture::with_users();
        let client = fixture.login("wide");
        fixture.send(client, "MONITOR");
        fixture.admin("SET SECRET 1");
        assert!(fixture.server.output(client).contains("SECRET"));
        fixture.restrict(client, restriction);
        fixture.admin("SET SECRET 1");
        assert!(fixture.server.output(client).ends_with("] \"SET\"\r\n"));
        fixture.admin("ACL SETUSER wide resetkeys ~*\r\nACL SETUSER narrow ~*\r\nPUBLISH news SECRET");
        assert!(fixture.server.output(client).ends_with("] \"PUBLISH\"\r\n"));
        fixture.admin("ACL SETUSER wide -monitor\r\nACL SETUSER narrow -monitor");
        assert!(fixture.is_closed(client));
    }
}

#[test]
fn replica_is_disconnected_when_it_loses_its_permission() {
    let mut fixture = Fixture::with_users();
    fixture.admin("CONFIG SET repl-diskless-sync-delay 1000");
    let replica = fixture.login("wide");
    fixture.send(replica, "REPLCONF capa eof");
    fixture.send(replica, "PSYNC ? -1");
    fixture.admin("ACL SETUSER wide reset on nopass +psync +replconf +ping");
    assert!(!fixture.is_closed(replica));
    fixture.admin("ACL SETUSER wide -psync");
    assert!(fixture.is_closed(replica));
}

#[test]
fn diagnostics_show_names_and_arguments_only_with_all_keys() {
    for restriction in RESTRICTIONS {
        let mut fixture = Fixture::with_users();
        let client = fixture.login("wide");
        fixture.admin("CONFIG SET slowlog-log-slower-than 0 commandlog-request-larger-than 0");
        fixture.admin(&format!("HOTKEYS START METRICS 1 NET\r\nSET SECRET {}", "x".repeat(5000)));
        let requests =
            ["SLOWLOG GET -1", "COMMANDLOG GET -1 large-request", "HOTKEYS GET", "INFO hotkeys bigkeys"];
        for request in requests {
            assert!(fixture.send(client, request).contains("SECRET"), "{request}");
        }
        fixture.restrict(client, restriction);
        for request in requests.into_iter().chain(["INFO everything", "CLIENT LIST", "MEMORY DOCTOR"]) {
            let reply = fixture.send(client, request);
            assert!(!reply.starts_with('-') && !reply.contains("SECRET"), "{request}: {reply}");
        }
        assert_eq!(fixture.send(client, "INFO bigkeys"), "=4\r\ntxt:\r\n");
    }
}

#[test]
fn client_text_cannot_forge_info_fields() {
    const TEXT: &str = r#""a,forged=1\r\nforged:1\n# Forged\xc2\x85forged:1\xe2\x80\xa8forged:1""#;
    let mut fixture = Fixture::with_users();
    let (client, replica) = (fixture.login("wide"), fixture.login("wide"));
    fixture.admin("CONFIG SET repl-diskless-sync-delay 1000\r\nHOTKEYS START METRICS 1 NET");
    fixture.send(replica, &format!("REPLCONF capa eof ip-address {TEXT}"));
    fixture.send(replica, "PSYNC ? -1");
    assert!(fixture.admin("INFO replication").contains("slave0:ip=a"));
    for request in [
        "CLIENT SETNAME TEXT",
        "CLIENT SETINFO lib-name TEXT",
        "ACL SETUSER TEXT",
        "AUTH TEXT x",
        "SET TEXT 1",
        "EVAL \"return {err = ARGV[1]}\" 0 TEXT",
        "CONFIG SET availability-zone \"a\\r\\nforged:1\"",
        "REPLICAOF TEXT 1",
    ] {
        fixture.send(client, &request.replace("TEXT", TEXT));
        let info = fixture.admin("INFO everything hotkeys bigkeys");
        let is_forged = |line: &str| {
            line.starts_with("forged") || line.starts_with("# Forged") || line.contains(",forged=")
        };
        assert!(!info.split(['\r', '\n', '\u{85}', '\u{2028}']).any(is_forged), "{request}: {info}");
    }
}

#[test]
fn configured_default_user_limits_unauthenticated_clients_from_the_start() {
    let config = Config { users: vec!["default on >password +@all".into()], ..Config::default() };
    assert!(TestServer::new(config).clients.limits.must_authenticate);
}

#[test]
fn restore_and_move_cannot_revive_a_rule_with_a_forbidden_key() {
    let mut fixture = Fixture::with_users();
    let client = fixture.login("narrow");
    let restore =
        r#"EVAL "return redis.pcall('RESTORE', KEYS[1], 0, redis.call('GET', 'mine:dump'))" 1 mine:a"#;
    let allowed_rule_first = "mine:a mine:b AGGREGATION last 10\r\nTS.CREATERULE mine:a SECRET";
    for (rule, reply) in
        [("SECRET mine:a", "-NOPERM"), (allowed_rule_first, "-NOPERM"), ("mine:a mine:b", "+OK")]
    {
        fixture.admin("FLUSHALL\r\nTS.CREATE SECRET\r\nTS.CREATE mine:a\r\nTS.CREATE mine:b");
        fixture.admin(&format!("TS.CREATERULE {rule} AGGREGATION last 10"));
        fixture.admin(r#"EVAL "redis.call('SET', 'mine:dump', redis.call('DUMP', 'mine:a'))" 0"#);
        assert_eq!(fixture.send(client, "MOVE mine:a 1").starts_with("-NOPERM"), reply != "+OK", "{rule}");
        fixture.admin("DEL mine:a");
        assert!(fixture.send(client, restore).starts_with(reply), "{rule}");
    }
}

/// Limits `wide` to database 1.
const ONE_DATABASE: &str = "ACL SETUSER wide db=1";

#[test]
fn no_command_reaches_into_a_forbidden_database() {
    for request in [
        "GET SECRET",
        "KEYS *",
        "SCAN 0",
        "RANDOMKEY",
        "SELECT 1\r\nSELECT 0\r\nGET SECRET",
        "SELECT 1\r\nRESET\r\nAUTH wide x\r\nGET SECRET",
        "SELECT 1\r\nMULTI\r\nSELECT 0\r\nGET SECRET\r\nEXEC",
        "SELECT 1\r\nEVAL \"redis.pcall('select', 0) return redis.call('get', 'SECRET')\" 0",
        "MOVE SECRET 1\r\nSELECT 1\r\nGET SECRET",
        "COPY SECRET copy DB 1\r\nSELECT 1\r\nGET copy",
        "SWAPDB 1 0\r\nSELECT 1\r\nGET SECRET",
        "FT.SEARCH SECRET *",
        "FT._LIST",
        "TS.QUERYINDEX a=b",
    ] {
        for is_limited in [false, true] {
            let mut fixture = Fixture::with_users();
            fixture.admin("SET SECRET SECRET\r\nTS.CREATE SECRET:series LABELS a b");
            fixture.admin("FT.CREATE SECRET SCHEMA field TEXT\r\nHSET SECRET:hash field x");
            let client = fixture.login("wide");
            if is_limited {
                fixture.admin(ONE_DATABASE);
            }
            assert_eq!(fixture.send(client, request).contains("SECRET"), !is_limited, "{request}");
        }
    }
}

#[test]
fn no_command_writes_into_a_forbidden_database() {
    let mut fixture = Fixture::with_users();
    fixture.admin(&format!("SET kept 1\r\n{ONE_DATABASE}"));
    let client = fixture.login("wide");
    assert!(fixture.send(client, "FLUSHDB").starts_with("-NOPERM"));
    assert_eq!(fixture.send(client, "SELECT 1\r\nSET a 1"), "+OK\r\n+OK\r\n");
    for request in [
        "MOVE a 0",
        "COPY a b REPLACE DB 0",
        "COPY a b DB 1 DB 0",
        "COPY db db db 0",
        "SWAPDB 0 1",
        "FLUSHALL",
    ] {
        assert_eq!(
            fixture.send(client, request),
            "-NOPERM No permissions to access database\r\n",
            "{request}"
        );
    }
    assert_eq!(fixture.admin("KEYS *"), "*1\r\n$4\r\nkept\r\n");
    assert!(fixture.admin("INFO stats").contains("acl_access_denied_db:7\r\n"));
}

#[test]
fn waiting_commands_are_checked_again_for_their_database() {
    let mut fixture = Fixture::with_users();
    let (blocked, transaction) = (fixture.login("wide"), fixture.login("wide"));
    fixture.send(blocked, "BLPOP list 0");
    fixture.send(transaction, "MULTI\r\nLRANGE list 0 -1");
    fixture.admin(&format!("{ONE_DATABASE}\r\nRPUSH list SECRET"));
    assert!(fixture.server.output(blocked).starts_with("-NOPERM"));
    assert!(fixture.send(transaction, "EXEC").starts_with("*1\r\n-NOPERM"));
}

#[test]
fn tracking_and_diagnostics_name_no_key_of_a_forbidden_database() {
    let mut fixture = Fixture::with_users();
    let [broadcast, tracker, monitor, wide] = [(); 4].map(|()| fixture.login("wide"));
    fixture.send(broadcast, "CLIENT TRACKING ON BCAST");
    fixture.send(tracker, "CLIENT TRACKING ON\r\nGET SECRET");
    fixture.send(monitor, "MONITOR");
    fixture.admin(&format!("CONFIG SET slowlog-log-slower-than 0\r\n{ONE_DATABASE}"));
    fixture.admin("MSET SECRET 1 both 1\r\nSELECT 1\r\nSET both 1");
    assert_eq!(fixture.server.output(broadcast), ">2\r\n$10\r\ninvalidate\r\n*1\r\n$4\r\nboth\r\n");
    assert_eq!(fixture.server.output(tracker), FLUSH_CACHE);
    for seen in [fixture.server.output(monitor), fixture.send(wide, "SLOWLOG GET -1")] {
        assert!(seen.contains("MSET") && !seen.contains("SECRET"), "{seen}");
    }
}

#[test]
fn write_in_a_forbidden_database_invalidates_only_the_tracked_name() {
    let mut fixture = Fixture::with_users();
    fixture.admin(ONE_DATABASE);
    let tenant = fixture.login("wide");
    fixture.send(tenant, "SELECT 1\r\nCLIENT TRACKING ON\r\nMGET a b c");
    fixture.admin("SET a 1");
    assert_eq!(fixture.server.output(tenant), ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n");
    fixture.admin("CONFIG SET tracking-table-max-keys 1");
    fixture.server.advance_ms(100);
    fixture.server.begin_iteration();
    fixture.server.run_cron();
    let evicted = fixture.send(tenant, "PING");
    assert!(evicted.contains("invalidate") && !evicted.contains(FLUSH_CACHE), "{evicted}");
}

#[test]
fn selector_of_another_database_grants_no_keys() {
    let mut fixture = Fixture::with_users();
    fixture.admin("SET other SECRET\r\nRPUSH mine:list other\r\nTS.CREATE SECRET LABELS a b");
    fixture.admin("FT.CREATE index SCHEMA field TEXT\r\nHSET SECRET:hash field x");
    fixture.admin("ACL SETUSER narrow (db=1 ~* +@all)");
    let client = fixture.login("narrow");
    for request in ["SORT mine:list BY nosort GET *", "FT.SEARCH index *", "TS.MGET FILTER a=b"] {
        assert!(!fixture.send(client, request).contains("SECRET"), "{request}");
        assert!(fixture.admin(request).contains("SECRET"), "{request}");
    }
}

// ---- acl-strict-keys ----

/// Keys that `narrow` may not read. Each of them nearly matches `mine:*`.
const NEAR_MISSES: &str = "MSET MINE:SECRET 1 mineSECRET 1 not-mine:SECRET 1";
const ONE_KEY: &str = "*1\r\n$6\r\nmine:a\r\n";

impl Fixture {
    fn with_strict_keys() -> Fixture {
        let mut fixture = Fixture::with_users();
        fixture.admin("CONFIG SET acl-strict-keys yes");
        fixture
    }

    /// Like `send`, but also lets a listing in time slices finish.
    fn list(&mut self, client: ClientIndex, requests: &str) -> String {
        self.server.send(client, requests);
        while self.server.clients.get(client).unwrap().awaits_large_read() {
            self.server.begin_iteration();
            self.server.before_sleep();
        }
        self.server.output(client)
    }

    /// Returns the replies to `request` when it runs directly, in time slices, in MULTI and in a script.
    fn list_on_each_path(&mut self, client: ClientIndex, request: &str) -> [String; 4] {
        let direct = self.list(client, request);
        let limit = std::mem::replace(&mut self.server.config.debug_large_read_elements, 0);
        let sliced = self.list(client, request);
        self.server.config.debug_large_read_elements = limit;
        let transaction = self.send(client, &format!("MULTI\r\n{request}\r\nEXEC"));
        let script = self.send(client, &format!("EVAL \"return redis.call(unpack(ARGV))\" 0 {request}"));
        [direct, sliced, transaction.replace("+OK\r\n+QUEUED\r\n*1\r\n", ""), script]
    }
}

#[test]
fn strict_keys_are_a_default_of_aikv_only() {
    assert!(Config::with_defaults(Defaults::Aikv).acl_strict_keys);
    assert!(!Config::with_defaults(Defaults::Redis).acl_strict_keys);
}

#[test]
fn listings_have_only_readable_keys_on_each_path() {
    for rules in ["", "%W~*", "(db=1 ~* +@all)", "resetkeys (%R~mine:* +get)"] {
        let mut fixture = Fixture::with_strict_keys();
        fixture.admin(&format!("{NEAR_MISSES} mine:a 1\r\nACL SETUSER narrow {rules}"));
        let (wide, narrow) = (fixture.login("wide"), fixture.login("narrow"));
        let page = format!("*2\r\n$1\r\n0\r\n{ONE_KEY}");
        for (request, expected) in [
            ("KEYS *", ONE_KEY),
            ("KEYS *ine*", ONE_KEY),
            ("KEYS mine:a", ONE_KEY),
            ("KEYS mineSECRET", "*0\r\n"),
            ("SCAN 0 COUNT 100", &page),
            ("SCAN 0 COUNT 100 MATCH *ine* TYPE string", &page),
        ] {
            assert_eq!(fixture.list_on_each_path(narrow, request), [expected; 4], "{rules}: {request}");
            let has_secret = fixture.list_on_each_path(wide, request).map(|reply| reply.contains("SECRET"));
            assert_eq!(has_secret, [request != "KEYS mine:a"; 4], "{request}");
        }
        for _ in 0..20 {
            assert_eq!(fixture.list_on_each_path(narrow, "RANDOMKEY"), ["$6\r\nmine:a\r\n"; 4], "{rules}");
        }
    }
}

#[test]
fn listing_uses_the_patterns_of_the_database_that_it_runs_in() {
    let mut fixture = Fixture::with_strict_keys();
    fixture.admin("SET SECRET 1\r\nSELECT 1\r\nSET other 1\r\nACL SETUSER narrow (db=1 ~* +@all)");
    let narrow = fixture.login("narrow");
    for request in [
        "MULTI\r\nSELECT 1\r\nKEYS *\r\nSELECT 0\r\nKEYS *\r\nEXEC",
        "EVAL \"local function keys(db) redis.call('select', db) return redis.call('keys', '*') end \
         return {keys(1), keys(0)}\" 0",
    ] {
        let reply = fixture.send(narrow, request);
        assert!(reply.contains("other") && !reply.contains("SECRET"), "{reply}");
    }
}

#[test]
fn sliced_listing_hides_keys_that_change_meanwhile() {
    let mut fixture = Fixture::with_strict_keys();
    fixture.admin(&format!("{NEAR_MISSES} mine:a 1"));
    fixture.server.config.debug_large_read_elements = 0;
    let narrow = fixture.login("narrow");
    fixture.server.send(narrow, "KEYS *");
    assert!(fixture.server.clients.get(narrow).unwrap().awaits_large_read());
    fixture.run("SET mineSECRET 2; DEL MINE:SECRET mine:a");
    assert_eq!(fixture.list(narrow, "\r\n"), ONE_KEY);
}

#[test]
fn randomkey_finds_each_rare_readable_key_and_no_expired_one() {
    let mut fixture = Fixture::with_strict_keys();
    fixture.admin("EVAL \"for i = 1, 5000 do redis.call('set', 'SECRET' .. i, 1) end\" 0");
    fixture.admin("SET mine:expired 1 PX 1");
    fixture.server.advance_ms(2);
    fixture.server.begin_iteration();
    let narrow = fixture.login("narrow");
    assert_eq!(fixture.list_on_each_path(narrow, "RANDOMKEY"), ["_\r\n"; 4]);
    fixture.admin("MSET mine:a 1 mine:b 1");
    let rounds = Vec::from_iter((0..12).map(|_| fixture.list_on_each_path(narrow, "RANDOMKEY")));
    for path in 0..4 {
        let keys = BTreeSet::from_iter(rounds.iter().map(|replies| replies[path].as_str()));
        assert_eq!(keys, BTreeSet::from(["$6\r\nmine:a\r\n", "$6\r\nmine:b\r\n"]), "path {path}");
    }
}

#[test]
fn keyspace_events_reach_only_subscribers_that_may_read_the_key() {
    const CHANNELS: [&str; 6] = [
        "__keyspace@0__:KEY",
        "__keyevent@0__:hset",
        "__subkeyspace@0__:KEY",
        "__subkeyevent@0__:hset",
        "\"__subkeyspaceitem@0__:KEY\\nfield\"",
        "__subkeyspaceevent@0__:hset|KEY",
    ];
    for (option, rules, key, is_sent) in [
        ("yes", "", "mine:a", true),
        ("yes", "", "MINE:a", false),
        ("no", "", "MINE:a", true),
        ("yes", "%R~other", "other", true),
        ("yes", "%W~other", "other", false),
        ("yes", "(db=0 ~other)", "other", true),
        ("yes", "(db=1 ~other)", "other", false),
        ("yes", "allkeys db=1", "other", false),
    ] {
        let mut fixture = Fixture::with_users();
        fixture.admin(&format!("CONFIG SET acl-strict-keys {option} notify-keyspace-events KEASTIV"));
        let (wide, narrow) = (fixture.login("wide"), fixture.login("narrow"));
        fixture.admin("ACL SETUSER narrow allchannels");
        for client in [wide, narrow] {
            fixture.send(
                client,
                &format!("PSUBSCRIBE *\r\nSUBSCRIBE {}", CHANNELS.join(" ").replace("KEY", key)),
            );
        }
        fixture.admin(&format!("ACL SETUSER narrow {rules}\r\nHSET {key} field 1"));
        let all = fixture.server.output(wide);
        assert_eq!(all.matches("message\r\n").count(), 2 * CHANNELS.len(), "{all}");
        assert_eq!(fixture.server.output(narrow), if is_sent { &all[..] } else { "" }, "{rules}: {key}");
    }
}

/// The subscriber is checked out while its SCAN deletes the expired keys.
#[test]
fn own_command_causes_no_event_for_a_hidden_key() {
    let mut fixture = Fixture::with_strict_keys();
    fixture.admin("CONFIG SET notify-keyspace-events Ex\r\nACL SETUSER narrow allchannels");
    fixture.admin("SET SECRET 1 PX 1\r\nSET mine:a 1 PX 1");
    let narrow = fixture.login("narrow");
    fixture.send(narrow, "SUBSCRIBE __keyevent@0__:expired");
    fixture.server.advance_ms(2);
    fixture.server.begin_iteration();
    let output = fixture.send(narrow, "SCAN 0");
    assert!(output.contains("mine:a") && !output.contains("SECRET"), "{output}");
}

#[test]
fn pubsub_channels_omits_the_channels_that_name_keys() {
    let mut fixture = Fixture::with_strict_keys();
    let (wide, narrow) = (fixture.login("wide"), fixture.login("narrow"));
    fixture.send(wide, "SUBSCRIBE mine:a __keyspace@0__:SECRET __subkeyspaceevent@0__:hset|SECRET");
    assert_eq!(fixture.send(narrow, "PUBSUB CHANNELS"), ONE_KEY);
    assert_eq!(fixture.send(wide, "PUBSUB CHANNELS").matches("SECRET").count(), 2);
}

#[test]
fn function_stats_shows_arguments_only_with_all_keys() {
    let mut fixture = Fixture::with_strict_keys();
    fixture.server.config.enable_debug_command = YesNoLocal::Yes;
    fixture.server.config.debug.allow_denied_in_scripts = true;
    // The fake clock advances only in DEBUG SLEEP.
    fixture.admin(
        "FUNCTION LOAD \"#!lua name=lib\\nredis.register_function('slow', function() \
         for i = 1, 200 do redis.call('debug', 'sleep', 6) end end)\"",
    );
    let [caller, wide, narrow] = ["wide", "wide", "narrow"].map(|user| fixture.login(user));
    fixture.server.send(caller, "FCALL slow 1 SECRET");
    for (client, is_shown) in [(wide, true), (narrow, false)] {
        let stats = fixture.server.request(client, "FUNCTION STATS");
        assert!(stats.contains("FCALL") && stats.contains("SECRET") == is_shown, "{stats}");
    }
}

#[test]
fn commands_on_whole_databases_need_all_keys_in_one_selector() {
    const FLUSHES: &[&str] =
        &["FLUSHDB", "FLUSHALL", "CLUSTER FLUSHSLOT 1", "CLUSTER TRIMSLOTS RANGES 1 1 1"];
    const LISTS: &[&str] = &["CLUSTER GETKEYSINSLOT 1 1"];
    const SWAPS: &[&str] = &["SWAPDB 0 1"];
    for (option, rules, allowed) in [
        ("yes", "", &[][..]),
        ("no", "", &[FLUSHES, LISTS, SWAPS]),
        ("yes", "~?*", &[]),
        ("yes", "%R~*", &[LISTS]),
        ("yes", "%W~*", &[FLUSHES]),
        ("yes", "%R~* %W~*", &[FLUSHES, LISTS, SWAPS]),
        ("yes", "allkeys -get", &[FLUSHES, LISTS, SWAPS]),
        ("yes", "(~* +get)", &[]),
        ("yes", "(~* +@all db=1)", &[]),
        ("yes", "(~* +swapdb db=0,1)", &[SWAPS]),
    ] {
        let mut fixture = Fixture::with_users();
        fixture.admin(&format!("CONFIG SET acl-strict-keys {option}\r\nACL SETUSER narrow {rules}"));
        let narrow = fixture.login("narrow");
        for request in [FLUSHES, LISTS, SWAPS].concat() {
            let is_allowed = allowed.concat().contains(&request);
            let check = format!("EVAL \"return redis.acl_check_cmd(unpack(ARGV))\" 0 {request}");
            let verdicts = [
                fixture.send(narrow, &check) == ":1\r\n",
                fixture.admin(&format!("ACL DRYRUN narrow {request}")) == "+OK\r\n",
                !fixture.send(narrow, request).starts_with("-NOPERM"),
            ];
            assert_eq!(verdicts, [is_allowed; 3], "{rules}: {request}");
        }
    }
}

#[test]
fn flush_is_refused_and_logged_on_each_path() {
    let mut fixture = Fixture::with_strict_keys();
    fixture.admin("SET kept 1");
    let (wide, narrow) = (fixture.login("wide"), fixture.login("narrow"));
    for reply in fixture.list_on_each_path(narrow, "FLUSHALL") {
        assert!(
            reply.contains("User narrow needs access to all keys to run the 'flushall' command"),
            "{reply}"
        );
    }
    fixture.send(wide, "MULTI\r\nFLUSHDB");
    fixture.admin(RESTRICTIONS[0].1);
    assert!(fixture.send(wide, "EXEC").starts_with("*1\r\n-NOPERM"));
    assert_eq!(fixture.admin("DBSIZE"), ":1\r\n");
    assert!(fixture.admin("ACL LOG 1").contains("object\r\n$7\r\nflushdb\r\n"));
}

/// Key specs cannot protect such a command, so its spec must say what does.
#[test]
fn each_data_command_without_keys_declares_its_key_permissions() {
    const WITHOUT_KEY_NAMES: &str = "cluster|countkeysinslot dbsize ft._list ft.cursor|gc ft.cursor|help \
        ft.dictadd ft.dictdel ft.dictdump function|delete function|dump function|flush function|list \
        function|load function|restore lolwut";
    let touches_data = Flags::READONLY | Flags::WRITE | Flags::REVEALS_DATA;
    let declares = Flags::LISTS_KEYS
        | Flags::READS_ALL_KEYS
        | Flags::WRITES_ALL_KEYS
        | Flags::READS_OTHER_KEYS
        | Flags::NAMES_INDEX;
    let table = command_table();
    let specs = table.commands().iter().map(|command| command.spec);
    let keyless = specs.filter(|spec| spec.keys.is_empty() && spec.get_keys.is_none());
    let undeclared = keyless.filter(|spec| spec.flags.any(touches_data) && !spec.flags.any(declares));
    let names = BTreeSet::from_iter(undeclared.map(|spec| spec.name));
    assert_eq!(names, BTreeSet::from_iter(WITHOUT_KEY_NAMES.split(' ')));
}

#[test]
fn vector_sets_follow_the_read_and_write_categories() {
    let mut fixture = Fixture::with_users();
    fixture.admin("VADD mine:v VALUES 2 1 0 a");
    let narrow = fixture.login("narrow");
    for (rules, reads, writes) in
        [("+@all -@write", true, false), ("-@all +@read", true, false), ("-@all +@write", false, true)]
    {
        fixture.admin(&format!("ACL SETUSER narrow {rules}"));
        for (request, is_allowed) in [
            ("VCARD mine:v", reads),
            ("VSIM mine:v ELE a", reads),
            ("VADD mine:v VALUES 2 0 1 b", writes),
            ("VSETATTR mine:v b {}", writes),
            ("VREM mine:v b", writes),
        ] {
            assert_eq!(!fixture.send(narrow, request).starts_with('-'), is_allowed, "{rules}: {request}");
        }
    }
}
