//! Large but ordinary requests get the same replies, and leave the same data, as on a server without limits.
//!
//! Each round sends thousands of commands as a transaction, a script or a pipeline that is read late. Most
//! come from the command table. `AIKV_SEED` repeats a run.

use super::{fill, run, start};
use crate::fuzz_persistence::generator::{Generator, Request, Timeouts};
use aikv::testing::server::command_table;
use aikv_db::command::spec::{Flags, Spec};
use aikv_sys::util::rng::{test_seed, test_size};
use aikv_testkit::{Client, Reply, encode_request};

const REFERENCE: &str = "--request-work-limit 0 --request-memory-limit 1000gb";
/// These servers have the default limits.
const SUBJECTS: [&str; 2] = ["--maxmemory 40mb", "--maxmemory 8mb --tier-max-size 256mb"];
const COMMANDS_PER_ROUND: usize = 4000;
const LARGE_VALUES: usize = 600;

/// The data of `LARGE_COMMANDS`, apart from the large strings.
const SETUP: &str = "TS.CREATE series DUPLICATE_POLICY LAST ; TS.CREATE daily ; \
    TS.CREATERULE series daily AGGREGATION avg 86400000 ; \
    JSON.SET customer $ [{\"name\":\"C~1\",\"seen\":0}] ; \
    EVAL for~i=1,3000~do~redis.call('ts.add','series',i*2000,i)~redis.call('zadd','scores',i,i)~end 0 ; \
    EVAL for~i=1,100~do~redis.call('rpush','ids',i)~end 0";
