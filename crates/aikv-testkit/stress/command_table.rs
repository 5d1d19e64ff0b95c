//! Builds a request for each command of a data type from COMMAND DOCS, so that a new command is covered
//! without an edit.

use crate::datasets::{DATA_TYPES, Dataset};
use crate::requests::Template;
use aikv_testkit::{Client, Reply};
use std::collections::BTreeMap;

/// The number of elements of the value on which requests are tried.
const SAMPLE_LEN: usize = 100;

/// The values to try for all arguments of a request that are neither keys nor numbers. A read must not find
/// what a write has added, or its cost would depend on where the previous pair has stopped.
const READ_WORDS: &[&str] = &["2", "1-1", "group", "[a", "$"];
const WRITE_WORDS: &[&str] = &["1", "1-1", "group", "[a", "$"];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    Read,
    Write,
}

/// The requests for the key `big` that succeed and leave the value large, by command group.
pub struct CommandTable {
    requests: BTreeMap<(&'static str, Access), Vec<Template>>,
}

impl CommandTable {
    /// Reads the commands of `subject`, and keeps those that `control` accepts too. Commands of modules are
    /// tried only on the subject. Both servers must be empty.
    pub fn discover(subject: &mut Client, control: &mut Client) -> CommandTable {
        let mut requests: BTreeMap<_, Vec<Template>> = BTreeMap::new();
        let docs = subject.line("COMMAND DOCS");
        let commands: BTreeMap<String, &Reply> =
            items(&docs).chunks(2).map(|pair| (pair[0].text(), &pair[1])).collect();
        for (name, doc) in commands {
            let group = text(doc, "group");
            let Some(data_type) = DATA_TYPES.iter().find(|data_type| data_type.group == group) else {
                continue;
            };
            let sample = Dataset { data_type, len: SAMPLE_LEN, value_bytes: 8 };
            let Some(access) = access_of(subject, &name) else { continue };
            let words = if access == Access::Read { READ_WORDS } else { WRITE_WORDS };
            let mut candidates = words.iter().map(|word| build_request(&name, doc, word));
            let is_usable = |line: &String| {
                keeps_value(subject, sample, line)
                    && (sample.needs_module() || keeps_value(control, sample, line))
            };
            if let Some(line) = candidates.find(is_usable) {
                requests.entry((data_type.group, access)).or_default().push(Template::new(&line));
            }
        }
        CommandTable { requests }
    }

    pub fn requests(&self, dataset: Dataset, access: Access) -> Option<Vec<Template>> {
        self.requests.get(&(dataset.data_type.group, access)).cloned()
    }

    pub fn len(&self) -> usize {
        self.requests.values().map(Vec::len).sum()
    }
}

fn items(reply: &Reply) -> &[Reply] {
    match reply {
        Reply::Array(items) => items,
        _ => &[],
    }
}

/// Returns a field of a RESP2 map, or nil.
fn field<'a>(map: &'a Reply, name: &str) -> &'a Reply {
    items(map).chunks(2).find(|pair| pair[0].text() == name).map_or(&Reply::Nil, |pair| &pair[1])
}

fn text(map: &Reply, name: &str) -> String {
    field(map, name).text()
}

fn has_flag(flags: &Reply, flag: &str) -> bool {
    items(flags).iter().any(|item| item.text() == flag)
}

/// Returns `None` for a command that neither reads nor writes data, such as a container of subcommands.
fn access_of(client: &mut Client, name: &str) -> Option<Access> {
    let info = client.line(&format!("COMMAND INFO {name}"));
    let flags = items(items(&info).first()?).get(2)?;
    if has_flag(flags, "write") {
        return Some(Access::Write);
    }
    has_flag(flags, "readonly").then_some(Access::Read)
}

/// Returns a request with the required arguments. The first key is `big`, and `word` fills the strings.
fn build_request(name: &str, doc: &Reply, word: &str) -> String {
    let mut args = vec![name.to_uppercase()];
    push_required(items(field(doc, "arguments")), word, &mut args);
    args.join(" ")
}

fn push_required(docs: &[Reply], word: &str, args: &mut Vec<String>) {
    for doc in docs.iter().filter(|doc| !has_flag(field(doc, "flags"), "optional")) {
        if let Reply::Text(token) = field(doc, "token") {
            args.push(token.clone());
        }
        let nested = items(field(doc, "arguments"));
        match text(doc, "type").as_str() {
            "pure-token" => {}
            "block" => push_required(nested, word, args),
            "oneof" => push_required(&nested[..1], word, args),
            "key" if args.iter().any(|arg| arg == "big") => args.push("other".to_owned()),
            "key" => args.push("big".to_owned()),
            "integer" | "double" | "unix-time" => args.push("1".to_owned()),
            _ => args.push(word.to_owned()),
        }
    }
}

/// Returns true if the request succeeds twice on a sample, and leaves most of the sample for good.
fn keeps_value(client: &mut Client, sample: Dataset, line: &str) -> bool {
    if !line.split(' ').any(|arg| arg == "big")
        || (sample.needs_module() && client.info("aikv_version").is_empty())
    {
        return false;
    }
    client.line("FLUSHALL");
    sample.load(client);
    let len = sample.stored_len(client).unwrap_or(0);
    let succeeds = (0..2).all(|_| !matches!(client.line(line), Reply::Error(_)));
    succeeds && client.line("TTL big") == Reply::Int(-1) && sample.stored_len(client) > Some(len * 9 / 10)
}
