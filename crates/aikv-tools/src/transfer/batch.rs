//! Encoded requests for one node of the target, which can be sent again from any request on.

use super::keys::Key;
use super::target::show;
use crate::ToolResult;
use crate::connection::{Connection, Value};
use aikv_db::resp::{push_header, push_request};

/// A command or a transaction, which runs completely or not at all.
struct Request {
    /// The position in [`Batch::bytes`].
    start: usize,
    commands: usize,
    /// The key that the request restores, if the caller wants the reply.
    key: Option<Box<Key>>,
}

#[derive(Default)]
pub(super) struct Batch {
    bytes: Vec<u8>,
    requests: Vec<Request>,
}

impl Batch {
    pub(super) fn of(args: &[&[u8]]) -> Batch {
        let mut batch = Batch::default();
        batch.push(args.iter().copied());
        batch
    }

    pub(super) fn push<'a>(&mut self, args: impl ExactSizeIterator<Item = &'a [u8]>) {
        self.requests.push(Request { start: self.bytes.len(), commands: 1, key: None });
        push_request(&mut self.bytes, args);
    }

    /// Appends a command whose `argc` arguments are encoded already.
    pub(super) fn push_encoded(&mut self, argc: usize, args: &[u8]) {
        self.requests.push(Request { start: self.bytes.len(), commands: 1, key: None });
        push_header(&mut self.bytes, argc);
        self.bytes.extend_from_slice(args);
    }

    pub(super) fn push_key(&mut self, mut key: Key) {
        key.push_to(self);
        self.requests.last_mut().expect("the key has added a request").key = Some(Box::new(key));
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.requests.clear();
    }

    pub(super) fn push_transaction<'a>(&mut self, commands: impl ExactSizeIterator<Item = Vec<&'a [u8]>>) {
        self.requests.push(Request { start: self.bytes.len(), commands: commands.len() + 2, key: None });
        for args in [vec![&b"MULTI"[..]]].into_iter().chain(commands).chain([vec![&b"EXEC"[..]]]) {
            push_request(&mut self.bytes, args.into_iter());
        }
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn take_key(&mut self, index: usize) -> Option<Key> {
        self.requests[index].key.take().map(|key| *key)
    }

    /// Returns the encoded requests from the one at `index` on.
    pub(super) fn bytes_from(&self, index: usize) -> &[u8] {
        self.requests.get(index).map_or(&[], |request| &self.bytes[request.start..])
    }

    /// Returns the name and the first argument of a command, or of the first command in a transaction.
    pub(super) fn describe(&self, index: usize) -> String {
        let (mut input, skipped) = (self.bytes_from(index), usize::from(self.requests[index].commands > 1));
        let command = std::iter::from_fn(|| Value::read(&mut input).ok()).nth(skipped);
        let args = command.map(Value::into_strings).unwrap_or_default();
        let shown = args.iter().take(2).map(|arg| show(arg)).collect::<Vec<_>>().join(" ");
        if skipped == 0 { shown } else { format!("a transaction that starts with {shown}") }
    }

    /// Appends one reply for each request that has none in `replies`. For a transaction, that is the first
    /// error, or else the reply of EXEC.
    pub(super) fn read_replies(
        &self,
        connection: &mut Connection,
        replies: &mut Vec<Value>,
    ) -> ToolResult<()> {
        for request in &self.requests[replies.len()..] {
            let mut reply = connection.read_value()?;
            for _ in 1..request.commands {
                let next = connection.read_value()?;
                if reply.error().is_none() {
                    reply = next;
                }
            }
            replies.push(reply);
        }
        Ok(())
    }
}
