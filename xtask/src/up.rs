//! `cargo xtask up`: runs a cluster on this machine until Ctrl-C.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use xtask::engine::Engine;
use xtask::server::{Launch, Ports};
use xtask::{command, workspace};

use crate::certs;

const POLL: Duration = Duration::from_millis(100);
const REMEDY: &str = "An existing cluster keeps its members, ports, engine and TLS. To run another \
                      cluster, choose a new --data-dir and a free --base-port.";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of nodes. An existing cluster keeps its members.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// The engine that replicates the data. An existing cluster keeps its engine.
    #[arg(long, value_enum, default_value_t)]
    engine: Engine,
    /// Directory for data and logs. The directory is kept between runs. With `--secure`, the
    /// default is `.conclave/secure`.
    #[arg(
        long,
        default_value = ".conclave",
        default_value_if("secure", "true", ".conclave/secure")
    )]
    data_dir: PathBuf,
    /// Node i gets the client port P+2i and the peer port P+2i+1. Default: 2379/2380, 22379/22380,
    /// 32379/32380 and so on.
    #[arg(long, value_name = "P")]
    base_port: Option<u16>,
    /// Use TLS for clients and between the nodes. The command creates the certificates if they are
    /// missing. An existing cluster keeps its addresses, which begin with `http` or `https`. So
    /// with the same data directory, use this flag either always or never.
    #[arg(long)]
    tls: bool,
    /// Like `--tls`, and protect the stores: each store gets a client certificate that chooses it,
    /// and only the administrator can use `default`.
    #[arg(long)]
    secure: bool,
    /// Number of stores besides `default`. The command creates `store-1`, `store-2` and so on if
    /// they are missing.
    #[arg(long, value_name = "N", default_value_t = 0)]
    stores: u8,
    /// Run the optimised build. Optimised nodes are faster, but the first build takes many minutes.
    #[arg(long)]
    release: bool,
    /// Run this `conclave` program, and build nothing.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "release")]
    conclave: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let nodes = usize::from(args.nodes);
    let ports = match args.base_port {
        Some(base) => Ports::from_base(base, nodes)?,
        None => Ports::customary(nodes)?,
    };
    let data_dir = workspace::root().join(&args.data_dir);
    let program = match &args.conclave {
        Some(program) => program.clone(),
        None if args.release => workspace::release_node()?,
        None => workspace::development_node()?,
    };
    command::interrupted();
    let certificates = data_dir.join("certs");
    let has_tls = args.tls || args.secure;
    if has_tls && !certificates.join("root.pem").exists() {
        certs::make(&certificates, &[], &["root".to_owned()])?;
    }
    let flags = [args.engine.flag()]
        .into_iter()
        .chain(args.secure.then(|| "--client-cert-auth".to_owned()));
    let certificates = has_tls.then_some(&*certificates);
    let launch = Launch::at(&ports).program(&program).dir(&data_dir).flags(flags);
    let started = launch.certificates(certificates).start();
    let mut cluster = started.map_err(|error| anyhow!("{error:#}\n{REMEDY}"))?;

    let hosts: Vec<String> = ports.iter().map(|p| format!("127.0.0.1:{}", p.client)).collect();
    for server in cluster.servers() {
        println!("{}  {}  process {}", server.name(), server.endpoint(), server.pid());
    }
    println!("data and logs: {}", args.data_dir.display());
    if !args.release && args.conclave.is_none() {
        println!("This is a development build. `--release` runs the fast one.");
    }
    let proof =
        certificates.map_or(Vec::new(), |dir| tls_flags(dir, ["ca.pem", "root.pem", "root.key"]));
    let connection = [&["--endpoints".to_owned(), hosts.join(",")], &*proof].concat();
    let conclave = line(&[program.display().to_string()]);
    match has_tls {
        true => println!("console: {conclave} console {}", line(&connection)),
        false => println!("console: {}/console/", cluster.servers()[0].endpoint()),
    }
    println!("try: {conclave} {} put hello world", line(&connection));
    let credentials = args.secure.then(|| data_dir.join("credentials"));
    create_stores(&program, &connection, args.stores, credentials.as_deref())?;
    if let Some(credentials) = credentials {
        for name in (1..=args.stores).map(|store| format!("store-{store}")) {
            let files = tls_flags(&credentials.join(&name), ["ca.crt", "tls.crt", "tls.key"]);
            let flags = line(&[&connection[..2], &files].concat());
            println!("{name}: {conclave} {flags} put hello {name}");
        }
    } else if args.stores > 0 {
        println!("stores: default, and store-1 to store-{}", args.stores);
        println!("try: {conclave} {} put hello world --store store-1", line(&connection));
    }
    println!("Ctrl-C ends all nodes.");

    while !command::interrupted() {
        if let Err(death) = cluster.check_alive() {
            // The terminal sends Ctrl-C to the nodes too. So if the user pressed Ctrl-C, a node
            // that has ended is not a failure.
            thread::sleep(POLL);
            if command::interrupted() {
                break;
            }
            let stopped = cluster.stop();
            bail!("{death:#}{}", stopped.err().map(|e| format!("\n{e:#}")).unwrap_or_default());
        }
        thread::sleep(POLL);
    }
    println!("\nending {nodes} nodes");
    cluster.stop()
}

/// The flags for the servers' authority, the client's certificate and its key.
fn tls_flags(dir: &Path, files: [&str; 3]) -> Vec<String> {
    let pairs = ["--cacert", "--cert", "--key"].into_iter().zip(files);
    pairs.flat_map(|(flag, file)| [flag.to_owned(), dir.join(file).display().to_string()]).collect()
}

/// Joins words to a line for a shell.
fn line(words: &[String]) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,".contains(c);
    let quoted = |word: &String| match word.chars().all(is_plain) {
        true => word.clone(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    };
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// Creates the stores that do not exist yet. With `credentials`, each store gets a folder there.
fn create_stores(
    program: &Path,
    connection: &[String],
    stores: u8,
    credentials: Option<&Path>,
) -> Result<()> {
    if credentials.is_some() {
        let mut close = Command::new(program);
        command::run(
            close.args(["store", "close-default"]).args(connection).stdout(Stdio::null()),
        )?;
    }
    for store in 1..=stores {
        let name = format!("store-{store}");
        let ask = |verb| {
            let mut command = Command::new(program);
            command.args(["store", verb, &name]).args(connection).stdout(Stdio::null());
            command
        };
        let folder = credentials.map(|dir| dir.join(&name));
        let flag = folder.as_ref().map(|dir| format!("--credentials={}", dir.display()));
        if !ask("show").stderr(Stdio::null()).status()?.success() {
            command::run(ask("create").args(flag))?;
        } else if folder.is_some_and(|dir| !dir.exists()) {
            command::run(ask("rotate").args(flag))?;
        }
    }
    Ok(())
}
