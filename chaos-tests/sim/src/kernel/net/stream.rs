//! A TCP connection that carries values instead of bytes: ordered and reliable. It stalls while the way is cut, and ends
//! when the peer drops its end or a fault resets it.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::sleep;

use super::{Channel, Fate, fate, retransmit_interval};
use crate::kernel::{self, MachineId, lock};

static NEXT_PORT: AtomicU16 = AtomicU16::new(30_000);
static LISTENERS: Mutex<BTreeMap<SocketAddr, Port>> = Mutex::new(BTreeMap::new());

/// The machine of a listener, and its `UnboundedSender<Stream<T>>`.
type Port = (MachineId, Box<dyn Any + Send>);

/// A port that accepts streams.
pub struct Listener<T: Send + 'static> {
    addr: SocketAddr,
    incoming: UnboundedReceiver<Stream<T>>,
}

impl<T: Send + 'static> Listener<T> {
    /// Listens on a new port of the calling machine.
    pub fn bind() -> Self {
        let machine = kernel::current_machine();
        let addr = SocketAddr::from((machine.ip(), NEXT_PORT.fetch_add(1, Ordering::Relaxed)));
        let (sender, incoming) = unbounded_channel::<Stream<T>>();
        lock(&LISTENERS).insert(addr, (machine, Box::new(sender)));
        Self { addr, incoming }
    }

    /// Where it listens.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The next stream.
    pub async fn accept(&mut self) -> Stream<T> {
        self.incoming.recv().await.expect("the table keeps the sender")
    }
}

/// One direction of a stream.
struct Pipe<T> {
    from: MachineId,
    to: MachineId,
    /// `None` is the end of the stream.
    unsent: VecDeque<Option<T>>,
    receiver: Option<UnboundedSender<T>>,
}

/// One end of a stream.
pub struct Stream<T: Send + 'static> {
    out: Arc<Mutex<Pipe<T>>>,
    incoming: UnboundedReceiver<T>,
}

impl<T: Send + 'static> Stream<T> {
    /// Connects to a listener. Waits as long as the way is cut or the machine is off.
    ///
    /// # Errors
    /// Nobody listens there.
    pub async fn connect(addr: SocketAddr) -> io::Result<Self> {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let listener = lock(&LISTENERS).get(&addr).and_then(|(machine, sender)| {
            Some((*machine, sender.downcast_ref::<UnboundedSender<Self>>()?.clone()))
        });
        let (from, (to, listener)) = (kernel::current_machine(), listener.ok_or_else(refused)?);
        loop {
            let way = |from, to, is_call| fate(from, to, Channel::WITHOUT_LINK, is_call);
            match (way(from, to, true), way(to, from, false)) {
                (Fate::Arrives(there), Fate::Arrives(back)) if to.is_on() => break sleep(there + back).await,
                (Fate::Reset, _) => return Err(refused()),
                _ => sleep(retransmit_interval()).await,
            }
        }
        let ((to_server, at_server), (to_client, at_client)) = (unbounded_channel(), unbounded_channel());
        let server = Self::new(to, from, to_client, at_server);
        listener.send(server).map_err(|_| refused())?;
        Ok(Self::new(from, to, to_server, at_client))
    }

    fn new(
        from: MachineId,
        to: MachineId,
        receiver: UnboundedSender<T>,
        incoming: UnboundedReceiver<T>,
    ) -> Self {
        let out = Arc::new(Mutex::new(Pipe {
            from,
            to,
            unsent: VecDeque::new(),
            receiver: Some(receiver),
        }));
        Self { out, incoming }
    }

    /// Sends a value; the buffer has no limit.
    pub fn send(&self, value: T) {
        self.push(Some(value));
    }

    /// The next value; `None` after the end or a reset.
    pub async fn recv(&mut self) -> Option<T> {
        self.incoming.recv().await
    }

    fn push(&self, value: Option<T>) {
        let mut pipe = lock(&self.out);
        pipe.unsent.push_back(value);
        let is_first = pipe.unsent.len() == 1;
        drop(pipe);
        if is_first {
            transmit(self.out.clone());
        }
    }
}

/// Sends what waits in the pipe.
fn transmit<T: Send + 'static>(shared: Arc<Mutex<Pipe<T>>>) {
    let mut pipe = lock(&shared);
    let is_wanted = pipe
        .receiver
        .as_ref()
        .is_some_and(|receiver| !receiver.is_closed());
    let way = if pipe.from.is_on() {
        fate(pipe.from, pipe.to, Channel::WITHOUT_LINK, false)
    } else {
        Fate::Lost
    };
    if !is_wanted || matches!(way, Fate::Reset) {
        pipe.receiver = None;
        pipe.unsent.clear();
        return;
    }
    // A machine that loses its power forgets what it has not sent. After its boot it resets the connection.
    if !pipe.from.is_on() {
        pipe.unsent = VecDeque::from([None]);
    }
    let count = pipe.unsent.len();
    drop(pipe);
    match way {
        Fate::Arrives(delay) => kernel::after(delay, move || deliver(shared, count)),
        _ => kernel::after(retransmit_interval(), move || transmit(shared)),
    }
}

fn deliver<T: Send + 'static>(shared: Arc<Mutex<Pipe<T>>>, count: usize) {
    let mut pipe = lock(&shared);
    for _ in 0..count {
        match (pipe.unsent.pop_front().flatten(), &pipe.receiver) {
            // Nobody needs the value if the peer has dropped its end.
            (Some(value), Some(receiver)) => drop(receiver.send(value)),
            _ => pipe.receiver = None,
        }
    }
    let has_more = !pipe.unsent.is_empty();
    drop(pipe);
    if has_more {
        transmit(shared);
    }
}

impl<T: Send + 'static> Drop for Stream<T> {
    fn drop(&mut self) {
        self.push(None);
    }
}
