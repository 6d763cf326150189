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

const fn method(path: &'static str, server: Server, need: Need, form: &'static str) -> Method {
    Method { path, server, need, form }
}

use Need::{Admin, Nothing, Overview, Parts, Request, Root, User};
use Server::{
    Auth, Cluster, Console, Election, Health, Kv, Lease, Lock, Maintenance, Nodes, Stores,
    Transactions, Unimplemented, Watch,
};

/// All methods. The most frequent ones come first.
pub static METHODS: [Method; 91] = [
    method("/etcdserverpb.KV/Put", Kv, Request, UNARY),
    method("/etcdserverpb.KV/Range", Kv, Request, UNARY),
    method("/etcdserverpb.KV/Txn", Kv, Request, UNARY),
    method("/etcdserverpb.KV/DeleteRange", Kv, Request, UNARY),
    method("/etcdserverpb.KV/RangeStream", Kv, Request, SERVER_STREAM),
    method("/etcdserverpb.KV/Compact", Kv, Root, UNARY),
    method("/etcdserverpb.Cluster/MemberList", Cluster, User, UNARY),
    method("/etcdserverpb.Cluster/MemberAdd", Cluster, Admin, UNARY),
    method("/etcdserverpb.Cluster/MemberRemove", Cluster, Admin, UNARY),
    method("/etcdserverpb.Cluster/MemberUpdate", Cluster, Admin, UNARY),
    method("/etcdserverpb.Cluster/MemberPromote", Cluster, Admin, UNARY),
    method("/etcdserverpb.Maintenance/Status", Maintenance, User, UNARY),
    method("/etcdserverpb.Maintenance/Hash", Maintenance, Root, UNARY),
    method("/etcdserverpb.Maintenance/HashKV", Maintenance, Root, UNARY),
    method("/etcdserverpb.Maintenance/Alarm", Maintenance, User, UNARY),
    method("/etcdserverpb.Maintenance/Defragment", Maintenance, Root, UNARY),
    method("/etcdserverpb.Maintenance/Snapshot", Maintenance, Root, SERVER_STREAM),
    method("/etcdserverpb.Maintenance/MoveLeader", Maintenance, Root, UNARY),
    method("/etcdserverpb.Maintenance/Downgrade", Maintenance, Admin, UNARY),
    method("/grpc.health.v1.Health/Check", Health, Nothing, UNARY),
    method("/grpc.health.v1.Health/Watch", Health, Nothing, SERVER_STREAM),
    method("/etcdserverpb.Watch/Watch", Watch, Request, BIDI_STREAM),
    method("/etcdserverpb.Lease/LeaseGrant", Lease, User, UNARY),
    method("/etcdserverpb.Lease/LeaseRevoke", Lease, User, UNARY),
    method("/etcdserverpb.Lease/LeaseKeepAlive", Lease, User, BIDI_STREAM),
    method("/etcdserverpb.Lease/LeaseTimeToLive", Lease, User, UNARY),
    method("/etcdserverpb.Lease/LeaseLeases", Lease, User, UNARY),
    method("/etcdserverpb.Auth/AuthEnable", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/AuthDisable", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/AuthStatus", Auth, Nothing, UNARY),
    method("/etcdserverpb.Auth/Authenticate", Auth, Nothing, UNARY),
    method("/etcdserverpb.Auth/UserAdd", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/UserGet", Auth, User, UNARY),
    method("/etcdserverpb.Auth/UserList", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/UserDelete", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/UserChangePassword", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/UserGrantRole", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/UserRevokeRole", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/RoleAdd", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/RoleGet", Auth, User, UNARY),
    method("/etcdserverpb.Auth/RoleList", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/RoleDelete", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/RoleGrantPermission", Auth, Root, UNARY),
    method("/etcdserverpb.Auth/RoleRevokePermission", Auth, Root, UNARY),
    method("/v3lockpb.Lock/Lock", Lock, Request, UNARY),
    method("/v3lockpb.Lock/Unlock", Lock, Request, UNARY),
    method("/v3electionpb.Election/Campaign", Election, Request, UNARY),
    method("/v3electionpb.Election/Proclaim", Election, Request, UNARY),
    method("/v3electionpb.Election/Leader", Election, Request, UNARY),
    method("/v3electionpb.Election/Observe", Election, Request, SERVER_STREAM),
    method("/v3electionpb.Election/Resign", Election, Request, UNARY),
    method("/conclave.v1.Stores/Create", Stores, Admin, UNARY),
    method("/conclave.v1.Stores/CreateFromSnapshot", Stores, Admin, CLIENT_STREAM),
    method("/conclave.v1.Stores/List", Stores, Admin, UNARY),
    method("/conclave.v1.Stores/Show", Stores, Admin, UNARY),
    method("/conclave.v1.Stores/Set", Stores, Admin, UNARY),
    method("/conclave.v1.Stores/Delete", Stores, Admin, UNARY),
    method("/conclave.v1.Stores/Undelete", Stores, Admin, UNARY),
    method("/conclave.v1.Stores/Purge", Stores, Admin, UNARY),
    method("/conclave.v1.Stores/SetDomain", Stores, Admin, UNARY),
    method("/conclave.v1.Tenants/Create", Stores, Admin, UNARY),
    method("/conclave.v1.Tenants/CreateFromSnapshot", Stores, Admin, CLIENT_STREAM),
    method("/conclave.v1.Tenants/Replace", Stores, Admin, UNARY),
    method("/conclave.v1.Tenants/List", Stores, Admin, UNARY),
    method("/conclave.v1.Tenants/Set", Stores, Admin, UNARY),
    method("/conclave.v1.Tenants/SetCluster", Stores, Admin, UNARY),
    method("/conclave.v1.Archive/Upload", Stores, Admin, UNARY),
    method("/conclave.v1.Following/Position", Maintenance, Root, UNARY),
    method("/conclave.v1.Following/Apply", Maintenance, Root, UNARY),
    method("/conclave.v1.Nodes/List", Nodes, Overview, UNARY),
    method("/conclave.v1.Nodes/Set", Nodes, Admin, UNARY),
    method("/conclave.v1.Nodes/Preview", Nodes, Admin, UNARY),
    method("/conclave.v1.Nodes/SetMoves", Nodes, Admin, UNARY),
    method("/conclave.v1.Room/Survey", Nodes, Overview, UNARY),
    method("/conclave.v1.Room/SetNode", Nodes, Admin, UNARY),
    method("/conclave.v1.Room/Check", Nodes, Overview, UNARY),
    method("/conclave.v1.Room/Remove", Nodes, Admin, UNARY),
    method("/conclave.v1.Transactions/Txn", Transactions, Parts, UNARY),
    method("/conclave.v1.Transactions/List", Transactions, Overview, UNARY),
    method("/conclave.v1.Console/Caller", Console, Nothing, UNARY),
    method("/conclave.v1.Console/Now", Console, User, UNARY),
    method("/conclave.v1.Console/Series", Console, User, UNARY),
    method("/conclave.v1.Console/Busy", Console, User, UNARY),
    method("/conclave.v1.Console/Leases", Console, User, UNARY),
    method("/conclave.v1.Console/Locks", Console, User, UNARY),
    method("/conclave.v1.Console/Watches", Console, User, UNARY),
    method("/conclave.v1.Console/Placement", Console, Overview, UNARY),
    method("/conclave.v1.Console/Fleet", Console, User, UNARY),
    method("/conclave.v1.Console/Keys", Console, Request, UNARY),
    method("/conclave.v1.Console/History", Console, Request, UNARY),
    method("/grpc.health.v1.Health/List", Unimplemented, Nothing, UNARY),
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
