//! The INFO command, with one function per section. Field names follow Redis. A field for which AiKv has no
//! meaningful value is omitted or reported as a constant.

mod keys;
mod memory;
mod persistence;
mod process;
mod replication;
mod stats;

pub(crate) use memory::{backlog_bytes, replica_bytes};

use crate::server::{Server, ServerCtx, ServerHandler};
use aikv_clients::client::{Client, ConnInfo, PortKind};
use aikv_db::command::Outcome;
use aikv_db::command::error::CmdResult;
use aikv_db::command::spec::{Acl, Flags, OnReaderPort, SPEC, Spec};
use aikv_metrics::info::{Info, InfoValue};
use aikv_sys::alloc;
use aikv_sys::util::memsize::human_bytes;
use std::borrow::Cow;

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[(
    Spec {
        name: "info",
        on_reader_port: OnReaderPort::Immediate,
        arity: -1,
        flags: Flags::LOADING.with(Flags::STALE).with(Flags::WITHOUT_USERS),
        acl: Acl::DANGEROUS,
        group: "server",
        summary: "Reports the state and the counters of the server, by section.",
        usage: "[section [section ...]]",
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        history: &[("7.0.0", "Added support for taking multiple section arguments.")],
        ..SPEC
    },
    ServerHandler::Server(info),
)];

/// The condition under which INFO includes a section that the client did not request by name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Inclusion {
    /// With `INFO` and `INFO default`.
    ByDefault,
    /// On a cluster node, the same as `ByDefault`. On a standalone server, never.
    InCluster,
    /// Only with `all` and `everything`.
    WithAll,
    /// Like `WithAll`, and also with `modules`.
    WithModules,
    /// Never.
    WhenNamed,
}

type Section = (&'static str, Inclusion, fn(&Server, &mut Fields));

const SECTIONS: &[Section] = &[
    ("Server", Inclusion::ByDefault, process::server),
    ("Clients", Inclusion::ByDefault, process::clients),
    ("Memory", Inclusion::ByDefault, memory::memory),
    ("Persistence", Inclusion::ByDefault, persistence::persistence),
    ("Threads", Inclusion::ByDefault, process::threads),
    ("Stats", Inclusion::ByDefault, stats::stats),
    ("Replication", Inclusion::ByDefault, replication::replication),
    ("CPU", Inclusion::ByDefault, process::cpu),
    ("Hotkeys", Inclusion::ByDefault, keys::hot_keys),
    ("Modules", Inclusion::ByDefault, process::modules),
    ("Search", Inclusion::WithModules, keys::search),
    ("Indexes", Inclusion::WhenNamed, keys::indexes),
    ("Commandstats", Inclusion::WithAll, stats::commandstats),
    ("Errorstats", Inclusion::ByDefault, stats::errorstats),
    ("Latencystats", Inclusion::WithAll, stats::latencystats),
    ("Cluster", Inclusion::ByDefault, replication::cluster),
    ("Raft", Inclusion::InCluster, replication::raft),
    ("Health", Inclusion::WhenNamed, |s, f| s.health().add_info_fields(&mut f.info)),
    ("Debug", Inclusion::WhenNamed, process::debug),
    ("Bigkeys", Inclusion::WhenNamed, keys::big_keys),
    ("Keyspace", Inclusion::ByDefault, keys::keyspace),
];

/// The sections that contain key or index names when they are requested by name. Only users who may read
/// every key can do that.
const KEY_SECTIONS: [&str; 3] = ["hotkeys", "bigkeys", "indexes"];

/// Collects the fields of an INFO reply.
struct Fields {
    info: Info,
    /// Read before the first field, because the reply could push the value above `maxmemory`.
    used_memory: u64,
    /// The client's connection, whose port decides how a node presents itself.
    conn: ConnInfo,
    /// The client has selected one of the `maxmemory-exempt-databases`.
    is_exempt: bool,
    /// The current section was requested by its name.
    is_named: bool,
}

impl Fields {
    fn add(&mut self, name: impl Into<Cow<'static, str>>, value: impl Into<InfoValue>) {
        self.info.add(name, value);
    }

    /// Adds a size in bytes and its `_human` form.
    fn size(&mut self, name: &'static str, bytes: u64) {
        self.add(name, bytes);
        self.add([name, "_human"].concat(), human_bytes(bytes));
    }
}

fn info(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut requested: Vec<String> = ctx.args.iter().skip(1).map(aikv_sys::util::text::lowercase).collect();
    if !ctx.client.can_read_all_keys() || !ctx.server.knows_users() {
        // This user must not see key names. If one of `KEY_SECTIONS` was requested, replace that argument
        // with an empty string, which selects no section.
        for name in requested.iter_mut().filter(|name| KEY_SECTIONS.contains(&name.as_str())) {
            name.clear();
        }
    }
    ctx.server.stats.memory.refresh(ctx.server.time.now.unix());
    let text = render(ctx.server, &requested, Some(ctx.client));
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// Returns all INFO sections, for metrics. The sections that contain key names are included only if
/// `with_keys` is set. Memory statistics are those of the last cron sample.
pub(crate) fn all_sections(server: &Server, with_keys: bool) -> Info {
    let key_sections = KEY_SECTIONS.into_iter().filter(|_| with_keys);
    let sections: Vec<String> =
        ["everything", "debug"].into_iter().chain(key_sections).map(str::to_owned).collect();
    collect(server, &sections, None)
}

pub(crate) fn render(server: &Server, requested: &[String], client: Option<&Client>) -> String {
    collect(server, requested, client).to_text()
}

fn collect(server: &Server, requested: &[String], client: Option<&Client>) -> Info {
    let is_requested = |section: &str| requested.iter().any(|name| name.eq_ignore_ascii_case(section));
    let all = is_requested("all") || is_requested("everything");
    let default = requested.is_empty() || is_requested("default");
    let conn = client.map(|client| client.conn.clone()).unwrap_or_default();
    let is_node = server.cluster.is_enabled() && conn.port == PortKind::Node;
    let is_exempt = client.is_some_and(|client| server.config.is_exempt_database(client.db));
    let mut fields = Fields {
        info: Info::default(),
        used_memory: alloc::used_memory() as u64,
        conn,
        is_exempt,
        is_named: false,
    };
    for (name, inclusion, write) in SECTIONS {
        let is_implied = match inclusion {
            Inclusion::ByDefault => all || default,
            Inclusion::InCluster => (all || default) && is_node,
            Inclusion::WithAll => all,
            Inclusion::WithModules => all || is_requested("modules"),
            Inclusion::WhenNamed => false,
        };
        fields.is_named = is_requested(name);
        if is_implied || fields.is_named {
            fields.info.begin_section(name);
            write(server, &mut fields);
        }
    }
    fields.info
}

fn status(is_ok: bool) -> InfoValue {
    InfoValue::state(is_ok, "ok", "err")
}

fn percent(part: u64, total: u64) -> f64 {
    part as f64 * 100.0 / total.max(1) as f64
}

fn milliseconds(us: u64) -> InfoValue {
    InfoValue::real(us as f64 / 1000.0, 2)
}

fn kilobytes(bytes: u64) -> InfoValue {
    InfoValue::real(bytes as f64 / 1024.0, 2)
}
