//! Names the shared resources, the uses of memory, and the limits.

/// Defines an enum whose variants have names for metrics, logs and trailers.
macro_rules! named {
    ($(#[$doc:meta])* $type:ident { $($(#[$about:meta])* $variant:ident = $name:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum $type {
            $($(#[$about])* $variant,)*
        }

        impl $type {
            /// All variants.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name that operators and clients see.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

named! {
    /// A resource for which tenants wait.
    Resource {
        /// The way of new entries to the log and to other nodes.
        Log = "log",
        /// The threads that apply entries.
        Apply = "apply",
        /// The threads for long reads.
        Reads = "reads",
        /// The creation of watches, and the delivery of their events.
        Watches = "watches",
        /// The threads that hash passwords.
        Passwords = "passwords",
        /// The creation and the transfer of snapshots.
        Snapshots = "snapshots",
        /// The threads that write checkpoints and merge files.
        Checkpoints = "checkpoints",
        /// The memory budget.
        Memory = "memory",
        /// The threads that serve connections, and the conversion of JSON.
        Requests = "requests",
        /// The compression of uploads to the archive.
        Archive = "archive",
    }
}

named! {
    /// A use of memory.
    Memory {
        /// Requests that are arriving, or are not answered yet.
        Requests = "requests",
        /// Answers that are not sent yet.
        Answers = "answers",
        /// Watches, and their unsent events.
        Watches = "watches",
        /// Entries of the log.
        Entries = "entries",
        /// Changes that no checkpoint contains yet.
        Unsaved = "unsaved",
        /// Values that can be read from the disk again.
        Cache = "cache",
        /// The index of keys, and other state that a loaded tenant always needs.
        Keys = "keys",
        /// Entries and snapshots on their way to the archive.
        Archive = "archive",
    }
}

named! {
    /// A limit because of which a request is refused.
    Limit {
        /// The memory budget has no room for the request or its answer.
        Memory = "memory",
        /// The keys of all tenants fill the memory budget.
        Keys = "memory-for-keys",
        /// The tenant has too many unsent answers.
        Answers = "unsent-answers",
        /// The tenant has too many connections.
        Connections = "connections",
        /// The tenant has too many watches.
        Watches = "watches",
        /// Too many writes of the tenant wait.
        Writes = "waiting-writes",
        /// Too many reads of the tenant wait.
        Reads = "waiting-reads",
        /// Too many logins of the tenant wait.
        Logins = "waiting-logins",
        /// The tenant has too many open snapshots.
        Snapshots = "snapshots",
        /// The tenant's data has reached its quota.
        Quota = "quota",
        /// A disk has no room for the tenant's new data.
        Disk = "disk",
    }
}
