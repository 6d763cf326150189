//! `conclave get`, `put`, `del` and `watch`, with the notation of `etcdctl`.

mod shown;

use std::io::{self, Read as _};
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag, UsageError},
    connection::{Connection, REQUEST_TIMEOUT, block_on},
    progress::Progress,
};
use conclave_api::conclave::v1::{ShowRequest, stores_client::StoresClient};
use conclave_client::{Client, Delete, Error, Get, Keys, Put, Revision, Watch};
use conclave_config::flags::parse_duration;
use tonic::Code;

use self::shown::Printer;

const PREFIX: Flag = Flag::switch("prefix", "All keys that begin with KEY.");
const FROM_KEY: Flag = Flag::switch("from-key", "KEY and all later keys.");
const PREVIOUS: Flag = Flag::switch("prev-kv", "Also print the keys and values before the change.");
const TIMEOUT: Flag =
    Flag::new("command-timeout", "TIME", "Maximum time for a request. Default: 5s.");

/// No node accepts a larger request.
const VALUE_BYTES_MAX: u64 = 16 << 20;

pub(super) const GET: Command = Command {
    name: "get",
    operands: &["KEY", "[RANGE_END]"],
    summary: "Read a key, or the keys from KEY to just before RANGE_END.",
    connects: true,
    flags: &[
        PREFIX,
        FROM_KEY,
        Flag::new("rev", "NUMBER", "Read the keys as they were at this revision."),
        Flag::new("limit", "NUMBER", "Maximum number of keys."),
        Flag::new("consistency", "l|s", "With s, the answer needs no leader, but can be old."),
        Flag::switch("keys-only", "Print no values."),
        Flag::switch("print-value-only", "Print no keys."),
        Flag::switch("count-only", "Print only the number of keys."),
        TIMEOUT,
    ],
    run: Run::Plain(get),
};

pub(super) const PUT: Command = Command {
    name: "put",
    operands: &["KEY", "[VALUE]"],
    summary: "Write a key. Without VALUE, the value comes from standard input. Put -- before a key \
              or value that begins with a dash.",
    connects: true,
    flags: &[
        PREVIOUS,
        Flag::switch("ignore-lease", "Keep the key attached to its lease."),
        TIMEOUT,
    ],
    run: Run::Plain(put),
};

pub(super) const DEL: Command = Command {
    name: "del",
    operands: &["KEY", "[RANGE_END]"],
    summary: "Delete keys, and print their number.",
    connects: true,
    flags: &[
        PREFIX,
        FROM_KEY,
        Flag::switch("range", "All keys from KEY to just before RANGE_END."),
        PREVIOUS,
        TIMEOUT,
    ],
    run: Run::Plain(del),
};

pub(super) const WATCH: Command = Command {
    name: "watch",
    operands: &["KEY", "[RANGE_END]"],
    summary: "Print the changes of keys until Ctrl-C. The watch continues if a member fails.",
    connects: true,
    flags: &[PREFIX, Flag::new("rev", "NUMBER", "Begin at this revision."), PREVIOUS, TIMEOUT],
    run: Run::Plain(watch),
};

fn keys(arguments: &Arguments) -> Result<Keys, UsageError> {
    let (key, end) = (arguments.operands()[0].clone(), arguments.operands().get(1));
    match (end, arguments.is_on(PREFIX.name), arguments.is_on(FROM_KEY.name)) {
        (None, false, false) => Ok(Keys::one(key)),
        (None, true, false) => Ok(Keys::prefix(key)),
        (None, false, true) if key.is_empty() => Ok(Keys::all()),
        (None, false, true) => Ok(Keys::starting_at(key)),
        (Some(end), false, false) => Ok(Keys::between(key, end.clone())),
        _ => Err(UsageError::Contradiction("use only one of RANGE_END, --prefix and --from-key")),
    }
}

/// The value of `--rev`. 0 means the present.
fn revision(arguments: &Arguments) -> Result<i64, UsageError> {
    let revision = Some(arguments.value("rev")?.unwrap_or(0)).filter(|number| *number >= 0);
    revision.ok_or(UsageError::Contradiction("--rev must not be negative"))
}

/// Connects to the store, and runs `work`.
fn in_store(
    arguments: &Arguments,
    work: impl AsyncFnOnce(Client, Printer) -> Result<(), Failure>,
) -> Result<ExitCode, Failure> {
    let (printer, mut connection) = (Printer::of(arguments)?, Connection::of(arguments)?);
    connection.answer_bytes_max = Some(u32::MAX as usize);
    let timeout = arguments.text(TIMEOUT.name).map_or(Some(REQUEST_TIMEOUT), parse_duration);
    let timeout = timeout.filter(|time| !time.is_zero());
    let timeout =
        timeout.ok_or(UsageError::Contradiction("--command-timeout needs a time such as 30s"))?;
    let outcome = block_on(async {
        let client = connection.client_of(connection.endpoints().to_vec(), timeout).await?;
        if let Some(name) = arguments.named_store() {
            require_stores(&client, name).await?;
        }
        work(client, printer).await
    });
    let is_closed = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    match outcome {
        // A reader such as `head` has seen enough, and needs no message.
        Err(error) if error.downcast_ref().is_some_and(is_closed) => Ok(ExitCode::FAILURE),
        outcome => outcome.map(|()| ExitCode::SUCCESS),
    }
}

