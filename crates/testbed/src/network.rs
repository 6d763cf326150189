//! TCP in memory. All machines share the loopback address, so a port identifies a listener.
//!
//! A packet takes one to three milliseconds. A cut link drops packets silently: the sender repeats
//! them, and gives the connection up after [`GIVE_UP`]. On a slow link, the busy connections share
//! the bandwidth equally. A lost packet is repeated, and delays the later ones of its connection.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, IoSlice},
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use conclave_platform::net::{Connection, Listener, TcpListener};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
    time::{Instant, Sleep, sleep},
};

use crate::{
    Process, Speed, free_port,
    world::{random, record, world},
};

/// A writer waits while this many bytes are unread.
const WINDOW_BYTES: usize = 1 << 20;
const PACKET_BYTES: usize = 64 << 10;
/// Further connections wait until the listener has accepted one.
const BACKLOG: usize = 1024;
const RETRANSMISSION: Duration = Duration::from_millis(200);
const GIVE_UP: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Network {
    listeners: BTreeMap<u16, (Process, mpsc::Sender<Stream>)>,
    cuts: BTreeSet<[String; 2]>,
    slow_links: Vec<SlowLink>,
    losses: BTreeMap<[String; 2], Loss>,
    /// Each direction of each connection, with its sender and its receiver.
    pipes: Vec<([Process; 2], Weak<Mutex<Pipe>>)>,
    /// The machine of each end of a connection.
    ends: Vec<Weak<Process>>,
    connections_made: u16,
}

struct SlowLink {
    machines: [String; 2],
    speed: Speed,
    /// For each busy connection, the time at which it has sent its last packet.
    busy_until: BTreeMap<[SocketAddr; 2], Instant>,
}

impl SlowLink {
    /// The time that a packet needs, including its wait for the earlier packets of its connection.
    fn carry(&mut self, connection: [SocketAddr; 2], bytes: usize) -> Duration {
        let now = Instant::now();
        self.busy_until.retain(|_, until| *until > now);
        let begins = self.busy_until.remove(&connection).unwrap_or(now);
        let ends = begins + self.speed.transfer_time(bytes * (self.busy_until.len() + 1));
        self.busy_until.insert(connection, ends);
        ends - now + self.speed.delay
    }
}

/// The packets that a link loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// This percentage, at random. Each further loss of a packet doubles the wait for its repeat.
    Percent(u8),
    /// All that have more bytes than this, as with a wrong MTU. No repeat helps.
    Above(usize),
}

/// Lets the link from one machine to another lose packets.
pub fn set_loss(from: &str, to: &str, loss: Loss) {
    world().network.lock().losses.insert([from, to].map(str::to_owned), loss);
}

/// Why an open connection delivers nothing any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stall {
    /// A firewall has forgotten the connection. TCP gives up after ten seconds.
    Firewall,
    /// A proxy takes the bytes and passes nothing on. TCP notices nothing.
    Proxy,
}

/// Stalls the bytes from one machine to another, on all open connections. New connections work.
pub fn stall(from: &str, to: &str, stall: Stall) {
    for ([sender, receiver], pipe) in &world().network.lock().pipes {
        if [sender.machine(), receiver.machine()] == [from, to]
            && let Some(pipe) = pipe.upgrade()
        {
            pipe.lock().stall = Some(stall);
        }
    }
}

/// Sets the speed of the packets from one machine to another.
pub fn set_link_speed(from: &str, to: &str, speed: Speed) {
    let world = world();
    let links = &mut world.network.lock().slow_links;
    let machines = [from, to].map(str::to_owned);
    links.retain(|link| link.machines != machines);
    links.push(SlowLink { machines, speed, busy_until: BTreeMap::new() });
}

/// Listens on a port, or on any port for 0.
pub fn listen(port: u16) -> TcpListener {
    let platform = conclave_platform::current().expect("the caller runs in the testbed");
    let listener = platform.listen((Ipv4Addr::LOCALHOST, port).into());
    TcpListener::Platform(listener.expect("the port is free"))
}

/// Drops all packets from one machine to another.
pub fn cut(from: &str, to: &str) {
    world().network.lock().cuts.insert([from, to].map(str::to_owned));
}

/// Ends a [`cut`].
pub fn mend(from: &str, to: &str) {
    world().network.lock().cuts.remove(&[from, to].map(str::to_owned));
}

/// Repairs all links and disks, gives all work its full speed, and resets the stalled connections.
pub fn heal() {
    let world = world();
    world.speeds.lock().clear();
    world.full_disks.lock().clear();
    let mut network = world.network.lock();
    network.cuts.clear();
    network.slow_links.clear();
    network.losses.clear();
    for pipe in network.pipes.iter().filter_map(|(_, pipe)| pipe.upgrade()) {
        let mut pipe = pipe.lock();
        if pipe.stall.is_some() {
            pipe.time_out();
        }
    }
}

