//! A simulated network link (a "line") to a site: loopback relays that add latency and can be cut. Addresses
//! that the site advertises are also rewritten to go through relays.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

const HOST: &str = "\"127.0.0.1\",";

pub struct Line {
    /// One-way latency.
    delay: Duration,
    is_cut: watch::Sender<bool>,
    /// The node port that the site's address forwards to.
    entry: watch::Sender<u16>,
    /// The relay port for each node port. Key 0 is the relay for the site's address.
    relays: Mutex<BTreeMap<u16, u16>>,
    bytes: AtomicUsize,
}

impl Line {
    pub fn new(delay: Duration) -> Arc<Self> {
        Arc::new(Self {
            delay,
            is_cut: watch::Sender::new(false),
            entry: watch::Sender::new(0),
            relays: Mutex::default(),
            bytes: AtomicUsize::default(),
        })
    }

    pub fn address(self: &Arc<Self>) -> String {
        format!("127.0.0.1:{}", self.relay(0))
    }

    pub fn lead_to(&self, port: u16) {
        self.entry.send_replace(port);
    }

    pub fn cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }

    /// The traffic so far, in both directions.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    fn relay(self: &Arc<Self>, port: u16) -> u16 {
        *self.relays.lock().unwrap().entry(port).or_insert_with(|| {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            let (own, listener, line) = (
                listener.local_addr().unwrap().port(),
                TcpListener::from_std(listener).unwrap(),
                self.clone(),
            );
            tokio::spawn(async move {
                while let Ok((near, _)) = listener.accept().await {
                    tokio::spawn(line.clone().connect(near, port));
                }
            });
            own
        })
    }

    async fn connect(self: Arc<Self>, near: TcpStream, port: u16) {
        let port = if port == 0 { *self.entry.borrow() } else { port };
        if port == 0 || *self.is_cut.borrow() {
            return;
        }
        let Ok(far) = TcpStream::connect(("127.0.0.1", port)).await else { return };
        [&near, &far].iter().for_each(|stream| _ = stream.set_nodelay(true));
        let ((from_near, to_near), (from_far, to_far), mut is_cut) =
            (near.into_split(), far.into_split(), self.is_cut.subscribe());
        tokio::select! {
            () = self.carry(from_near, to_far) => {}
            () = self.carry(from_far, to_near) => {}
            _ = is_cut.wait_for(|is_cut| *is_cut) => {}
        }
    }

    async fn carry(self: &Arc<Self>, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let (post, mut arrivals) = mpsc::unbounded_channel();
        let read = async move {
            let mut room = vec![0; 1 << 18];
            while let Ok(length @ 1..) = from.read(&mut room).await {
                self.bytes.fetch_add(length, Ordering::Relaxed);
                _ = post.send((Instant::now() + self.delay, self.translate(&room[..length])));
            }
        };
        let write = async {
            while let Some((due, bytes)) = arrivals.recv().await {
                sleep_until(due).await;
                _ = to.write_all(&bytes).await;
            }
        };
        tokio::join!(read, write);
    }

    /// Rewrites the ports in a `SITESYNC MASTERS` reply. All ports have five digits, so the length is
    /// unchanged.
    fn translate(self: &Arc<Self>, bytes: &[u8]) -> Vec<u8> {
        let Some(text) = str::from_utf8(bytes).ok().filter(|text| text.contains("\"masters\":")) else {
            return bytes.to_vec();
        };
        let mut parts = text.split(HOST);
        let first = parts.next().unwrap().to_owned();
        parts
            .fold(first, |all, part| {
                format!("{all}{HOST}{}{}", self.relay(part[..5].parse().unwrap()), &part[5..])
            })
            .into_bytes()
    }
}
