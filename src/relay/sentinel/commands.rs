//! The commands of the Sentinel port. Replies have the shapes of Redis Sentinel, with the fields that client
//! libraries read. The server's command table is not used, because its commands run on the main thread.

use super::directory::{Directory, Member};
use super::{AskerId, Settings};
use crate::cluster::address::ShownAddress;
use crate::cluster::route_error::USE_FAILOVER;
use aikv_clients::client::ConnInfo;
use aikv_cluster::topology::{ClusterNode, PortPair};
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{CmdError, MAX_QUOTED_BYTES, NO_PROTO, clip, wrong_arity};
use aikv_db::resp::{Args, Proto, Reply};
use aikv_sys::log;
use aikv_sys::util::glob::{self, Case};
use std::ops::RangeInclusive;

const SUBSCRIPTIONS_MAX: usize = 32;
const CHANNEL_BYTES_MAX: usize = 64;
const SWITCH_MASTER: &str = "+switch-master";
/// Makes node-redis and Lettuce ask again, although there are no replicas.
const NEW_REPLICA: &str = "+slave";

const NO_SUCH_MASTER: CmdError = CmdError::new("ERR No such master with that name");
const NO_QUORUM: CmdError = CmdError::new("NOQUORUM This node knows no leader");
const NO_FAILOVER: CmdError = CmdError::new(USE_FAILOVER);
const SUBSCRIPTION_LIMIT: CmdError = CmdError::new("ERR Too many subscriptions, or a name that is too long");

type Handler = fn(&mut Asker, Facts<'_>, Args<'_>) -> Result<(), CmdError>;

struct Command {
    /// The command, or `container|subcommand`.
    name: &'static str,
    /// The number of words in a request, including the name.
    words: RangeInclusive<usize>,
    run: Handler,
}

const MANY: usize = usize::MAX;
const COMMANDS: &[Command] = &[
    Command { name: "auth", words: 2..=3, run: Asker::ok },
    Command { name: "client|no-evict", words: 3..=3, run: Asker::ok },
    Command { name: "client|no-touch", words: 3..=3, run: Asker::ok },
    Command { name: "client|setinfo", words: 4..=4, run: Asker::set_name },
    Command { name: "client|setname", words: 3..=3, run: Asker::set_name },
    Command { name: "client|tracking", words: 3..=MANY, run: Asker::ok },
    Command { name: "hello", words: 1..=7, run: Asker::hello },
    Command { name: "info", words: 1..=MANY, run: Asker::info },
    Command { name: "ping", words: 1..=2, run: Asker::ping },
    Command { name: "quit", words: 1..=MANY, run: Asker::quit },
    Command { name: "role", words: 1..=1, run: Asker::role },
    Command { name: "sentinel|ckquorum", words: 3..=3, run: Asker::check_quorum },
    Command { name: "sentinel|failover", words: 3..=MANY, run: |_, _, _| Err(NO_FAILOVER) },
    Command { name: "sentinel|get-master-addr-by-name", words: 3..=3, run: Asker::master_address },
    Command { name: "sentinel|master", words: 3..=3, run: Asker::master },
    Command { name: "sentinel|masters", words: 2..=2, run: Asker::masters },
    Command { name: "sentinel|replicas", words: 3..=3, run: Asker::replicas },
    Command { name: "sentinel|sentinels", words: 3..=3, run: Asker::sentinels },
    Command { name: "sentinel|slaves", words: 3..=3, run: Asker::replicas },
    Command {
        name: "subscribe",
        words: 2..=MANY,
        run: |it, facts, args| it.subscribe(Kind::Channel, facts, args),
    },
    Command {
        name: "psubscribe",
        words: 2..=MANY,
        run: |it, facts, args| it.subscribe(Kind::Pattern, facts, args),
    },
    Command { name: "unsubscribe", words: 1..=MANY, run: |it, _, args| it.unsubscribe(Kind::Channel, args) },
    Command { name: "punsubscribe", words: 1..=MANY, run: |it, _, args| it.unsubscribe(Kind::Pattern, args) },
];

impl Command {
    fn is_named_by(&self, args: Args<'_>) -> bool {
        self.name
            .split('|')
            .enumerate()
            .all(|(i, word)| args.try_get(i).is_some_and(|arg| is_keyword(arg, word)))
    }
}