/// The number of open connections of a machine.
pub fn connections(machine: &str) -> usize {
    let ends = world().network.lock().ends.clone();
    ends.iter().filter_map(Weak::upgrade).filter(|owner| owner.machine() == machine).count()
}

fn is_cut(from: &Process, to: &Process) -> bool {
    world().network.lock().cuts.iter().any(|cut| *cut == [from.machine(), to.machine()])
}

fn latency() -> Duration {
    Duration::from_millis(random(|draw| if draw.u8(..8) == 0 { 3 } else { 1 }))
}

fn listener_at(port: u16) -> Option<(Process, mpsc::Sender<Stream>)> {
    let found = world().network.lock().listeners.get(&port).cloned();
    found.filter(|(owner, queue)| !owner.has_ended() && !queue.is_closed())
}

pub(crate) fn bind(owner: &Process, mut address: SocketAddr) -> io::Result<Box<dyn Listener>> {
    if address.port() == 0 {
        address.set_port(free_port());
    }
    if listener_at(address.port()).is_some() {
        return Err(io::Error::from_raw_os_error(libc::EADDRINUSE));
    }
    let (queue, waiting) = mpsc::channel(BACKLOG);
    world().network.lock().listeners.insert(address.port(), (owner.clone(), queue));
    Ok(Box::new(Bound { address, waiting: Mutex::new(waiting) }))
}

pub(crate) async fn connect(client: &Process, to: SocketAddr) -> io::Result<Box<dyn Connection>> {
    sleep(latency()).await;
    // A machine behind a cut link cannot refuse the connection, even if its listener has ended.
    let last_owner = || Some(world().network.lock().listeners.get(&to.port())?.0.clone());
    while last_owner().is_some_and(|server| is_cut(client, &server) || is_cut(&server, client)) {
        sleep(RETRANSMISSION).await;
    }
    let refused = || io::Error::from_raw_os_error(libc::ECONNREFUSED);
    let (server, queue) = listener_at(to.port()).ok_or_else(refused)?;
    let from = {
        let world = world();
        let mut network = world.network.lock();
        network.ends.retain(|end| end.strong_count() > 0);
        network.pipes.retain(|(_, pipe)| pipe.strong_count() > 0);
        network.connections_made = (network.connections_made + 1) % 30_000;
        SocketAddr::new(to.ip(), 32_768 + network.connections_made)
    };
    let [up, down] = [(); 2].map(|()| Arc::<Mutex<Pipe>>::default());
    let accepted = Stream::new([&server, client], [to, from], [up.clone(), down.clone()]);
    let opened = Stream::new([client, &server], [from, to], [down, up]);
    queue.send(accepted).await.map_err(|_| refused())?;
    Ok(Box::new(opened))
}

#[derive(Debug)]
struct Bound {
    address: SocketAddr,
    waiting: Mutex<mpsc::Receiver<Stream>>,
}

impl Listener for Bound {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<Box<dyn Connection>> {
        let next = ready!(self.waiting.lock().poll_recv(cx));
        next.map_or(Poll::Pending, |stream| Poll::Ready(Box::new(stream)))
    }
}

/// One direction of a connection.
#[derive(Debug, Default)]
struct Pipe {
    /// Each packet has its time of arrival. An empty packet ends the stream.
    packets: VecDeque<(Instant, Vec<u8>)>,
    /// The number of bytes that were read from the first packet.
    offset: usize,
    unread_bytes: usize,
    has_timed_out: bool,
    stall: Option<Stall>,
    /// The time at which the writer learns that the reader has gone.
    reset_at: Option<Instant>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    fn send(&mut self, packet: Vec<u8>, delay: Duration) {
        self.unread_bytes += packet.len();
        self.packets.push_back((Instant::now() + latency() + delay, packet));
        wake(&mut self.reader);
    }

    fn time_out(&mut self) {
        self.has_timed_out = true;
        wake(&mut self.reader);
        wake(&mut self.writer);
    }
}

fn wake(waiting: &mut Option<Waker>) {
    if let Some(waker) = waiting.take() {
        waker.wake();
    }
}

#[derive(Debug)]
struct Stream {
    owner: Arc<Process>,
    peer: Process,
    addresses: [SocketAddr; 2],
    incoming: Arc<Mutex<Pipe>>,
    outgoing: Arc<Mutex<Pipe>>,
    timer: Pin<Box<Sleep>>,
}

