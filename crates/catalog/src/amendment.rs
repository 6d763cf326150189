//! The commands for the settings of stores and of the cluster, and their encoding in the log.
//!
//! Versions without the feature level 6 skip these commands. So a node may propose them only when
//! the store `default` has reached this level.

use bytes::Bytes;
use prost::Message as _;

use crate::{
    AUTHORITIES_MAX, Changed, ClusterChange, Command, Refusal, RoomChange, STORE_WEIGHT_MAX,
    SettingsChange, State, TOMBSTONES_MAX, catalog::Catalog, check_replicas, clients::sort_names,
    settings::CERTIFICATE_BYTES_MAX,
};

/// A change of the catalog that needs the feature level 6. From the first amendment on, the catalog
/// keeps [tombstones](crate::Tombstone).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Amendment {
    /// Creates a store together with its settings.
    Create {
        /// A [`Command::Create`].
        create: Command,
        /// The differences from the default settings.
        settings: SettingsChange,
    },
    /// Changes several settings of an active store at once.
    Store {
        /// The store's group.
        group: u64,
        /// Any of [`Command::SetQuota`], [`Command::SetClients`] and [`Command::SetReplicas`].
        commands: Vec<Command>,
        /// The change of the other settings.
        settings: SettingsChange,
    },
    /// Changes the settings of the cluster, and the tombstones.
    Cluster(ClusterChange),
    /// Begins a new [history](crate::Reader::history) in the archive.
    History {
        /// The amendment has an effect only if this is the current id.
        old: u64,
        /// A random number.
        new: u64,
    },
    /// Gives each later store a timeline, and lets an active store have a successor. This amendment
    /// needs the feature level 7.
    Timelines {
        /// A random number.
        salt: u64,
    },
    /// Lets the cluster and its stores have recipients. It must follow [`Self::Timelines`].
    Encryption {
        /// Random numbers.
        secret: [u64; 4],
    },
    /// Changes the pools of nodes, or the costs of stores. It needs the feature level 8.
    Room(RoomChange),
}

/// Why the catalog refused an amendment. A refused amendment has no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AmendError {
    /// A reason that also applies to a [`Command`].
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The weight is too high.
    #[error("the weight of a store must be from 1 to {STORE_WEIGHT_MAX}")]
    Weight,
    /// The change has two retentions, or the retention is too long.
    #[error("a store can keep its history either for up to 100 years or for a number of revisions")]
    Retention,
    /// The store would have too many authorities, or one of them is too large.
    #[error(
        "a store can have at most {AUTHORITIES_MAX} authorities of up to {CERTIFICATE_BYTES_MAX} \
         bytes: revoke those that it no longer needs"
    )]
    Authorities,
    /// The authority to revoke does not belong to the store.
    #[error("the store has no such authority")]
    NoAuthority,
    /// The authority belongs to the store with this name.
    #[error("this authority belongs to the store {0:?}: give each store its own authority")]
    Taken(String),
    /// The authority is a tombstone of the store with this name.
    #[error(
        "this authority belonged to the store {0:?}: to admit its clients again, find its id \
         with `conclave store credentials`, and run `conclave store release ID`"
    )]
    Buried(String),
    /// The store with this name cannot be the home of the changed store.
    #[error(
        "the store cannot serve the clients of {0:?}: name another active store that has \
         credentials of its own, and no --clients-of"
    )]
    Home(String),
    /// The tombstone to release does not exist.
    #[error("there is no such tombstone")]
    NoTombstone,
    /// The catalog accepts no more authorities until it has fewer tombstones.
    #[error(
        "the cluster has {TOMBSTONES_MAX} tombstones: list them with `conclave store credentials`, \
         and run `conclave store release ID`"
    )]
    Tombstones,
    /// The name of a pool is not valid.
    #[error(
        "the name of a pool has at most 63 lower-case letters, digits and inner hyphens, like the \
         name of a store"
    )]
    Pool,
}

/// The encoded form of an amendment. `kind` continues the numbers of [`Command`].
#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(uint64, tag = "4")]
    group: u64,
    #[prost(bytes = "bytes", repeated, tag = "32")]
    commands: Vec<Bytes>,
    #[prost(message, optional, tag = "33")]
    settings: Option<SettingsChange>,
    #[prost(message, optional, tag = "34")]
    cluster: Option<ClusterChange>,
    #[prost(fixed64, repeated, tag = "35")]
    histories: Vec<u64>,
    #[prost(message, optional, tag = "36")]
    room: Option<RoomChange>,
}

