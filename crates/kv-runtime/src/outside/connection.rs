//! A blocking connection to another server, for requests with string replies.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use kv_wire::Token;
use kv_wire::blocking::read_reply;
use serde::de::DeserializeOwned;

use super::OutsideError;

/// Maximum length of a line that the upstream sends before the replication stream.
const MAX_LINE: u64 = 64 * 1024;

/// Maximum reply size.
const MAX_BYTES: usize = 4 * 1024 * 1024;

/// Encodes a command in RESP.
#[must_use]
pub fn request(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    kv_wire::request(&words.iter().map(AsRef::as_ref).collect::<Vec<_>>())
}

/// A connection to another server.
#[derive(Debug)]
pub struct Connection {
    reader: BufReader<TcpStream>,
    /// The local address. Stored separately because with TLS it cannot be obtained from the socket.
    pub local: SocketAddr,
}

impl Connection {
    /// Wraps a connected socket.
    pub(super) fn new(stream: TcpStream, local: SocketAddr, buffer: usize) -> Self {
        Self { reader: BufReader::with_capacity(buffer, stream), local }
    }

    /// The socket.
    #[must_use]
    pub fn stream(&self) -> &TcpStream {
        self.reader.get_ref()
    }

    /// Returns the socket and any bytes buffered after the last reply.
    #[must_use]
    pub fn into_parts(self) -> (TcpStream, Vec<u8>) {
        let beyond = self.reader.buffer().to_vec();
        (self.reader.into_inner(), beyond)
    }

    /// Sets the timeout for each subsequent read and write.
    ///
    /// # Errors
    /// Fails if the timeout is zero.
    pub fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.stream().set_read_timeout(Some(timeout))?;
        self.stream().set_write_timeout(Some(timeout))
    }

    /// Sends a command and waits for the reply. See [`Connection::reply`].
    ///
    /// # Errors
    /// Fails on an error reply or a connection error.
    pub fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Vec<u8>, OutsideError> {
        self.send(&request(words))?;
        self.reply()
    }

    /// Sends a command and parses the reply as JSON.
    ///
    /// # Errors
    /// Fails on an error reply, an unexpected reply or a connection error.
    pub fn call_json<T: DeserializeOwned>(&mut self, words: &[&str]) -> Result<T, OutsideError> {
        Ok(serde_json::from_slice(&self.call(words)?)?)
    }

    /// Sends already encoded requests.
    ///
    /// # Errors
    /// Fails on a connection error.
    pub fn send(&mut self, requests: &[u8]) -> Result<(), OutsideError> {
        self.reader.get_mut().write_all(requests).map_err(OutsideError::Unsent)
    }

    /// Reads the next reply, which must be a simple or bulk string.
    ///
    /// # Errors
    /// Fails on a connection error or an error reply. Other reply types are treated as errors.
    pub fn reply(&mut self) -> Result<Vec<u8>, OutsideError> {
        let reply = read_reply(&mut self.reader, MAX_BYTES).map_err(OutsideError::Unanswered)?.0;
        match Token::take(&mut reply.as_slice()) {
            Ok(Token::Simple(text) | Token::Bulk(text)) => Ok(text.to_vec()),
            Ok(Token::Nil) => Err(OutsideError::Unanswered(io::Error::other("unexpected null reply"))),
            _ => Err(OutsideError::Refused(String::from_utf8_lossy(&reply).lines().take(1).collect())),
        }
    }

    /// The underlying reader, for data that is too large for [`Connection::reply`].
    #[doc(hidden)]
    pub fn reader(&mut self) -> &mut impl BufRead {
        &mut self.reader
    }

    /// Reads the next line and strips its terminator. A truncated or overlong line yields `UnexpectedEof`.
    #[doc(hidden)]
    pub fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        (&mut self.reader).take(MAX_LINE).read_until(b'\n', &mut line)?;
        if line.last() != Some(&b'\n') {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::{Ipv4Addr, Shutdown, TcpListener};
    use std::thread::{self, JoinHandle};

    use tokio_rustls::rustls::{ClientConfig, RootCertStore};

    use super::super::{Address, Login, connect};
    use super::*;
    use crate::tls::{Identity, Member};

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Starts a server that sends these canned replies. Its thread returns everything received before the
    /// client disconnected.
    fn server(answers: &'static str) -> (Address, JoinHandle<Vec<u8>>) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let hosts = vec![("127.0.0.1".to_owned(), listener.local_addr().unwrap().port())];
        let serve = move || {
            let mut stream = listener.accept().unwrap().0;
            stream.write_all(answers.as_bytes()).unwrap();
            let mut requests = Vec::new();
            stream.read_to_end(&mut requests).unwrap();
            requests
        };
        (Address { hosts, ..Address::default() }, thread::spawn(serve))
    }

    #[test]
    fn a_connection_logs_in_and_outlives_a_refusal() {
        let (address, requests) = server("+OK\r\n-ERR no\r\n:1\r\n*2\r\n+a\r\n+b\r\n$4\r\na\r\nb\r\n");
        let login = Some(Login { user: Some(b"u".to_vec()), password: b"p\xff".to_vec() });
        let mut connection = connect(&Address { login, ..address }, TIMEOUT).unwrap();
        for refusal in ["-ERR no", ":1", "*2"] {
            let error = connection.call(&["PING"]).unwrap_err();
            assert!(matches!(&error, OutsideError::Refused(text) if text == refusal), "{error:?}");
        }
        assert_eq!(connection.call(&["PING"]).unwrap(), b"a\r\nb");
        drop(connection);
        assert!(
            requests.join().unwrap().starts_with(b"*3\r\n$4\r\nAUTH\r\n$1\r\nu\r\n$2\r\np\xff\r\n*1\r\n")
        );
    }

    #[test]
    fn answers_that_are_cut_off_or_too_long_end_the_connection() {
        for answer in ["", "+OK", "\r\n", "$-1\r\n", "$5\r\nabc", "$99999999999\r\n", "$4194305\r\n"] {
            let (address, _) = server(answer);
            let mut connection = connect(&address, TIMEOUT).unwrap();
            connection.stream().shutdown(Shutdown::Write).unwrap();
            let error = connection.reply().unwrap_err();
            assert!(matches!(error, OutsideError::Unanswered(_)), "{answer:?}: {error:?}");
        }
    }

    #[test]
    fn a_server_that_accepts_but_does_not_answer_is_late_with_or_without_tls() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let hosts = vec![("127.0.0.1".to_owned(), listener.local_addr().unwrap().port())];
        let config = ClientConfig::builder_with_provider(kv_tls::provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let identity = Identity { member: Some(Member::new(&config.into())), ..Identity::default() };
        for tls in [None, Some(identity)] {
            let login = Some(Login { user: None, password: "p".into() });
            let address = Address { hosts: hosts.clone(), login, tls };
            let error = connect(&address, Duration::from_millis(200)).unwrap_err();
            assert!(matches!(error, OutsideError::Unanswered(_)) && error.is_late(), "{error:?}");
        }
    }

    #[test]
    fn a_server_that_does_not_listen_is_unreachable() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let hosts = vec![("127.0.0.1".to_owned(), listener.local_addr().unwrap().port())];
        drop(listener);
        for (hosts, kind) in
            [(hosts, ErrorKind::ConnectionRefused), (Vec::new(), ErrorKind::AddrNotAvailable)]
        {
            let error = connect(&Address { hosts, ..Address::default() }, TIMEOUT).unwrap_err();
            assert!(matches!(&error, OutsideError::Unreachable(error) if error.kind() == kind), "{error:?}");
        }
    }
}
