//! `conclave.v1.Archive`: uploads the waiting changes of stores on demand.

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::archive_server::Archive;
use tonic::{Request, Response, Status, async_trait};

use super::StoresService;

#[async_trait]
impl Archive for StoresService {
    async fn upload(
        &self,
        request: Request<pb::UploadRequest>,
    ) -> Result<Response<pb::UploadResponse>, Status> {
        let pb::UploadRequest { ids, await_recipients, .. } = request.into_inner();
        let mut response = pb::UploadResponse::default();
        let Some(uploads) = self.stores.uploads() else { return Ok(Response::new(response)) };
        let failed = uploads.upload(ids, await_recipients).await;
        response.has_archive = true;
        response.time_ms = uploads.time_ms();
        for (id, reason) in failed {
            let mut upload = pb::UnconfirmedUpload::default();
            (upload.id, upload.reason) = (id, reason);
            response.unconfirmed.push(upload);
        }
        Ok(Response::new(response))
    }
}