impl Stream {
    fn new(
        [owner, peer]: [&Process; 2],
        addresses: [SocketAddr; 2],
        [incoming, outgoing]: [Arc<Mutex<Pipe>>; 2],
    ) -> Self {
        let (owner, timer) = (Arc::new(owner.clone()), Box::pin(sleep(Duration::ZERO)));
        world().network.lock().ends.push(Arc::downgrade(&owner));
        let ends = [Process::clone(&owner), peer.clone()];
        world().network.lock().pipes.push((ends, Arc::downgrade(&outgoing)));
        Self { owner, peer: peer.clone(), addresses, incoming, outgoing, timer }
    }

    /// The time until a repeat of a packet gets through. `None` if none ever does.
    fn time_for_repeats(&self, bytes: usize) -> Option<Duration> {
        let world = world();
        let machines = [self.owner.machine(), self.peer.machine()];
        let network = world.network.lock();
        let loss =
            network.losses.iter().find(|(link, _)| **link == machines).map(|(_, loss)| *loss);
        drop(network);
        let mut waited = Duration::ZERO;
        match loss {
            Some(Loss::Above(limit)) if bytes > limit => return None,
            Some(Loss::Percent(percent)) => {
                while waited < GIVE_UP && random(|draw| draw.u8(..100)) < percent {
                    waited = 2 * waited + RETRANSMISSION;
                }
            }
            _ => {}
        }
        Some(waited)
    }

    fn delay_of(&self, bytes: usize) -> Duration {
        let world = world();
        let links = &mut world.network.lock().slow_links;
        let machines = [self.owner.machine(), self.peer.machine()];
        let link = links.iter_mut().find(|link| link.machines == machines);
        link.map_or(Duration::ZERO, |link| link.carry(self.addresses, bytes))
    }
}

impl Connection for Stream {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addresses[0])
    }

    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addresses[1])
    }

    fn poll_peek(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        let (mut pipe, now) = (self.incoming.lock(), Instant::now());
        while !pipe.has_timed_out {
            let next = if pipe.stall == Some(Stall::Proxy) { None } else { pipe.packets.front() };
            let Some((arrival, packet)) = next else {
                pipe.reader = Some(cx.waker().clone());
                return Poll::Pending;
            };
            if now < *arrival {
                self.timer.as_mut().reset(*arrival);
            } else if pipe.stall.is_none() && !is_cut(&self.peer, &self.owner) {
                let count = into.remaining().min(packet.len() - pipe.offset);
                into.put_slice(&packet[pipe.offset..][..count]);
                return Poll::Ready(Ok(count));
            } else if now < *arrival + GIVE_UP {
                self.timer.as_mut().reset(now + RETRANSMISSION);
            } else {
                pipe.time_out();
                self.outgoing.lock().time_out();
                break;
            }
            ready!(self.timer.as_mut().poll(cx));
        }
        Poll::Ready(Err(io::Error::from_raw_os_error(libc::ETIMEDOUT)))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = ready!(self.poll_peek(cx, into))?;
        let pipe = &mut *self.incoming.lock();
        pipe.offset += count;
        pipe.unread_bytes -= count;
        if count > 0 && pipe.offset == pipe.packets[0].1.len() {
            pipe.packets.pop_front();
            pipe.offset = 0;
            wake(&mut pipe.writer);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut pipe = self.outgoing.lock();
        let room = PACKET_BYTES.min(WINDOW_BYTES - pipe.unread_bytes);
        let is_reset = pipe.reset_at.is_some_and(|at| room == 0 || at < Instant::now());
        if is_reset || pipe.has_timed_out || self.owner.has_ended() {
            return Poll::Ready(Err(io::Error::from_raw_os_error(libc::EPIPE)));
        }
        if room == 0 {
            pipe.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let mut packet = Vec::new();
        for slice in slices {
            packet.extend_from_slice(&slice[..slice.len().min(room - packet.len())]);
        }
        let count = packet.len();
        if count > 0 {
            // The size is not part of the trace. It depends on facts of the real machine, such as
            // the names of temporary directories.
            record(u64::MAX);
            let repeats = self.time_for_repeats(count);
            if repeats.is_none() {
                pipe.stall.get_or_insert(Stall::Firewall);
            }
            pipe.send(packet, self.delay_of(count) + repeats.unwrap_or_default());
        }
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.lock().send(Vec::new(), Duration::ZERO);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.outgoing.lock().send(Vec::new(), Duration::ZERO);
        let mut incoming = self.incoming.lock();
        if incoming.stall.is_none() {
            incoming.reset_at = Some(Instant::now() + Duration::from_millis(4));
        }
        wake(&mut incoming.writer);
    }
}
