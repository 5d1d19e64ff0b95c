//! The replicated state that makes a whole HA cluster a primary, or a standby of a source. The Raft log and
//! its snapshots carry this state as JSON. `server::ha::standby` has the link to the source. See
//! `docs/design/standby.md`.

use aikv_config::{ClusterVersion, PrimaryAddress};
use aikv_db::propagation::{ReplId, ReplOffset};
use aikv_sys::process;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU64;

/// A random name for the data that a cluster had when it stopped accepting writes.
pub(crate) type Token = NonZeroU64;

pub(crate) fn new_token() -> Token {
    NonZeroU64::new(process::os_random_u64()).unwrap_or(NonZeroU64::MIN)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StandbyState {
    /// `None` if the cluster accepts writes.
    pub standby: Option<Standby>,
    /// The last promotion of a drained standby. It states a fact about the past, so a demotion keeps it.
    pub promotion: Option<Promotion>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standby {
    pub host: String,
    pub port: u16,
    /// The offset in this cluster's own stream at which the record of its demotion starts.
    pub demoted_at: u64,
    /// The operator has requested a full copy with `REPLACE`, and that copy is not complete yet.
    pub must_replace: bool,
    pub data: StandbyData,
}

/// How the dataset relates to the stream of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StandbyData {
    /// The dataset has no known place in that stream.
    Own(Token),
    /// A full copy has deleted the old dataset, and has not loaded all of the new one.
    Incomplete,
    At(Position),
}

/// A point between two transactions in the stream of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub replid: ReplId,
    pub offset: u64,
    /// The database that the stream has selected.
    pub db: usize,
    /// The writes of the source up to this Unix time precede the position.
    pub as_of_ms: i64,
    /// The token of the source, if its demotion ends exactly here.
    pub source_token: Option<Token>,
    /// The source gives no date, so `as_of_ms` is only the time of the last arrival. From cluster version 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_undated: bool,
    /// The source is an HA cluster, whose stream has no published messages. From cluster version 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_messages: bool,
}

/// States that this cluster's stream, at this ID and offset, had the data that `token` names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promotion {
    pub token: Token,
    pub replid: ReplId,
    pub offset: u64,
}

impl StandbyState {
    pub(crate) fn is_incomplete(&self) -> bool {
        self.standby.as_ref().is_some_and(|standby| standby.data == StandbyData::Incomplete)
    }

    /// Returns true if this cluster is a standby that does not get the messages published on its source.
    pub(crate) fn lacks_messages(&self) -> bool {
        self.standby.is_some() && self.position().is_none_or(|position| position.lacks_messages)
    }

    /// Returns the token of this cluster's own data.
    pub(crate) fn token(&self) -> Option<Token> {
        match self.standby.as_ref()?.data {
            StandbyData::Own(token) => Some(token),
            StandbyData::Incomplete | StandbyData::At(_) => None,
        }
    }

    pub(crate) fn position(&self) -> Option<&Position> {
        match &self.standby.as_ref()?.data {
            StandbyData::At(position) => Some(position),
            StandbyData::Own(_) | StandbyData::Incomplete => None,
        }
    }

    pub(crate) fn set_position(&mut self, position: Position) {
        if let Some(standby) = &mut self.standby {
            (standby.data, standby.must_replace) = (StandbyData::At(position), false);
        }
    }
}

impl Standby {
    pub(crate) fn source(&self) -> PrimaryAddress {
        PrimaryAddress { host: self.host.clone(), port: self.port }
    }
}

impl Position {
    pub(crate) fn new((replid, offset): (ReplId, ReplOffset), db: usize, as_of_ms: i64) -> Position {
        Position {
            replid,
            offset: offset.0,
            db,
            as_of_ms,
            source_token: None,
            is_undated: false,
            lacks_messages: false,
        }
    }

    /// Returns the position without its time, which advances while nothing else does.
    pub(crate) fn without_time(&self) -> Position {
        Position { as_of_ms: 0, ..self.clone() }
    }

    /// Returns the position with only the fields that the log of a cluster of this version may have.
    pub(crate) fn for_version(self, version: ClusterVersion) -> Position {
        if version >= ClusterVersion::V7 {
            self
        } else {
            Position { is_undated: false, lacks_messages: false, ..self }
        }
    }

    pub(crate) fn psync_point(&self) -> (ReplId, ReplOffset) {
        (self.replid.clone(), ReplOffset(self.offset))
    }
}

pub(crate) fn to_json(state: &impl Serialize) -> String {
    serde_json::to_string(state).expect("the state has only strings and numbers")
}
