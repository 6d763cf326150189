//! Real handshakes on loopback, with certificates that the tests make.

#![allow(clippy::unwrap_used, reason = "a test's helpers may panic as its tests do")]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_tls::{
    Authority, CHECK_EVERY, Client, ClientSettings, KeyPair, Made, Names, Protocol, Server,
    ServerSettings, Subject, TlsError, Trust, client_certificate, self_signed,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A certificate authority, and a directory for the files of servers and clients.
struct Office {
    authority: Authority,
    dir: TempDir,
}

impl Office {
    fn open() -> Self {
        let (authority, dir) = (Authority::new("office").unwrap(), tempfile::tempdir().unwrap());
        fs::write(dir.path().join("ca.pem"), authority.certificate()).unwrap();
        Self { authority, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn issue(&self, common_name: &str) -> Made {
        self.authority.issue(&Subject::new(common_name, ["127.0.0.1", "localhost"])).unwrap()
    }

    /// Stores a certificate and its key.
    fn store(&self, name: &str, made: &Made) -> KeyPair {
        let (certificate, key) = (self.path(name), self.path(&format!("{name}.key")));
        fs::write(&certificate, &made.certificate).unwrap();
        fs::write(&key, &made.key).unwrap();
        KeyPair::Files { certificate, key }
    }

    fn trust(&self) -> Trust {
        Trust { authorities: Some(self.path("ca.pem")), ..Trust::default() }
    }

    /// A server that asks its clients for certificates.
    fn server(&self) -> ServerSettings {
        ServerSettings {
            key_pair: self.store("server.pem", &self.issue("server")),
            clients: Some(self.trust()),
            protocol: Protocol::default(),
        }
    }

    fn client(&self, made: &Made) -> ClientSettings {
        ClientSettings {
            key_pair: Some(self.store("client.pem", made)),
            servers: Some(self.trust()),
            server_name: None,
            protocol: Protocol::default(),
        }
    }
}

/// Connects a client to a server, and sends a byte in both directions. Returns the common name that
/// the server found in the client's certificate. After a failure, returns the errors of both sides.
async fn shake(server: &Server, client: &Client) -> Result<Option<String>, [String; 2]> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accepting = async {
        let mut stream = server.accept(listener.accept().await.unwrap().0).await?;
        let name = client_certificate(&stream).and_then(|found| found.common_name());
        let byte = stream.read_u8().await?;
        stream.write_u8(byte + 1).await?;
        stream.shutdown().await?;
        Ok::<_, conclave_tls::Failure>(name)
    };
    let dialing = async {
        let stream = TcpStream::connect(address).await.unwrap();
        let mut stream = client.connect(stream, "127.0.0.1").await?;
        // Check that the server accepted the client's first key share. If the server refuses this
        // share, the handshake needs another round trip.
        assert_eq!(format!("{:?}", stream.get_ref().1.handshake_kind()), "Some(Full)");
        stream.write_u8(7).await?;
        assert_eq!(stream.read_u8().await?, 8);
        Ok::<_, conclave_tls::Failure>(())
    };
    match tokio::join!(accepting, dialing) {
        (Ok(name), Ok(())) => Ok(name),
        (accepted, dialed) => {
            let told = |why: Option<String>| why.unwrap_or_else(|| "ok".to_owned());
            let accepted = accepted.err().map(|why| why.to_string());
            Err([told(accepted), told(dialed.err().map(|why| why.to_string()))])
        }
    }
}

async fn meet(
    server: ServerSettings,
    client: ClientSettings,
) -> Result<Option<String>, [String; 2]> {
    shake(&Server::new(server, &[]).unwrap(), &Client::new(client, &[]).unwrap()).await
}

/// Connects a client that the server refuses. Returns the server's error.
async fn refusal(server: ServerSettings, client: ClientSettings) -> String {
    let [server, _] = meet(server, client).await.unwrap_err();
    server
}

#[tokio::test]
async fn both_sides_prove_their_identity() {
    let office = Office::open();
    let (server, client) = (office.server(), office.client(&office.issue("alice")));
    assert_eq!(meet(server.clone(), client.clone()).await, Ok(Some("alice".to_owned())));
    let old = Protocol::parse(&["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"], "", "TLS1.2").unwrap();
    let old = ClientSettings { protocol: old, ..client };
    assert_eq!(meet(server.clone(), old).await, Ok(Some("alice".to_owned())));
    let anonymous = ClientSettings { key_pair: None, ..office.client(&office.issue("")) };
    let open = ServerSettings { clients: None, ..server };
    assert_eq!(meet(open, anonymous).await, Ok(None));
}

#[tokio::test]
async fn each_refused_client_gets_its_own_line() {
    let (office, other) = (Office::open(), Office::open());
    let server = office.server();
    let subject = Subject::new("late", ["127.0.0.1"]);
    let late = office.authority.issue(&Subject { days: -9..-8, ..subject.clone() }).unwrap();
    let early = office.authority.issue(&Subject { days: 8..9, ..subject }).unwrap();
    let stranger = other.authority.issue(&Subject::new("stranger", ["127.0.0.1"])).unwrap();
    let mut lines = Vec::new();
    lines.push(refusal(server.clone(), office.client(&stranger)).await);
    for made in [late, early] {
        let line = refusal(server.clone(), office.client(&made)).await;
        lines.push(line.split(" 2").next().unwrap().to_owned());
    }
    let anonymous = ClientSettings { key_pair: None, ..office.client(&office.issue("")) };
    lines.push(refusal(server.clone(), anonymous).await);
    let names = Names::Common(vec!["alice".to_owned(), "bob".to_owned()]);
    let choosy = Some(Trust { names, ..office.trust() });
    let choosy = ServerSettings { clients: choosy, ..server.clone() };
    lines.push(refusal(choosy, office.client(&office.issue("eve"))).await);
    let names = Names::Hosts(vec!["db.example".to_owned()]);
    let choosy = Some(Trust { names, ..office.trust() });
    let choosy = ServerSettings { clients: choosy, ..server.clone() };
    lines.push(refusal(choosy, office.client(&office.issue("eve"))).await);
    let doubting =
        ClientSettings { servers: Some(other.trust()), ..office.client(&office.issue("")) };
    lines.push(refusal(server, doubting).await);
    expect_test::expect![[r#"
        the other side's certificate is not signed by a trusted authority
        the other side's certificate expired at
        the other side's certificate is not valid before
        the other side presented no certificate, and this one asks for one
        client certificate authentication failed: it has none of the allowed names
        client certificate authentication failed: it has none of the allowed names
        remote error: tls: error decrypting message"#]]
    .assert_eq(&lines.join("\n"));
}

#[tokio::test]
async fn a_client_notices_a_server_with_another_name() {
    let office = Office::open();
    let elsewhere = office.authority.issue(&Subject::new("", ["10.0.0.1", "db"])).unwrap();
    let server =
        ServerSettings { key_pair: office.store("other.pem", &elsewhere), ..office.server() };
    let client = office.client(&office.issue("alice"));
    let [told, why] = meet(server.clone(), client.clone()).await.unwrap_err();
    expect_test::expect![[r#"
        the other side's certificate is valid for 10.0.0.1, db, not 127.0.0.1
        remote error: tls: bad certificate"#]]
    .assert_eq(&format!("{why}\n{told}"));
    let named = ClientSettings { server_name: Some("db".to_owned()), ..client };
    assert_eq!(meet(server, named).await, Ok(Some("alice".to_owned())));
}

#[tokio::test]
async fn a_certificate_that_signs_itself_is_trusted_where_it_is_listed() {
    let office = Office::open();
    let own = self_signed(&Subject::new("me", ["127.0.0.1"])).unwrap();
    let key_pair = office.store("own.pem", &own);
    let trust = Trust { authorities: Some(office.path("own.pem")), ..Trust::default() };
    let server = ServerSettings { key_pair, clients: Some(trust.clone()), ..office.server() };
    let client = ClientSettings { servers: Some(trust), ..office.client(&own) };
    assert_eq!(meet(server, client).await, Ok(Some("me".to_owned())));
}

/// Makes an authority, and a certificate that this authority signs. The function `change` edits the
/// parameters of the authority's own certificate.
fn issued_by(change: impl FnOnce(&mut rcgen::CertificateParams)) -> (Made, Made) {
    let made =
        |certificate: String, key: &rcgen::KeyPair| Made { certificate, key: key.serialize_pem() };
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    change(&mut params);
    let key = rcgen::KeyPair::generate().unwrap();
    let authority = made(params.self_signed(&key).unwrap().pem(), &key);
    let issuer = rcgen::Issuer::new(params, key);
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(rcgen::DnType::CommonName, "eve");
    let key = rcgen::KeyPair::generate().unwrap();
    (authority, made(params.signed_by(&key, &issuer).unwrap().pem(), &key))
}

#[tokio::test]
async fn only_an_authority_that_is_valid_now_can_sign() {
    let office = Office::open();
    let server = office.server();
    let listed = office.path("listed.pem");
    let trust = Trust { authorities: Some(listed.clone()), ..Trust::default() };
    let server = ServerSettings { clients: Some(trust), ..server };
    let (authority, eve) = issued_by(|_| {});
    fs::write(&listed, authority.certificate).unwrap();
    assert_eq!(meet(server.clone(), office.client(&eve)).await, Ok(Some("eve".to_owned())));
    let (no_authority, by_no_authority) = issued_by(|params| params.is_ca = rcgen::IsCa::NoCa);
    let (expired, by_expired) =
        issued_by(|params| params.not_after = rcgen::date_time_ymd(2020, 1, 1));
    // The server must refuse certificates that were signed by `no_authority` or by `expired`, even
    // if the same file also contains a good authority.
    for good in ["", &office.authority.certificate()] {
        for (bad, signed) in [(&no_authority, &by_no_authority), (&expired, &by_expired)] {
            fs::write(&listed, format!("{good}{}", bad.certificate)).unwrap();
            let why = refusal(server.clone(), office.client(signed)).await;
            assert_eq!(why, "the other side's certificate is not signed by a trusted authority");
        }
    }
    // A certificate needs no trusted issuer if it is itself in the server's file of trusted
    // certificates.
    fs::write(&listed, &no_authority.certificate).unwrap();
    assert!(meet(server, office.client(&no_authority)).await.is_ok());
}

#[tokio::test]
async fn a_revoked_certificate_is_refused_on_both_sides() {
    let office = Office::open();
    let (alice, bob) = (office.issue("alice"), office.issue("bob"));
    let list = office.authority.revoke(&[&bob]).unwrap();
    fs::write(office.path("revoked.pem"), list).unwrap();
    let trust = Trust { revoked: Some(office.path("revoked.pem")), ..office.trust() };
    let server = ServerSettings { clients: Some(trust.clone()), ..office.server() };
    assert!(meet(server.clone(), office.client(&alice)).await.is_ok());
    let line = refusal(server.clone(), office.client(&bob)).await;
    assert_eq!(line, "the other side's certificate is revoked");
    let fallen = ServerSettings { key_pair: office.store("bob.pem", &bob), ..server };
    let client = ClientSettings { servers: Some(trust), ..office.client(&alice) };
    let [_, why] = meet(fallen, client).await.unwrap_err();
    assert_eq!(why, "the other side's certificate is revoked");
}

#[tokio::test]
async fn changed_files_count_for_new_connections_and_broken_ones_do_not() {
    let office = Office::open();
    let settings = office.server();
    let server = Server::new(settings.clone(), &[]).unwrap();
    let client = Client::new(office.client(&office.issue("alice")), &[]).unwrap();
    assert!(shake(&server, &client).await.is_ok());
    let pause = async || {
        tokio::time::pause();
        tokio::time::advance(CHECK_EVERY + Duration::from_millis(50)).await;
        tokio::time::resume();
    };

    let KeyPair::Files { certificate, key } = &settings.key_pair else { panic!() };
    fs::write(key, "not a key").unwrap();
    pause().await;
    assert!(shake(&server, &client).await.is_ok(), "the former key stays in use");

    let subject = Subject::new("server", ["127.0.0.1"]);
    let expired = Subject { days: -9..-8, ..subject.clone() };
    office.store("server.pem", &office.authority.issue(&expired).unwrap());
    pause().await;
    assert!(shake(&server, &client).await.is_ok(), "the former certificate stays in use");

    let next = Authority::new("next").unwrap();
    let made = next.issue(&subject).unwrap();
    fs::write(certificate, &made.certificate).unwrap();
    fs::write(key, &made.key).unwrap();
    pause().await;
    let [_, why] = shake(&server, &client).await.unwrap_err();
    assert_eq!(why, "the other side's certificate is not signed by a trusted authority");

    // Check that the client reads its file of authorities again after a change.
    fs::write(office.path("ca.pem"), office.authority.certificate() + &next.certificate()).unwrap();
    pause().await;
    assert!(shake(&server, &client).await.is_ok());
}

fn start_error(settings: ServerSettings) -> TlsError {
    Server::new(settings, &[]).unwrap_err()
}

#[test]
fn each_unusable_file_has_its_error() {
    let office = Office::open();
    let good = office.server();
    let other = office.store("other.pem", &office.issue("other"));
    let (KeyPair::Files { certificate, key }, KeyPair::Files { key: other, .. }) =
        (good.key_pair.clone(), other)
    else {
        panic!()
    };
    let with = |certificate: &Path, key: &Path| ServerSettings {
        key_pair: KeyPair::Files { certificate: certificate.into(), key: key.into() },
        ..good.clone()
    };
    let absent = office.path("absent.pem");
    fs::write(office.path("empty.pem"), "").unwrap();
    let revoked = Trust { revoked: Some(office.path("empty.pem")), ..office.trust() };
    let errors = [
        start_error(with(&absent, &key)),
        start_error(with(&certificate, &office.path("empty.pem"))),
        start_error(with(&key, &key)),
        start_error(with(&certificate, &other)),
        start_error(ServerSettings { clients: Some(revoked), ..good.clone() }),
    ];
    let lines =
        errors.map(|error| error.to_string().replace(office.dir.path().to_str().unwrap(), ""));
    expect_test::expect![[r#"
        cannot read the certificate file /absent.pem: No such file or directory (os error 2)
        the key file /empty.pem holds no private key in PEM form
        the certificate file /server.pem.key holds no certificate in PEM form
        the key in /other.pem.key does not belong to the certificate in /server.pem
        the certificate revocation list /empty.pem holds no list in PEM or DER form"#]]
    .assert_eq(&lines.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_handshake_times_out() {
    let server = Server::new(Office::open().server(), &[]).unwrap();
    let (near, mut far) = tokio::io::duplex(1024);
    far.write_all(b"\x16\x03\x01\x02\x00\x01").await.unwrap();
    let began = tokio::time::Instant::now();
    let why = server.accept(near).await.unwrap_err().to_string();
    assert_eq!(why, "the other side did not finish the handshake in time");
    assert_eq!(began.elapsed().as_secs(), conclave_tls::HANDSHAKE_LIMIT.as_secs());
}

#[tokio::test]
async fn files_are_read_however_they_were_saved() {
    let wide = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
    type Save<'a> = &'a dyn Fn(&str) -> Vec<u8>;
    let forms: [(&str, Save<'_>); 6] = [
        ("CRLF", &|text| text.replace('\n', "\r\n").into()),
        ("UTF-8 with a mark", &|text| format!("\u{feff}{text}").into()),
        ("UTF-16LE", &|text| wide(&format!("\u{feff}{text}"), u16::to_le_bytes)),
        ("UTF-16BE", &|text| wide(&format!("\u{feff}{text}"), u16::to_be_bytes)),
        ("UTF-16 without a mark", &|text| wide(text, u16::to_le_bytes)),
        ("a comment in Latin-1", &|text| [b"# M\xfcller\n", text.as_bytes()].concat()),
    ];
    let mut broken = Vec::new();
    for (form, save) in forms {
        for name in ["server.pem", "server.pem.key", "ca.pem", "crl.pem"] {
            let office = Office::open();
            let (mut server, client) = (office.server(), office.client(&office.issue("ann")));
            let list = office.authority.revoke(&[&office.issue("bob")]).unwrap();
            fs::write(office.path("crl.pem"), list).unwrap();
            server.clients.as_mut().unwrap().revoked = Some(office.path("crl.pem"));
            let file = office.path(name);
            fs::write(&file, save(&fs::read_to_string(&file).unwrap())).unwrap();
            match Server::new(server, &[]) {
                Ok(server) => {
                    drop(shake(&server, &Client::new(client, &[]).unwrap()).await.unwrap())
                }
                Err(_) => broken.push(format!("{name}: {form}")),
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// cert-manager writes the root into `ca.crt`, and the intermediates behind the certificate.
#[tokio::test]
async fn both_sides_can_refuse_the_other_issuers_below_their_root() {
    let office = Office::open();
    let issue = |issuer: &Authority| {
        let made = issuer.issue(&Subject::new("member", ["127.0.0.1", "localhost"])).unwrap();
        Made { certificate: made.certificate + &issuer.certificate(), key: made.key }
    };
    // Whoever can use the other issuer can give it the same name.
    let [members, other] = [(); 2].map(|()| office.authority.intermediate("members").unwrap());
    let connect = async |of_server: &Authority, of_client: &Authority, is_strict: [bool; 2]| {
        let [clients, servers] =
            is_strict.map(|only_own_issuer| Some(Trust { only_own_issuer, ..office.trust() }));
        let key_pair = office.store("own.pem", &issue(of_server));
        let server = ServerSettings { key_pair, clients, protocol: Protocol::default() };
        let client = ClientSettings { servers, ..office.client(&issue(of_client)) };
        shake(&Server::new(server, &[]).unwrap(), &Client::new(client, &[]).unwrap()).await
    };
    connect(&members, &members, [true, true]).await.unwrap();
    connect(&office.authority, &office.authority, [true, true]).await.unwrap();
    for stranger in [&other, &office.authority] {
        connect(&members, stranger, [false, false]).await.unwrap();
        let refused = connect(&members, stranger, [true, false]).await.unwrap_err().concat();
        assert!(refused.contains("not signed by a trusted authority"), "{refused}");
        let refused = connect(stranger, &members, [false, true]).await.unwrap_err().concat();
        assert!(refused.contains("not signed by a trusted authority"), "{refused}");
    }

    let alone = members.issue(&Subject::new("member", ["127.0.0.1"])).unwrap();
    let servers = Some(Trust { only_own_issuer: true, ..office.trust() });
    let error = Client::new(ClientSettings { servers, ..office.client(&alone) }, &[]).unwrap_err();
    assert!(error.to_string().contains("lacks the certificate of its issuer"), "{error}");
}
