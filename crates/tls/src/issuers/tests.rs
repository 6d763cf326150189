use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa};
use rustls::server::danger::ClientCertVerifier as _;
use tempfile::TempDir;

use super::*;
use crate::verify::of_issuers::OfIssuers;
use crate::{
    Authority, AuthorityError, Client, ClientSettings, KeyPair, Made, Names, Protocol, Server,
    ServerSettings, Subject, Trust, check_authority, read_authorities, self_signed,
};

type Signer = CertifiedIssuer<'static, rcgen::KeyPair>;

fn subject() -> Subject {
    Subject::new("root", [""; 0])
}

fn key(der: &[u8]) -> KeyId {
    Certificate::parse(der).unwrap().key_id()
}

fn trusting(pem: &str) -> (Trust, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("ca.pem");
    std::fs::write(&file, pem).unwrap();
    (Trust { authorities: Some(file), ..Trust::default() }, directory)
}

/// Returns the client's authority, or why the server has refused the client.
async fn shake(
    trust: &Trust,
    issuers: &Arc<Issuers>,
    made: &Made,
    admits: bool,
) -> Result<Option<KeyId>, String> {
    let key_pair = KeyPair::Made(self_signed(&subject()).unwrap().into());
    let (clients, protocol) = (Some(trust.clone()), Protocol::default());
    let server = Server::new(ServerSettings { key_pair, clients, protocol }, &[]).unwrap();
    let (key_pair, protocol) = (Some(KeyPair::Made(made.clone().into())), Protocol::default());
    let settings = ClientSettings { key_pair, servers: None, server_name: None, protocol };
    let (client, (near, far)) = (Client::new(settings, &[]).unwrap(), tokio::io::duplex(1 << 16));
    let accepting = async {
        match admits {
            true => server.accept_also(far, issuers.clone()).await.map(|(_, of)| of.issuer),
            false => server.accept_except(far, issuers.clone()).await.map(|_| None),
        }
    };
    tokio::join!(accepting, client.connect(near, "localhost")).0.map_err(|why| why.to_string())
}

/// The number of authorities that the next handshake of this client tries.
fn tries(issuers: &Issuers, made: &Made) -> usize {
    let der = made.der().unwrap().into();
    let chain = Chain { leaf: Leaf::new(&der), issuers: &[], now: UnixTime::now() };
    issuers.candidates(&chain, usize::MAX).len()
}

/// A certificate from an authority named `etcd-ca`. It does not identify the authority's key.
fn issue_bare(authority: &Authority) -> Made {
    let mut own = CertificateParams::default();
    own.distinguished_name = rcgen::DistinguishedName::new();
    own.distinguished_name.push(DnType::OrganizationName, "conclave");
    own.distinguished_name.push(DnType::CommonName, "etcd-ca");
    let issuer = rcgen::Issuer::new(own, rcgen::KeyPair::from_pem(&authority.key()).unwrap());
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = CertificateParams::default().signed_by(&key, &issuer).unwrap();
    Made { certificate: certificate.pem(), key: key.serialize_pem() }
}

/// `webpki` alone gives up after 100 signatures.
#[tokio::test]
async fn a_handshake_tries_one_of_many_authorities_with_the_same_name() {
    let all: Vec<_> = (0..122).map(|_| Authority::new("etcd-ca").unwrap()).collect();
    let ders: Vec<_> = all.iter().map(Authority::der).collect();
    let first = |count: usize| ders[..count].iter().map(Vec::as_slice);
    let (trust, _file) = trusting(&all[121].certificate());
    let trust = Trust { names: Names::Common(vec!["operator".to_owned()]), ..trust };
    let issuers = Arc::new(Issuers::default().updated(first(120), []));
    let (usual, bare) = (all[119].issue(&subject()).unwrap(), issue_bare(&all[119]));
    let stranger = issue_bare(&all[120]);
    assert_eq!([&usual, &bare, &stranger].map(|made| tries(&issuers, made)), [1, 120, 120]);
    let certificate = bare.certificate.clone() + &all[119].certificate().repeat(2);
    for made in [&usual, &bare, &bare, &Made { certificate, ..bare.clone() }] {
        assert_eq!(shake(&trust, &issuers, made, true).await, Ok(Some(key(&ders[119]))));
    }
    for made in [&stranger, &issue_bare(&all[121])] {
        assert!(shake(&trust, &issuers, made, true).await.is_err());
    }
    assert_eq!([&usual, &bare, &stranger].map(|made| tries(&issuers, made)), [1, 1, 0]);

    let issuers = Arc::new(issuers.updated(first(121), []));
    assert_eq!(tries(&issuers, &bare), 1);
    assert_eq!(shake(&trust, &issuers, &stranger, true).await, Ok(Some(key(&ders[120]))));
    let issuers = Arc::new(issuers.updated(first(119), [key(&ders[119])]));
    for made in [&usual, &bare, &stranger] {
        assert!(shake(&trust, &issuers, made, true).await.is_err());
    }

    let contents = crate::files::Contents::read(None, Some(&trust)).unwrap();
    let hints = |issuers| {
        let (checks, verdict) =
            (crate::verify::of_clients(&contents, &trust).unwrap(), std::sync::OnceLock::new());
        OfIssuers { checks, issuers, admits: true, verdict, presented: Default::default() }
            .root_hint_subjects()
            .len()
    };
    assert_eq!([hints(Arc::default()), hints(issuers)], [1, 0]);
}

