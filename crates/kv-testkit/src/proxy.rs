//! A TCP proxy for injecting network faults.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// Forwards connections to a local port until it is cut.
pub struct Proxy {
    pub port: u16,
    shared: Arc<Shared>,
}

struct Shared {
    target: u16,
    /// Latency added to each chunk of data.
    delay: Duration,
    cut: AtomicBool,
    /// Whether traffic to and from the server, respectively, is stalled.
    stalled: [AtomicBool; 2],
    ended: AtomicBool,
    open: Mutex<Vec<TcpStream>>,
}

impl Shared {
    fn close_all(&self) {
        for stream in self.open.lock().unwrap().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    fn pass_on(self: &Arc<Self>, client: TcpStream) {
        // Hold the lock so that a concurrent cut cannot miss this connection.
        let mut open = self.open.lock().unwrap();
        let cut = self.cut.load(Ordering::SeqCst);
        let (false, Ok(server)) = (cut, TcpStream::connect(("127.0.0.1", self.target))) else {
            return drop(client.shutdown(Shutdown::Both));
        };
        for (way, (from, to)) in [(&client, &server), (&server, &client)].into_iter().enumerate() {
            let (delay, shared) = (self.delay, Arc::clone(self));
            let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
            thread::spawn(move || {
                let mut buffer = vec![0; 64 * 1024];
                while let Ok(count @ 1..) = from.read(&mut buffer) {
                    thread::sleep(delay);
                    while shared.stalled[way].load(Ordering::SeqCst) && !shared.ended.load(Ordering::SeqCst) {
                        thread::sleep(Duration::from_millis(2));
                    }
                    if to.write_all(&buffer[..count]).is_err() {
                        break;
                    }
                }
                let _ = from.shutdown(Shutdown::Both);
                let _ = to.shutdown(Shutdown::Both);
            });
        }
        open.extend([client, server]);
    }
}

impl Proxy {
    pub fn new(target: u16) -> Self {
        Self::slow(target, Duration::ZERO)
    }

    /// Creates a proxy that adds latency.
    pub fn slow(target: u16, delay: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let shared = Arc::new(Shared {
            target,
            delay,
            cut: AtomicBool::new(false),
            stalled: [AtomicBool::new(false), AtomicBool::new(false)],
            ended: AtomicBool::new(false),
            open: Mutex::default(),
        });
        let passing = Arc::clone(&shared);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if passing.ended.load(Ordering::SeqCst) {
                    return;
                }
                passing.pass_on(client);
            }
        });
        Self { port, shared }
    }

    pub fn port_text(&self) -> String {
        self.port.to_string()
    }

    /// Closes all connections and rejects new ones.
    pub fn cut(&self) {
        self.shared.cut.store(true, Ordering::SeqCst);
        self.shared.close_all();
    }

    /// Stalls traffic to the server (`there`) or from it (`back`) without closing connections, like a silent
    /// network partition.
    pub fn stall(&self, there: bool, back: bool) {
        self.shared.stalled[0].store(there, Ordering::SeqCst);
        self.shared.stalled[1].store(back, Ordering::SeqCst);
    }

    pub fn restore(&self) {
        self.shared.cut.store(false, Ordering::SeqCst);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        self.cut();
        let _ = TcpStream::connect(("127.0.0.1", self.port)); // unblocks the accept loop
    }
}