/// Commands on large values or many keys, each with its frequency. `#` is a number up to `LARGE_VALUES`.
const LARGE_COMMANDS: &[(usize, &str)] = &[
    (80, "GETRANGE k# 0 -1"),
    (20, "APPEND k# #"),
    (20, "SET k# 1 NX GET"),
    (60, "TS.ADD series #001 #"),
    (80, r#"JSON.SET customer $[?(@.name=~"^\\w+\\s1")].seen #"#),
    (1, "ZUNIONSTORE union 3 scores scores scores"),
    (1, "SORT ids BY k* ALPHA LIMIT # 3"),
    (1, "SORT ids BY nosort GET k* LIMIT 0 20 STORE sorted"),
];
const GROUPS: &str = "generic string bitmap hyperloglog list set sorted-set geo hash array json \
    bf cf cms tdigest timeseries stream";
/// Parts of the names of commands whose result depends on the clock, on chance or on the layout of memory.
const UNREPEATABLE: &str = "rand spop scan expire ttl object debug dump restore migrate wait info \
    claim xpending xreadgroup xnack sort keys ts.incrby ts.decrby setex";
/// Arguments that refer to the clock.
const CLOCK_ARGS: &str = "* EX PX IDMP IDMPAUTO";
const SCRIPT: &str = "local replies, at = {}, 1 \
    while at <= #ARGV do \
        local last = at + ARGV[at] \
        replies[#replies + 1] = redis.sha1hex(cjson.encode({(function(r) \
            if type(r) == 'table' and not r.err then return #r end return r \
        end)(redis.pcall(unpack(ARGV, at + 1, last)))})) \
        at = last + 1 \
    end \
    return replies";

#[derive(Clone, Copy, Debug)]
enum Form {
    Transaction,
    Script,
    Pipeline,
}

fn is_repeatable(spec: &Spec) -> bool {
    GROUPS.split_whitespace().any(|group| group == spec.group)
        && spec.flags.any(Flags::READONLY | Flags::WRITE)
        && !spec.flags.any(Flags::BLOCKING | Flags::ADMIN)
        && !UNREPEATABLE.split_whitespace().any(|part| spec.name.contains(part))
}

/// Excludes huge numbers, with which one command can ask for gigabytes, and too many or too few arguments,
/// which would abort a transaction.
fn is_ordinary(request: &Request) -> bool {
    let is_huge =
        |arg: &[u8]| arg.iter().filter(|byte| byte.is_ascii_digit()).count() > 3 || arg.contains(&b'e');
    let is_number = |arg: &[u8]| str::from_utf8(arg).is_ok_and(|text| text.parse::<f64>().is_ok());
    request.iter().all(|arg| {
        !(is_number(arg) && is_huge(arg))
            && arg != b"invalid"
            && CLOCK_ARGS.split(' ').all(|word| word.as_bytes() != arg)
    })
}

fn generate(generator: &mut Generator, specs: &[&'static Spec]) -> Vec<Request> {
    let is_data =
        |request: &Request| specs.iter().any(|spec| spec.name.as_bytes().eq_ignore_ascii_case(&request[0]));
    let mut requests: Vec<Request> = generator.setup().into_iter().filter(is_data).collect();
    let large: Vec<&str> = LARGE_COMMANDS.iter().flat_map(|(times, line)| vec![*line; *times]).collect();
    while requests.len() < COMMANDS_PER_ROUND {
        if generator.below(5) == 0 {
            let number = (1 + generator.below(LARGE_VALUES)).to_string();
            let line = large[generator.below(large.len())].replace('#', &number);
            requests.push(line.split(' ').map(Vec::from).collect());
        } else {
            let spec = generator.choose_command(specs);
            requests.extend(Some(generator.request(spec, Timeouts::Short)).filter(is_ordinary));
        }
    }
    requests
}

/// Sorts the elements of arrays, because the order of a set differs between processes.
fn sorted(reply: Reply) -> Reply {
    let Reply::Array(elements) = reply else { return reply };
    let mut elements: Vec<Reply> = elements.into_iter().map(sorted).collect();
    elements.sort_by_cached_key(|element| format!("{element:?}"));
    Reply::Array(elements)
}

/// Sends all requests before it reads anything. Returns one reply for each.
fn send(client: &mut Client, requests: &[Request], form: Form) -> Vec<Reply> {
    let pipeline = requests.iter().flat_map(|request| encode_request(request)).collect::<Vec<u8>>();
    let (bytes, count) = match form {
        Form::Pipeline => (pipeline, requests.len()),
        Form::Transaction => ([b"MULTI\r\n", &pipeline[..], b"EXEC\r\n"].concat(), requests.len() + 2),
        Form::Script => {
            let mut args: Request = vec![b"EVAL".to_vec(), SCRIPT.into(), b"0".to_vec()];
            for request in requests {
                args.push(request.len().to_string().into_bytes());
                args.extend(request.iter().cloned());
            }
            (encode_request(&args), 1)
        }
    };
    client.send_raw(&bytes);
    let mut replies: Vec<Reply> = (0..count).map(|_| client.read().expect("a reply")).collect();
    if !matches!(form, Form::Pipeline) {
        replies = match replies.pop() {
            Some(Reply::Array(replies)) => replies,
            other => panic!("{form:?}: {other:?}"),
        };
    }
    assert_eq!(replies.len(), requests.len());
    replies.into_iter().map(sorted).collect()
}

#[test]
fn limits_change_no_result_of_ordinary_requests() {
    let mut generator = Generator::new(test_seed(), 0);
    let specs: Vec<&Spec> = command_table()
        .commands()
        .iter()
        .map(|command| command.spec)
        .filter(|spec| is_repeatable(spec))
        .collect();
    assert!(specs.len() > 200, "{}", specs.len());
    let servers =
        [REFERENCE, SUBJECTS[0], SUBJECTS[1]].map(|options| start(&format!("{options} --appendonly yes")));
    let mut clients = servers.each_ref().map(|server| server.connect());
    for client in &mut clients {
        fill(client, LARGE_VALUES, 30_000);
        assert_eq!(run(client, SETUP), Reply::Nil);
    }
    let forms = [Form::Transaction, Form::Script, Form::Pipeline];
    for form in forms.into_iter().cycle().take(test_size(3, 90)) {
        let requests = generate(&mut generator, &specs);
        let [expected, actual @ ..] = clients.each_mut().map(|client| {
            let replies = send(client, &requests, form);
            (replies, client.line("DEBUG DIGEST"))
        });
        for (options, (replies, digest)) in SUBJECTS.iter().zip(actual) {
            for (request, (reply, wanted)) in requests.iter().zip(replies.iter().zip(&expected.0)) {
                let request = request.join(&b' ');
                assert!(reply == wanted, "{form:?}, {options}: {}: {reply:?}", request.escape_ascii());
            }
            assert_eq!(digest, expected.1, "{form:?}, {options}");
        }
    }
    assert_ne!(clients[2].info("tier_reads"), "0");
}