fn signer(name: &str, parent: Option<&Signer>) -> Signer {
    let (mut params, key) = (CertificateParams::default(), rcgen::KeyPair::generate().unwrap());
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    match parent {
        Some(parent) => Signer::signed_by(params, key, parent).unwrap(),
        None => Signer::self_signed(params, key).unwrap(),
    }
}

#[tokio::test]
async fn a_client_belongs_to_its_nearest_authority_whatever_chain_it_presents() {
    let root = signer("root", None);
    let middle = signer("middle", Some(&root));
    let tenant = signer("tenant", Some(&middle));
    let client = signer("client", Some(&tenant));
    let (trust, _file) = trusting(&root.pem());
    let is_related = |signer: &Signer| {
        let checked = check_authority(signer.der(), &[trust.authorities.as_ref().unwrap()]);
        matches!(checked, Err(AuthorityError::Related { .. }))
    };
    assert_eq!([&root, &middle, &signer("root", None)].map(is_related), [true, true, false]);

    let (unrelated, _file) = trusting(&signer("other", None).pem());
    let (upper, own) = (&middle.der()[..], &tenant.der()[..]);
    let valid = Arc::new(Issuers::default().updated([upper, own], []));
    let revoked = Arc::new(valid.updated([upper], [key(own)]));
    for own_certificate in [&client, &tenant] {
        let certificate = [own_certificate, &middle, &tenant].map(Signer::pem).concat();
        let made = Made { certificate, key: own_certificate.key().serialize_pem() };
        assert_eq!(shake(&trust, &Arc::default(), &made, false).await, Ok(None));
        for trust in [&trust, &unrelated] {
            assert_eq!(shake(trust, &valid, &made, true).await, Ok(Some(key(own))));
            assert!(shake(trust, &valid, &made, false).await.is_err());
            assert!(shake(trust, &revoked, &made, true).await.unwrap_err().contains("revoked"));
        }
    }
}

#[tokio::test]
async fn dates_and_the_revocation_list_of_its_own_authority_apply_to_a_client() {
    let [cluster, tenant] = ["cluster", "tenant"].map(|name| Authority::new(name).unwrap());
    let expired = Authority::for_days("expired", -1).unwrap();
    let issuers = Arc::new(Issuers::default().updated([&*tenant.der(), &*expired.der()], []));
    let (mut trust, files) = trusting(&cluster.certificate());
    for made in [expired.issue(&subject()), tenant.issue(&Subject { days: -3..-2, ..subject() })] {
        let refusal = shake(&trust, &issuers, &made.unwrap(), true).await.unwrap_err();
        assert!(refusal.contains("expired at"), "{refusal}");
    }
    let (made, list) = (tenant.issue(&subject()).unwrap(), files.path().join("revoked"));
    trust.revoked = Some(list.clone());
    for (revoker, is_admitted) in [(&cluster, true), (&tenant, false)] {
        std::fs::write(&list, revoker.revoke(&[&made]).unwrap()).unwrap();
        assert_eq!(shake(&trust, &issuers, &made, true).await.is_ok(), is_admitted);
    }
    let leaf = check_authority(&made.der().unwrap(), &[]);
    assert!(matches!(leaf, Err(AuthorityError::Unusable { .. })));
}

#[test]
fn an_authority_is_read_as_people_save_it() {
    let (authority, file) = (Authority::new("a").unwrap(), tempfile::NamedTempFile::new().unwrap());
    let text = format!("\u{feff}{}", authority.certificate().replace('\n', "\r\n  "));
    let wide = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [authority.der(), text.into_bytes(), wide] {
        std::fs::write(&file, bytes).unwrap();
        assert_eq!(read_authorities(file.path()).unwrap(), [authority.der()]);
    }
}
