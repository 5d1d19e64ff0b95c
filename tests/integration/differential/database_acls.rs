//! Compares the ACL rules for databases with Valkey 9.1.
//!
//! Valkey does not check the selected database of MOVE and COPY, nor a `DB` option after `REPLACE`. AiKv
//! does, and `tests/in_process/acl_paths.rs` covers those requests.

use aikv_testkit::{Client, ServerProcess, reference};

const RULES: &str = "db=1 DB=2,1,2 db=+1,01,-0 db=99 db=2147483647 resetdbs db= db=1, db=,1 db=a db=1.0 \
    db=-1 db=2147483648 db=99999999999999999999 db";

const USERS: [&str; 6] = [
    "+@all ~* &* db=1,2",
    "+@all ~* &* db=0,1",
    "+@all ~* &* resetdbs",
    "+@all ~* &* db=0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15",
    "+@all -get ~a &* db=1 (+get +select ~b db=2)",
    "+@all ~* &* db=1 alldbs",
];

/// Requests that each user sends in each database. `;` separates the commands of one connection.
const REQUESTS: &str = "GET a|GET b|SET a 1|DEL a|KEYS none|DBSIZE|EXISTS b|FLUSHDB|FLUSHALL|PING|ECHO a|\
    PUBLISH a b|SPUBLISH a b|SCRIPT EXISTS a|EVAL return(1) 0|WATCH a|UNWATCH|OBJECT ENCODING none|\
    MEMORY USAGE none|SELECT 0|SELECT 1|SELECT 2|SELECT 16|SELECT -1|SWAPDB 1 2|SWAPDB 0 1|SWAPDB 3 1|\
    MULTI;GET a;EXEC|MULTI;SELECT 1;GET a;EXEC|MULTI;SELECT 3;GET a;EXEC|MULTI;SELECT 1;DISCARD;GET a|\
    MULTI;SELECT 16;GET a;EXEC|EVAL return(redis.pcall('select',3)) 0|\
    EVAL return(redis.acl_check_cmd('select','3')) 0";

/// Requests for database 1, from the users whose selectors all allow that database.
const TRANSFERS: &str = "MOVE a 2|MOVE a 3|MOVE a 16|COPY a a DB 2|COPY a a DB 3|COPY a a DB 3 REPLACE";

struct Pair([Client; 2]);

impl Pair {
    fn connect(servers: &[ServerProcess; 2]) -> Pair {
        Pair(servers.each_ref().map(ServerProcess::connect))
    }

    fn run(&mut self, lines: &str, context: &str) {
        for line in lines.split(';') {
            let [theirs, ours] = self.0.each_mut().map(|client| client.line(line));
            assert_eq!(ours, theirs, "{line} ({context})");
        }
    }
}

fn start_valkey_and_aikv() -> [ServerProcess; 2] {
    [crate::start_program(&reference("valkey"), ""), crate::start("--acl-strict-keys no")]
}

#[test]
#[ignore = "needs valkey"]
fn rules_are_parsed_and_shown_as_in_valkey() {
    let servers = start_valkey_and_aikv();
    let mut admin = Pair::connect(&servers);
    for rule in RULES.split(' ') {
        admin.run(&format!("ACL SETUSER u reset db=3 (db=4) ();ACL SETUSER u {rule}"), rule);
        let [theirs, ours] = admin.0.each_mut().map(|client| format!("{:?}", client.line("ACL GETUSER u")));
        // The fields before `commands` do not depend on the rule.
        assert_eq!(
            ours.split_once("commands").unwrap().1,
            theirs.split_once("commands").unwrap().1,
            "{rule}"
        );
    }
}

#[test]
#[ignore = "needs valkey"]
fn commands_are_allowed_and_denied_as_in_valkey() {
    let servers = start_valkey_and_aikv();
    let mut admin = Pair::connect(&servers);
    for rules in USERS {
        admin.run(&format!("ACL SETUSER u reset on nopass {rules}"), rules);
        let in_any = (0..4).flat_map(|db| REQUESTS.split('|').map(move |request| (db, request)));
        let transfers = TRANSFERS.split('|').filter(|_| !rules.contains("resetdbs") && !rules.contains('('));
        for (db, request) in in_any.chain(transfers.map(|request| (1, request))) {
            let context = format!("{request} in database {db} with {rules}");
            Pair::connect(&servers).run(&format!("SELECT {db};AUTH u x;{request}"), &context);
            if !request.contains(';') && !request.starts_with("COPY") {
                admin.run(&format!("SELECT {db};ACL DRYRUN u {request}"), &context);
            }
        }
    }
    let [theirs, ours] = admin.0.each_mut().map(|client| client.info("acl_access_denied_db"));
    assert_eq!(ours, theirs);
}
