//! Tests the forms of certificates and keys that `testdata/forms.sh` makes with OpenSSL.

use std::fs;
use std::path::PathBuf;

use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::*;
use crate::files::read_certificates;
use crate::{
    Authority, Client, ClientSettings, KeyPair, Made, Protocol, Server, ServerSettings,
    client_certificate,
};

/// The host for which the certificates are valid.
const HOST: &str = "a.etcd";

#[derive(Clone)]
struct Form {
    name: &'static str,
    /// `good`, `bad`, or `nameless` for a certificate that only a client can use.
    verdict: &'static str,
    chain: PathBuf,
    key: PathBuf,
    trust: Trust,
}

fn forms() -> (tempfile::TempDir, Vec<Form>) {
    let (dir, mut forms) = (tempfile::tempdir().unwrap(), Vec::new());
    let path = |name| dir.path().join(name);
    for file in include_str!("../../testdata/forms.txt").split("== ").skip(1) {
        let (head, text) = file.split_once('\n').unwrap();
        let words: Vec<_> = head.split_whitespace().collect();
        fs::write(path(words[0]), text).unwrap();
        if let [name, authority, key, verdict] = words[..] {
            let trust = Trust { authorities: Some(path(authority)), ..Trust::default() };
            forms.push(Form { name, verdict, chain: path(name), key: path(key), trust });
        }
    }
    (dir, forms)
}

fn named(forms: &[Form], name: &str) -> Form {
    forms.iter().find(|form| form.name == name).unwrap().clone()
}

impl Form {
    /// Connects a client and a server that both have this certificate. Returns the client's name.
    async fn shake(&self, version: &str) -> Result<String, Box<dyn std::error::Error>> {
        let key_pair = KeyPair::Files { certificate: self.chain.clone(), key: self.key.clone() };
        let protocol = Protocol::parse(&[], version, version)?;
        let client = ClientSettings {
            key_pair: Some(key_pair.clone()),
            servers: (self.verdict == "good").then(|| self.trust.clone()),
            server_name: None,
            protocol: protocol.clone(),
        };
        let server = ServerSettings { key_pair, clients: Some(self.trust.clone()), protocol };
        let (server, client) = (Server::new(server, &[])?, Client::new(client, &[])?);
        let (near, far) = tokio::io::duplex(1 << 16);
        let (accepted, dialed) = tokio::join!(server.accept(near), client.connect(far, HOST));
        let (accepted, _dialed) = (accepted?, dialed?);
        Ok(client_certificate(&accepted).unwrap().common_name().unwrap())
    }

    fn chain(&self) -> Vec<CertificateDer<'static>> {
        read_certificates(&self.chain).unwrap()
    }
}

