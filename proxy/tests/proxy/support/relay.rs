//! A TCP relay that can hold back what a server sends.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

#[derive(Default)]
struct State {
    is_holding: bool,
    is_over: bool,
}

pub struct Relay {
    pub port: u16,
    state: Arc<(Mutex<State>, Condvar)>,
}

impl Relay {
    pub fn to(server: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Self { port: listener.local_addr().unwrap().port(), state: Arc::default() };
        let state = Arc::clone(&relay.state);
        thread::spawn(move || {
            for near in listener.incoming().flatten().take_while(|_| !state.0.lock().unwrap().is_over) {
                let Ok(far) = TcpStream::connect(("127.0.0.1", server)) else { continue };
                let (up, state) = ((near.try_clone().unwrap(), far.try_clone().unwrap()), Arc::clone(&state));
                thread::spawn(move || pass(up.0, up.1, || ()));
                thread::spawn(move || {
                    pass(far, near, || {
                        drop(state.1.wait_while(state.0.lock().unwrap(), |state| state.is_holding))
                    });
                });
            }
        });
        relay
    }

    pub fn hold(&self, is_holding: bool) {
        self.state.0.lock().unwrap().is_holding = is_holding;
        self.state.1.notify_all();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.state.0.lock().unwrap().is_over = true;
        self.hold(false);
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, wait: impl Fn()) {
    let mut buffer = [0; 16 * 1024];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        wait();
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
