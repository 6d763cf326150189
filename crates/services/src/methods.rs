//! Lists all methods of etcd's gRPC services, including the methods that are not supported.

mod calls;

pub use calls::Calls;

use conclave_load::Kind;

/// The permission that a call needs while authentication is enabled. In `default`, the role
/// `conclave-viewer` also allows the calls that show the state of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The call needs no permission. Even a caller without a token or certificate can make it.
    Nothing,
    /// The caller must be an authenticated user. Some services also check other permissions, for
    /// example for the keys of a lease.
    User,
    /// The caller must have the role `root`.
    Root,
    /// The call affects the whole cluster. The caller must have the role `root` in the store
    /// `default`, and the other stores refuse the call.
    Admin,
    /// The call shows the whole cluster, and changes nothing. The caller must be allowed to read
    /// all keys of the store `default`, and the other stores refuse the call.
    Overview,
    /// The permission depends on the request. The service checks reads, and the store checks
    /// commands when it applies them.
    Request,
    /// The request has a part for each of several stores. Each store checks the permission for its
    /// part.
    Parts,
}

/// What a call needs from a replica. The server chooses the replica by it.
///
/// Up to [`OwnLog`](Self::OwnLog), a member that has a replica serves the call itself. From
/// [`Report`](Self::Report) to [`Barrier`](Self::Barrier), a call can be sent twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demand {
    /// The call uses no state.
    NoState,
    /// The call accepts any state, but needs the right users.
    Users,
    /// Like `Rescue`, unless the request asks for a linearizable list of the members.
    Members,
    /// An operator needs the call after the loss of a quorum, and then accepts an old state.
    Rescue,
    /// The call asks about this member's replica, which must not go back.
    OwnState,
    /// The call changes the cluster through this member's log.
    OwnLog,
    /// Like `OwnState`, but each replica of a named store can answer.
    Report,
    /// The call follows the changes that a replica applies.
    Events,
    /// The call needs a barrier, unless its request asks for a weak read.
    Read,
    /// The call needs an answer of the leader, and can be repeated without harm.
    Barrier,
    /// Like `Log`, unless the request has only weak reads.
    ReadOrLog,
    /// The call writes to the log.
    Log,
    /// The call writes to the log, and then waits for its turn in a lock or an election.
    Turn,
}

/// The server that handles a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    /// `etcdserverpb.KV`
    Kv,
    /// `etcdserverpb.Cluster`
    Cluster,
    /// `etcdserverpb.Maintenance`
    Maintenance,
    /// `etcdserverpb.Lease`
    Lease,
    /// `v3lockpb.Lock`
    Lock,
    /// `v3electionpb.Election`
    Election,
    /// `grpc.health.v1.Health`
    Health,
    /// `etcdserverpb.Watch`
    Watch,
    /// `etcdserverpb.Auth`
    Auth,
    /// `conclave.v1.Stores`, `conclave.v1.Tenants` and `conclave.v1.Archive`
    Stores,
    /// `conclave.v1.Nodes` and `conclave.v1.Room`
    Nodes,
    /// `conclave.v1.Transactions`
    Transactions,
    /// `conclave.v1.Console`
    Console,
    /// No server handles the method yet. Calls fail with `Unimplemented`.
    Unimplemented,
}

/// One method of a gRPC service.
#[derive(Debug)]
pub struct Method {
    /// The path of the HTTP/2 request: `/package.Service/Method`.
    pub path: &'static str,
    /// The server that answers the method.
    pub server: Server,
    /// The permission that a caller needs.
    pub need: Need,
    /// What a call needs from a replica.
    pub demand: Demand,
    /// The kind of call, as the metrics name it, for example `unary`.
    form: &'static str,
}

impl Method {
    /// Whether the console counts a call of this method as a read or as a write. The console counts
    /// only `Range`, `RangeStream`, `Put`, `Txn` and `DeleteRange`.
    pub fn kind(&self) -> Option<Kind> {
        match (self.server, self.path) {
            (Kv, "/etcdserverpb.KV/Range" | "/etcdserverpb.KV/RangeStream") => Some(Kind::Read),
            (
                Kv,
                "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/Txn" | "/etcdserverpb.KV/DeleteRange",
            ) => Some(Kind::Write),
            _ => None,
        }
    }

    /// Whether this is `RangeStream`. It has no effect, but etcd's Go client never repeats it.
    pub fn is_list(&self) -> bool {
        self.server == Kv && self.is_stream()
    }

    /// Whether a call has exactly one request message.
    pub fn takes_one_message(&self) -> bool {
        self.form != BIDI_STREAM && self.form != CLIENT_STREAM
    }

    /// Whether the method has a stream of messages.
    pub fn is_stream(&self) -> bool {
        self.form == SERVER_STREAM || self.form == BIDI_STREAM
    }
}

