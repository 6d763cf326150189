//! The heavy uses whose requests are small, but cause much memory or work.

use std::time::Instant;

use anyhow::{Result, ensure};
use conclave_api::authpb::{Permission, UserAddOptions};
use conclave_api::etcdserverpb::{self as pb, RequestOp, TxnRequest, request_op::Request};
use conclave_api::v3lockpb::LockRequest;
use futures::future::try_join_all;
use prost::Message;
use tokio::time::timeout;

use super::heavy::{PATIENCE, Tenant, operation, put};
use crate::connection::{Call, Framed};

impl Tenant<'_> {
    fn scaled(&self, full: u64) -> u64 {
        full * self.size.percent / 100
    }

    /// Sends this number of requests from several clients, each until it is served.
    async fn send_all<M: Message>(
        &self,
        call: Call,
        count: u64,
        request: impl Fn(u64) -> M,
    ) -> Result<()> {
        const CLIENTS: usize = 8;
        let (clients, request) = (self.site.clients(self.store, CLIENTS).await?, &request);
        let sending = (0..).zip(clients).map(|(first, mut client)| async move {
            for number in (first..count).step_by(CLIENTS) {
                let (request, began) = (Framed::new(&request(number)), Instant::now());
                while self.outcomes.of(client.call(call, &request)).await?.is_none() {
                    ensure!(began.elapsed() < PATIENCE, "{call:?} fails: {}", self.outcomes);
                }
            }
            Ok(())
        });
        try_join_all(sending).await.map(drop)
    }

    pub(super) async fn grant_roles(&self) -> Result<()> {
        let role = || "wide".to_owned();
        self.send_all(Call::RoleAdd, 1, |_| pb::AuthRoleAddRequest { name: role() }).await?;
        let prefix = |number| {
            let [key, range_end] = ['/', '0'].map(|last| format!("/{number:0200}{last}").into());
            let perm = Some(Permission { perm_type: 2, key, range_end });
            pb::AuthRoleGrantPermissionRequest { name: role(), perm }
        };
        self.send_all(Call::RoleGrantPermission, self.scaled(2_000), prefix).await?;
        let options = Some(UserAddOptions { no_password: true });
        let user = |number: u64| pb::AuthUserAddRequest {
            name: number.to_string(),
            options,
            ..Default::default()
        };
        self.send_all(Call::UserAdd, self.scaled(1_500), user).await?;
        let grant =
            |number: u64| pb::AuthUserGrantRoleRequest { user: number.to_string(), role: role() };
        self.send_all(Call::UserGrantRole, self.scaled(1_500), grant).await
    }

    pub(super) async fn write_large_values(&self) -> Result<()> {
        let model = put(String::new(), 1_400_000);
        let large = |key: u64| pb::PutRequest { key: key.to_string().into(), ..model.clone() };
        self.send_all(Call::Put, self.scaled(128), large).await
    }

    pub(super) async fn copy_values(&self) -> Result<()> {
        let copy =
            |key: u64| operation(pb::PutRequest { ignore_value: true, ..put(key.to_string(), 0) });
        let txn = &Framed::new(&TxnRequest {
            success: (0..self.scaled(128)).map(copy).collect(),
            ..Default::default()
        });
        let mut clients = self.site.clients(self.store, 32).await?;
        let calls = clients.iter_mut().map(|client| self.outcomes.of(client.call(Call::Txn, txn)));
        try_join_all(calls).await.map(drop)
    }

    pub(super) fn nested_reads(&self) -> Framed {
        let all = |request, count: u64| TxnRequest {
            success: vec![RequestOp { request: Some(request) }; count as usize],
            ..Default::default()
        };
        let read =
            Request::RequestRange(pb::RangeRequest { key: "key".into(), ..Default::default() });
        let inner = Request::RequestTxn(all(Request::RequestTxn(all(read, 40)), 40));
        Framed::new(&all(inner, self.scaled(38)))
    }

    /// At the end, all waiters give up at once.
    pub(super) async fn wait_for_lock(&self) -> Result<()> {
        let count = self.scaled(10_000);
        let lease =
            |number: u64| pb::LeaseGrantRequest { ttl: 3_600, id: number.cast_signed() + 1 };
        self.send_all(Call::LeaseGrant, count, lease).await?;
        let clients = self.site.clients(self.store, 160).await?.into_iter().cycle();
        let waiting = (0..count).zip(clients).map(|(number, mut client)| async move {
            let lock = Framed::new(&LockRequest { name: "lock".into(), lease: lease(number).id });
            self.outcomes.of(client.call(Call::Lock, &lock)).await
        });
        timeout(self.size.duration, try_join_all(waiting)).await.map_or(Ok(()), |all| all.map(drop))
    }
}
