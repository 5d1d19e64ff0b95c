//! The large values on which clients meet, with the requests that read and write them.

use crate::draw::Draw;
use crate::requests::{Preload, Template};
use aikv_testkit::{Client, Reply};

/// One kind of large value. Requests are [`Template`] lists, in which `SIZE` is a number of elements.
pub struct DataType {
    pub name: &'static str,
    /// The group in COMMAND DOCS whose commands apply to the key `big`. Empty if there is no such key.
    pub group: &'static str,
    max_len: usize,
    /// An upper estimate of the memory for one element on any server, without `{value}`.
    element_bytes: usize,
    /// The size of `{value}` in a pair.
    value_bytes: usize,
    /// Runs once, before `add`.
    create: Option<&'static str>,
    /// Adds element `{i}`.
    add: &'static str,
    len: &'static str,
    pub page: &'static str,
    pub whole: &'static str,
    /// `KEYS` is replaced by the names of all keys of the dataset.
    pub union: Option<&'static str>,
    /// Changes the value in place, and keeps its size.
    pub write: &'static str,
    /// Takes elements with a blocking command.
    pub consume: Option<&'static str>,
    /// Blocks on the key `inbox`, and writes to the value when it is served.
    pub block: Option<&'static str>,
    /// Adds a part that expires at once.
    pub expire: Option<&'static str>,
}

const COLLECTION: DataType = DataType {
    name: "",
    group: "",
    max_len: 1_000_000,
    element_bytes: 130,
    value_bytes: 16,
    create: None,
    add: "",
    len: "",
    page: "",
    whole: "",
    union: None,
    write: "",
    consume: None,
    block: None,
    expire: None,
};

pub const DATA_TYPES: &[DataType] = &[
    DataType {
        name: "string",
        group: "string",
        add: "APPEND big {value}",
        len: "STRLEN big",
        page: "GETRANGE big 0 SIZE0",
        whole: "GET big",
        write: "SETRANGE big {i} x",
        ..COLLECTION
    },
    DataType {
        name: "hash",
        group: "hash",
        add: "HSET big element:{i} {value}",
        len: "HLEN big",
        page: "HSCAN big 0 COUNT SIZE",
        whole: "HGETALL big",
        write: "HSET big element:{i} {n}",
        expire: Some("HSET big new:{n} 1; HPEXPIRE big 20 FIELDS 1 new:{n}"),
        ..COLLECTION
    },
    DataType {
        name: "list",
        group: "list",
        add: "RPUSH big {value}",
        len: "LLEN big",
        page: "LRANGE big 0 SIZE",
        whole: "LRANGE big 0 -1",
        write: "RPUSH big element:{i}; RPOP big",
        consume: Some("BLMOVE big big LEFT RIGHT 1"),
        block: Some("BLMOVE inbox big LEFT RIGHT 0.1"),
        ..COLLECTION
    },
    DataType {
        name: "set",
        group: "set",
        add: "SADD big element:{i}",
        len: "SCARD big",
        page: "SSCAN big 0 COUNT SIZE",
        whole: "SMEMBERS big",
        union: Some("SUNION KEYS other"),
        write: "SADD big new:{n}; SREM big new:{n}",
        ..COLLECTION
    },
    DataType {
        name: "sorted-set",
        group: "sorted-set",
        add: "ZADD big {i} element:{i}",
        len: "ZCARD big",
        page: "ZRANGE big 0 SIZE",
        whole: "ZRANGE big 0 -1",
        union: Some("ZUNION 2 KEYS other"),
        write: "ZINCRBY big 1 element:{i}",
        consume: Some("BZPOPMAX big 1; ZADD big +inf new:{n}"),
        ..COLLECTION
    },
    DataType {
        name: "stream",
        group: "stream",
        value_bytes: 160,
        create: Some("XGROUP CREATE big group 0 MKSTREAM"),
        add: "XADD big {i}-1 field {value}",
        len: "XLEN big",
        page: "XRANGE big - + COUNT SIZE",
        whole: "XRANGE big - +",
        write: "XADD big MAXLEN ~ SIZE * field element:{i}",
        consume: Some("XREADGROUP GROUP group consumer COUNT 1 BLOCK 1 STREAMS big >"),
        ..COLLECTION
    },
    DataType {
        name: "json",
        group: "json",
        create: Some("JSON.SET big $ []"),
        add: "JSON.ARRAPPEND big $ \"element:{i}\"",
        len: "JSON.ARRLEN big .",
        page: "JSON.GET big $[0:SIZE]",
        whole: "JSON.GET big",
        write: "JSON.SET big $[{i}] {n}",
        ..COLLECTION
    },
    DataType {
        name: "keys",
        add: "SET key:{i} {value}",
        len: "DBSIZE",
        page: "SCAN 0 COUNT SIZE",
        whole: "KEYS key:1234*",
        write: "SET key:{i} {n}",
        expire: Some("SET new:{n} 1 PX 20"),
        ..COLLECTION
    },
    DataType {
        name: "small-sets",
        max_len: 50_000,
        element_bytes: 700,
        add: "SADD key:{i} a b a-member-that-is-too-long-for-the-compact-encoding-of-a-small-set",
        len: "DBSIZE",
        page: "SCAN 0 COUNT SIZE TYPE set",
        whole: "KEYS *",
        union: Some("SUNION KEYS"),
        write: "SADD key:{i} new; SREM key:{i} new",
        ..COLLECTION
    },
];

/// A [`DataType`] with a number of elements.
#[derive(Clone, Copy)]
pub struct Dataset {
    pub data_type: &'static DataType,
    pub len: usize,
    pub value_bytes: usize,
}

impl Dataset {
    pub fn draw(draw: &mut Draw, data_type: &'static DataType) -> Dataset {
        const MAX_BYTES: usize = 160_000_000;
        let len = draw.size(data_type.max_len, 2_000..=data_type.max_len);
        let value_bytes = draw.size(data_type.value_bytes, 8..=1_000).min(MAX_BYTES / len);
        Dataset { data_type, len, value_bytes }
    }

    /// Returns an upper estimate of the memory on any server.
    pub fn memory_bytes(&self) -> usize {
        let has_value = self.data_type.add.contains("{value}");
        self.len * (self.data_type.element_bytes + if has_value { self.value_bytes * 5 / 4 } else { 0 })
    }

    pub fn load(&self, client: &mut Client) {
        if let Some(create) = self.data_type.create {
            Preload::new(create, 1).send(client, 0);
        }
        Preload::new(self.data_type.add, self.len).send(client, self.value_bytes);
    }

    /// Returns true if the dataset is the single key `big`.
    pub fn is_one_value(&self) -> bool {
        !self.data_type.group.is_empty()
    }

    pub fn needs_module(&self) -> bool {
        self.data_type.group == "json"
    }

    /// Returns the number of elements on the server, or `None` if it does not reply.
    pub fn stored_len(&self, client: &mut Client) -> Option<usize> {
        let args: Vec<&[u8]> = self.data_type.len.split(' ').map(str::as_bytes).collect();
        match client.try_call(&args)? {
            Reply::Int(len) => Some(len as usize),
            _ => Some(0),
        }
    }

    pub fn writes(&self) -> Vec<Template> {
        Template::list(&self.data_type.write.replace("SIZE", &self.len.to_string()))
    }

    pub fn union(&self) -> Option<Template> {
        let keys: Vec<String> = if self.is_one_value() {
            vec!["big".to_owned()]
        } else {
            (0..self.len).map(|index| format!("key:{index}")).collect()
        };
        Some(Template::new(&self.data_type.union?.replace("KEYS", &keys.join(" "))))
    }
}