const UNARY: &str = "unary";
const CLIENT_STREAM: &str = "client_stream";
const SERVER_STREAM: &str = "server_stream";
const BIDI_STREAM: &str = "bidi_stream";

const fn method(
    path: &'static str,
    server: Server,
    need: Need,
    demand: Demand,
    form: &'static str,
) -> Method {
    Method { path, server, need, demand, form }
}

use Demand::{
    Barrier, Events, Log, Members, NoState, OwnLog, OwnState, Read, ReadOrLog, Report, Rescue,
    Turn, Users,
};
use Need::{Admin, Nothing, Overview, Parts, Request, Root, User};
use Server::{
    Auth, Cluster, Console, Election, Health, Kv, Lease, Lock, Maintenance, Nodes, Stores,
    Transactions, Unimplemented, Watch,
};

/// All methods. The most frequent ones come first.
pub static METHODS: [Method; 93] = [
    method("/etcdserverpb.KV/Put", Kv, Request, Log, UNARY),
    method("/etcdserverpb.KV/Range", Kv, Request, Read, UNARY),
    method("/etcdserverpb.KV/Txn", Kv, Request, ReadOrLog, UNARY),
    method("/etcdserverpb.KV/DeleteRange", Kv, Request, Log, UNARY),
    method("/etcdserverpb.KV/RangeStream", Kv, Request, Read, SERVER_STREAM),
    method("/etcdserverpb.KV/Compact", Kv, Root, Log, UNARY),
    method("/etcdserverpb.Cluster/MemberList", Cluster, User, Members, UNARY),
    method("/etcdserverpb.Cluster/MemberAdd", Cluster, Admin, OwnLog, UNARY),
    method("/etcdserverpb.Cluster/MemberRemove", Cluster, Admin, OwnLog, UNARY),
    method("/etcdserverpb.Cluster/MemberUpdate", Cluster, Admin, OwnLog, UNARY),
    method("/etcdserverpb.Cluster/MemberPromote", Cluster, Admin, OwnLog, UNARY),
    method("/etcdserverpb.Maintenance/Status", Maintenance, User, Report, UNARY),
    method("/etcdserverpb.Maintenance/Hash", Maintenance, Root, OwnState, UNARY),
    method("/etcdserverpb.Maintenance/HashKV", Maintenance, Root, OwnState, UNARY),
    method("/etcdserverpb.Maintenance/Alarm", Maintenance, User, Rescue, UNARY),
    method("/etcdserverpb.Maintenance/Defragment", Maintenance, Root, OwnState, UNARY),
    method("/etcdserverpb.Maintenance/Snapshot", Maintenance, Root, Rescue, SERVER_STREAM),
    method("/etcdserverpb.Maintenance/MoveLeader", Maintenance, Root, OwnLog, UNARY),
    method("/etcdserverpb.Maintenance/Downgrade", Maintenance, Admin, OwnLog, UNARY),
    method("/grpc.health.v1.Health/Check", Health, Nothing, NoState, UNARY),
    method("/grpc.health.v1.Health/Watch", Health, Nothing, NoState, SERVER_STREAM),
    method("/etcdserverpb.Watch/Watch", Watch, Request, Events, BIDI_STREAM),
    method("/etcdserverpb.Lease/LeaseGrant", Lease, User, Log, UNARY),
    method("/etcdserverpb.Lease/LeaseRevoke", Lease, User, Log, UNARY),
    method("/etcdserverpb.Lease/LeaseKeepAlive", Lease, User, Barrier, BIDI_STREAM),
    method("/etcdserverpb.Lease/LeaseTimeToLive", Lease, User, Barrier, UNARY),
    method("/etcdserverpb.Lease/LeaseLeases", Lease, User, Barrier, UNARY),
    method("/etcdserverpb.Auth/AuthEnable", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/AuthDisable", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/AuthStatus", Auth, Nothing, Rescue, UNARY),
    method("/etcdserverpb.Auth/Authenticate", Auth, Nothing, Log, UNARY),
    method("/etcdserverpb.Auth/UserAdd", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/UserGet", Auth, User, Barrier, UNARY),
    method("/etcdserverpb.Auth/UserList", Auth, Root, Barrier, UNARY),
    method("/etcdserverpb.Auth/UserDelete", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/UserChangePassword", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/UserGrantRole", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/UserRevokeRole", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/RoleAdd", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/RoleGet", Auth, User, Barrier, UNARY),
    method("/etcdserverpb.Auth/RoleList", Auth, Root, Barrier, UNARY),
    method("/etcdserverpb.Auth/RoleDelete", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/RoleGrantPermission", Auth, Root, Log, UNARY),
    method("/etcdserverpb.Auth/RoleRevokePermission", Auth, Root, Log, UNARY),
    method("/v3lockpb.Lock/Lock", Lock, Request, Turn, UNARY),
    method("/v3lockpb.Lock/Unlock", Lock, Request, Log, UNARY),
    method("/v3electionpb.Election/Campaign", Election, Request, Turn, UNARY),
    method("/v3electionpb.Election/Proclaim", Election, Request, Log, UNARY),
    method("/v3electionpb.Election/Leader", Election, Request, Barrier, UNARY),
    method("/v3electionpb.Election/Observe", Election, Request, Barrier, SERVER_STREAM),
    method("/v3electionpb.Election/Resign", Election, Request, Log, UNARY),
    method("/conclave.v1.Stores/Create", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Stores/CreateFromSnapshot", Stores, Admin, OwnLog, CLIENT_STREAM),
    method("/conclave.v1.Stores/List", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Stores/Show", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Stores/Set", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Stores/Delete", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Stores/Undelete", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Stores/Purge", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Stores/SetDomain", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Tenants/Create", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Tenants/CreateFromSnapshot", Stores, Admin, OwnLog, CLIENT_STREAM),
    method("/conclave.v1.Tenants/Replace", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Tenants/List", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Tenants/Set", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Tenants/SetCluster", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Tenants/Check", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Archive/Upload", Stores, Admin, OwnLog, UNARY),
    method("/conclave.v1.Following/Position", Maintenance, Root, Barrier, UNARY),
    method("/conclave.v1.Following/Apply", Maintenance, Root, Log, UNARY),
    method("/conclave.v1.Nodes/List", Nodes, Overview, OwnLog, UNARY),
    method("/conclave.v1.Nodes/Set", Nodes, Admin, OwnLog, UNARY),
    method("/conclave.v1.Nodes/Preview", Nodes, Admin, OwnLog, UNARY),
    method("/conclave.v1.Nodes/SetMoves", Nodes, Admin, OwnLog, UNARY),
    method("/conclave.v1.Room/Survey", Nodes, Overview, OwnLog, UNARY),
    method("/conclave.v1.Room/SetNode", Nodes, Admin, OwnLog, UNARY),
    method("/conclave.v1.Room/Check", Nodes, Overview, OwnLog, UNARY),
    method("/conclave.v1.Room/Remove", Nodes, Admin, OwnLog, UNARY),
    method("/conclave.v1.Transactions/Txn", Transactions, Parts, OwnLog, UNARY),
    method("/conclave.v1.Transactions/List", Transactions, Overview, OwnLog, UNARY),
    method("/conclave.v1.Console/Caller", Console, Nothing, Users, UNARY),
    method("/conclave.v1.Console/Now", Console, User, Users, UNARY),
    method("/conclave.v1.Console/Series", Console, User, Users, UNARY),
    method("/conclave.v1.Console/Busy", Console, User, Users, UNARY),
    method("/conclave.v1.Console/Leases", Console, User, Users, UNARY),
    method("/conclave.v1.Console/Locks", Console, User, Users, UNARY),
    method("/conclave.v1.Console/Watches", Console, User, Users, UNARY),
    method("/conclave.v1.Console/Placement", Console, Overview, Users, UNARY),
    method("/conclave.v1.Console/Fleet", Console, User, Users, UNARY),
    method("/conclave.v1.Console/Report", Console, User, Users, UNARY),
    method("/conclave.v1.Console/Keys", Console, Request, Rescue, UNARY),
    method("/conclave.v1.Console/History", Console, Request, Rescue, UNARY),
    method("/grpc.health.v1.Health/List", Unimplemented, Nothing, NoState, UNARY),
];

// Every method of the API must be in `METHODS`, so that no new method is served without a
// permission check.
const _: () = assert!(is_complete(), "METHODS lacks a method of the API");

const fn is_complete() -> bool {
    let mut wanted = 0;
    while wanted < conclave_api::METHODS.len() {
        let mut at = 0;
        while !are_equal(METHODS[at].path.as_bytes(), conclave_api::METHODS[wanted].as_bytes()) {
            at += 1;
            if at == METHODS.len() {
                return false;
            }
        }
        wanted += 1;
    }
    true
}

/// Whether two texts are equal. Unlike `==`, this function can run at compile time.
const fn are_equal(a: &[u8], b: &[u8]) -> bool {
    let mut at = 0;
    while at < a.len() && at < b.len() && a[at] == b[at] {
        at += 1;
    }
    at == a.len() && at == b.len()
}

/// The index of a method in [`METHODS`].
pub fn find(path: &str) -> Option<usize> {
    METHODS.iter().position(|method| method.path == path)
}

impl Method {
    /// The name of the method, its service, and its form (such as `unary`), for the labels of
    /// metrics.
    fn texts(&self) -> [&'static str; 3] {
        let (service, name) = self.path[1..].split_once('/').unwrap_or((self.path, ""));
        [name, service, self.form]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_is_listed_once() {
        for (i, method) in METHODS.iter().enumerate() {
            assert_eq!(find(method.path), Some(i));
            assert_eq!(method.path.matches('/').count(), 2);
        }
    }
}