/// The state of the node that the replies describe.
#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    pub settings: &'a Settings,
    pub directory: &'a Directory,
    /// False while the directory names a former leader.
    pub has_leader: bool,
}

struct Endpoint<'a> {
    host: &'a str,
    port: u16,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Channel,
    Pattern,
}

#[derive(PartialEq, Eq)]
struct Subscription {
    kind: Kind,
    name: Vec<u8>,
}

impl Subscription {
    /// Writes a message if this subscription matches `channel`.
    fn deliver(&self, reply: &mut Reply, channel: &str, text: &str) {
        match self.kind {
            Kind::Channel if self.name == channel.as_bytes() => {
                reply.push(3);
                reply.bulk_str("message");
            }
            Kind::Pattern if glob::matches(&self.name, channel.as_bytes(), Case::Sensitive) => {
                reply.push(4);
                reply.bulk_str("pmessage");
                reply.bulk(&self.name);
            }
            _ => return,
        }
        reply.bulk_str(channel);
        reply.bulk_str(text);
    }
}

/// A client of the Sentinel port.
pub(super) struct Asker {
    id: AskerId,
    conn: ConnInfo,
    reply: Reply,
    subscriptions: Vec<Subscription>,
    has_ended: bool,
}

impl Asker {
    pub(super) fn new(id: AskerId, conn: ConnInfo) -> Asker {
        Asker { id, conn, reply: Reply::default(), subscriptions: Vec::new(), has_ended: false }
    }

    pub(super) fn host(&self) -> &str {
        self.conn.addr.rsplit_once(':').map_or("", |(host, _)| host)
    }

    pub(super) fn output(&mut self) -> &mut Reply {
        &mut self.reply
    }

    /// Returns the memory of the output and the subscriptions.
    pub(super) fn buffer_bytes(&self) -> usize {
        let names: usize = self.subscriptions.iter().map(|it| it.name.capacity()).sum();
        self.reply.memory_bytes() + self.subscriptions.capacity() * size_of::<Subscription>() + names
    }