impl Amendment {
    /// Encodes the amendment for the log.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let mut histories = Vec::new();
        let mut room = None;
        let (kind, group, commands, settings, cluster) = match self {
            Self::Create { create, settings } => (15, 0, vec![create], Some(settings), None),
            Self::Store { group, commands, settings } => {
                (16, group, commands, Some(settings), None)
            }
            Self::Cluster(change) => (17, 0, Vec::new(), None, Some(change)),
            Self::History { old, new } => {
                histories = vec![old, new];
                (18, 0, Vec::new(), None, None)
            }
            Self::Timelines { salt } => {
                histories = vec![salt];
                (19, 0, Vec::new(), None, None)
            }
            Self::Encryption { secret } => {
                histories = secret.into();
                (20, 0, Vec::new(), None, None)
            }
            Self::Room(change) => {
                room = Some(change);
                (21, 0, Vec::new(), None, None)
            }
        };
        let commands = commands.into_iter().map(Command::encode).collect();
        Record { kind, group, commands, settings, cluster, histories, room }.encode_to_vec().into()
    }

    fn decode(payload: &[u8]) -> Result<Self, Refusal> {
        let record = Record::decode(payload).map_err(|_| Refusal::Invalid)?;
        let commands = record.commands.iter().map(|command| Command::decode(command));
        let mut commands = commands.collect::<Result<Vec<_>, _>>()?;
        match (record.kind, &commands[..], record.settings, record.cluster) {
            (15, [_], Some(settings), _) => {
                Ok(Self::Create { create: commands.remove(0), settings })
            }
            (16, _, Some(settings), _) => {
                Ok(Self::Store { group: record.group, commands, settings })
            }
            (17, _, _, Some(change)) => Ok(Self::Cluster(change)),
            (21, ..) => record.room.map(Self::Room).ok_or(Refusal::Invalid),
            (kind, ..) if kind >= 18 => match (kind, &record.histories[..]) {
                (18, &[old, new]) => Ok(Self::History { old, new }),
                (19, &[salt]) => Ok(Self::Timelines { salt }),
                (20, &[a, b, c, d]) => Ok(Self::Encryption { secret: [a, b, c, d] }),
                _ => Err(Refusal::Invalid),
            },
            _ => Err(Refusal::Invalid),
        }
    }
}

impl Catalog {
    /// Applies the payload of a log entry, which is a command or an amendment.
    pub(crate) fn execute(&mut self, payload: &[u8]) -> Result<Changed, AmendError> {
        match Command::decode(payload) {
            Ok(command) => Ok(self.apply(command)?),
            Err(_) => self.amend(Amendment::decode(payload)?),
        }
    }

    /// Each arm makes all its checks before its first change.
    fn amend(&mut self, amendment: Amendment) -> Result<Changed, AmendError> {
        match amendment {
            Amendment::Create { mut create, mut settings } => {
                let Command::Create { name, .. } = &create else {
                    return Err(Refusal::Invalid.into());
                };
                let origin = settings.origin.take();
                // A successor gets the home of the old store.
                let is_first = origin.as_ref().is_none_or(|of| of.replaces == 0);
                let home = settings.clients_of.clone().filter(|_| is_first);
                // `inherit` checks the name of a successor.
                let is_successor =
                    self.timelines.is_some() && origin.as_ref().is_some_and(|of| of.replaces != 0);
                if !is_successor {
                    self.check_new_name(name)?;
                }
                let mut settings = self.changed_settings(self.next_group, name, settings)?;
                let replaced = origin.as_ref().map_or(0, |origin| origin.replaces);
                if let Some(origin) = origin {
                    self.inherit(origin, &mut create, &mut settings)?;
                }
                let store = self.apply_as(create, is_successor)?.ok_or(Refusal::Invalid)?;
                self.set_cluster(None);
                self.mark_home(home, settings.home_mark);
                self.set_settings(&store, settings);
                // Without a cost, a rewound store would count as small for some minutes.
                self.set_cost(store.group, self.costs.get(&replaced).copied());
                Ok(Some(store))
            }
            Amendment::Store { settings, .. } if settings.origin.is_some() => {
                Err(Refusal::Invalid.into())
            }
            Amendment::Store { group, commands, settings } => {
                let mut store = self.store_in(group, State::Active)?;
                for command in commands {
                    match command {
                        Command::SetQuota { quota_bytes, .. } => store.quota_bytes = quota_bytes,
                        Command::SetClients { client_names, .. } => {
                            store.client_names = sort_names(client_names)?;
                        }
                        Command::SetReplicas { replica_count, .. } => {
                            check_replicas(replica_count)?;
                            store.replica_count = replica_count;
                        }
                        _ => return Err(Refusal::Invalid.into()),
                    }
                }
                let home = settings.clients_of.clone();
                let settings = self.changed_settings(group, &store.name, settings)?;
                self.set_cluster(None);
                self.mark_home(home, settings.home_mark);
                self.set_settings(&store, settings);
                Ok(self.replace(store)?)
            }
            Amendment::History { old, new } => {
                if self.history == old {
                    self.set_cluster(None);
                    self.history = new;
                    self.version += 1;
                }
                Ok(None)
            }
            Amendment::Timelines { salt } => {
                self.set_cluster(None);
                self.begin_timelines(salt);
                Ok(None)
            }
            Amendment::Encryption { secret } => {
                self.begin_encryption(secret)?;
                Ok(None)
            }
            Amendment::Room(change) => {
                self.change_room(change)?;
                Ok(None)
            }
            Amendment::Cluster(change) => {
                self.check_recipients(&change.archive_recipients)?;
                if change.next_id_min > u32::MAX.into() {
                    return Err(Refusal::Invalid.into());
                }
                self.change_tombstones(&change.release, change.restore)?;
                if change.next_id_min > self.next_group {
                    self.next_group = change.next_id_min;
                    self.version += 1;
                }
                self.set_cluster(change.default_closed);
                self.set_recipients(change.archive_recipients, change.replace_recipients);
                Ok(None)
            }
        }
    }

    /// Creates the settings of the cluster if they are missing, and changes them.
    fn set_cluster(&mut self, default_closed: Option<bool>) {
        self.version += u64::from(self.cluster.is_none());
        let cluster = self.cluster.get_or_insert_default();
        if let Some(closed) = default_closed.filter(|closed| *closed != cluster.default_closed) {
            cluster.default_closed = closed;
            self.version += 1;
        }
    }
}
