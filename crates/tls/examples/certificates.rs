//! Makes a certificate authority for development, and certificates for servers and users:
//!
//! ```sh
//! cargo run -p conclave-tls --example certificates -- DIR [--host HOST]... [USER]...
//! ```
//!
//! Afterwards, `DIR` contains `ca.pem`, `ca.key`, `server.pem` and `server.key`. It also contains a
//! certificate and a key for each user. The common name of a user's certificate is the name of the
//! user. If `DIR` already contains an authority, the program uses this authority.

use std::error::Error;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

use conclave_tls::{Authority, Made, Subject};

const NAME: &str = "conclave development authority";
const HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let dir = arguments.next().ok_or("the first argument is the directory for the certificates")?;
    let dir = Path::new(&dir);
    let (mut hosts, mut users) = (HOSTS.map(str::to_owned).to_vec(), Vec::new());
    while let Some(argument) = arguments.next() {
        if argument == "--host" {
            hosts.push(arguments.next().ok_or("--host needs a name or an IP address")?);
        } else {
            users.push(argument);
        }
    }
    fs::create_dir_all(dir)?;
    let key = dir.join("ca.key");
    let authority = if key.exists() {
        Authority::with_key(NAME, &fs::read_to_string(key)?)?
    } else {
        let authority = Authority::new(NAME)?;
        store(dir, "ca", &Made { certificate: authority.certificate(), key: authority.key() })?;
        authority
    };
    store(dir, "server", &authority.issue(&Subject::new("server", hosts))?)?;
    for user in users {
        store(dir, &user, &authority.issue(&Subject::new(user.as_str(), HOSTS))?)?;
    }
    Ok(())
}

/// Writes a certificate and its key. Only the user who runs this program can read the key.
fn store(dir: &Path, name: &str, made: &Made) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(dir.join(format!("{name}.key")))?.write_all(made.key.as_bytes())?;
    fs::write(dir.join(format!("{name}.pem")), &made.certificate)
}
