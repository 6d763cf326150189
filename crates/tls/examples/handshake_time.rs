//! Compares the time of a handshake with one authority and with 2,000 authorities of the same name.
//!
//! `cargo run --release -p conclave-tls --features make --example handshake_time`

use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

use conclave_tls::{
    Authority, Client, ClientSettings, Issuers, KeyPair, Made, Protocol, Server, ServerSettings,
    Subject, Trust,
};
use rcgen::{CertificateParams, DistinguishedName, DnType};

const ROUNDS: usize = 301;

/// A certificate that does not identify the key of its authority.
fn issue_bare(authority: &Authority) -> Result<Made, rcgen::Error> {
    let mut own = CertificateParams::default();
    own.distinguished_name = DistinguishedName::new();
    own.distinguished_name.push(DnType::OrganizationName, "conclave");
    own.distinguished_name.push(DnType::CommonName, "etcd-ca");
    let issuer = rcgen::Issuer::new(own, rcgen::KeyPair::from_pem(&authority.key())?);
    let key = rcgen::KeyPair::generate()?;
    let certificate = CertificateParams::default().signed_by(&key, &issuer)?;
    Ok(Made { certificate: certificate.pem(), key: key.serialize_pem() })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (cluster, file) = (Authority::new("cluster")?, tempfile::NamedTempFile::new()?);
    std::fs::write(&file, cluster.certificate())?;
    let subject = Subject::new("kube-apiserver-etcd-client", ["localhost"]);
    let settings = ServerSettings {
        key_pair: KeyPair::Made(cluster.issue(&subject)?.into()),
        clients: Some(Trust { authorities: Some(file.path().into()), ..Trust::default() }),
        protocol: Protocol::default(),
    };
    let server = Server::new(settings, &[])?;
    let all: Vec<_> = (0..2000).map(|_| Authority::new("etcd-ca")).collect::<Result<_, _>>()?;
    let (ders, last): (Vec<_>, _) = (all.iter().map(Authority::der).collect(), &all[1999]);
    let set = |ders: &[Vec<u8>]| Issuers::default().updated(ders.iter().map(Vec::as_slice), []);
    let sets = [set(&ders[1999..]), set(&ders)].map(Arc::new);
    for (kind, made) in [("with", last.issue_client(&subject)?), ("without", issue_bare(last)?)] {
        let (key_pair, protocol) = (Some(KeyPair::Made(made.into())), Protocol::default());
        let settings = ClientSettings { key_pair, servers: None, server_name: None, protocol };
        let client = Client::new(settings, &[])?;
        let mut times = [Vec::new(), Vec::new()];
        // The two sets take turns, so that other load on the machine affects both.
        for at in (0..2 * ROUNDS).map(|round| round % 2) {
            let ((near, far), began) = (tokio::io::duplex(1 << 16), Instant::now());
            let accepting = server.accept_also(far, Arc::clone(&sets[at]));
            tokio::try_join!(accepting, client.connect(near, "localhost"))?;
            times[at].push(began.elapsed());
        }
        let first = times[1][0];
        let [one, many] = times.map(|mut times| *times.select_nth_unstable(ROUNDS / 2).1);
        println!("certificate {kind} the identifier of its authority's key:");
        println!("  median of 1 authority {one:.1?}, of 2,000 {many:.1?} (first: {first:.1?})");
    }
    Ok(())
}
