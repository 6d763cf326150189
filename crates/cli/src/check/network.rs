//! Checks the network between this machine and the members of a cluster: the client and peer ports,
//! the round-trip time and the clocks.

use std::time::Duration;

use conclave_admin::{
    Failure,
    connection::Connection,
    members::{self, MEMBER_TIMEOUT, Member},
};
use conclave_api::metadata::TIME_HEADER;
use conclave_config::url::Url;
use conclave_platform::net::TcpStream;
use conclave_runtime::utc::{self, CLOCK_DIFFERENCE_MAX};
use futures::future::join_all;
use tokio::time::Instant;
use tokio::time::timeout;

use super::Finding;

/// Number of requests to each member.
const REQUESTS: usize = 10;
/// The longest acceptable round-trip time. It equals the default heartbeat interval. With a longer
/// round-trip time, a leader can lose its leadership.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(100);

/// The difference between the clocks of this machine and of a member.
struct Clock {
    is_behind: bool,
    difference: Duration,
}

/// Checks the network to every member. Returns the data size of the member with the most data, in
/// bytes.
///
/// # Errors
/// Fails if no endpoint answers.
pub(super) async fn check(
    connection: &Connection,
    findings: &mut Vec<Finding>,
) -> Result<u64, Failure> {
    let cluster = members::find(connection).await?;
    let checks = cluster.members.iter().map(|member| async {
        let mut found = client_port(connection, member).await;
        for url in &member.peer_urls {
            found.push(peer_port(member, url).await);
        }
        found
    });
    findings.extend(join_all(checks).await.into_iter().flatten());
    let sizes = cluster.members.iter().filter_map(|member| member.state.as_ref());
    Ok(sizes.map(|state| state.size_bytes).max().unwrap_or_default())
}

/// Sends requests to the client port of a member. Measures the round trips, and compares the
/// clocks.
async fn client_port(connection: &Connection, member: &Member) -> Vec<Finding> {
    let check = format!("client port of {}", member.shown_name());
    let refused = |reason: String| {
        vec![Finding::new(
            check.clone(),
            false,
            reason,
            "Start the member, or let this machine reach its client URLs.",
        )]
    };
    if member.state.is_none() {
        return refused(member.errors.join("; "));
    }
    match measure(connection, member).await {
        Ok((round_trip, clock)) => {
            let mut found = vec![Finding::new(
                check.clone(),
                round_trip <= ROUND_TRIP_MAX,
                format!("round trip {round_trip:.1?}"),
                "Set --heartbeat-interval above the round trip and --election-timeout to ten \
                 times as much, on all members.",
            )];
            found.extend(clock.map(|clock| of_clock(member, &clock)));
            found
        }
        Err(error) => refused(conclave_admin::output::first_cause(&*error)),
    }
}

fn of_clock(member: &Member, clock: &Clock) -> Finding {
    let direction = if clock.is_behind { "behind" } else { "ahead" };
    Finding::new(
        format!("clock of {}", member.shown_name()),
        clock.difference <= CLOCK_DIFFERENCE_MAX,
        format!("this machine is {:.1?} {direction}", clock.difference),
        "Synchronize the clocks of both machines, for example with chrony. Tokens and \
         certificates depend on them.",
    )
}

/// The median round trip, and the difference between the clocks. The difference is `None` if the
/// member runs etcd, which does not send its time.
async fn measure(
    connection: &Connection,
    member: &Member,
) -> Result<(Duration, Option<Clock>), Failure> {
    let client = connection.client_of(member.client_urls.clone(), MEMBER_TIMEOUT).await?;
    // Do not measure the first request, because it also opens the connection.
    members::ask_status(&client).await?;
    let mut answers = Vec::with_capacity(REQUESTS);
    for _ in 0..REQUESTS {
        let asked = Instant::now();
        let (metadata, _) = members::ask_status(&client).await?;
        let (round_trip, now) = (asked.elapsed(), utc::now());
        let theirs = metadata.get(TIME_HEADER).and_then(|time| time.to_str().ok()?.parse().ok());
        answers.push((round_trip, now, theirs.map(Duration::from_millis)));
    }
    answers.sort_unstable_by_key(|(round_trip, ..)| *round_trip);
    // The shortest round trip gives the most exact difference between the clocks. The member read
    // its clock about half a round trip before its answer arrived.
    let (shortest, ours, theirs) = answers[0];
    let clock = theirs.map(|theirs| {
        let theirs = theirs + shortest / 2;
        Clock { is_behind: ours < theirs, difference: ours.abs_diff(theirs) }
    });
    Ok((answers[answers.len() / 2].0, clock))
}

/// Measures the round trip to a peer URL. Opening a TCP connection takes one round trip.
async fn peer_port(member: &Member, url: &str) -> Finding {
    let address = Url::parse(url).map(|url| url.authority());
    let asked = Instant::now();
    let outcome = match address {
        Ok(address) => match timeout(MEMBER_TIMEOUT, TcpStream::connect(address)).await {
            Ok(connected) => connected.map_err(|error| error.to_string()),
            Err(_) => Err("no answer".to_owned()),
        },
        Err(error) => Err(error.to_string()),
    };
    Finding::new(
        format!("peer port of {}", member.shown_name()),
        outcome.is_ok(),
        match outcome {
            Ok(_) => format!("{url} connected in {:.1?}", asked.elapsed()),
            Err(reason) => format!("{url}: {reason}"),
        },
        "Start the member, or open its peer port for this machine in all firewalls.",
    )
}
