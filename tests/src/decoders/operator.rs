//! Tests the decoders of data that operators can edit: the identity file, flags and environment
//! variables, the configuration file, the file of stores, and certificates.

use std::{ffi::OsString, fs, os::unix::ffi::OsStringExt, path::Path};

use conclave_datadir::{self as datadir, DataDir, identity};
use conclave_node::{
    Config,
    config::{self, Invocation},
};
use conclave_tls::{Authority, Certificate, Subject, check_authority};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};

/// Opens a directory as a node does at startup. Returns whether this succeeds.
fn open(path: &Path) -> bool {
    let config = Config::default();
    let stored = match datadir::stored_bootstrap(path, &config) {
        Ok(stored) => stored,
        Err(_) => return false,
    };
    let bootstrap =
        stored.unwrap_or_else(|| identity::bootstrap(&config).expect("the defaults are valid"));
    DataDir::open(path, &bootstrap, &config).is_ok()
}

/// Uses the bytes as the identity file of a data directory. The node must either open or refuse the
/// directory, and must not change the file.
pub(super) fn identity_file(data: &[u8]) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("data");
    fs::create_dir(&path)
        .and_then(|()| fs::write(path.join("IDENTITY"), data))
        .expect("a new directory");
    open(&path);
    assert_eq!(fs::read(path.join("IDENTITY")).expect("it is there"), data, "never rewritten");
}

pub(super) fn identity_seeds() -> Vec<Vec<u8>> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("data");
    assert!(open(&path));
    vec![fs::read(path.join("IDENTITY")).expect("just written")]
}

fn lines(data: &[u8]) -> Vec<Vec<u8>> {
    data.split(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect()
}

fn judge(parsed: Result<Invocation, config::ConfigError>) {
    match parsed {
        Ok(Invocation::Serve { config, .. }) => {
            config.validate().expect("what is parsed is valid");
            assert!(config.request_timeout() >= config.election_timeout);
        }
        Ok(Invocation::Print(text)) => assert!(!text.is_empty()),
        Err(error) => {
            assert!(!error.to_string().is_empty());
            assert_ne!(error.exit_code(), 0);
        }
    }
}

/// Splits the bytes into lines. A line of the form `NAME=value` is an environment variable, unless
/// it begins with a dash. All other lines are arguments.
pub(super) fn flags(data: &[u8]) {
    let (mut arguments, mut environment) = (Vec::new(), Vec::new());
    for line in lines(data) {
        // Skip lines that could name a configuration file, because the result would depend on the
        // contents of that file.
        if line.windows(6).any(|part| part.eq_ignore_ascii_case(b"config")) {
            continue;
        }
        let split = line.iter().position(|byte| *byte == b'=');
        match split {
            Some(at) if line.first() != Some(&b'-') => {
                let (name, value) = (line[..at].to_vec(), line[at + 1..].to_vec());
                environment.push((OsString::from_vec(name), OsString::from_vec(value)));
            }
            _ => arguments.push(OsString::from_vec(line)),
        }
    }
    judge(config::parse(arguments, environment));
}

pub(super) fn flag_seeds() -> Vec<Vec<u8>> {
    [
        "--name=a\n--data-dir\n/tmp/a\n--heartbeat-interval=100\n--election-timeout\n1000\n--log-level=debug",
        "--name=a\n--initial-cluster=a=http://h:1,b=http://h:2\n--initial-advertise-peer-urls=http://h:1",
        "ETCD_NAME=b\nCONCLAVE_MAX_TXN_OPS=12\nETCD_GRPC_KEEPALIVE_INTERVAL=1h30m",
        "--version",
        "--help",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}

/// Uses the bytes as the configuration file.
pub(super) fn config_file(data: &[u8]) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("conclave.yaml");
    fs::write(&path, data).expect("a new file");
    let argument = format!("--config-file={}", path.display());
    judge(config::parse([OsString::from(argument)], []));
}

pub(super) fn config_file_seeds() -> Vec<Vec<u8>> {
    [
        "name: a\ndata-dir: /tmp/a\nheartbeat-interval: 100\nelection-timeout: 1000\n",
        "name: 'a'\ninitial-cluster: a=http://h:1\ninitial-advertise-peer-urls: \"http://h:1\"\nlog-outputs: [stderr, stdout]\n",
        "max-request-bytes: 1572864 # a comment\nsocket-reuse-port: true\n",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}

/// Uses the bytes as the file of `conclave store apply`.
pub(super) fn stores_file(data: &[u8]) {
    match conclave_cli::names_in_file(data, Path::new("no-such-directory")) {
        Ok(names) => assert!(names.iter().all(|name| conclave_catalog::check_name(name).is_ok())),
        Err(error) => assert!(!error.is_empty()),
    }
}

pub(super) fn stores_file_seeds() -> Vec<Vec<u8>> {
    let authority = Authority::new("authority").expect("there is randomness").certificate();
    let seeds = [
        "close-default: true\nstores:\n- name: a\n  quota-bytes: 2GiB\n  compaction: 1h\n",
        "x-a: &a {weight: 50, archive-keep: 30d}\nstores:\n- <<: *a\n  name: b\n  engine: paxos\n",
        &format!(r#"{{"stores": [{{"name": "c", "client-ca": {authority:?}}}]}}"#),
    ];
    let seeds = seeds.map(|text| text.as_bytes().to_vec()).to_vec();
    assert!(seeds.iter().all(|seed| conclave_cli::names_in_file(seed, Path::new("")).is_ok()));
    seeds
}

/// Reads a certificate, as if a client had presented it, or a tenant had named it as an authority.
pub(super) fn certificate(data: &[u8]) {
    let Ok(certificate) = Certificate::parse(data) else { return };
    assert_ne!(certificate.common_name().as_deref(), Some(""), "an empty name is none");
    if let Ok((hosts, addresses)) = certificate.hosts() {
        assert!(hosts.len() + addresses.len() <= data.len());
    }
    assert_ne!(certificate.why_not_now().as_deref(), Some(""), "a reason has words");
    let _ = (certificate.expires(), certificate.key_id(), certificate.is_issued_by(&certificate));
    let _ = check_authority(data, &[]);
}

pub(super) fn certificate_seeds() -> Vec<Vec<u8>> {
    let authority = Authority::new("authority").expect("there is randomness");
    let subjects = [
        Subject::new("alice", ["db.example", "10.0.0.1", "::1"]),
        Subject::new("", ["*.example"]),
        Subject::new("b\u{f6}b", [""; 0]),
    ];
    let encoded = |subject: &Subject| {
        let made = authority.issue(subject).expect("the names are valid");
        let parsed = CertificateDer::from_pem_slice(made.certificate.as_bytes());
        parsed.expect("just made").to_vec()
    };
    subjects.iter().map(encoded).chain([authority.der()]).collect()
}
