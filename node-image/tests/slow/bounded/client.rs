//! A client that discards long replies, and reports a lost connection instead of panicking.

use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

pub struct Client(BufReader<TcpStream>);

impl Client {
    pub fn connect(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        Ok(Self(BufReader::with_capacity(1 << 16, stream)))
    }

    /// Sends a request whose arguments are separated by spaces, and returns the first line of the reply.
    pub fn run(&mut self, request: &str) -> io::Result<String> {
        let words: Vec<_> = request.split(' ').filter(|word| !word.is_empty()).collect();
        let mut out = BufWriter::with_capacity(1 << 16, self.0.get_ref());
        write!(out, "*{}\r\n", words.len())?;
        words.iter().try_for_each(|word| write!(out, "${}\r\n{word}\r\n", word.len()))?;
        out.into_inner()?;
        self.read()
    }

    /// Like [`Self::run`], but an error reply is an error.
    pub fn require(&mut self, request: &str) -> io::Result<String> {
        let reply = self.run(request)?;
        if reply.starts_with('-') {
            Err(io::Error::other(format!("{request:.40}: {reply}")))
        } else {
            Ok(reply)
        }
    }

    fn read(&mut self) -> io::Result<String> {
        let (mut first, mut line, mut missing) = (None, String::new(), 1);
        while missing > 0 {
            line.clear();
            if self.0.read_line(&mut line)? < 3 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            match (line.as_bytes()[0], line[1..].trim_end().parse::<u64>()) {
                (b'*', Ok(count)) => missing += count,
                (b'$', Ok(bytes)) => _ = io::copy(&mut (&mut self.0).take(bytes + 2), &mut io::sink())?,
                _ => {}
            }
            first.get_or_insert_with(|| line.trim_end().to_owned());
            missing -= 1;
        }
        Ok(first.unwrap())
    }
}