    /// Returns true if the connection must be closed after its output.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub(super) fn end_with(&mut self, last_reply: &[u8]) {
        self.reply.raw(last_reply);
        self.has_ended = true;
    }

    pub(super) fn run(&mut self, facts: Facts<'_>, args: Args<'_>) {
        let result = match COMMANDS.iter().find(|command| command.is_named_by(args)) {
            Some(command) if command.words.contains(&args.len()) => (command.run)(self, facts, args),
            Some(command) => Err(wrong_arity(command.name)),
            None => Err(CmdError::text(format!(
                "ERR unknown command '{}', or unknown subcommand. This is the Sentinel port",
                clip(args.get(0), MAX_QUOTED_BYTES).escape_ascii()
            ))),
        };
        if let Err(error) = result {
            self.reply.error(error.as_bytes());
        }
    }

    // ---- the connection ----

    fn ok(&mut self, _: Facts<'_>, _: Args<'_>) -> Result<(), CmdError> {
        self.reply.ok();
        Ok(())
    }

    fn set_name(&mut self, facts: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        self.check_library(args.get(args.len() - 1));
        self.ok(facts, args)
    }

    /// StackExchange.Redis has `SE.Redis` in its library name and in its default client name.
    fn check_library(&self, name: &[u8]) {
        if glob::matches(b"*SE.Redis*", name, Case::Sensitive) {
            log::limited!(
                Warn,
                "StackExchange.Redis on the Sentinel port",
                "Client {} uses StackExchange.Redis on the Sentinel port, where it leaks connections and \
                 gets messages several times. Connect it to the service ports through a load balancer",
                self.conn.addr
            );
        }
    }

    fn quit(&mut self, _: Facts<'_>, _: Args<'_>) -> Result<(), CmdError> {
        self.end_with(b"+OK\r\n");
        Ok(())
    }

    /// Treats the options AUTH and SETNAME like the commands of those names.
    fn hello(&mut self, facts: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        if args.len() >= 4 && is_keyword(args.get(args.len() - 2), "setname") {
            self.check_library(args.get(args.len() - 1));
        }
        let reply = &mut self.reply;
        reply.proto = match args.try_get(1) {
            None => reply.proto,
            Some(b"2") => Proto::Resp2,
            Some(b"3") => Proto::Resp3,
            Some(_) => return Err(NO_PROTO),
        };
        reply.map(6);
        write_texts(reply, &["server", "redis", "version", &facts.settings.version, "proto"]);
        reply.int(reply.proto.number() as i64);
        reply.bulk_str("id");
        reply.len_int(self.id.0);
        write_texts(reply, &["mode", "sentinel", "modules"]);
        reply.array(0);
        Ok(())
    }

    fn ping(&mut self, _: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        if !self.subscriptions.is_empty() && self.reply.proto == Proto::Resp2 {
            self.reply.array(2);
            self.reply.bulk_str("pong");
            self.reply.bulk(args.try_get(1).unwrap_or_default());
        } else if let Some(text) = args.try_get(1) {
            self.reply.bulk(text);
        } else {
            self.reply.simple("PONG");
        }
        Ok(())
    }

    // ---- addresses ----

    /// Returns the address at which this client reaches one of the node's `ports`.
    fn endpoint<'a>(&self, facts: Facts<'_>, node: &'a ClusterNode, ports: PortPair) -> Endpoint<'a> {
        let host = ShownAddress::for_client(node, &self.conn).host(facts.settings.endpoint_type);
        Endpoint { host, port: ports.port_for(self.conn.is_tls) }
    }

    fn service_of<'a>(&self, facts: Facts<'_>, node: &'a ClusterNode) -> Endpoint<'a> {
        self.endpoint(facts, node, node.client_address.service)
    }

    fn check_name(&self, facts: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        let name = &facts.settings.master_name;
        if args.get(2) == name.as_bytes() {
            return Ok(());
        }
        log::limited!(
            Warn,
            "wrong master names",
            "Client {} asked the Sentinel port for the master '{}', but the name is '{name}'. Change the \
             client's setting, or sentinel-master-name",
            self.conn.addr,
            clip(args.get(2), MAX_QUOTED_BYTES).escape_ascii()
        );
        Err(NO_SUCH_MASTER)
    }

    fn role(&mut self, facts: Facts<'_>, _: Args<'_>) -> Result<(), CmdError> {
        self.reply.array(2);
        self.reply.bulk_str("sentinel");
        self.reply.array(1);
        self.reply.bulk_str(&facts.settings.master_name);
        Ok(())
    }

    /// Returns both sections, whichever were requested.
    fn info(&mut self, facts: Facts<'_>, _: Args<'_>) -> Result<(), CmdError> {
        let Settings { master_name, version, .. } = facts.settings;
        let Endpoint { host, port } = self.service_of(facts, facts.directory.master().node);
        let (id, count) = (facts.directory.my_id(), facts.directory.other_sentinels().count() + 1);
        let status = if facts.has_leader { "ok" } else { "sdown" };
        let text = format!(
            "# Server\r\nredis_version:{version}\r\nredis_mode:sentinel\r\nrun_id:{id}\r\n\r\n\
             # Sentinel\r\nsentinel_masters:1\r\n\
             master0:name={master_name},status={status},address={host}:{port},slaves=0,sentinels={count}\r\n"
        );
        self.reply.verbatim("txt", text.as_bytes());
        Ok(())
    }

    fn master_address(&mut self, facts: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        if self.check_name(facts, args).is_ok() {
            let Endpoint { host, port } = self.service_of(facts, facts.directory.master().node);
            self.reply.array(2);
            write_texts(&mut self.reply, &[host, &port.to_string()]);
        } else {
            self.reply.null_array();
        }
        Ok(())
    }

    fn master(&mut self, facts: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        self.check_name(facts, args)?;
        self.write_master(facts);
        Ok(())
    }

    fn masters(&mut self, facts: Facts<'_>, _: Args<'_>) -> Result<(), CmdError> {
        self.reply.array(1);
        self.write_master(facts);
        Ok(())
    }

    fn write_master(&mut self, facts: Facts<'_>) {
        let (Member { id, node }, name) = (facts.directory.master(), &facts.settings.master_name);
        let others = facts.directory.other_sentinels().count().to_string();
        let quorum = facts.directory.quorum().to_string();
        let role = ["flags", "master", "role-reported", "master"];
        let counts = ["num-slaves", "0", "num-other-sentinels", &others, "quorum", &quorum];
        self.write_entry(name, self.service_of(facts, node), id, &[&role[..], &counts].concat());
    }

    /// Predis reads the first five fields by their position.
    fn write_entry(&mut self, name: &str, at: Endpoint<'_>, id: &str, rest: &[&str]) {
        let first = ["name", name, "ip", at.host, "port", &at.port.to_string(), "runid", id];
        self.reply.map((first.len() + rest.len()) / 2);
        write_texts(&mut self.reply, &first);
        write_texts(&mut self.reply, rest);
    }

    fn sentinels(&mut self, facts: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        self.check_name(facts, args)?;
        self.reply.array(facts.directory.other_sentinels().count());
        for Member { id, node } in facts.directory.other_sentinels() {
            let at = self.endpoint(facts, node, node.client_address.sentinel);
            let flags = if node.failed { "s_down,sentinel,disconnected" } else { "sentinel" };
            self.write_entry(id, at, id, &["flags", flags]);
        }
        Ok(())
    }

    /// A follower is not listed, because its service port reports the role of the leader.
    fn replicas(&mut self, facts: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        self.check_name(facts, args)?;
        self.reply.array(0);
        Ok(())
    }

    fn check_quorum(&mut self, facts: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        self.check_name(facts, args)?;
        if !facts.has_leader {
            return Err(NO_QUORUM);
        }
        let count = facts.directory.other_sentinels().filter(|member| !member.node.failed).count() + 1;
        self.reply.simple(&format!(
            "OK {count} usable Sentinels. Quorum and failover authorization can be reached"
        ));
        Ok(())
    }

    // ---- events ----

    fn subscribe(&mut self, kind: Kind, facts: Facts<'_>, args: Args<'_>) -> Result<(), CmdError> {
        let (names, old_count) = (args.skip(1), self.subscriptions.len());
        if old_count + names.len() > SUBSCRIPTIONS_MAX
            || names.iter().any(|name| name.len() > CHANNEL_BYTES_MAX)
        {
            return Err(SUBSCRIPTION_LIMIT);
        }
        for name in names.iter() {
            let subscription = Subscription { kind, name: name.to_vec() };
            if !self.subscriptions.contains(&subscription) {
                self.subscriptions.push(subscription);
            }
            self.confirm(args, Some(name));
        }
        // Lettuce has missed the events while it was disconnected, and would keep a dead address.
        self.publish_replica(facts, old_count);
        Ok(())
    }

    fn unsubscribe(&mut self, kind: Kind, args: Args<'_>) -> Result<(), CmdError> {
        let mut names: Vec<Vec<u8>> = args.iter().skip(1).map(<[u8]>::to_vec).collect();
        if names.is_empty() {
            names.extend(self.subscriptions.iter().filter(|it| it.kind == kind).map(|it| it.name.clone()));
        }
        if names.is_empty() {
            self.confirm(args, None);
        }
        for name in names {
            self.subscriptions.retain(|it| it.kind != kind || it.name != name);
            self.confirm(args, Some(&name));
        }
        Ok(())
    }

    fn confirm(&mut self, request: Args<'_>, name: Option<&[u8]>) {
        self.reply.push(3);
        self.reply.bulk(&request.get(0).to_ascii_lowercase());
        match name {
            Some(name) => self.reply.bulk(name),
            None => self.reply.null(),
        }
        self.reply.len_int(self.subscriptions.len());
    }

    pub(super) fn publish_switch(&mut self, facts: Facts<'_>, former: &ClusterNode) {
        let [old, new] = [former, facts.directory.master().node].map(|node| self.service_of(facts, node));
        let text =
            format!("{} {} {} {} {}", facts.settings.master_name, old.host, old.port, new.host, new.port);
        for subscription in &self.subscriptions {
            subscription.deliver(&mut self.reply, SWITCH_MASTER, &text);
        }
        self.publish_replica(facts, 0);
    }

    /// Publishes [`NEW_REPLICA`] to the subscriptions from the index `first` on.
    fn publish_replica(&mut self, facts: Facts<'_>, first: usize) {
        let Endpoint { host, port } = self.service_of(facts, facts.directory.any_follower().node);
        let (name, master) =
            (&facts.settings.master_name, self.service_of(facts, facts.directory.master().node));
        let text = format!("slave {host}:{port} {host} {port} @ {name} {} {}", master.host, master.port);
        for subscription in &self.subscriptions[first..] {
            subscription.deliver(&mut self.reply, NEW_REPLICA, &text);
        }
    }
}

fn write_texts(reply: &mut Reply, texts: &[&str]) {
    for text in texts {
        reply.bulk_str(text);
    }
}
