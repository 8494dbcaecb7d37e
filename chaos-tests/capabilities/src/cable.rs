//! A TCP proxy that stands for a network link.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::spawn;

/// Forwards connections until it is cut. Then it forwards nothing and closes nothing, like a link that drops all packets.
/// Its threads end with the process.
#[derive(Clone, Default)]
pub struct Cable(Arc<(Mutex<bool>, Condvar)>);

impl Cable {
    /// Forwards the connections of `listener` to `to`. One cable can serve several listeners.
    ///
    /// # Panics
    /// If the listener cannot be used.
    pub fn forward(&self, listener: TcpListener, to: SocketAddr) {
        listener.set_nonblocking(false).expect("the listener is open");
        let cable = self.clone();
        spawn(move || {
            for client in listener.incoming().flatten() {
                cable.wait_until_whole();
                let Ok(server) = TcpStream::connect(to) else {
                    continue;
                };
                let (client, server) = (Arc::new(client), Arc::new(server));
                for (from, to) in [(client.clone(), server.clone()), (server, client)] {
                    let cable = cable.clone();
                    spawn(move || cable.copy(&from, &to));
                }
            }
        });
    }

    /// Cuts or repairs it. What was sent meanwhile arrives after the repair, as by TCP's retransmissions.
    pub fn set_cut(&self, is_cut: bool) {
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) = is_cut;
        self.0.1.notify_all();
    }

    fn wait_until_whole(&self) {
        let is_cut = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.0.1.wait_while(is_cut, |is_cut| *is_cut));
    }

    fn copy(&self, mut from: &TcpStream, mut to: &TcpStream) {
        let _ = to.set_nodelay(true);
        let mut buffer = [0; 4096];
        loop {
            let length = from.read(&mut buffer).unwrap_or(0);
            self.wait_until_whole();
            if length == 0 || to.write_all(&buffer[..length]).is_err() {
                let _ = to.shutdown(Shutdown::Both);
                return;
            }
        }
    }
}
