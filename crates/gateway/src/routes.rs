//! Maps the paths of the JSON gateway to gRPC methods. The paths of etcd's methods come from the
//! HTTP annotations of etcd's services.

/// The gRPC method of each path. The paths in this list are without the prefix `/v3/`.
pub(super) const ROUTES: [(&str, &str); 87] = [
    ("kv/range", "/etcdserverpb.KV/Range"),
    ("kv/put", "/etcdserverpb.KV/Put"),
    ("kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "/etcdserverpb.KV/Txn"),
    ("kv/compaction", "/etcdserverpb.KV/Compact"),
    ("watch", "/etcdserverpb.Watch/Watch"),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("maintenance/downgrade", "/etcdserverpb.Maintenance/Downgrade"),
    ("auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "/etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "/v3lockpb.Lock/Lock"),
    ("lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("election/campaign", "/v3electionpb.Election/Campaign"),
    ("election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("election/leader", "/v3electionpb.Election/Leader"),
    ("election/observe", "/v3electionpb.Election/Observe"),
    ("election/resign", "/v3electionpb.Election/Resign"),
    ("stores/create", "/conclave.v1.Stores/Create"),
    ("stores/list", "/conclave.v1.Stores/List"),
    ("stores/show", "/conclave.v1.Stores/Show"),
    ("stores/set", "/conclave.v1.Stores/Set"),
    ("stores/delete", "/conclave.v1.Stores/Delete"),
    ("stores/undelete", "/conclave.v1.Stores/Undelete"),
    ("stores/purge", "/conclave.v1.Stores/Purge"),
    ("stores/domain", "/conclave.v1.Stores/SetDomain"),
    ("tenants/create", "/conclave.v1.Tenants/Create"),
    ("tenants/list", "/conclave.v1.Tenants/List"),
    ("tenants/set", "/conclave.v1.Tenants/Set"),
    ("tenants/cluster", "/conclave.v1.Tenants/SetCluster"),
    ("tenants/check", "/conclave.v1.Tenants/Check"),
    ("archive/upload", "/conclave.v1.Archive/Upload"),
    ("nodes/list", "/conclave.v1.Nodes/List"),
    ("nodes/set", "/conclave.v1.Nodes/Set"),
    ("nodes/preview", "/conclave.v1.Nodes/Preview"),
    ("nodes/moves", "/conclave.v1.Nodes/SetMoves"),
    ("room/survey", "/conclave.v1.Room/Survey"),
    ("room/node", "/conclave.v1.Room/SetNode"),
    ("room/check", "/conclave.v1.Room/Check"),
    ("room/remove", "/conclave.v1.Room/Remove"),
    ("transactions/txn", "/conclave.v1.Transactions/Txn"),
    ("transactions/list", "/conclave.v1.Transactions/List"),
    ("console/caller", "/conclave.v1.Console/Caller"),
    ("console/fleet", "/conclave.v1.Console/Fleet"),
    ("console/report", "/conclave.v1.Console/Report"),
    ("console/now", "/conclave.v1.Console/Now"),
    ("console/series", "/conclave.v1.Console/Series"),
    ("console/busy", "/conclave.v1.Console/Busy"),
    ("console/leases", "/conclave.v1.Console/Leases"),
    ("console/locks", "/conclave.v1.Console/Locks"),
    ("console/watches", "/conclave.v1.Console/Watches"),
    ("console/placement", "/conclave.v1.Console/Placement"),
    ("console/keys", "/conclave.v1.Console/Keys"),
    ("console/history", "/conclave.v1.Console/History"),
];

/// Returns the path without the gateway's prefix, or `None` if the path does not belong to the
/// gateway. As in etcd, the gateway accepts two prefixes: the current one, and the one of etcd 3.3.
pub(super) fn strip_gateway_prefix(path: &str) -> Option<&str> {
    ["/v3/", "/v3beta/"].iter().find_map(|prefix| path.strip_prefix(prefix))
}

/// Converts a gateway path to the path of the matching gRPC method.
#[must_use]
pub fn method_at(path: &str) -> Option<&'static str> {
    let path = strip_gateway_prefix(path)?;
    ROUTES.iter().find(|(known, _)| *known == path).map(|(_, method)| *method)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use conclave_services::methods::METHODS;

    use super::*;
    use crate::json::Method;

    #[test]
    fn every_method_has_a_path_except_a_few() {
        let routed: BTreeSet<_> = ROUTES.iter().map(|(_, method)| *method).collect();
        let missing: Vec<_> = METHODS
            .iter()
            .map(|method| method.path)
            .filter(|path| !routed.contains(path))
            .collect();
        assert_eq!(
            missing,
            [
                "/etcdserverpb.KV/RangeStream",
                "/grpc.health.v1.Health/Check",
                "/grpc.health.v1.Health/Watch",
                "/conclave.v1.Stores/CreateFromSnapshot",
                "/conclave.v1.Tenants/CreateFromSnapshot",
                "/conclave.v1.Tenants/Replace",
                "/conclave.v1.Following/Position",
                "/conclave.v1.Following/Apply",
                "/grpc.health.v1.Health/List",
            ]
        );
    }

    #[test]
    fn every_route_leads_to_a_known_method_with_the_same_kind_of_call() {
        for (path, method) in ROUTES {
            assert_eq!(method_at(&format!("/v3beta/{path}")), Some(method));
            let known = METHODS.iter().find(|known| known.path == method).unwrap();
            let described = Method::at(method);
            assert_eq!(described.takes_stream(), !known.takes_one_message(), "{method}");
            assert_eq!(described.returns_stream(), known.is_stream(), "{method}");
        }
    }
}