/// The errors for a chain as a client's, and as the chain of the server `host`.
fn errors(chain: &[CertificateDer<'_>], trust: &Trust, host: &str, year: u64) -> [String; 2] {
    let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
    let (contents, host) = (Contents::read(None, Some(trust)).unwrap(), host.try_into().unwrap());
    let clients = of_clients(&contents, trust).unwrap();
    let servers = of_servers(&contents, Some(trust)).unwrap();
    let errors = [
        clients.verify_client_cert(&chain[0], &chain[1..], now).err(),
        servers.verify_server_cert(&chain[0], &chain[1..], &host, &[], now).err(),
    ];
    let text = |error| crate::Failure::from(std::io::Error::other::<Error>(error)).to_string();
    errors.map(|error| error.map(text).unwrap_or_default())
}

#[tokio::test(start_paused = true)]
async fn each_supported_form_works_for_clients_and_servers() {
    let (_dir, forms) = forms();
    for form in forms.iter().filter(|form| form.verdict != "bad") {
        for version in ["TLS1.2", "TLS1.3"] {
            let name = form.shake(version).await.map_err(|error| error.to_string());
            assert_eq!(name.as_deref(), Ok("alice"), "{} with {version}", form.name);
        }
    }
}

#[test]
fn each_supported_form_needs_the_right_issuer_date_and_name_and_can_be_revoked() {
    let (dir, forms) = forms();
    // This authority has the same name as the real ones.
    let stranger = Authority::new("authority").unwrap();
    let write = |name: &str, text: String| {
        fs::write(dir.path().join(name), text).unwrap();
        Some(dir.path().join(name))
    };
    let foreign = Trust { authorities: write("other", stranger.certificate()), ..Trust::default() };
    for form in forms.iter().filter(|form| form.verdict != "bad") {
        let (chain, trust) = (form.chain(), &form.trust);
        let refused = |chain: &[CertificateDer<'_>], trust: &Trust, year, why: &str| {
            for error in errors(chain, trust, HOST, year) {
                assert!(error.contains(why), "{}: {error:?} instead of {why:?}", form.name);
            }
        };
        refused(&chain, &foreign, 2030, "not signed by a trusted authority");
        let (mut altered, mut bytes) = (chain.clone(), chain[0].to_vec());
        let at = bytes.windows(5).rposition(|word| word == b"alice").unwrap();
        bytes[at..at + 5].copy_from_slice(b"admin");
        altered[0] = bytes.into();
        refused(&altered, trust, 2030, "not signed by a trusted authority");
        refused(&chain, trust, 2200, "expired at");
        refused(&chain, trust, 2010, "is not valid before");
        let certificate = fs::read_to_string(&form.chain).unwrap();
        let list = stranger.revoke(&[&Made { certificate, key: String::new() }]).unwrap();
        refused(&chain, &Trust { revoked: write("list", list), ..trust.clone() }, 2030, "revoked");
        for names in [Names::Common(vec!["bob".into()]), Names::Hosts(vec!["alice".into()])] {
            refused(&chain, &Trust { names, ..trust.clone() }, 2030, "none of the allowed names");
        }
        let [client, server] = errors(&chain, trust, "alice", 2030);
        assert!(client.is_empty() && server.ends_with("not alice"), "{}: {server}", form.name);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_must_have_the_key_of_its_certificate() {
    let (dir, forms) = forms();
    let other_key = fs::read(dir.path().join("p256.key")).unwrap();
    for (name, version) in [("version-1", "TLS1.2"), ("version-1", "TLS1.3"), ("listed", "")] {
        let (form, protocol) = (named(&forms, name), Protocol::parse(&[], "", version).unwrap());
        let key = crate::keys::read(&other_key, &protocol.provider()).unwrap();
        let borrowed = SingleCertAndKey::from(CertifiedKey::new(form.chain(), key));
        let client = rustls::ClientConfig::builder_with_provider(protocol.provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Servers(None)))
            .with_client_cert_resolver(Arc::new(borrowed));
        let client = tokio_rustls::TlsConnector::from(Arc::new(client));
        let key_pair = KeyPair::Files { certificate: form.chain, key: form.key };
        let server = ServerSettings { key_pair, clients: Some(form.trust), protocol };
        let server = Server::new(server, &[]).unwrap();
        let (near, far) = tokio::io::duplex(1 << 16);
        let dialing = client.connect(HOST.try_into().unwrap(), far);
        let (accepted, _dialed) = tokio::join!(server.accept(near), dialing);
        assert!(accepted.unwrap_err().to_string().contains("not signed"), "{name} {version}");
    }
}

#[test]
fn a_star_stands_for_exactly_one_label() {
    let (_dir, forms) = forms();
    let form = named(&forms, "wildcard");
    let is_allowed = |host: &str| {
        let trust = Trust { names: Names::Hosts(vec![host.into()]), ..form.trust.clone() };
        errors(&form.chain(), &trust, HOST, 2030)[0].is_empty()
    };
    for host in ["b.etcd", "B.Etcd", "b.etcd.", "*.etcd"] {
        assert!(is_allowed(host), "{host}");
    }
    for host in ["etcd", ".etcd", "a.b.etcd", "a.etcd.com", "a.xetcd", "*", "127.0.0.1"] {
        assert!(!is_allowed(host), "{host}");
    }
}

#[test]
fn a_revocation_list_can_have_version_1() {
    let (dir, forms) = forms();
    let form = named(&forms, "version-1");
    let with = |list| Trust { revoked: Some(dir.path().join(list)), ..form.trust.clone() };
    assert_eq!(errors(&form.chain(), &with("empty.crl"), HOST, 2030)[0], "");
    assert!(errors(&form.chain(), &with("version-1.crl"), HOST, 2030)[0].ends_with("revoked"));
    assert!(Revoked::default().add(&form.chain()[0].to_vec().into()).is_err());
}

#[tokio::test(start_paused = true)]
async fn each_other_form_gets_a_line_with_the_cause() {
    let (dir, mut forms) = forms();
    for name in ["version-1", "key-p521", "key-rsa2560"] {
        let key = dir.path().join("java-p384.key");
        forms.push(Form { key, verdict: "bad", ..named(&forms, name) });
    }
    let mut lines = String::new();
    for form in forms.iter().filter(|form| form.verdict == "bad") {
        lines += &format!("{}: {}\n", form.name, form.shake("").await.expect_err(form.name));
    }
    let lines = lines.replace("the other side's certificate is not accepted: ", "");
    expect_test::expect![[r#"
        issuer-of-version-1: each issuer in its chain needs X.509 version 3 and CA:TRUE
        issuer-without-ca-flag: each issuer in its chain needs X.509 version 3 and CA:TRUE
        wildcard-beyond-constraints: it has a name that the name constraints of its authority do not allow
        wildcard-over-excluded-name: it has a name that the name constraints of its authority do not allow
        ca-flag-for-mail: the other side's certificate is not made for this purpose (extended key usage)
        critical-extension: the certificate file /critical-extension holds a certificate that cannot be used: it or its issuer has a critical extension that is not supported
        sha1: CN=alice has an unsupported signature (sha1WithRSAEncryption): sign it with SHA-256
        long-salt: CN=alice has an unsupported signature (id-RSASSA-PSS): sign it with SHA-256 and a salt as long as the hash
        short-authority: CN=authority has an unsupported key (RSA of another size): use RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519
        authority-on-p224: CN=authority has an unsupported key (secp224r1): use RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519
        short-key: the certificate file /short-key has an unsupported key (RSA of another size): use RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519
        encrypted-key: the key file /encrypted.key is encrypted: store it without a password
        version-1: the key in /java-p384.key does not belong to the certificate in /version-1
        key-p521: the key in /java-p384.key does not belong to the certificate in /key-p521
        key-rsa2560: the key in /java-p384.key does not belong to the certificate in /key-rsa2560
    "#]].assert_eq(&lines.replace(dir.path().to_str().unwrap(), ""));
}
