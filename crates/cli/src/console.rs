//! `conclave console`: serves the console on this machine, with the credentials of the shell.
//!
//! Other pages in the browser and other users of the machine can reach the port too. Each call must
//! therefore carry a secret, which only the printed link has.

mod relay;

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use conclave_admin::{
    Command, Failure, Run,
    advice::credential_flags,
    arguments::{Arguments, Flag},
    connection::{Connection, block_on},
    output::Format,
};
use conclave_config::secrets::without_logins;
use conclave_platform::process::{Signals, has_terminal};
use conclave_platform::task::spawn_in;
use conclave_transport::Port;
use http::header::{HOST, ORIGIN};
use http::{HeaderMap, Request, Response};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use tempfile::NamedTempFile;
use tokio::task::JoinSet;
use tonic::{Status, body::Body};

use self::relay::Relay;

pub(super) const COMMAND: Command = Command {
    name: "console",
    operands: &[],
    summary: "Open the console in a browser, with the credentials of this shell, until Ctrl-C.",
    connects: true,
    flags: &[
        Flag::new("port", "NUMBER", "The port on 127.0.0.1. Default: a free one."),
        Flag::switch("no-browser", "Only print the link."),
    ],
    run: Run::Plain(|arguments| block_on(run(arguments))),
};

/// Further connections wait. hyper closes a connection after 30 s without a request.
const CONNECTIONS_MAX: usize = 128;

async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, port) = (Format::of(arguments)?, arguments.value("port")?.unwrap_or(0));
    let connection = Connection::of(arguments)?;
    let for_commands = serde_json::json!({
        "endpoints": without_logins(&connection.endpoints().join(",")),
        "credentials": credential_flags(arguments),
    });
    let relay = Relay::new(connection.client().await?.as_visitor(), for_commands).await?;
    let Port { listener, address } = Port::open((Ipv4Addr::LOCALHOST, port).into(), false)
        .map_err(|error| format!("cannot listen on port {port}: {error}; choose another --port"))?;
    let random = generate::<[u8; 32]>(&SystemRandom::new()).map_err(|_| "no random numbers")?;
    let secret = BASE64_URL_SAFE_NO_PAD.encode(random.expose());
    let mut link = format!("http://{address}/console/#secret={secret}/fleet");
    if let Some(store) = arguments.named_store() {
        conclave_catalog::check_name(store)?;
        link = format!("{link}?store={store}");
    }
    let _quiet = conclave_admin::progress::Progress::quiet();
    let mut signals = Signals::new()?;
    format.print(&serde_json::json!({ "url": link }), || {
        format!("{link}\nThis link has your permissions, so keep it secret. Ctrl-C ends it.\n")
    })?;
    // Without a browser, the user still has the printed link.
    let _file = (has_terminal() && !arguments.is_on("no-browser")).then(|| open(&link));
    let (shared, mut connections) = (Arc::new((relay, secret)), JoinSet::new());
    loop {
        let (stream, _) = tokio::select! {
            _ = signals.next() => return Ok(ExitCode::SUCCESS),
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted?,
        };
        let shared = Arc::clone(&shared);
        let service = service_fn(move |request| {
            let shared = Arc::clone(&shared);
            async move {
                let answer = answer(&shared.0, &shared.1, request).await;
                Ok::<_, Infallible>(answer.unwrap_or_else(|it| conclave_gateway::refusal(&it)))
            }
        });
        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new());
        spawn_in(&mut connections, server.serve_connection(TokioIo::new(stream), service));
    }
}

/// Starts the browser with a private file that leads to the link. On a command line, all users of
/// the machine could read the secret.
fn open(link: &str) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::with_suffix(".html")?;
    write!(file, r#"<!doctype html><meta http-equiv="refresh" content="0;url={link}">"#)?;
    let program = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let mut opener = std::process::Command::new(program);
    // In a group of its own, a new browser survives the Ctrl-C that ends this command.
    std::os::unix::process::CommandExt::process_group(&mut opener, 0);
    opener.arg(file.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    opener.spawn().map(|_| file)
}

async fn answer(
    relay: &Relay,
    secret: &str,
    request: Request<Incoming>,
) -> Result<Response<Body>, Status> {
    if conclave_console::page::serves(request.uri().path()) {
        Ok(conclave_console::page::answer(request.map(Body::new)).await)
    } else if is_from_own_page(request.headers(), secret) {
        relay.answer(request).await
    } else {
        Err(Status::failed_precondition("Open the link that `conclave console` prints."))
    }
}

fn is_from_own_page(headers: &HeaderMap, secret: &str) -> bool {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    // Any port is right, because an SSH tunnel can change it.
    let host = text(HOST.as_str()).unwrap_or_default();
    // The time for a comparison of hashes says nothing about the secret.
    let hash = |text: &str| digest(&SHA256, text.as_bytes());
    matches!(host.split(':').next(), Some("127.0.0.1" | "localhost"))
        && text(ORIGIN.as_str()).is_none_or(|origin| origin.strip_prefix("http://") == Some(host))
        && text("console-secret").is_some_and(|given| hash(given).as_ref() == hash(secret).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_adds_endpoints_to_exactly_the_commands_that_take_them() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../console/page/parts/commands.js");
        let script = std::fs::read_to_string(file).unwrap();
        let list = script.split_once("const LOCAL = [").unwrap().1.split_once(']').unwrap().0;
        let local = Vec::from_iter(list.split('\'').skip(1).step_by(2));
        for command in crate::COMMANDS {
            let words = format!("{} ", command.name);
            let is_local = local.iter().any(|name| words.starts_with(&format!("{name} ")));
            assert_eq!(is_local, !command.connects, "{}", command.name);
        }
    }

    #[test]
    fn a_call_needs_the_secret_a_local_host_and_the_same_origin() {
        for (host, origin, secret, is_own) in [
            ("127.0.0.1:7", "http://127.0.0.1:7", "s", true),
            ("localhost:8", "http://localhost:8", "s", true),
            ("127.0.0.1:7", "http://127.0.0.1:7", "", false),
            ("127.0.0.1:7", "http://127.0.0.1:8", "s", false),
            ("127.0.0.1:7", "null", "s", false),
            ("localhost.example:7", "http://localhost.example:7", "s", false),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [("host", host), ("origin", origin), ("console-secret", secret)] {
                headers.insert(name, value.parse().unwrap());
            }
            assert_eq!(is_from_own_page(&headers, "s"), is_own, "{headers:?}");
        }
    }
}
