//! Tests a server that needs more time than the client gives a first attempt.

use std::time::Duration;

use conclave_api::etcdserverpb::watch_server::{Watch as Service, WatchServer};
use conclave_api::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use conclave_client::{Client, Config, Watch};
use futures::stream::{self, BoxStream, StreamExt};
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::serve;

const ATTEMPT: Duration = Duration::from_millis(200);

struct Slow;

#[async_trait]
impl Service for Slow {
    async fn watch(
        &self,
        _: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<BoxStream<'static, Result<WatchResponse, Status>>>, Status> {
        tokio::time::sleep(ATTEMPT * 3 / 2).await;
        let header = Some(ResponseHeader { revision: 1, ..ResponseHeader::default() });
        let created = WatchResponse { header, created: true, ..WatchResponse::default() };
        Ok(Response::new(stream::iter([Ok(created)]).chain(stream::pending()).boxed()))
    }
}

#[tokio::test]
async fn a_watch_gets_more_time_to_open() {
    let (endpoint, server) = serve(WatchServer::new(Slow)).await;
    let config = Config { attempt_timeout: ATTEMPT, ..Config::of([endpoint]) };
    let client = Client::new(config).unwrap().with_timeout(Duration::from_secs(30));
    client.watch(Watch::new("k")).established().await.unwrap();
    server.abort();
}
