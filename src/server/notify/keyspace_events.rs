//! Publishes keyspace events (`notify-keyspace-events`) on their pub/sub channels.

use super::Notifier;
use aikv_clients::pubsub::SubscriptionKind;
use aikv_config::NotifyFlags;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};

/// Returns true for the channels of keyspace events whose name contains a key.
pub(in crate::server) fn names_key(channel: &[u8]) -> bool {
    channel.starts_with(b"__keyspace@") || channel.starts_with(b"__subkeyspace")
}

impl Notifier<'_> {
    /// Under `acl-strict-keys`, only the subscribers that may read `key` get the message.
    fn publish_event(&mut self, db: usize, key: &[u8], channel: &[u8], text: &[u8]) {
        let is_filtered = self.config.acl_strict_keys && self.clients.has_key_restrictions();
        self.publish(SubscriptionKind::Channel, channel, text, is_filtered.then_some((db, key)));
    }

    /// Publishes a keyspace event on the channels enabled by `notify-keyspace-events`.
    pub(super) fn notify_keyspace_event(&mut self, db: usize, key: &[u8], event: KeyspaceEvent) {
        let flags = self.config.notify_keyspace_events;
        if !EventClass::published(flags).intersects(event.class) {
            return;
        }
        let name = event.name.as_bytes();
        if flags.contains(NotifyFlags::KEYSPACE) {
            let channel = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
            self.publish_event(db, key, &channel, name);
        }
        if flags.contains(NotifyFlags::KEYEVENT) {
            let channel = [format!("__keyevent@{db}__:").as_bytes(), name].concat();
            self.publish_event(db, key, &channel, key);
        }
    }

    /// Publishes an event for hash fields (subkeys). There are four kinds of subkey channels, and
    /// `notify-keyspace-events` enables each kind separately.
    pub(super) fn notify_field_event(
        &mut self,
        db: usize,
        key: &[u8],
        event: KeyspaceEvent,
        fields: &[Box<[u8]>],
    ) {
        let flags = self.config.notify_keyspace_events;
        let name = event.name.as_bytes();
        let with_len = |text: &[u8]| [text.len().to_string().as_bytes(), b":", text].concat();
        let all = fields.iter().map(|field| with_len(field)).collect::<Vec<_>>().join(&b',');
        let channel = |kind: &str, rest: &[u8]| [format!("__{kind}@{db}__:").as_bytes(), rest].concat();
        if flags.contains(NotifyFlags::SUBKEYSPACE) {
            self.publish_event(db, key, &channel("subkeyspace", key), &[name, b"|", &all].concat());
        }
        if flags.contains(NotifyFlags::SUBKEYEVENT) {
            let payload = [&*with_len(key), b"|", &all].concat();
            self.publish_event(db, key, &channel("subkeyevent", name), &payload);
        }
        // A newline ends the key in this channel, so a key with one could pose as a field of another key.
        if flags.contains(NotifyFlags::SUBKEYSPACEITEM) && !key.contains(&b'\n') {
            for field in fields {
                self.publish_event(db, key, &channel("subkeyspaceitem", &[key, b"\n", field].concat()), name);
            }
        }
        if flags.contains(NotifyFlags::SUBKEYSPACEEVENT) {
            self.publish_event(db, key, &channel("subkeyspaceevent", &[name, b"|", key].concat()), &all);
        }
    }
}
