//! Tests the client port with TLS: which clients can connect, and what the log says about refused
//! clients.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use conclave_api::etcdserverpb::PutRequest;
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_config::Config;
use conclave_config::url::Url;
use conclave_platform::net::TcpStream;
use conclave_server::Listeners;
use conclave_tls::{Authority, Client, Made, Subject, self_signed};
use hyper_util::rt::TokioIo;
use testbed::{eventually, free_port};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::backend::{start, told};
use crate::http::loopback;
use crate::office::Office;
use crate::{http_client, logs};

impl Office {
    /// The path of a file, as log lines show it.
    fn shown(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// Configures TLS for the client port.
    pub(crate) fn equip(&self, config: &mut Config) {
        config.listen_client_urls = vec![Url::new("127.0.0.1", 0).secured()];
        config.client_tls.cert_file = Some(self.path("server.pem"));
        config.client_tls.key_file = Some(self.path("server.key"));
    }
}

/// Opens a TLS connection for the generated gRPC clients.
pub(crate) fn channel(address: SocketAddr, client: Client) -> Channel {
    let client = Arc::new(client);
    let dial = service_fn(move |_| {
        let client = Arc::clone(&client);
        async move {
            let stream = TcpStream::connect(address).await?;
            Ok::<_, std::io::Error>(TokioIo::new(client.connect(stream, "127.0.0.1").await?))
        }
    });
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    endpoint.connect_with_connector_lazy(dial)
}

/// Sends a put over a new TLS connection, and returns the outcome.
async fn put(address: SocketAddr, client: Client) -> String {
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    told(KvClient::new(channel(address, client)).put(put).await)
}

/// Requests a page over TLS, and returns the answer.
async fn page(address: SocketAddr, client: &Client) -> String {
    let stream = TcpStream::connect(address).await.unwrap();
    http_client::ask_on(client.connect(stream, "127.0.0.1").await.unwrap(), "GET", "/health").await
}

#[testbed::test]
async fn grpc_and_http_share_a_port_with_tls() {
    let office = Office::open();
    let running = start(|config| office.equip(config));
    let address = running.server.client_addr();
    assert_eq!(put(address, office.client(None)).await, "ok");
    assert_eq!(page(address, &office.client(None)).await, r#"200 {"health":"true","reason":""}"#);
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_gateway_is_served_with_tls() {
    let office = Office::open();
    let running = start(|config| {
        office.equip(config);
        config.client_tls.trusted_ca_file = Some(office.path("ca.pem"));
        // The request below uses a host that is not in `host_whitelist`. The request must succeed
        // anyway: as in etcd, the list has no effect with TLS.
        config.host_whitelist = vec!["elsewhere".to_owned()];
    });
    let client = office.client(Some(office.issue("root")));
    let stream = TcpStream::connect(running.server.client_addr()).await.unwrap();
    let stream = client.connect(stream, "127.0.0.1").await.unwrap();
    let answer = http_client::ask_on(stream, "POST", "/v3/maintenance/status").await;
    assert!(answer.starts_with("200 {\"header\":"), "{answer}");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_certificate_or_key_with_a_problem_causes_a_warning() {
    let office = Office::open();
    let subject = Subject::new("server", ["127.0.0.1"]);
    for (days, why) in [(-9..-8, "expired at"), (8..9, "is not valid before")] {
        let made = office.authority.issue(&Subject { days, ..subject.clone() }).unwrap();
        office.store("server", &made);
        start(|config| office.equip(config)).server.shutdown().await;
        logs::wait_for(&["warn", &office.shown("server.pem"), why]).await;
    }
    office.store("server", &self_signed(&subject).unwrap());
    let running = start(|config| {
        office.equip(config);
        config.client_tls.trusted_ca_file = Some(office.path("server.pem"));
    });
    logs::wait_for(&["warn", &office.shown("server.pem"), "CN=server", "is no authority"]).await;
    running.server.shutdown().await;
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        let key = office.path("server.key");
        fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
        start(|config| office.equip(config)).server.shutdown().await;
        let key = office.shown("server.key");
        logs::wait_for(&["warn", "every user of this machine can read", &key, "chmod 600"]).await;
    }
}

#[testbed::test]
async fn clients_need_a_valid_certificate_if_there_is_a_trusted_authority() {
    let office = Office::open();
    let running = start(|config| {
        office.equip(config);
        config.client_tls.trusted_ca_file = Some(office.path("ca.pem"));
    });
    let address = running.server.client_addr();
    assert_eq!(put(address, office.client(Some(office.issue("alice")))).await, "ok");
    assert_ne!(put(address, office.client(None)).await, "ok");
    logs::wait_for(&["rejected connection on client endpoint", "presented no certificate"]).await;
    let stranger = Authority::new("other").unwrap().issue(&Subject::new("eve", ["eve"])).unwrap();
    assert_ne!(put(address, office.client(Some(stranger))).await, "ok");
    logs::wait_for(&["rejected connection on client endpoint", "not signed by a trusted"]).await;
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_client_without_tls_or_with_unexpected_tls_is_refused_and_logged() {
    let office = Office::open();
    let secure = start(|config| office.equip(config));
    let answer = http_client::ask(secure.server.client_addr(), "GET", "/health").await;
    assert_eq!(answer, "400 Client sent an HTTP request to an HTTPS server.");
    logs::wait_for(&["rejected connection on client endpoint", "speaks plain text"]).await;
    let plain = start(|_| {});
    assert_ne!(put(plain.server.client_addr(), office.client(None)).await, "ok");
    logs::wait_for(&["rejected connection on client endpoint", "speaks TLS"]).await;
    secure.server.shutdown().await;
    plain.server.shutdown().await;
}

#[testbed::test]
async fn a_revoked_certificate_is_refused_at_every_address_as_soon_as_it_is_listed() {
    let office = Office::open();
    let (alice, eve) = (office.issue("alice"), office.issue("eve"));
    fs::write(office.path("revoked.pem"), office.authority.revoke(&[]).unwrap()).unwrap();
    let [http, metrics] = [(); 2].map(|()| loopback(free_port()));
    let running = start(|config| {
        office.equip(config);
        config.client_tls.trusted_ca_file = Some(office.path("ca.pem"));
        config.client_tls.crl_file = Some(office.path("revoked.pem"));
        config.listen_client_http_urls = vec![Url::new("127.0.0.1", http.port()).secured()];
        config.listen_metrics_urls = vec![Url::new("127.0.0.1", metrics.port()).secured()];
    });
    let grpc = running.server.client_addr();
    let get_in = async |address, made: &Made| {
        let stream = TcpStream::connect(address).await.unwrap();
        let connected = office.client(Some(made.clone())).connect(stream, "127.0.0.1").await;
        // With TLS 1.3, `connect` can succeed although the server refuses the certificate. The
        // client notices the refusal only when it reads from the stream.
        let Ok(mut stream) = connected else { return false };
        let request = b"GET /health HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n";
        let sent = stream.write_all(request).await.is_ok();
        sent && stream.read_u8().await.is_ok()
    };
    for address in [grpc, http, metrics] {
        assert!(get_in(address, &eve).await, "{address}");
    }
    fs::write(office.path("revoked.pem"), office.authority.revoke(&[&eve]).unwrap()).unwrap();
    eventually(async || !get_in(grpc, &eve).await).await;
    for address in [grpc, http, metrics] {
        assert!(!get_in(address, &eve).await, "{address}");
        assert!(get_in(address, &alice).await, "{address}");
    }
    logs::wait_for(&["rejected connection on client endpoint", "is revoked"]).await;
    running.server.shutdown().await;
}

#[testbed::test]
async fn new_connections_use_a_new_certificate_and_an_invalid_one_is_logged() {
    let office = Office::open();
    let running = start(|config| office.equip(config));
    let address = running.server.client_addr();
    let stream = TcpStream::connect(address).await.unwrap();
    let mut established = office.client(None).connect(stream, "127.0.0.1").await.unwrap();
    // Send a request first, because the server soon closes a connection on which no request
    // arrives.
    established.write_all(b"GET /health HTTP/1.1\r\nhost: h\r\n\r\n").await.unwrap();
    while established.read_u8().await.unwrap() != b'}' {}

    fs::write(office.path("server.key"), "not a key").unwrap();
    eventually(async || {
        assert_eq!(put(address, office.client(None)).await, "ok", "the former key stays in use");
        logs::has(&["error", "changed certificates cannot be used", &office.shown("server.key")])
    })
    .await;

    let next = Authority::new("next").unwrap();
    office.store("server", &next.issue(&Subject::new("server", ["127.0.0.1"])).unwrap());
    eventually(async || put(address, office.client(None)).await != "ok").await;
    fs::write(office.path("ca.pem"), next.certificate()).unwrap();
    assert_eq!(put(address, office.client(None)).await, "ok");
    let answer = http_client::ask_on(established, "GET", "/health").await;
    assert_eq!(answer, r#"200 {"health":"true","reason":""}"#, "established connections stay");
    running.server.shutdown().await;
}

#[testbed::test]
async fn one_address_serves_plain_text_and_tls() {
    let office = Office::open();
    let running = start(|config| {
        office.equip(config);
        config.listen_client_urls.push(Url::new("127.0.0.1", 0));
    });
    let address = running.server.client_addr();
    assert_eq!(put(address, office.client(None)).await, "ok");
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    assert_eq!(told(running.kv().put(put).await), "ok");
    running.server.shutdown().await;
}

#[testbed::test]
async fn metrics_use_the_certificate_of_the_client_port() {
    let office = Office::open();
    let free = loopback(free_port());
    let running = start(|config| {
        office.equip(config);
        config.listen_metrics_urls = vec![Url::new("127.0.0.1", free.port()).secured()];
    });
    let answer = page(free, &office.client(None)).await;
    assert_eq!(answer, r#"200 {"health":"true","reason":""}"#);
    running.server.shutdown().await;
}

#[test]
fn a_certificate_that_the_member_made_is_kept_for_its_clients() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config { data_dir: dir.path().into(), ..Config::default() };
    config.listen_client_urls = vec![Url::new("127.0.0.1", 0).secured()];
    config.client_tls.auto = true;
    let certificate = dir.path().join("fixtures/client/cert.pem");
    Listeners::bind(&config).unwrap().keep_certificate().unwrap();
    let first = fs::read(&certificate).unwrap();
    Listeners::bind(&config).unwrap().keep_certificate().unwrap();
    assert_eq!(fs::read(&certificate).unwrap(), first);
    // The key and the certificate are always replaced together, even if only one of them is lost.
    for lost in ["cert.pem", "key.pem"] {
        fs::remove_file(certificate.with_file_name(lost)).unwrap();
        Listeners::bind(&config).unwrap().keep_certificate().unwrap();
        assert_ne!(fs::read(&certificate).unwrap(), first);
        Listeners::bind(&config).unwrap();
    }
    let files = fs::read_dir(certificate.parent().unwrap()).unwrap();
    assert_eq!(files.count(), 2, "no temporary file stays");
}

#[cfg(unix)]
#[tokio::test]
async fn a_unix_socket_serves_tls() {
    let office = Office::open();
    let path = office.path("client.sock");
    let running = start(|config| {
        office.equip(config);
        let url = Url::parse(&format!("unixs://{}", path.display())).unwrap();
        config.listen_client_urls = vec![url];
    });
    let stream = tokio::net::UnixStream::connect(&path).await.unwrap();
    let stream = office.client(None).connect(stream, "127.0.0.1").await.unwrap();
    let answer = http_client::ask_on(stream, "GET", "/health").await;
    assert_eq!(answer, r#"200 {"health":"true","reason":""}"#);
    running.server.shutdown().await;
}

#[cfg(unix)]
#[tokio::test]
async fn clients_use_a_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("client.sock");
    let url = Url::parse(&format!("unix://{}", path.display())).unwrap();
    // The first server leaves its socket file behind. The second server must replace the file.
    for _ in 0..2 {
        let running = start(|config| config.listen_client_urls = vec![url.clone()]);
        let stream = tokio::net::UnixStream::connect(&path).await.unwrap();
        let answer = http_client::ask_on(stream, "GET", "/health").await;
        assert_eq!(answer, r#"200 {"health":"true","reason":""}"#);
        let config = Config { listen_client_urls: vec![url.clone()], ..Config::default() };
        assert!(Listeners::bind(&config).unwrap_err().to_string().contains("in use"));
        running.server.shutdown().await;
    }
}
