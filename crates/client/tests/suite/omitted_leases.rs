//! Tests locks and elections with a server that omits the leases in a keys-only read.

use conclave_api::etcdserverpb::kv_server::{Kv, KvServer};
use conclave_api::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use conclave_api::mvccpb::KeyValue;
use conclave_client::{Client, Election, Error, LockError, Mutex, RwLock, try_lock_all};
use tonic::{Code, Request, Response, Status, async_trait};

use crate::serve;

/// A server with fixed keys and their leases, in the order of their creation. It grants no leases.
#[derive(Clone)]
struct Fixed(&'static [(&'static str, i64)]);

#[async_trait]
impl Kv for Fixed {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let RangeRequest { key: wanted, range_end, keys_only, .. } = request.into_inner();
        let all = self.0.iter().zip(2..).map(|(&(key, lease), create_revision)| KeyValue {
            key: key.into(),
            lease: if keys_only { 0 } else { lease },
            create_revision,
            ..KeyValue::default()
        });
        let kvs = all.filter(|kv| !range_end.is_empty() || kv.key == wanted).collect();
        let header = Some(ResponseHeader { revision: 99, ..ResponseHeader::default() });
        Ok(Response::new(RangeResponse { header, kvs, ..RangeResponse::default() }))
    }
}

#[tokio::test]
async fn a_holder_between_data_keeps_its_lock() {
    // Go writes the id of a negative lease with a sign.
    for keys in [
        &[("m/17", 0), ("m/2a", 0x2a), ("m/db", 0), ("m/18", 0)],
        &[("m/17", 0), ("m/-2a", -0x2a), ("m/db", 0), ("m/18", 0)],
    ] {
        let (endpoint, server) = serve(KvServer::new(Fixed(keys))).await;
        let client = Client::connect([endpoint]).unwrap();
        assert!(Mutex::new(&client, "m").try_lock().await.unwrap().is_none());
        assert!(RwLock::new(&client, "m").try_read().await.unwrap().is_none());
        assert!(try_lock_all(&[Mutex::new(&client, "m")]).await.unwrap().is_none());
        assert_eq!(Election::new(&client, "m").leader().await.unwrap().unwrap().key, keys[1].0);
        server.abort();
    }
}

#[tokio::test]
async fn data_alone_holds_no_lock_and_does_not_lead() {
    let (endpoint, server) = serve(KvServer::new(Fixed(&[("m/17", 0), ("m/db", 0)]))).await;
    let client = Client::connect([endpoint]).unwrap();
    assert_eq!(Election::new(&client, "m").leader().await.unwrap(), None);
    // The client asks for a lease only if the lock is free.
    let tried = Mutex::new(&client, "m").try_lock().await;
    let Err(LockError::Request(Error::Answered { code, .. })) = tried else { panic!("{tried:?}") };
    assert_eq!(code, Code::Unimplemented);
    server.abort();
}