/// etcd ignores the name of a store. Without this check, `del --store` would delete etcd's own
/// keys.
pub(crate) async fn require_stores(client: &Client, name: &str) -> Result<(), Failure> {
    let show = |channel, request| async move { StoresClient::new(channel).show(request).await };
    match client.ask(ShowRequest { name: name.to_owned() }, show).await {
        Err(Error::Answered { code: Code::Unimplemented, .. }) => {
            Err("this server has no stores: check --endpoints, or remove --store".into())
        }
        Err(error) if error.is_transient() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Applies `option` to a request if the switch `flag` is on.
fn with<T>(arguments: &Arguments, flag: &str, option: fn(T) -> T, request: T) -> T {
    if arguments.is_on(flag) { option(request) } else { request }
}

fn get(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let get = Get::new(keys(arguments)?).at(Revision(revision(arguments)?));
    let get = get.limit(arguments.value("limit")?.unwrap_or(0));
    let get = with(arguments, "keys-only", Get::keys_only, get);
    let get = with(arguments, "count-only", Get::count_only, get);
    let get = match arguments.text("consistency") {
        None | Some("l") => get,
        Some("s") => get.stale(),
        Some(_) => return Err(UsageError::Contradiction("--consistency must be l or s").into()),
    };
    in_store(arguments, async |client, printer| {
        let found = client.read(get).await?;
        // A pager lets the output wait.
        let _quiet = Progress::quiet();
        Ok(printer.found(&found)?)
    })
}

fn put(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let value = arguments.operands().get(1).map_or_else(input, |it| Ok(it.clone().into_bytes()))?;
    let put = Put::new(arguments.operands()[0].clone(), value);
    let put = with(arguments, PREVIOUS.name, Put::previous, put);
    let put = with(arguments, "ignore-lease", Put::keep_lease, put);
    in_store(arguments, async |client, printer| Ok(printer.written(&client.write(put).await?)?))
}

fn input() -> Result<Vec<u8>, Failure> {
    let _step = Progress::begin("waiting for the value on standard input");
    let mut value = Vec::new();
    let why = match io::stdin().take(VALUE_BYTES_MAX + 1).read_to_end(&mut value)? as u64 {
        // A failed command earlier in the pipe must not erase the value.
        0 => "standard input is empty: for an empty value, give '' as VALUE",
        1..=VALUE_BYTES_MAX => return Ok(value),
        _ => "the value has more than 16 MiB: split it into several keys",
    };
    Err(UsageError::Contradiction(why).into())
}

fn del(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let delete = with(arguments, PREVIOUS.name, Delete::previous, Delete::new(keys(arguments)?));
    if arguments.operands().len() > 1 && !arguments.is_on("range") {
        let why = "two keys mean all keys between them: add --range, or delete one at a time";
        return Err(UsageError::Contradiction(why).into());
    }
    in_store(arguments, async |client, printer| {
        let deleted = client.remove(delete).await?;
        let _quiet = Progress::quiet();
        Ok(printer.deleted(&deleted)?)
    })
}

fn watch(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (keys, first) = (keys(arguments)?, revision(arguments)?);
    let watch = with(arguments, PREVIOUS.name, Watch::previous, Watch::new(keys.clone()));
    in_store(arguments, async |client, printer| {
        // A watch waits for ever for a cluster that it cannot reach. A read reports the cause.
        let now = client.read(Get::new(keys).count_only()).await?.revision;
        let _quiet = Progress::quiet();
        let mut watcher =
            client.watch(watch.progress().after(if first > 0 { Revision(first - 1) } else { now }));
        let printing = async {
            loop {
                printer.changes(&watcher.next().await?)?;
            }
        };
        tokio::select! {
            failed = printing => failed,
            refusal = refusal(&client, arguments) => Err(refusal?.into()),
        }
    })
}

/// Waits until the cluster refuses the certificate. A watch would try to connect again for ever.
async fn refusal(client: &Client, arguments: &Arguments) -> Result<String, Failure> {
    let connection = Connection::of(arguments)?;
    let client = client.with_timeout(REQUEST_TIMEOUT);
    loop {
        tokio::time::sleep(2 * REQUEST_TIMEOUT).await;
        let answer = client.read(Get::new("\0").count_only()).await;
        if answer.is_err_and(|error| error.is_transient())
            && let Some(refusal) = connection.refusal().await
        {
            return Ok(refusal);
        }
    }
}
